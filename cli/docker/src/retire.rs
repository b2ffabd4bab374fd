//! Removes the volumes and services of a project that no container uses any more.

use std::collections::BTreeSet;

use keyhole_proto::v1::{self, list_objects_request::Detail};
use keyhole_terminal::failure::Failure;
use serde_json::json;

use crate::http::{items, text};
use crate::layout::{is_volume_of, project_volume};
use crate::plan::{ContainerStage, DockerRequest, Owner, PROJECT_LABEL, WantedService};
use crate::reconcile::{Reconciler, SecretValues};
use crate::record::ServiceRecord;
use crate::session::DockerSession;

/// Removes the unused volumes of a project and their services, except those of the services in `kept`.
pub(crate) async fn retire_unused(
    session: &DockerSession,
    project: &String,
    kept: &[String],
) -> Result<(), Failure> {
    let mut others = volumes(session, project).await?;
    others.retain(|volume| !kept.iter().any(|service| is_volume_of(volume, service)));
    let used = remove_volumes(session, &others).await?;
    if used.len() == others.len() {
        return Ok(());
    }
    let has_volume = |volumes: &[String], service: &str| {
        volumes.iter().any(|volume| is_volume_of(volume, service))
    };
    let mut reconciler = Reconciler::for_project(session).await?;
    retire(&mut reconciler, project, |service| {
        has_volume(&others, service) && !has_volume(&used, service)
    })
    .await
}

/// Takes a secret from the services that `down` has kept, so that it can be removed.
pub(crate) async fn release_secret(session: &DockerSession, secret: &str) -> Result<(), Failure> {
    let mut reconciler = Reconciler::for_project(session).await?;
    let Some(secret) = reconciler.secret(secret).await? else { return Ok(()) };
    let containers =
        session.engine.list("/containers/json", &json!({"label": [PROJECT_LABEL]})).await?;
    let mounts = items(&containers).iter().flat_map(|container| items(&container["Mounts"]));
    let used = Vec::from_iter(mounts.map(|mount| text(&mount["Name"])));
    if !secret.services.iter().any(|name| used.iter().any(|volume| is_volume_of(volume, name))) {
        for name in &secret.services {
            reconciler.release_from_kept(name, &secret.name).await?;
        }
    }
    Ok(())
}

/// The volumes that Keyhole has added to a project.
pub(crate) async fn volumes(
    session: &DockerSession,
    project: &str,
) -> Result<Vec<String>, Failure> {
    let filters = json!({"driver": ["keyhole"], "label": [format!("{PROJECT_LABEL}={project}")]});
    let found = session.engine.list("/volumes", &filters).await?;
    let names = items(&found["Volumes"]).iter().map(|volume| text(&volume["Name"]).to_owned());
    Ok(names.filter(|name| name.starts_with(&project_volume(""))).collect())
}

/// Returns the volumes that remain because a container uses them.
pub(crate) async fn remove_volumes(
    session: &DockerSession,
    volumes: &[String],
) -> Result<Vec<String>, Failure> {
    let mut used = Vec::new();
    for volume in volumes {
        if !session.engine.remove_volume(volume).await? {
            used.push(volume.clone());
        }
    }
    Ok(used)
}

/// Reconciles the project's services for which `is_gone` reports that no container is left.
pub(crate) async fn retire(
    reconciler: &mut Reconciler<'_>,
    project: &String,
    is_gone: impl Fn(&str) -> bool,
) -> Result<(), Failure> {
    let request = v1::ListObjectsRequest { detail: Detail::Summary.into(), ..Default::default() };
    let all_services = reconciler.manager.api.list_services(request).await?.into_inner().services;
    let names: BTreeSet<String> = all_services
        .into_iter()
        .filter(|service| {
            service
                .spec
                .as_ref()
                .is_some_and(|spec| spec.labels.get(PROJECT_LABEL) == Some(project))
        })
        .map(|service| service.name)
        .collect();
    let mut services = Vec::new();
    for name in names.into_iter().filter(|name| is_gone(name)) {
        reconciler.wait_for_tasks_to_exit(&name).await?;
        services.push(WantedService {
            name,
            wanted: ServiceRecord::default(),
            before: None,
            stage: ContainerStage::Removed,
        });
    }
    let request =
        DockerRequest { owner: Owner::Project(project.clone()), secrets: Vec::new(), services };
    reconciler.reconcile(&request, &SecretValues::new()).await?;
    Ok(())
}
