//! Finds the grants that operators have added to a project's services. They need volumes too.

use std::time::Duration;

use keyhole_terminal::failure::Failure;
use serde_json::Value;

use super::model::{AddedTargets, ProjectModel, keyhole_name};
use crate::http::text;
use crate::layout::FileTarget;
use crate::plan::PROJECT_LABEL;
use crate::reconcile::Reconciler;
use crate::record::ServiceRecord;
use crate::retire::volumes;
use crate::session::DockerSession;

/// How long a project that shows no sign of such grants waits for a manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the targets of the grants that operators have added to the project's services.
///
/// Without a manager, this fails if containers could lose their volumes. Services without secrets need no manager.
pub(super) async fn added_targets(
    session: &DockerSession,
    config: &Value,
) -> Result<AddedTargets, Failure> {
    let listed: Vec<String> = ProjectModel::from_config(config)
        .services
        .into_values()
        .flatten()
        .flat_map(|service| service.volumes)
        .map(|volume| volume.name)
        .collect();
    let present = volumes(session, text(&config["name"])).await.unwrap_or_default();
    if present.iter().any(|volume| !listed.contains(volume)) {
        return fetch_added_targets(session, config).await;
    }
    match tokio::time::timeout(MANAGER_TIMEOUT, fetch_added_targets(session, config)).await {
        Ok(Ok(added)) => Ok(added),
        _ => Ok(AddedTargets::new()),
    }
}

async fn fetch_added_targets(
    session: &DockerSession,
    config: &Value,
) -> Result<AddedTargets, Failure> {
    let project = text(&config["name"]);
    let mut reconciler = Reconciler::connect(session).await?;
    let mut added = AddedTargets::new();
    for (key, _) in config["services"].as_object().into_iter().flatten() {
        let Some(service) = reconciler.service(&keyhole_name(project, key)).await? else {
            continue;
        };
        let (Some(record), Some(mut spec)) = (ServiceRecord::from_service(&service), service.spec)
        else {
            continue;
        };
        if spec.labels.get(PROJECT_LABEL).is_some_and(|owner| owner == project) {
            spec.grants.retain(|grant| {
                !record.files.iter().chain(&record.leaving).any(|file| file.matches(grant))
            });
            spec.grants.sort_by(|first, second| first.target.cmp(&second.target));
            let targets =
                spec.grants.iter().filter_map(|grant| FileTarget::parse(&grant.target).ok());
            added.insert(service.name, targets.collect());
        }
    }
    Ok(added)
}
