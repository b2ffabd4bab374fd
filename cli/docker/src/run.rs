//! `keyhole docker run --secret`, with the syntax of Podman.
//!
//! Containers with the same image and secrets are replicas of one service. Invariant: the service's name
//! depends on its grants, so no command changes the secrets of another container.

mod args;

use std::ffi::OsString;

use axum::extract::Request;
use axum::response::Response;
use keyhole_domain::{GrantSpec, OnRotate};
use keyhole_launcher::{Environment, Variable};
use keyhole_terminal::failure::Failure;
use serde_json::{Map, Value, json};

use crate::foreground::is_unit_command;
use crate::http::{items, read_json, refused, replace_body, text};
use crate::launcher;
use crate::layout::{self, FileTarget, project_volume, unique_name};
use crate::plan::{ContainerStage, DockerRequest, Owner, PROJECT_LABEL, WantedService};
use crate::reconcile::{Reconciler, SecretValues};
use crate::record::{FileAccess, ServiceRecord, WantedFile};
use crate::retire::{retire_unused, volumes};
use crate::session::DockerSession;

/// The owner of these services. No Compose project has a space in its name.
const PROJECT: &str = "docker run";

/// The secrets of the container that a command creates.
#[derive(Debug, Default)]
pub(crate) struct RunSecrets {
    files: Vec<WantedFile>,
    locations: Vec<FileTarget>,
    environment: Environment,
}

impl RunSecrets {
    /// Removes each `--secret` from the arguments. `None` if there is none.
    pub(crate) fn take_from(args: &mut Vec<OsString>) -> Result<Option<Self>, Failure> {
        let mut secrets = None;
        for option in args::take_secrets(args)? {
            secrets.get_or_insert_with(Self::default).add(&option)?;
        }
        Ok(secrets)
    }

    /// Parses the value of one `--secret`, and adds its file and variable.
    fn add(&mut self, option: &str) -> Result<(), Failure> {
        if option.split(',').filter(|field| !field.is_empty() && !field.contains('=')).count() > 1 {
            return Err(Failure::usage(
                "--secret takes one secret, as NAME[,KEY=VALUE]...; for several secrets, use \
                 '--secret A --secret B'",
            ));
        }
        let mut kind = "mount";
        let mut target = None;
        let mut fields = Vec::new();
        for field in option.split(',') {
            match field.split_once('=') {
                Some(("type", value)) => kind = value,
                Some(("target", value)) => target = Some(value),
                Some(_) => fields.push(field.to_owned()),
                None if field.contains(':') => {
                    return Err(Failure::usage(
                        "--secret does not accept NAME:PATH; use '--secret NAME,target=PATH'",
                    ));
                }
                None => fields.push(format!("source={field}")),
            }
        }
        let grant: GrantSpec = fields.join(",").parse().map_err(Failure::usage)?;
        let invalid = |reason: &dyn ToString| {
            Failure::usage(format!("--secret {}: {}", grant.source, reason.to_string()))
        };
        if grant.pinned.is_some() {
            return Err(invalid(
                &"version= is not supported here: pin the version with 'keyhole service \
                     create', and mount that service's volume",
            ));
        }

        let target = target.unwrap_or(grant.target.as_str());
        let location = if kind == "env" {
            FileTarget::for_variable(target)
        } else {
            FileTarget::parse(target)
        };
        let location = location.map_err(|error| invalid(&error))?;
        match kind {
            "mount" => {}
            "env" => {
                let variable =
                    Variable::new(target, &location.path).map_err(|error| invalid(&error))?;
                self.environment.variables.push(variable);
            }
            "env-file" => self.environment.files.push(location.path.clone()),
            _ => return Err(invalid(&"type must be mount, env or env-file")),
        }

        let access = FileAccess { uid: grant.uid, gid: grant.gid, mode: grant.mode.bits().into() };
        let file = WantedFile {
            field: grant.field,
            window: grant.window,
            force_window: grant.force_window,
            reads: Some(grant.reads.to_record()).filter(|reads| !reads.is_empty()),
            ..WantedFile::new(grant.source.to_string(), location.target.to_string(), access)
        };
        if kind != "mount" {
            file.check_for_variable().map_err(|error| invalid(&error))?;
        }
        self.files.push(file);
        self.locations.push(location);
        Ok(())
    }

