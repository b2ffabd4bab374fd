//! The requests that create, start and remove the containers of a project. The engine answers them, and
//! Keyhole follows each one with its grants and values.

use std::collections::BTreeMap;
use std::path::{Component, Path};
use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use keyhole_terminal::failure::Failure;
use serde_json::{Value, json};

use super::model::{ComposeService, FILES_LABEL, keyhole_name};
use super::project::{ComposeProject, SERVICE_LABEL, is_one_off};
use super::source::ValueSource;
use super::values;
use crate::http::{items, read_json, refused, replace_body, text};
use crate::launcher;
use crate::layout::is_volume_of;
use crate::plan::{
    ContainerStage, DockerRequest, FILE_LABEL, Owner, PROJECT_LABEL, SecretKind, ValueOccasion,
    WantedSecret, WantedService, owns_secret,
};
use crate::reconcile::{Reconciler, SecretValues};
use crate::record::ServiceRecord;
use crate::session::DockerSession;

/// The label of a container with the paths of its secrets' files, as JSON.
const PATHS_LABEL: &str = "keyhole.files";
const CONFIG_FILES_LABEL: &str = "com.docker.compose.project.config_files";
const FOLDER_LABEL: &str = "com.docker.compose.project.working_dir";

/// Creates a container. If the engine refuses it, the service gets its grants back.
pub(crate) async fn create(
    session: &DockerSession,
    project: &ComposeProject,
    request: Request,
) -> Result<Response, Failure> {
    let (mut parts, body) = request.into_parts();
    let mut container = read_json(body).await?;
    let name = text(&container["Labels"][SERVICE_LABEL]).to_owned();
    let is_own = container["Labels"][PROJECT_LABEL] == project.model.name;
    let service = if is_own { project.service(&name)? } else { None };
    if let Some(file) = project.override_file.as_ref().filter(|_| is_own) {
        // Other tools find the project's files by this label.
        let files = text(&container["Labels"][CONFIG_FILES_LABEL]).split(',');
        let files: Vec<&str> = files.filter(|path| *path != file.path()).collect();
        container["Labels"][CONFIG_FILES_LABEL] = files.join(",").into();
    }
    if let Some(service) = service {
        check_override(&name, service, &container)?;
        let paths: Vec<&str> = service.sources.values().filter_map(ValueSource::path).collect();
        container["Labels"][PATHS_LABEL] = json!(paths).to_string().into();
        launcher::add_to(session, &mut container, &service.environment).await?;
    }
    let body = replace_body(&mut parts.headers, &container);
    let request = Request::from_parts(parts, body);
    let Some(service) = service else { return session.forward(request).await };
    let _changing = session.changing.lock().await;
    let mut keyhole = Reconciler::for_project(session).await?;
    keyhole.warn_of_loopback(&container, &service.record.files).await;
    let before = project.before_create(&mut keyhole, session, &name).await?;
    let answer = session.forward(request).await;
    match before {
        Some(before) if !answer.as_ref().is_ok_and(|it| it.status().is_success()) => {
            keyhole.undo(before).await?
        }
        Some(before) if is_one_off(&container["Labels"]) && keyhole.can_retain() => {
            project.borrowed.lock().await.insert(name, before);
        }
        _ => {}
    }
    answer
}

/// Docker Compose before 2.18 does not know `!reset`, and would mount the files by itself.
fn check_override(name: &str, service: &ComposeService, container: &Value) -> Result<(), Failure> {
    let is_bound = |mount: &Value| {
        let is_in = |volume: &crate::layout::VolumeMount| {
            Path::new(text(&mount["Target"])).starts_with(&volume.path)
        };
        mount["Type"] == "bind" && service.volumes.iter().any(is_in)
    };
    if container["Labels"][FILES_LABEL] == service.files_label()
        && !items(&container["HostConfig"]["Mounts"]).iter().any(is_bound)
    {
        return Ok(());
    }
    Err(refused(&format!(
        "service {name}: Docker Compose would deliver its secrets without Keyhole; use Docker Compose 2.24 or newer"
    )))
}

/// Starts or restarts a container, with the values that its files have now. `project` is `None` for
/// commands that work without a manager, so the container then starts with the stored values in any case.
pub(crate) async fn start(
    session: &DockerSession,
    project: Option<&ComposeProject>,
    id: &str,
    request: Request,
) -> Result<Response, Failure> {
    // The engine says itself what is wrong with the container.
    let container = session
        .engine
        .get(&format!("/containers/{id}/json"))
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    let answer = start_with_values(session, project, &container, request).await?;
    let database = project.and_then(|project| project.database_in(&container["Config"]["Labels"]));
    if let Some(database) = database
        && answer.status().is_success()
    {
        database.set_up(session, id).await?;
    }
    Ok(answer)
}

