//! Creates a project's secrets and services in Keyhole before its containers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use keyhole_terminal::failure::Failure;
use serde_json::{Map, Value, json};
use tokio::process::Command;
use tokio::sync::Mutex;

use super::args::FILE;
use super::attached::fragile_services;
use super::databases::awaits_database;
use super::model::{
    ComposeService, FILES_LABEL, ProjectModel, SERVICE_LABEL, is_one_off, is_replacement,
    keyhole_name,
};
use super::operator_grants::added_targets;
use super::resolver::{ComposeResolver, parse};
use super::values::ProjectVariables;
use super::{checkout, dropped_keys, new_keys, values};
use crate::database;
use crate::http::{items, text};
use crate::plan::{
    ContainerStage, DockerRequest, Owner, PROJECT_LABEL, UpdateTrigger, WantedService,
};
use crate::program::MemoryFile;
use crate::reconcile::{Reconciler, SecretValues, ServicesSnapshot, WindowCheck};
use crate::record::WantedFile;
use crate::retire::{retire_unused, volumes};
use crate::session::DockerSession;

/// A project for which a command creates containers.
#[derive(Debug)]
pub(crate) struct ComposeProject {
    pub(crate) resolver: ComposeResolver,
    pub(super) model: ProjectModel,
    /// The output of `docker compose config`.
    config: Value,
    /// The services that must be restarted through the unit of this command.
    pub(crate) foreground_services: Vec<String>,
    /// `None` if the project has no secrets.
    pub(super) override_file: Option<MemoryFile>,
    /// The stage of each service that this command has prepared.
    stages: Mutex<BTreeMap<String, ContainerStage>>,
    /// The refusals of new windows, which lapse for each service whose containers are replaced. Only
    /// Docker Compose knows which those are, and only after it has pulled or built their images.
    refused_windows: Mutex<BTreeMap<String, Failure>>,
    /// The specs to restore once each service's one-off container has started.
    pub(super) pending_restores: Mutex<BTreeMap<String, ServicesSnapshot>>,
    /// When a container has last started, or else this command.
    pub(super) last_start: parking_lot::Mutex<Instant>,
}

impl ComposeProject {
    /// Reads the project. Fails if Docker Compose cannot print it, because it may have secrets.
    pub(crate) async fn open(
        session: &DockerSession,
        mut resolver: ComposeResolver,
    ) -> Result<Self, Failure> {
        let full_config = match resolver.full_config().await? {
            Ok(text) => text,
            Err(error) => {
                return Err(resolver.missing_compose().await.unwrap_or_else(|| error.into()));
            }
        };
        let config = parse(&full_config)?;
        let mut model = ProjectModel::with_added(&config, &added_targets(session, &config).await?);
        let mut override_file = None;
        if !model.services.is_empty() {
            resolver.find_files(&full_config).await?;
            dropped_keys::refuse(&mut model, &resolver, &config);
            override_file = Some(MemoryFile::new(model.override_file().as_bytes())?);
        }
        Ok(Self {
            foreground_services: fragile_services(&resolver.command_line, &config, &model),
            resolver,
            model,
            config,
            override_file,
            stages: Mutex::default(),
            refused_windows: Mutex::default(),
            pending_restores: Mutex::default(),
            last_start: Instant::now().into(),
        })
    }

    /// Whether the project has secrets, or its containers still have some.
    pub(crate) async fn needs_keyhole(&self, session: &DockerSession) -> bool {
        // Docker Compose reports an unreachable engine itself.
        self.override_file.is_some()
            || volumes(session, &self.model.name).await.is_ok_and(|volumes| !volumes.is_empty())
    }

    /// Appends `compose` and its arguments to a command.
    pub(crate) fn add_arguments(&self, command: &mut Command) {
        self.resolver.add_arguments(command, self.override_file.as_ref());
    }

    /// Prepares the services that the command starts.
    pub(crate) async fn prepare_selected(&self, session: &DockerSession) -> Result<(), Failure> {
        let command_line = &self.resolver.command_line;
        if command_line.has_flag(&["--dry-run"]) {
            return Ok(());
        }
        let selected = self.selected_services().await?;
        let mut names = Vec::from_iter(&selected);
        if command_line.has_flag(&["--no-deps"]) && !command_line.services.is_empty() {
            names.retain(|name| command_line.services.contains(name));
        }
        if names.iter().any(|name| self.model.services.contains_key(*name)) {
            new_keys::confirm(session, &self.resolver, &self.config, &self.model).await?;
        }
        self.model.prepare_databases(session, command_line, &names).await?;
        self.prepare(session, &names).await?;
        session.warn_if_failed(self.retire_others(session).await);
        Ok(())
    }

    /// The services that the command names, and those that they need. Without names and profiles, that is all.
    async fn selected_services(&self) -> Result<Vec<String>, Failure> {
        let names = |config: &Value| {
            config["services"].as_object().into_iter().flat_map(Map::keys).cloned().collect()
        };
        let mut services = self.config["services"].as_object().into_iter().flat_map(Map::values);
        let has_profiles = services.any(|service| !service["profiles"].is_null());
        if self.resolver.command_line.services.is_empty() && !has_profiles {
            return Ok(names(&self.config));
        }
        Ok(names(&parse(&self.resolver.selected_config().await??)?))
    }

