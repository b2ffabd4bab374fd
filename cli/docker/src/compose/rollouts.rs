//! Makes `up --wait` wait for the rollout of a new value, which restarts containers behind Docker Compose's back.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use keyhole_domain::OnRotate;
use keyhole_proto::v1::{self, rollout_info::Phase};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use serde_json::Value;
use tokio::time::sleep;

use super::model::SERVICE_LABEL;
use super::project::ComposeProject;
use crate::http::{edit_response, text};
use crate::reconcile::Reconciler;
use crate::session::DockerSession;

/// Without `--wait-timeout`, a service that keeps restarting gets as long as a rollout until it is late.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(300);
/// A failure is over when its service has been healthy for a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Docker Compose gives up on a container that it sees exited or unhealthy. So the answer waits while
/// Keyhole is about to restart it.
pub(crate) async fn inspect(
    session: &DockerSession,
    project: &ComposeProject,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    loop {
        let response = session.forward(Request::from_parts(parts.clone(), Body::empty())).await?;
        let mut container = Value::Null;
        let response = edit_response(response, |answer| container = answer.clone()).await?;
        if is_overdue(project, Duration::MAX) || !awaits_rollout(session, project, &container).await
        {
            return Ok(response);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// False after any error, so that Docker Compose gets the engine's own answer.
async fn awaits_rollout(
    session: &DockerSession,
    project: &ComposeProject,
    container: &Value,
) -> bool {
    let name = text(&container["Config"]["Labels"][SERVICE_LABEL]);
    let Ok(Some(service)) = project.model.service(name) else { return false };
    let state = &container["State"];
    if state["Status"] != "exited" && state["Health"]["Status"] != "unhealthy" {
        return false;
    }
    let is_under_way = async {
        let mut reconciler = Reconciler::connect(session).await.ok()?;
        let service = reconciler.service(&service.name_in_keyhole).await.ok()??;
        service.spec?.labels.get(OnRotate::LABEL)?;
        let request = v1::RolloutStatusRequest { services: vec![service.id], ..Default::default() };
        let rollout = rollouts(&mut reconciler, request).await.ok()?.pop()?;
        Some(rollout.phase() == Phase::Waiting || rollout.is_recovering)
    };
    is_under_way.await == Some(true)
}

/// Waits until the values that this command has deployed have proven themselves, and then for what an
/// earlier one has left unfinished in its services. Otherwise, a repeated job would pass.
pub(crate) async fn wait(session: &DockerSession, project: &ComposeProject) -> Result<(), Failure> {
    let mut reconciler = Reconciler::connect(session).await?;
    let secrets = Vec::from_iter(session.deployed_secrets.lock().clone());
    if !secrets.is_empty() {
        let request = v1::RolloutStatusRequest { secrets, ..Default::default() };
        settle(&mut reconciler, project, request).await?;
    }
    let mut services = Vec::new();
    for name in project.named_services().await {
        services.extend(reconciler.service(name).await?.map(|service| service.id));
    }
    let request = v1::RolloutStatusRequest { services, ..Default::default() };
    settle(&mut reconciler, project, request).await
}

async fn settle(
    reconciler: &mut Reconciler<'_>,
    project: &ComposeProject,
    request: v1::RolloutStatusRequest,
) -> Result<(), Failure> {
    let is_inherited = request.secrets.is_empty();
    let mut console = Console::stdio();
    loop {
        let mut unproven = rollouts(reconciler, request.clone()).await.map_err(|status| {
            Failure::declined(Failure::while_waiting("the project is up", "status", &status))
        })?;
        unproven.retain(|rollout| {
            !matches!(rollout.phase(), Phase::Idle | Phase::Healthy)
                || rollout.awaited_witness.is_some()
        });
        let has_failed =
            |rollout: &v1::RolloutInfo| matches!(rollout.phase(), Phase::Failed | Phase::Held);
        let is_open = |rollout: &&v1::RolloutInfo| match rollout.phase() {
            Phase::Waiting => !is_overdue(project, Duration::MAX),
            Phase::Healthy => !is_overdue(project, WITNESS_TIMEOUT),
            // This command may have brought the cure, such as a new image.
            Phase::Failed if is_inherited && !rollout.has_fallen_back => {
                !is_overdue(project, RECOVERY_TIMEOUT)
            }
            _ => rollout.is_recovering && !is_overdue(project, WITNESS_TIMEOUT),
        };
        // After a failure, only a recovery is worth waiting for.
        if unproven.iter().any(has_failed) {
            unproven.retain(has_failed);
        }
        if let Some(open) = unproven.iter().find(is_open) {
            console.waiting(&describe(open), project.last_start.lock().elapsed());
            sleep(POLL_INTERVAL).await;
            continue;
        }
        console.progress("");
        let verdict = match unproven.first() {
            None => return Ok(()),
            Some(first) if has_failed(first) => "a new value does not work",
            Some(_) => "it is unknown whether the new values work",
        };
        let lines = unproven.iter().map(describe);
        let advice = unproven.iter().flat_map(|rollout| rollout.advice.clone());
        return Err(Failure::declined(verdict).with_details(lines.chain(advice)));
    }
}

/// As in Docker Compose, `--wait-timeout` counts from the start of the last container.
fn is_overdue(project: &ComposeProject, default: Duration) -> bool {
    let limit = project.resolver.command_line.wait_timeout().unwrap_or(default);
    project.last_start.lock().elapsed() >= limit
}

fn describe(rollout: &v1::RolloutInfo) -> String {
    match rollout.awaited_witness.as_ref().or(rollout.summary.as_ref()) {
        Some(summary) => format!("{}: {summary}", rollout.service),
        None => "a service outside your scope is not known to be healthy".to_owned(),
    }
}

async fn rollouts(
    reconciler: &mut Reconciler<'_>,
    request: v1::RolloutStatusRequest,
) -> Result<Vec<v1::RolloutInfo>, tonic::Status> {
    Ok(reconciler.manager.api.rollout_status(request).await?.into_inner().rollouts)
}