async fn start_with_values(
    session: &DockerSession,
    project: Option<&ComposeProject>,
    container: &Value,
    request: Request,
) -> Result<Response, Failure> {
    let labels = &container["Config"]["Labels"];
    let name = text(&labels[SERVICE_LABEL]);
    let service = keyhole_name(text(&labels[PROJECT_LABEL]), name);
    // An image can bring any label, but no volume of Keyhole.
    let is_own = |mount: &Value| {
        mount["Driver"] == "keyhole" && is_volume_of(text(&mount["Name"]), &service)
    };
    if !items(&container["Mounts"]).iter().any(is_own) {
        return session.forward(request).await;
    }
    let wanted = project.and_then(|project| project.model.services.get(name)?.as_ref().ok());
    if let Some(project) = project
        && wanted.is_some_and(|service| service.databases().next().is_some())
    {
        let _changing = session.changing.lock().await;
        project.prepare_once(session, &name.to_owned()).await?;
    }
    let is_current =
        wanted.is_some_and(|it| labels[FILES_LABEL] == it.files_label()) && !is_one_off(labels);
    let stage = if is_current { ContainerStage::Replaced } else { ContainerStage::Replacing };
    match (refresh(session, &service, labels, stage).await, project) {
        (Ok(()), _) => {}
        (Err(failure), Some(_)) => return Err(failure),
        (Err(failure), None) => {
            session.warn(&format!(
                "the containers of {service} start with the stored values: {failure}"
            ));
        }
    }
    let answer = session.forward(request).await;
    if let Some(project) = project.filter(|_| is_one_off(labels)) {
        session.warn_if_failed(project.restore_all(session).await);
    }
    answer
}

/// Takes the values, owners and modes that the files of a service's secrets have now.
async fn refresh(
    session: &DockerSession,
    service: &str,
    labels: &Value,
    stage: ContainerStage,
) -> Result<(), Failure> {
    let _changing = session.changing.lock().await;
    let mut keyhole = Reconciler::for_project(session).await?;
    let Some(found) = keyhole.service(service).await? else { return Ok(()) };
    let unknown = || {
        Failure::new("Keyhole learns where their files are at the next 'keyhole docker compose up'")
    };
    let wanted = ServiceRecord::of(&found).ok_or_else(unknown)?;
    let owner = Owner::Project(text(&labels[PROJECT_LABEL]).to_owned());
    let mut secrets = BTreeMap::new();
    let mut values = SecretValues::new();
    for file in &wanted.files {
        let name = &file.secret;
        let secret = keyhole.secret(name).await?.filter(|secret| owns_secret(&owner, secret));
        let Some(path) =
            secret.and_then(|mut it| it.labels.remove(FILE_LABEL)).filter(|it| !it.is_empty())
        else {
            continue;
        };
        if !is_confirmed(&path, labels) {
            session.warn(&format!("secret {name} keeps its value, because the container was not made with the file {path}"));
            continue;
        }
        // A pipe has given its value once.
        if std::fs::metadata(&path).is_ok_and(|file| !file.is_file()) {
            continue;
        }
        let value = values::read_file(name, &path)?;
        let secret = WantedSecret {
            name: name.clone(),
            labels: BTreeMap::new(),
            access: values::access(name, &ValueSource::File(path))?,
            kind: SecretKind::Value { is_empty: value.is_empty() },
            occasion: ValueOccasion::Start,
        };
        secrets.insert(name.clone(), secret);
        values.insert(name.clone(), value);
    }
    let services = vec![WantedService { name: service.to_owned(), wanted, before: None, stage }];
    let request = DockerRequest { owner, secrets: secrets.into_values().collect(), services };
    keyhole.reconcile(&request, &values).await.map(drop)
}

/// Whether the engine agrees that a container's secret may come from this path. Otherwise, an operator who
/// may write a label could get any file of the user who restarts the container.
fn is_confirmed(path: &str, labels: &Value) -> bool {
    let listed: Vec<String> = serde_json::from_str(text(&labels[PATHS_LABEL])).unwrap_or_default();
    let folder = Path::new(text(&labels[FOLDER_LABEL]));
    let is_below = folder.parent().is_some()
        && Path::new(path).starts_with(folder)
        && !Path::new(path).components().any(|part| part == Component::ParentDir);
    is_below || listed.iter().any(|it| it == path)
}

/// Removes a container. It may have been the last one that had the secrets of a service.
pub(crate) async fn remove(
    session: &Arc<DockerSession>,
    project: &Arc<ComposeProject>,
    request: Request,
) -> Result<Response, Failure> {
    let answer = session.forward(request).await?;
    let shared = Arc::clone(session);
    let project = Arc::clone(project);
    session
        .cleanups
        .add(async move { shared.warn_if_failed(project.retire_others(&shared).await) });
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_in_keyhole_alone_makes_no_file_a_secret() {
        let labels = json!({FOLDER_LABEL: "/srv/shop", PATHS_LABEL: r#"["/etc/tls/key"]"#});
        for path in ["/srv/shop/pw", "/etc/tls/key"] {
            assert!(is_confirmed(path, &labels), "{path}");
        }
        for path in ["/etc/shadow", "/srv/shop/../../etc/shadow", "/srv/shop2/pw", "pw"] {
            assert!(!is_confirmed(path, &labels), "{path}");
        }
        assert!(!is_confirmed("/etc/shadow", &json!({})));
        assert!(!is_confirmed("/etc/shadow", &json!({FOLDER_LABEL: "/"})));
    }
}