    /// Lets `up` stop the rotations that the file no longer declares.
    pub(crate) async fn stop_undeclared_rotations(
        &self,
        session: &DockerSession,
    ) -> Result<(), Failure> {
        let command_line = &self.resolver.command_line;
        let services = self.model.services.values();
        // The secrets of a refused service are unknown.
        if command_line.verb != "up"
            || command_line.has_flag(&["--dry-run"])
            || services.clone().any(Result::is_err)
        {
            return Ok(());
        }
        let declared: Vec<_> = services.flatten().flat_map(ComposeService::databases).collect();
        let is_elsewhere = async |secret: &str, server: &str| {
            self.may_be_in_other_files(session, secret, server).await
        };
        database::stop_undeclared(session, &self.model.name, &declared, is_elsewhere).await
    }

    /// Whether the command may have only some of the project's files, and lack those with this rotation.
    async fn may_be_in_other_files(
        &self,
        session: &DockerSession,
        secret: &str,
        server: &str,
    ) -> Result<bool, Failure> {
        let command_line = &self.resolver.command_line;
        let is_absent = |service: &str| self.config["services"][service].is_null();
        if command_line.has_flag(&["--remove-orphans"]) {
            return Ok(false);
        }
        let filters = json!({"label": [format!("{PROJECT_LABEL}={}", self.model.name)]});
        let containers = session.engine.list("/containers/json", &filters).await?;
        let has_orphan =
            items(&containers).iter().map(|container| &container["Labels"]).any(|labels| {
                let service = text(&labels[SERVICE_LABEL]);
                let has_login =
                    text(&labels[FILES_LABEL]).split(['=', '[', ':']).any(|part| part == secret);
                is_absent(service) && (service == server || has_login)
            });
        let has_named_files = command_line.value(FILE).is_some();
        Ok(has_orphan || (has_named_files && (is_absent(server) || items(&containers).is_empty())))
    }

    /// Applies the values of these services. A service's grants change now only if no container uses
    /// the current ones, because Docker Compose may leave such a container as it is.
    async fn prepare(&self, session: &DockerSession, names: &[&String]) -> Result<(), Failure> {
        let is_run = self.resolver.command_line.verb == "run";
        let filters =
            json!({"label": [format!("{PROJECT_LABEL}={}", self.model.name), FILES_LABEL]});
        let containers = session.engine.list("/containers/json", &filters).await?;

        let named = names.iter().filter_map(|name| self.model.services.get(*name)?.as_ref().ok());
        let sources = Vec::from_iter(named.flat_map(|service| service.sources.values()));
        let variables = ProjectVariables::fetch(&self.resolver, sources).await?;

        let mut stages = BTreeMap::new();
        let mut services = Vec::new();
        let mut values = SecretValues::new();
        let mut passed_check = BTreeSet::new();
        for name in names {
            let Some(service) = self.model.service(name)? else { continue };
            if awaits_database(session, service).await? {
                continue;
            }
            let mut replicas = items(&containers)
                .iter()
                .map(|container| &container["Labels"])
                .filter(|labels| labels[SERVICE_LABEL] == **name && !is_one_off(labels));
            let is_running = replicas.clone().next().is_some();
            let stage = if replicas.any(|labels| labels[FILES_LABEL] != service.files_label()) {
                ContainerStage::Undecided
            } else if is_run {
                ContainerStage::Replacing
            } else if is_running {
                match self.check_windows(session, service).await? {
                    WindowCheck::Passed => {
                        passed_check.insert(&service.name_in_keyhole);
                        ContainerStage::Replaced
                    }
                    WindowCheck::Refused(refusal) => {
                        self.postpone_window(name, refusal).await?;
                        ContainerStage::Undecided
                    }
                    WindowCheck::Unchecked => ContainerStage::Replaced,
                }
            } else {
                ContainerStage::Replaced
            };

            for (secret, source) in &service.sources {
                if values.contains_key(secret) {
                    continue;
                }
                match values::read(&variables, secret, source) {
                    Ok(value) => values.extend(value.map(|value| (secret.clone(), value))),
                    Err(failure) => {
                        return Err(values::suggest_stored(session, secret, source, failure).await);
                    }
                }
            }
            for volume in service.volumes.iter().filter(|volume| volume.file.is_some()) {
                session.hint(&format!(
                    "In {name}, {} gets a new value only when the container starts.",
                    volume.path
                ));
            }
            stages.insert((*name).clone(), stage);
            services.push((service, stage));
        }

        if !services.is_empty() {
            let trigger = if is_run { UpdateTrigger::OneOff } else { UpdateTrigger::Deploy };
            let mut request = self.request(&services, trigger)?;
            // A second check could count one more open, and refuse a container that is about to be replaced.
            for service in &mut request.services {
                if passed_check.contains(&service.name) {
                    service.force_windows();
                }
            }
            let mut reconciler = Reconciler::for_project(session).await?;
            checkout::observe(&mut reconciler, &self.resolver, &request).await?;
            reconciler.reconcile(&request, &values).await?;
        }
        self.stages.lock().await.extend(stages);
        Ok(())
    }

