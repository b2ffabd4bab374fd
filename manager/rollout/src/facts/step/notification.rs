//! Recognises the status of a step that signals or reloads a replica. Such a step also starts a replica
//! that has crashed with an earlier change.
//!
//! A notified replica keeps its step only while others wait for its result. Afterwards, it is watched like
//! any replica that has the change.

use keyhole_state::{FindingKind, Step};

use super::outcome::{unless_order_failed, with_successor, without_successor};
use crate::facts::blame::suspect;
use crate::facts::poll::Poll;
use crate::facts::replica::{ReplicaFacts, Replicas};
use crate::facts::slot::Occupant;
use crate::facts::successor::is_removed;
use crate::observation::{Exit, ExitStatus};
use crate::status::{Status, finding};

pub(super) fn status(
    poll: Poll<'_>,
    replicas: &Replicas,
    step: &Step,
    occupant: Occupant<'_>,
) -> Status {
    if let Some(replica) = occupant.replica().filter(|replica| replica.needs_update) {
        return before_notification(poll, step, replica);
    }
    let is_restarted = exit_with_change(poll, step).is_some_and(|exit| exit.is_restarted);
    match occupant {
        Occupant::Original(replica) if replicas.are_notifications_due => {
            unless_order_failed(poll, step, after_notification(replicas, replica))
        }
        // Its exit is reported a moment before it leaves the list of replicas.
        Occupant::Original(_) if is_restarted => without_successor(poll, step),
        Occupant::Successor(successor) => with_successor(poll, replicas, step, successor),
        Occupant::Nobody if waits_for_empty_slot(poll, replicas, step) => {
            without_successor(poll, step)
        }
        Occupant::Original(_) | Occupant::Nobody => Status::Obsolete,
    }
}

fn before_notification(poll: Poll<'_>, step: &Step, replica: &ReplicaFacts) -> Status {
    if !replica.can_update {
        Status::Obsolete
    } else if step.is_for_earlier_change(poll.rollout) || !step.replica.is_same_run(&replica.id) {
        Status::Outdated
    } else {
        let notifying = finding(&replica.id, FindingKind::Stopping, None);
        unless_order_failed(poll, step, Status::Waiting(notifying))
    }
}

fn after_notification(replicas: &Replicas, replica: &ReplicaFacts) -> Status {
    // A signal needs no platform, so an unreachable engine must not keep a certificate from the others.
    let is_judged_by_process = replica.stays_unknown && !replica.is_checked;
    if replica.status != Status::Passed && !is_judged_by_process {
        return replica.status.clone();
    }
    let is_unread = replica.is_outdated && !replica.has_read;
    let read_timeout = replicas.read_timeout(replica.report.first_read_after);
    let period = if is_unread { read_timeout } else { replicas.monitor };
    if replica.report.observed_at.since(replica.received_at) < period {
        Status::Running(finding(&replica.id, FindingKind::Monitored, None))
    } else {
        Status::Passed
    }
}

/// The first row that applies decides:
///
/// | Why the slot is empty | The step stays |
/// |---|---|
/// | it has failed, and others wait | until it is removed: a stop must not pass the value on |
/// | its node does not answer | until another replica has passed |
/// | it was stopped or removed, or nothing can start it | no: another replica goes first |
/// | it has exited with this change | if others wait, or a restart policy starts it |
/// | it has died of an earlier change | yes: this step starts it |
fn waits_for_empty_slot(poll: Poll<'_>, replicas: &Replicas, step: &Step) -> bool {
    let slot = &step.replica;
    let do_others_wait = replicas.are_notifications_due;
    if do_others_wait && slot.has_stable_name() && poll.has_failed(slot) {
        return !is_removed(poll, slot);
    }
    if !poll.observed.has_answered(slot.node) {
        return !has_notification_passed(poll, replicas);
    }
    let last_exit = poll.observed.last_exit(slot);
    let is_stopped =
        last_exit.is_none_or(|exit| exit.is_removed || exit.status == ExitStatus::Stopped);
    if is_stopped || !poll.is_restartable(slot) {
        return false;
    }
    exit_with_change(poll, step).is_none_or(|exit| do_others_wait || exit.is_restarted)
}

/// The exit of the notified run, if it had the latest change.
fn exit_with_change<'a>(poll: Poll<'a>, step: &Step) -> Option<&'a Exit> {
    let mut own_exits =
        poll.observed.exits.iter().filter(|exit| step.replica.is_same_run(&exit.id));
    own_exits.find(|exit| suspect(poll, exit) == Some(&poll.rollout.change))
}

/// Whether a replica has taken the change without a restart, and has passed. A canary proves nothing
/// about the version that the others would get.
pub(crate) fn has_notification_passed(poll: Poll<'_>, replicas: &Replicas) -> bool {
    replicas.all.iter().any(|replica| {
        replica.report.receipt.came_in_place(&poll.rollout.change)
            && !(replica.needs_update || replica.report.awaits_notification || replica.is_canary)
            && after_notification(replicas, replica) == Status::Passed
    })
}