    /// Creates the container and its service. If the engine refuses the container, the service is rolled back.
    pub(crate) async fn create(
        &self,
        session: &DockerSession,
        request: Request,
    ) -> Result<Response, Failure> {
        let (mut parts, body) = request.into_parts();
        let mut container = read_json(body).await?;
        for name in self.environment.variables.iter().map(Variable::name) {
            if launcher::env_names(&container).any(|set| set == name) {
                return Err(refused(&format!(
                    "both --env and --secret set {name}: remove the --env"
                )));
            }
        }
        launcher::add_to(session, &mut container, &self.environment).await?;

        let wanted = ServiceRecord {
            files: self.files.clone(),
            on_rotate: container["Labels"][OnRotate::LABEL].as_str().map(str::to_owned),
            ..Default::default()
        };
        let name = service_name(&container, &wanted)?;
        self.add_volumes(&mut container["HostConfig"], &name);
        let service = WantedService { name, wanted, before: None, stage: ContainerStage::Replaced };
        let request = DockerRequest {
            owner: Owner::Project(PROJECT.to_owned()),
            secrets: Vec::new(),
            services: vec![service],
        };

        let mut reconciler = Reconciler::for_project(session).await?;
        reconciler.warn_of_loopback(&container, &self.files).await;
        let before = reconciler.reconcile(&request, &SecretValues::new()).await?;
        let body = replace_body(&mut parts.headers, &container);
        let response = session.forward(Request::from_parts(parts, body)).await;
        if !response.as_ref().is_ok_and(|response| response.status().is_success()) {
            reconciler.undo(before).await?;
        }
        response
    }

    fn add_volumes(&self, host: &mut Value, service: &str) {
        let mut mounts = items(&host["Mounts"]).to_vec();
        let binds = items(&host["Binds"]).iter().filter_map(|bind| text(bind).split(':').nth(1));
        let tmpfs = host["Tmpfs"].as_object().into_iter().flat_map(Map::keys).map(String::as_str);
        let others: Vec<&str> =
            mounts.iter().map(|mount| text(&mount["Target"])).chain(binds).chain(tmpfs).collect();
        for volume in
            layout::volumes(&project_volume(service), &Vec::from_iter(&self.locations), &others)
        {
            mounts.push(volume.engine_mount(service, json!({PROJECT_LABEL: PROJECT})));
        }
        host["Mounts"] = mounts.into();
    }
}

/// Returns the name of the container's service in Keyhole, such as `postgres-5f3a9c01`.
fn service_name(container: &Value, wanted: &ServiceRecord) -> Result<String, Failure> {
    let image = text(&container["Image"]).rsplit('/').next().unwrap_or_default();
    let mut identity = json!(wanted).to_string();
    // Otherwise one job could remove the service just when another starts.
    if container["HostConfig"]["AutoRemove"] == true && !is_unit_command() {
        identity += &getrandom::u64().map_err(Failure::new)?.to_string();
    }
    Ok(unique_name(&identity, image.split([':', '@']).next().unwrap_or_default()))
}

/// Removes the services whose containers are gone.
pub(crate) async fn clean_up(session: &DockerSession) {
    // A volume is the only trace of its service, so it stays until a manager is reachable.
    if volumes(session, PROJECT).await.is_ok_and(|volumes| !volumes.is_empty())
        && session.manager().await.is_ok()
    {
        session.warn_if_failed(retire_unused(session, &PROJECT.to_owned(), &[]).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_show_the_right_form() {
        for (option, advice) in
            [("db,db2", "--secret A --secret B"), ("db:/etc/pw", "NAME,target=PATH")]
        {
            let error = RunSecrets::default().add(option).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
        assert!(RunSecrets::default().add("db,mode=0400").is_ok());
    }
}
