//! Lets `up --wait` get along with the rollout of a new value, which restarts containers behind its back.

use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use keyhole_proto::v1::{self, rollout_info::Phase};
use keyhole_terminal::failure::Failure;
use tokio::time::{Instant, sleep};

use super::model::SERVICE_LABEL;
use super::project::ComposeProject;
use crate::http::text;
use crate::reconcile::Reconciler;
use crate::session::DockerSession;

/// Docker Compose's own `--wait-timeout` knows nothing of these waits, so they are bounded.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Docker Compose gives up on a container that it sees exited. So the answer waits while Keyhole restarts it.
pub(crate) async fn inspect(
    session: &DockerSession,
    project: &ComposeProject,
    id: &str,
    request: Request,
) -> Result<Response, Failure> {
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    while Instant::now() < deadline && is_being_restarted(session, project, id).await {
        sleep(POLL_INTERVAL).await;
    }
    session.forward(request).await
}

/// False after any error, so that Docker Compose gets the engine's own answer.
async fn is_being_restarted(session: &DockerSession, project: &ComposeProject, id: &str) -> bool {
    let Ok(Some(container)) = session.engine.get(&format!("/containers/{id}/json")).await else {
        return false;
    };
    let name = text(&container["Config"]["Labels"][SERVICE_LABEL]);
    let Ok(Some(service)) = project.model.service(name) else { return false };
    if container["State"]["Status"] != "exited" {
        return false;
    }
    let rollout = async {
        let mut reconciler = Reconciler::connect(session).await.ok()?;
        let service = reconciler.service(&service.name_in_keyhole).await.ok()??;
        let rollout = rollout_of(&mut reconciler, &service).await.ok()??;
        Some(service.is_restarting && is_under_way(&rollout))
    };
    rollout.await == Some(true)
}

/// Waits until each service has proven its new values or has failed, and warns of those that do not have them.
pub(crate) async fn warn_of_failures(
    session: &DockerSession,
    project: &ComposeProject,
) -> Result<(), Failure> {
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    let mut reconciler = Reconciler::connect(session).await?;
    for service in project.model.services.values().flatten() {
        let Some(service) = reconciler.service(&service.name_in_keyhole).await? else { continue };
        if !service.is_restarting && !service.has_fallback {
            continue;
        }
        while let Some(rollout) = rollout_of(&mut reconciler, &service).await? {
            let is_open = is_under_way(&rollout) && rollout.needs_witness;
            if is_open && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            if is_open || rollout.phase() == Phase::Failed {
                let summary = rollout.summary.unwrap_or_default();
                session.warn(&format!("{}: {summary}; see 'keyhole status'", service.name));
            }
            break;
        }
    }
    Ok(())
}

fn is_under_way(rollout: &v1::RolloutInfo) -> bool {
    rollout.phase() == Phase::Waiting || rollout.is_recovering
}

async fn rollout_of(
    reconciler: &mut Reconciler<'_>,
    service: &v1::ServiceInfo,
) -> Result<Option<v1::RolloutInfo>, Failure> {
    let request =
        v1::RolloutStatusRequest { services: vec![service.id.clone()], ..Default::default() };
    Ok(reconciler.manager.api.rollout_status(request).await?.into_inner().rollouts.pop())
}
