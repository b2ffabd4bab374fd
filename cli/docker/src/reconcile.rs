//! Fetches the cluster's state, computes a plan, and executes it. The rules are in `plan`.
//!
//! The Keyhole service changes first, and then the containers. If the engine refuses its change,
//! Keyhole's is rolled back.

mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::places::places;
use keyhole_client::secrets::{AppliedSecret, SecretChange, remove};
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};

pub(crate) use self::values::add_remedy;
use self::values::required_value;
use crate::http::{items, refused, text};
use crate::layout::is_volume_of;
use crate::machines;
use crate::plan::{
    self, Checkout, ClusterFacts, DockerRequest, FILE_LABEL, Owner, PROJECT_LABEL, PlanStep,
};
use crate::record::WantedFile;
use crate::session::DockerSession;

/// How many times to plan and execute when concurrent changes conflict.
const MAX_ATTEMPTS: usize = 5;
/// How long a task may outlive its container.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The values of a request's secrets, by Docker's names.
pub(crate) type SecretValues = BTreeMap<String, SecretBytes>;

/// A connection to a manager, for the requests of one owner.
pub(crate) struct Reconciler<'a> {
    session: &'a DockerSession,
    pub(crate) manager: ManagerClient,
    /// Without secrets and services, which are fetched for each request.
    facts: ClusterFacts,
    /// A project's containers start despite a refused value, but a stack is not deployed.
    keeps_refused_values: bool,
}

/// The services before a change. `None` stands for one that did not exist.
#[derive(Debug, Default)]
pub(crate) struct ServicesSnapshot(BTreeMap<String, Option<v1::SpecInfo>>);

/// The manager's answer to whether the windows of a request would cut a running program off.
#[derive(Debug)]
pub(crate) enum WindowCheck {
    Passed,
    Refused(Failure),
    /// The update itself has to check them.
    Unchecked,
}

impl WindowCheck {
    fn from_dry_run(answer: Result<v1::ServicesApplied, Status>) -> Self {
        match answer {
            Ok(v1::ServicesApplied { items, fault: None, .. })
                if items.iter().all(|item| item.warnings.is_empty()) =>
            {
                Self::Passed
            }
            Err(status) if status.code() == Code::FailedPrecondition => {
                Self::Refused(status.into())
            }
            // A warning may say that a node has not answered. The update itself reports any other error.
            Ok(_) | Err(_) => Self::Unchecked,
        }
    }
}

impl<'a> Reconciler<'a> {
    /// Connects for a Swarm.
    pub(crate) async fn connect(session: &'a DockerSession) -> Result<Self, Failure> {
        let mut manager = session.manager().await?;
        let mut facts = ClusterFacts::default();
        match manager.seal_recipient().await {
            Ok(_) => {}
            // An operator who may only read can still scale a service.
            Err(failure) if failure.grpc_code() == Some(Code::PermissionDenied) => {
                facts.is_read_only = true
            }
            Err(failure) => return Err(failure),
        }
        Ok(Self { session, manager, facts, keeps_refused_values: false })
    }

    /// Connects for a project, which runs on the machine of the engine.
    pub(crate) async fn for_project(session: &'a DockerSession) -> Result<Self, Failure> {
        let mut this = Self::connect(session).await?;
        this.facts.machine = machines::of_engine(session, &mut this.manager).await?;
        Ok(Self { keeps_refused_values: true, ..this })
    }

    pub(crate) fn set_checkout(&mut self, checkout: Checkout) {
        self.facts.checkout = checkout;
    }

    /// Looks up the machines for the next request, which is about this service of the Swarm.
    pub(crate) async fn find_swarm_machines(
        &mut self,
        name: &str,
        spec: &serde_json::Value,
    ) -> Result<(), Failure> {
        self.facts.swarm_machines =
            machines::of_swarm_service(self.session, &mut self.manager, name, spec).await?;
        Ok(())
    }

