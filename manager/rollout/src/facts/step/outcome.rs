//! What has become of an order. Restarts and notifications share these rules, because a notification
//! may end in a restart, and also starts a replica that has crashed.

use std::time::Duration;

use keyhole_state::{FindingKind, Platform, Step};

use crate::facts::poll::Poll;
use crate::facts::replica::{Condition, ReplicaFacts, Replicas};
use crate::observation::{Exit, ExitStatus};
use crate::status::{Status, finding};

/// The status of a step in whose slot another run has started.
pub(super) fn with_successor(
    poll: Poll<'_>,
    replicas: &Replicas,
    step: &Step,
    successor: &ReplicaFacts,
) -> Status {
    let report = &successor.report;
    let is_healthy = successor.condition == Condition::Healthy;
    let read_timeout = replicas.read_timeout(step.first_read_millis.map(Duration::from_millis));
    // A pod that restarts in place keeps its task, which is outdated until the new run has read.
    let is_same_pod =
        step.replica.platform == Platform::Supervised && report.id.task == step.replica.task;
    let may_yet_read = is_same_pod && !(is_healthy && report.health_age() >= read_timeout);
    // One that began with the latest files is not restarted again, because that could go on forever.
    let has_missed_change = step.is_for_earlier_change(poll.rollout)
        || (report.receipt.began_before(&poll.rollout.change) && !may_yet_read);

    if has_missed_change && successor.needs_update {
        Status::Outdated
    } else if !is_healthy {
        unless_order_failed(poll, step, successor.status.clone())
    } else if successor.is_outdated {
        Status::Running(finding(&successor.id, FindingKind::Unread, None))
    } else if !successor.has_read && report.observed_at.since(report.started_at) < read_timeout {
        let detail = "it has not read the new version yet";
        Status::Running(finding(&successor.id, FindingKind::Monitored, Some(detail)))
    } else {
        successor.status.clone()
    }
}

/// The status of a step whose slot is empty, and has to be filled.
pub(super) fn without_successor(poll: Poll<'_>, step: &Step) -> Status {
    let slot = &step.replica;
    if !poll.observed.has_answered(slot.node) {
        let detail = "its node does not answer";
        return Status::Silent(finding(slot, FindingKind::Missing, Some(detail)));
    }
    let missing =
        finding(slot, FindingKind::Missing, poll.observed.creation_error(slot).as_deref());
    // A successor with another name may run on any node.
    if !slot.has_stable_name() && !poll.observed.unresponsive.is_empty() {
        return Status::Silent(missing);
    }
    unless_order_failed(poll, step, Status::Waiting(missing))
}

/// `Broken` if the node could not carry out the order, or its successor has exited again.
pub(super) fn unless_order_failed(poll: Poll<'_>, step: &Step, otherwise: Status) -> Status {
    match poll.observed.failed_restart(&step.replica).and_then(|failed| failed.reason.as_deref()) {
        Some(reason) if exit_with_older_files(poll, step).is_none() => {
            Status::Broken(finding(&step.replica, FindingKind::RestartFailed, Some(reason)))
        }
        _ => otherwise,
    }
}

/// The last exit in a step's slot, if it is of another run than the order's, and nobody asked for it.
/// That run began with older files, so it says nothing about the latest change.
pub(super) fn exit_with_older_files<'a>(poll: Poll<'a>, step: &Step) -> Option<&'a Exit> {
    let exit = poll.observed.later_exit(&step.replica)?;
    (exit.status != ExitStatus::Stopped && exit.receipt.began_before(&poll.rollout.change))
        .then_some(exit)
}