    /// Checks whether a new window would cut off a service's running containers. This comes before any
    /// new value, which would erase the record of their reads.
    async fn check_windows(
        &self,
        session: &DockerSession,
        service: &ComposeService,
    ) -> Result<WindowCheck, Failure> {
        if !service.record.files.iter().any(WantedFile::has_window) {
            return Ok(WindowCheck::Unchecked);
        }
        let request =
            self.request(&[(service, ContainerStage::Replaced)], UpdateTrigger::AlreadyApplied)?;
        Reconciler::for_project(session).await?.check_windows(&request).await
    }

    /// Keeps the refusal of a service's window until it is known whether its containers are replaced.
    async fn postpone_window(&self, name: &str, refusal: Failure) -> Result<(), Failure> {
        // An attached command has no end at which it could refuse the window after all.
        if !self.resolver.command_line.is_detached_up() {
            let advice = "if this deployment replaces the program, use 'up -d'";
            return Err(refusal.with_details([advice.to_owned()]));
        }
        self.refused_windows.lock().await.insert(name.to_owned(), refusal);
        Ok(())
    }

    /// Fails if Docker Compose has kept a container that a new window would cut off.
    pub(crate) async fn check_kept_containers(&self) -> Result<(), Failure> {
        self.refused_windows.lock().await.pop_first().map_or(Ok(()), |(_, refusal)| Err(refusal))
    }

    /// Keyhole's names of the services that the command names. Without names, those are all that it starts.
    pub(super) async fn named_services(&self) -> Vec<&str> {
        let named = &self.resolver.command_line.services;
        let stages = self.stages.lock().await;
        let names = stages.keys().filter(|name| named.is_empty() || named.contains(name));
        let services = names.filter_map(|name| self.model.services.get(name)?.as_ref().ok());
        services.map(|service| service.name_in_keyhole.as_str()).collect()
    }

    /// Prepares a service, unless this command has done so.
    pub(super) async fn prepare_once(
        &self,
        session: &DockerSession,
        name: &String,
    ) -> Result<(), Failure> {
        if !self.stages.lock().await.contains_key(name) {
            self.prepare(session, &[name]).await?;
        }
        Ok(())
    }

    /// Sets a service's grants for a new container with these labels. Returns its previous spec if this may have changed it.
    pub(super) async fn before_create(
        &self,
        reconciler: &mut Reconciler<'_>,
        session: &DockerSession,
        name: &String,
        labels: &Value,
    ) -> Result<Option<ServicesSnapshot>, Failure> {
        let Some(service) = self.model.service(name)? else { return Ok(None) };
        self.prepare_once(session, name).await?;
        if self.stages.lock().await.get(name) != Some(&ContainerStage::Undecided) {
            return Ok(None);
        }
        let mut request =
            self.request(&[(service, ContainerStage::Replacing)], UpdateTrigger::AlreadyApplied)?;
        let mut refused_windows = self.refused_windows.lock().await;
        if is_replacement(labels) {
            // How the old program reads its files says nothing about the new one.
            request.services.iter_mut().for_each(WantedService::force_windows);
            if refused_windows.remove(name).is_some() {
                session.note(&format!(
                    "The old containers of {name} kept opening a file that now has a window. If \
                     the new ones do that too, 'keyhole status' shows LATE OPEN."
                ));
            }
        } else if refused_windows.contains_key(name) {
            return Ok(None);
        }
        reconciler.reconcile(&request, &SecretValues::new()).await.map(Some)
    }

    fn request(
        &self,
        services: &[(&ComposeService, ContainerStage)],
        trigger: UpdateTrigger,
    ) -> Result<DockerRequest, Failure> {
        let sources: BTreeMap<_, _> =
            services.iter().flat_map(|(service, _)| &service.sources).collect();
        let mut secrets = Vec::new();
        for (name, source) in sources {
            let access = values::access(name, source)?;
            secrets.push(values::wanted(&self.resolver, name, source, access, trigger));
        }

        let services = services
            .iter()
            .map(|(service, stage)| WantedService {
                name: service.name_in_keyhole.clone(),
                wanted: service.record.clone(),
                before: None,
                stage: *stage,
            })
            .collect();
        Ok(DockerRequest { owner: Owner::Project(self.model.name.clone()), secrets, services })
    }

    /// Restores the grants that were changed for one-off containers.
    pub(crate) async fn restore_all(&self, session: &DockerSession) -> Result<(), Failure> {
        let pending_restores = std::mem::take(&mut *self.pending_restores.lock().await);
        for before in pending_restores.into_values() {
            Reconciler::for_project(session).await?.undo(before).await?;
        }
        Ok(())
    }

    /// Removes the services that have no secrets in the files any more, and no container that has some.
    pub(super) async fn retire_others(&self, session: &DockerSession) -> Result<(), Failure> {
        let project = &self.model.name;
        let kept: Vec<String> =
            self.model.services.keys().map(|name| keyhole_name(project, name)).collect();
        retire_unused(session, project, &kept).await
    }
}