    /// Whether a project on this machine may change the secret.
    pub(crate) fn has_place_here(&self, secret: &v1::SecretInfo) -> bool {
        let places = places(secret);
        places.is_empty() || places.iter().any(|place| plan::is_on(place, &self.facts.machine))
    }

    pub(crate) fn can_retain(&self) -> bool {
        self.facts.can_retain()
    }

    /// Brings Keyhole to the state that Docker wants. Returns what [`Self::undo`] needs.
    pub(crate) async fn reconcile(
        &mut self,
        request: &DockerRequest,
        values: &SecretValues,
    ) -> Result<ServicesSnapshot, Failure> {
        let mut attempt = 1;
        loop {
            let mut facts = self.facts_for(request).await?;
            let is_removal = false;
            self.add_matches(&mut facts, request, values, is_removal).await?;
            let steps = plan::plan(request, &facts).map_err(|refusal| refused(&refusal.0))?;
            let before = request.services.iter().map(|service| {
                let spec = facts.services.get(&service.name).and_then(|found| found.spec.clone());
                (service.name.clone(), spec)
            });
            match self.execute_all(Some(&request.owner), steps, values).await {
                Ok(()) => return Ok(ServicesSnapshot(before.collect())),
                Err(failure) if is_conflict(&failure) && attempt < MAX_ATTEMPTS => attempt += 1,
                Err(failure) => return Err(add_remedy(failure)),
            }
        }
    }

    /// Asks the manager about the windows of this request. Changes nothing.
    pub(crate) async fn check_windows(
        &mut self,
        request: &DockerRequest,
    ) -> Result<WindowCheck, Failure> {
        let facts = self.facts_for(request).await?;
        let steps = plan::plan(request, &facts).map_err(|refusal| refused(&refusal.0))?;
        let present = facts.services.values();
        let services =
            present.filter_map(|found| plan::with_planned_windows(found, &steps)).collect();
        let dry_run = v1::ApplyServicesRequest { services, dry_run: true, ..Default::default() };
        let answer = self.manager.api.apply_services(dry_run).await;
        Ok(WindowCheck::from_dry_run(answer.map(Response::into_inner)))
    }

    /// Warns if a rotated secret has a loopback address, which a new container cannot use.
    pub(crate) async fn warn_of_loopback(
        &mut self,
        container: &serde_json::Value,
        files: &[WantedFile],
    ) {
        let network = text(&container["HostConfig"]["NetworkMode"]);
        if network == "host" || network.starts_with("container:") {
            return;
        }
        // The container works without this warning, so errors are ignored.
        let Ok(list) = self.manager.api.list_rotations(v1::ListRequest {}).await else { return };
        for v1::RotationInfo { name, .. } in list.into_inner().rotations {
            let delivers_address = files.iter().any(|file| {
                file.secret == name && matches!(file.field.as_deref(), None | Some("host" | "url"))
            });
            if !delivers_address {
                continue;
            }
            let Ok(status) = self.manager.api.secret_status(object_request(&name)).await else {
                continue;
            };
            if status.get_ref().rotator.as_ref().is_some_and(|rotator| rotator.is_loopback) {
                self.session.warn(&format!(
                    "secret {name} has a loopback address, which containers cannot use to reach \
                     the server. In rotator.toml, move that address to 'rotator-host' and set \
                     'host' to an address that containers can reach, then rotate the secret"
                ));
            }
        }
    }

    /// Rolls back the changes to services.
    pub(crate) async fn undo(&mut self, before: ServicesSnapshot) -> Result<(), Failure> {
        for (name, spec) in before.0 {
            let Some(current) = self.service(&name).await? else { continue };
            let step = plan::restore(&current, spec.as_ref(), self.can_retain());
            self.execute_all(None, Vec::from_iter(step), &SecretValues::new()).await?;
        }
        Ok(())
    }

