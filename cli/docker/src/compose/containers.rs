//! Handles the requests that create, start and remove a project's containers. Each is forwarded to
//! the engine, and Keyhole's grants and values are updated to match.

use std::collections::BTreeMap;
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use keyhole_terminal::failure::Failure;
use serde_json::{Value, json};

use super::hooks;
use super::model::{
    ComposeService, DIR_LABEL, FILES_LABEL, SERVICE_LABEL, is_one_off, keyhole_name,
};
use super::project::ComposeProject;
use super::source::ValueSource;
use super::values;
use crate::database::restore_pruned;
use crate::http::{items, read_json, refused, replace_body, text};
use crate::launcher;
use crate::layout::is_volume_of;
use crate::plan::{
    Checkout, ContainerStage, DockerRequest, FILE_LABEL, Owner, PROJECT_LABEL, SecretKind,
    UpdateTrigger, WantedSecret, WantedService, owns_secret,
};
use crate::reconcile::{Reconciler, SecretValues};
use crate::record::ServiceRecord;
use crate::session::DockerSession;

/// The label of a container with the paths of its secrets' files, as JSON.
const PATHS_LABEL: &str = "keyhole.files";
const CONFIG_FILES_LABEL: &str = "com.docker.compose.project.config_files";

/// Creates a container. `project` is `None` for commands such as `start`, which create only hooks.
pub(crate) async fn create(
    session: &DockerSession,
    project: Option<&ComposeProject>,
    request: Request,
) -> Result<Response, Failure> {
    let (mut parts, body) = request.into_parts();
    let mut container = read_json(body).await?;
    let owner = hooks::owner(session, &container["Labels"], &container["HostConfig"]).await?;
    if let Some(owner) = owner {
        launcher::inherit(session, &mut container, &owner).await?;
    } else if let Some(project) = project {
        return create_for_service(session, project, parts, container).await;
    }
    let body = replace_body(&mut parts.headers, &container);
    session.forward(Request::from_parts(parts, body)).await
}

