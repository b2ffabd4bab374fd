//! Finds what holds a rollout up besides its steps, and decides when waiting makes it late.
//!
//! Invariant: being late is never stored, so it ends together with its cause.

use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_state::{Finding, FindingKind, RolloutProgress};

use super::batch::Batch;
use crate::facts::{Condition, Facts, ReplicaFacts, Slot, StepFacts, UNHEALTHY_TIMEOUT};
use crate::status::{Status, finding};

/// A new pod has its volume within this time, unless it finds no machine.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that starts within this time after a batch may be the next round of a crash loop.
const RESTART_MARGIN: Duration = Duration::from_secs(10);

/// The statuses of the replicas that have not passed, and are awaited although they may have no step.
/// `active_at` is when the change arrived, or a batch began or ended.
pub(super) fn besides_steps(facts: &Facts<'_>, batch: &Batch, active_at: Timestamp) -> Vec<Status> {
    let mut obstacles = Vec::from_iter(outage(facts).map(|replica| replica.status.clone()));
    obstacles.extend(facts.lost.iter().map(|slot| match &slot.occupant {
        Some(replica) => replica.status.clone(),
        None => still_lost(facts, slot, &batch.steps),
    }));

    let are_restarts_due = facts.service.spec.restarts() && facts.replicas.is_any_pending();
    for replica in &facts.replicas.all {
        let is_awaited = if replica.has_change() {
            is_awaited_with_change(replica, active_at)
        } else {
            are_restarts_due && may_be_coming_back(replica, &batch.steps)
        };
        if is_awaited {
            obstacles.push(replica.status.clone());
        }
    }
    // Each restart waits for a pod that somebody else has deleted or added. It does not wait long, or
    // an autoscaler in a full cluster would block all rotations.
    if are_restarts_due && facts.now.since(active_at) < SCHEDULING_TIMEOUT {
        obstacles.extend(facts.shortage.clone().map(Status::Waiting));
    }
    obstacles.retain(|status| *status != Status::Passed);
    obstacles
}

/// One of the servers, if there are some and none of them may be healthy.
pub(crate) fn outage<'a>(facts: &'a Facts<'_>) -> Option<&'a ReplicaFacts> {
    let mut servers = facts.replicas.servers();
    let is_any_up =
        servers.any(|replica| matches!(replica.condition, Condition::Healthy | Condition::Unknown));
    if is_any_up { None } else { facts.replicas.servers().next() }
}

/// Whether the rollout waits for a replica that has the change to pass.
fn is_awaited_with_change(replica: &ReplicaFacts, active_at: Timestamp) -> bool {
    if replica.condition != Condition::Healthy {
        return !replica.is_job;
    }
    // New replicas may start continuously, so only those count that ran at `active_at`, or soon after.
    let margin = if replica.is_restartable { RESTART_MARGIN } else { Duration::ZERO };
    replica.started_at.since(active_at) <= margin
}

/// Whether a replica without the change may serve again soon, so that the next restart waits for it. One
/// that is known to be unhealthy is not awaited, because the change may be its cure.
fn may_be_coming_back(replica: &ReplicaFacts, steps: &[StepFacts]) -> bool {
    match replica.condition {
        _ if replica.is_job => false,
        Condition::Starting => true,
        // A unit also has no health while its step stops it.
        Condition::Unknown => steps.iter().all(|entry| entry.step.replica != replica.id),
        Condition::Healthy | Condition::Unhealthy | Condition::Down => false,
    }
}

fn still_lost(facts: &Facts<'_>, slot: &Slot, steps: &[StepFacts]) -> Status {
    // Without `--on-rotate`, the only steps are those that start a crashed canary.
    let would_keyhole_start = facts.service.spec.on_rotate().is_some() || !steps.is_empty();
    let advice = finding(&slot.run, FindingKind::Missing, Some("start it yourself"));
    if slot.can_start && !would_keyhole_start {
        Status::Broken(advice)
    } else if slot.is_restartable {
        Status::Waiting(finding(&slot.run, FindingKind::Missing, None))
    } else {
        Status::Waiting(advice)
    }
}

/// Whether an obstacle has lasted so long that somebody should know.
pub(super) fn is_late(facts: &Facts<'_>, obstacle: &Finding, progress: &RolloutProgress) -> bool {
    if obstacle.kind == FindingKind::Monitored || progress.is_dormant {
        return false;
    }
    let mut since = progress.active_at;
    let mut limit = facts.replicas.late_after();
    if let Some(replica) = facts.replicas.in_slot(&obstacle.replica) {
        since = since.max(replica.started_at);
        // It is going to fail instead, unless its health keeps changing.
        if replica.is_unhealthy_with_change {
            limit = limit.saturating_add(UNHEALTHY_TIMEOUT);
        }
    }
    facts.now.since(since) > limit
}