    /// Removes a secret as Docker would: a service that Docker has removed or updated does not hold it.
    pub(crate) async fn remove_secret(&mut self, secret: &str) -> Result<(), Failure> {
        let mut result = remove(&mut self.manager, secret, false).await;
        let error_code = result.as_ref().err().and_then(Failure::grpc_code);
        // A template may already have been removed with its input.
        if self.session.removes_stack && error_code == Some(Code::NotFound) {
            return Ok(());
        }
        if error_code == Some(Code::FailedPrecondition) {
            self.session.cleanups.finished().await;
            self.release_secret(secret).await?;
            result = remove(&mut self.manager, secret, false).await;
        }
        result?.warnings.iter().for_each(|warning| self.session.warn(warning));
        Ok(())
    }

    /// Removes the references to a secret from its stack's templates and from retired services.
    async fn release_secret(&mut self, secret: &str) -> Result<(), Failure> {
        let secret = self.manager.api.inspect_secret(object_request(secret)).await?.into_inner();
        let owner = plan::describe_owner(&secret.labels);
        // Docker's client removes the secrets of a stack in the order of their names, so an input may come first.
        for name in &secret.templates {
            let template = self.secret(name).await?;
            if self.session.removes_stack
                && owner.is_some()
                && template.is_some_and(|template| plan::describe_owner(&template.labels) == owner)
            {
                Box::pin(self.remove_secret(name)).await?;
            }
        }

        for name in &secret.services {
            let service = self.wait_for(name, |service| !retains(service, &secret.id)).await?;
            if let Some(service) = service {
                let steps = plan::release_secret(&service, &secret.name);
                self.execute_all(None, steps, &SecretValues::new()).await?;
            }
        }
        Ok(())
    }

    /// Revokes a secret from a project's service that has no container. `up` grants it again.
    pub(crate) async fn release_from_kept(
        &mut self,
        name: &str,
        secret: &str,
    ) -> Result<(), Failure> {
        let service = self.wait_for(name, |service| service.running == 0).await?;
        let steps = service.and_then(|kept| plan::release_from_kept(&kept, secret, &self.facts));
        self.execute_all(None, steps.unwrap_or_default(), &SecretValues::new()).await
    }

    /// The service with exactly this name. The manager would also match an id prefix.
    pub(crate) async fn service(&mut self, name: &str) -> Result<Option<v1::ServiceInfo>, Failure> {
        let found = if_found(self.manager.api.inspect_service(object_request(name)).await);
        Ok(found.map_err(failure_about(name))?.filter(|service| service.name == name))
    }

    /// The secret with exactly this name or id.
    pub(crate) async fn secret(&mut self, name: &str) -> Result<Option<v1::SecretInfo>, Failure> {
        let found = if_found(self.manager.api.inspect_secret(object_request(name)).await);
        Ok(found
            .map_err(failure_about(name))?
            .filter(|secret| secret.name == name || secret.id == name))
    }

    /// Waits a moment for the tasks of containers that have just stopped. Returns whether none is left.
    pub(crate) async fn wait_for_tasks_to_exit(&mut self, service: &str) -> Result<bool, Failure> {
        let service = self.wait_for(service, |service| service.running == 0).await?;
        Ok(service.is_none_or(|service| service.running == 0))
    }