/// Creates a replica or a one-off container. If the engine refuses it, the service's grants are restored.
async fn create_for_service(
    session: &DockerSession,
    project: &ComposeProject,
    mut parts: Parts,
    mut container: Value,
) -> Result<Response, Failure> {
    let name = text(&container["Labels"][SERVICE_LABEL]).to_owned();
    let is_in_project = container["Labels"][PROJECT_LABEL] == project.model.name;
    let service = if is_in_project { project.model.service(&name)? } else { None };
    if is_in_project && let Some(file) = &project.override_file {
        // Other tools find the project's files by this label.
        let files: Vec<&str> = text(&container["Labels"][CONFIG_FILES_LABEL])
            .split(',')
            .filter(|path| *path != file.path())
            .collect();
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

    let _guard = session.change_lock.lock().await;
    let mut reconciler = Reconciler::for_project(session).await?;
    reconciler.warn_of_loopback(&container, &service.record.files).await;
    let before =
        project.before_create(&mut reconciler, session, &name, &container["Labels"]).await?;
    let response = session.forward(request).await;
    let is_created = response.as_ref().is_ok_and(|response| response.status().is_success());
    match before {
        Some(before) if !is_created => reconciler.undo(before).await?,
        Some(before) if is_one_off(&container["Labels"]) && reconciler.can_retain() => {
            project.pending_restores.lock().await.insert(name, before);
        }
        _ => {}
    }
    response
}

/// Refuses a container to which the override file was not applied.
///
/// Docker Compose before 2.18 does not know `!reset`, and would mount the files by itself.
fn check_override(name: &str, service: &ComposeService, container: &Value) -> Result<(), Failure> {
    let has_bind_mount = items(&container["HostConfig"]["Mounts"]).iter().any(|mount| {
        let target = Path::new(text(&mount["Target"]));
        mount["Type"] == "bind"
            && service.volumes.iter().any(|volume| target.starts_with(&volume.path))
    });
    if container["Labels"][FILES_LABEL] == service.files_label() && !has_bind_mount {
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
    // If the lookup fails, the engine reports the problem for the forwarded request.
    let container = session
        .engine
        .get(&format!("/containers/{id}/json"))
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    let labels = &container["Config"]["Labels"];
    if let Some(owner) = hooks::owner(session, labels, &container["HostConfig"]).await? {
        return start_with_values(session, project, &owner, request).await;
    }
    restore_pruned(&session.engine, &container).await?;
    let response = start_with_values(session, project, &container, request).await?;
    if let Some(project) = project {
        *project.last_start.lock() = Instant::now();
    }
    let database = project.and_then(|project| project.model.database_in(labels));
    if let Some(database) = database
        && response.status().is_success()
    {
        database.set_up(session, id).await?;
    }
    Ok(response)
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
    // An image can set any label, but cannot mount a Keyhole volume.
    let has_keyhole_volume = items(&container["Mounts"])
        .iter()
        .any(|mount| mount["Driver"] == "keyhole" && is_volume_of(text(&mount["Name"]), &service));
    if !has_keyhole_volume {
        return session.forward(request).await;
    }

    let wanted = project.and_then(|project| project.model.services.get(name)?.as_ref().ok());
    if let Some(project) = project
        && wanted.is_some_and(|service| service.databases().next().is_some())
    {
        let _guard = session.change_lock.lock().await;
        project.prepare_once(session, &name.to_owned()).await?;
    }
    let is_current = wanted.is_some_and(|service| labels[FILES_LABEL] == service.files_label())
        && !is_one_off(labels);
    let stage = if is_current { ContainerStage::Replaced } else { ContainerStage::Replacing };
    if let Err(failure) = refresh(session, &service, labels, stage, project.is_some()).await {
        if project.is_some() {
            return Err(failure);
        }
        session
            .warn(&format!("the containers of {service} start with the stored values: {failure}"));
    }

    let response = session.forward(request).await;
    if let Some(project) = project
        && is_one_off(labels)
    {
        session.warn_if_failed(project.restore_all(session).await);
    }
    response
}

/// Updates a service's secrets from the current contents, owners and modes of their files.
async fn refresh(
    session: &DockerSession,
    service: &str,
    labels: &Value,
    stage: ContainerStage,
    is_deployment: bool,
) -> Result<(), Failure> {
    let _guard = session.change_lock.lock().await;
    let mut reconciler = Reconciler::for_project(session).await?;
    let Some(found) = reconciler.service(service).await? else { return Ok(()) };
    let wanted = ServiceRecord::from_service(&found).ok_or_else(|| {
        Failure::new(
            "the paths of their secret files are unknown until the next 'keyhole docker compose \
             up'",
        )
    })?;
    let owner = Owner::Project(text(&labels[PROJECT_LABEL]).to_owned());
    let aliases = [text(&labels[DIR_LABEL]).to_owned()].into();
    reconciler.set_checkout(Checkout { aliases, ..Checkout::default() });

    let mut secrets = BTreeMap::new();
    let mut values = SecretValues::new();
    for file in &wanted.files {
        let name = &file.secret;
        let Some(mut secret) = reconciler.secret(name).await? else { continue };
        let Some(path) = secret.labels.remove(FILE_LABEL) else { continue };
        if path.is_empty() || !owns_secret(&owner, &secret) {
            continue;
        }
        let is_trusted = is_trusted_path(&path, labels);
        // It may be the path on another machine. `up` has just read the file of this one.
        let is_other_copy = is_deployment || !reconciler.has_place_here(&secret);
        if is_other_copy && !(is_trusted && Path::new(&path).exists()) {
            continue;
        }
        if !is_trusted {
            session.warn(&format!(
                "secret {name} was not updated, because the container was not created with the \
                 file {path}"
            ));
            continue;
        }
        // A pipe can be read only once.
        if std::fs::metadata(&path).is_ok_and(|file| !file.is_file()) {
            continue;
        }
        let value = values::read_file(name, &path)?;
        let source = ValueSource::File(path);
        let secret = WantedSecret {
            name: name.clone(),
            labels: BTreeMap::new(),
            source: source.describe(),
            access: values::access(name, &source)?,
            kind: SecretKind::Value,
            trigger: UpdateTrigger::Start,
        };
        secrets.insert(name.clone(), secret);
        values.insert(name.clone(), value);
    }

    let services = vec![WantedService { name: service.to_owned(), wanted, before: None, stage }];
    let request = DockerRequest { owner, secrets: secrets.into_values().collect(), services };
    reconciler.reconcile(&request, &values).await?;
    Ok(())
}

/// Whether the engine agrees that a container's secret may come from this path. Otherwise, an operator who
/// may write a label could get any file of the user who restarts the container.
fn is_trusted_path(path: &str, labels: &Value) -> bool {
    let listed: Vec<String> = serde_json::from_str(text(&labels[PATHS_LABEL])).unwrap_or_default();
    let dir = Path::new(text(&labels[DIR_LABEL]));
    let is_below = dir.parent().is_some()
        && Path::new(path).starts_with(dir)
        && !Path::new(path).components().any(|part| part == Component::ParentDir);
    is_below || listed.iter().any(|listed| listed == path)
}

/// Removes a container. It may have been the last one that had the secrets of a service.
pub(crate) async fn remove(
    session: &Arc<DockerSession>,
    project: &Arc<ComposeProject>,
    id: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    let delete = || session.forward(Request::from_parts(parts.clone(), Body::empty()));
    let mut response = delete().await?;
    // Docker Compose has stopped it, but a restart by its node has overlapped with that stop.
    if response.status() == StatusCode::CONFLICT {
        let stop = format!("/containers/{id}/stop");
        let _shown_by_the_removal =
            session.engine.request(Method::POST, &stop, Body::empty()).await;
        response = delete().await?;
    }
    let shared = Arc::clone(session);
    let project = Arc::clone(project);
    session
        .cleanups
        .add(async move { shared.warn_if_failed(project.retire_others(&shared).await) });
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_trusted_only_if_the_container_confirms_it() {
        let labels = json!({DIR_LABEL: "/srv/shop", PATHS_LABEL: r#"["/etc/tls/key"]"#});
        for path in ["/srv/shop/pw", "/etc/tls/key"] {
            assert!(is_trusted_path(path, &labels), "{path}");
        }
        for path in ["/etc/shadow", "/srv/shop/../../etc/shadow", "/srv/shop2/pw", "pw"] {
            assert!(!is_trusted_path(path, &labels), "{path}");
        }
        assert!(!is_trusted_path("/etc/shadow", &json!({})));
        assert!(!is_trusted_path("/etc/shadow", &json!({DIR_LABEL: "/"})));
    }
}