    /// Polls the service until `is_done` or a timeout, and returns its last state.
    async fn wait_for(
        &mut self,
        name: &str,
        is_done: impl Fn(&v1::ServiceInfo) -> bool,
    ) -> Result<Option<v1::ServiceInfo>, Failure> {
        let deadline = Instant::now() + TASK_EXIT_TIMEOUT;
        loop {
            let service = self.service(name).await?;
            if service.as_ref().is_none_or(&is_done) || Instant::now() > deadline {
                return Ok(service);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The facts for [`plan::removals`].
    pub(crate) async fn facts_for_removal(
        &mut self,
        request: &DockerRequest,
        values: &SecretValues,
    ) -> Result<ClusterFacts, Failure> {
        let mut facts = self.facts_for(request).await?;
        let is_removal = true;
        self.add_matches(&mut facts, request, values, is_removal).await?;
        Ok(facts)
    }

    /// Adds which stored versions the values equal.
    async fn add_matches(
        &mut self,
        facts: &mut ClusterFacts,
        request: &DockerRequest,
        values: &SecretValues,
        is_removal: bool,
    ) -> Result<(), Failure> {
        for comparison in plan::comparisons(request, facts, is_removal) {
            let name = comparison.docker_name.clone();
            if let Some(value) = values.get(&name) {
                facts.matches.insert(name, self.compare(comparison, value).await?);
            }
        }
        Ok(())
    }

    /// Fetches the secrets and services that planning this request needs.
    async fn facts_for(&mut self, request: &DockerRequest) -> Result<ClusterFacts, Failure> {
        let mut facts =
            ClusterFacts { secrets: self.secrets_for(request).await?, ..self.facts.clone() };
        for service in &request.services {
            if let Some(found) = self.service(&service.name).await? {
                facts.services.insert(found.name.clone(), found);
            }
        }
        Ok(facts)
    }

    /// The secrets that the names in this request may mean.
    pub(crate) async fn secrets_for(
        &mut self,
        request: &DockerRequest,
    ) -> Result<BTreeMap<String, v1::SecretInfo>, Failure> {
        let mut secrets = BTreeMap::new();
        let candidates = request
            .secrets
            .iter()
            .flat_map(|secret| plan::candidates(&request.owner, &secret.name));
        let external =
            request.secrets.iter().filter(|secret| secret.kind == plan::SecretKind::External);
        let former = external.filter_map(|secret| plan::former_name(&request.owner, &secret.name));
        let files = request.services.iter().flat_map(|service| &service.wanted.files);
        for name in candidates
            .chain(former)
            .chain(files.map(|file| file.secret.clone()))
            .collect::<BTreeSet<_>>()
        {
            if let Some(found) = self.secret(&name).await? {
                secrets.insert(name, found);
            }
        }
        for simulated in self.session.dry_run.iter().flat_map(|dry_run| dry_run.objects("secrets"))
        {
            secrets.entry(text(&simulated["Spec"]["Name"]).to_owned()).or_default();
        }
        Ok(secrets)
    }

    /// Executes the steps in order. A dry run only compares values.
    ///
    /// Only [`PlanStep::RequireSameValue`] needs `owner`, to find a project's containers.
    async fn execute_all(
        &mut self,
        owner: Option<&Owner>,
        steps: Vec<PlanStep>,
        values: &SecretValues,
    ) -> Result<(), Failure> {
        for step in steps {
            let is_comparison = matches!(step, PlanStep::RequireSameValue { .. });
            if is_comparison || self.session.dry_run.is_none() {
                self.execute(owner, step, values).await?;
            }
        }
        Ok(())
    }

    async fn execute(
        &mut self,
        owner: Option<&Owner>,
        step: PlanStep,
        values: &SecretValues,
    ) -> Result<(), Failure> {
        let api = &mut self.manager.api;
        let consent = Some(v1::Consent::default());
        match step {
            PlanStep::Warn(text) => self.session.warn(&text),
            PlanStep::Note(text) => self.session.note(&text),
            PlanStep::RequireSameValue { docker_name, secret, origin, only_if_used, refusal } => {
                let value = required_value(values, &docker_name)?;
                let has_changed = self.would_rotate(&secret.id, value, &origin).await?;
                if !has_changed {
                    return Ok(());
                }
                let must_refuse = !only_if_used || self.is_used(owner, &secret).await?;
                if must_refuse {
                    return Err(refused(&refusal.0));
                }
            }
            PlanStep::CreateSecret { docker_name, name, labels } => {
                let secret = self
                    .create_secret(&name, labels, required_value(values, &docker_name)?)
                    .await?;
                self.report(&AppliedSecret {
                    secret,
                    change: SecretChange::Created,
                    inputs: Vec::new(),
                });
            }
            PlanStep::WriteTemplate { docker_name, name, request, existing } => {
                self.write_template(name, required_value(values, &docker_name)?, request, existing)
                    .await?;
            }
            PlanStep::LabelSecret(request) => {
                api.update_secret(request).await?;
            }
            PlanStep::ApplyValues { writer, secrets } => {
                self.apply_values(writer, &secrets, values).await?
            }
            PlanStep::KeepValue { secret, reason } => self.keep_value(&secret, &reason).await?,
            PlanStep::CreateService(request) => {
                api.create_service(v1::CreateServiceRequest { consent, ..request }).await?;
            }
            PlanStep::UpdateService(request) => {
                api.update_service(v1::UpdateServiceRequest { consent, ..request }).await?;
            }
            PlanStep::RemoveService { id } => {
                let request = v1::RemoveServiceRequest { object: id, ..Default::default() };
                if_found(api.remove_service(request).await)?;
            }
        }
        Ok(())
    }

    /// Whether a new value of the secret would reach a container that was created with the current one.
    async fn is_used(
        &mut self,
        owner: Option<&Owner>,
        secret: &v1::SecretInfo,
    ) -> Result<bool, Failure> {
        let Some(Owner::Project(project)) = owner else { return Ok(true) };
        let filters = json!({"label": [format!("{PROJECT_LABEL}={project}")]});
        let containers = self.session.engine.list("/containers/json", &filters).await?;
        // Under Docker, a stopped container reads its file again, but keeps the value of a variable.
        let is_variable = secret.labels.get(FILE_LABEL).is_none_or(String::is_empty);
        for name in &secret.services {
            let Some(service) = self.service(name).await? else { continue };
            let mut grants = service.spec.iter().flat_map(|spec| &spec.grants);
            if !grants.any(|grant| grant.secret_id == secret.id) && !retains(&service, &secret.id) {
                continue;
            }
            let is_mounted = items(&containers)
                .iter()
                .filter(|container| is_variable || container["State"] == "running")
                .flat_map(|container| items(&container["Mounts"]))
                .any(|mount| is_volume_of(text(&mount["Name"]), name));
            if is_mounted {
                return Ok(true);
            }
            let all_exited = self.wait_for_tasks_to_exit(name).await?;
            if !all_exited {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether running tasks still have the secret from an earlier spec of the service.
fn retains(service: &v1::ServiceInfo, secret_id: &str) -> bool {
    service
        .retained
        .iter()
        .flat_map(|retained| &retained.grants)
        .any(|grant| grant.secret_id == secret_id)
}

fn is_conflict(failure: &Failure) -> bool {
    matches!(failure.grpc_code(), Some(Code::Aborted | Code::AlreadyExists))
}

/// Maps "not found" to `None`. An ambiguous id prefix also counts as not found.
fn if_found<T>(response: Result<Response<T>, Status>) -> Result<Option<T>, Status> {
    match response {
        Ok(found) => Ok(Some(found.into_inner())),
        Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => Ok(None),
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dry_run_without_a_warning_or_fault_passes_the_window_check() {
        let check = |warnings, fault| {
            let items = vec![v1::services_applied::Item { warnings, ..Default::default() }];
            let answer = v1::ServicesApplied { items, fault, ..Default::default() };
            WindowCheck::from_dry_run(Ok(answer))
        };
        assert!(matches!(check(vec![], None), WindowCheck::Passed));
        let silent_node = vec!["node one has not answered".to_owned()];
        assert!(matches!(check(silent_node, None), WindowCheck::Unchecked));
        assert!(matches!(check(vec![], Some(Default::default())), WindowCheck::Unchecked));
    }
}
