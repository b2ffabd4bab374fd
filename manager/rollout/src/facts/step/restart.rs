//! Recognises the status of a step that restarts a replica.

use keyhole_state::{Finding, FindingKind, Step};

use super::outcome::{unless_order_failed, with_successor, without_successor};
use crate::facts::poll::Poll;
use crate::facts::replica::{ReplicaFacts, Replicas};
use crate::facts::slot::Occupant;
use crate::observation::ExitStatus;
use crate::status::{Status, finding};

pub(super) fn status(
    poll: Poll<'_>,
    replicas: &Replicas,
    step: &Step,
    occupant: Occupant<'_>,
) -> Status {
    match occupant {
        Occupant::Original(original) if can_withdraw(poll, step, original) => Status::Obsolete,
        Occupant::Original(_) => {
            unless_order_failed(poll, step, Status::Waiting(awaited_stop(poll, step)))
        }
        Occupant::Successor(successor) => with_successor(poll, replicas, step, successor),
        Occupant::Nobody if !is_successor_stopped(poll, step) => without_successor(poll, step),
        // The stopped successor matters only to the replicas that would follow it.
        Occupant::Nobody if replicas.is_any_pending() || !poll.observed.unresponsive.is_empty() => {
            let detail = "somebody has stopped it";
            Status::Waiting(finding(&step.replica, FindingKind::Missing, Some(detail)))
        }
        Occupant::Nobody => Status::Obsolete,
    }
}

/// An order that a node may be carrying out cannot be withdrawn, even if a rollback has made it
/// pointless. But a refused one can, and so can a roll, during which the original still serves.
fn can_withdraw(poll: Poll<'_>, step: &Step, original: &ReplicaFacts) -> bool {
    if poll.observed.is_rolling(step) {
        step.is_for_earlier_change(poll.rollout)
    } else {
        step.refusal.is_some() && !original.is_outdated
    }
}

fn awaited_stop(Poll { observed, .. }: Poll<'_>, step: &Step) -> Finding {
    let is_rolling = observed.is_rolling(step);
    let refusal =
        if is_rolling { observed.creation_error(&step.replica) } else { step.refusal.clone() };
    if refusal.is_some() {
        return finding(&step.replica, FindingKind::Refused, refusal.as_deref());
    }
    let detail = is_rolling.then_some("it runs until its Deployment has a new pod that is ready");
    finding(&step.replica, FindingKind::Stopping, detail)
}

/// Whether somebody has stopped the unit or container that the order had started.
fn is_successor_stopped(Poll { rollout, observed, .. }: Poll<'_>, step: &Step) -> bool {
    // Without the original's exit, the last one in the slot may be from before the order.
    let has_original_exited = observed.exits.iter().any(|exit| step.replica.is_same_run(&exit.id));
    observed.later_exit(&step.replica).is_some_and(|exit| {
        exit.status == ExitStatus::Stopped
            && (has_original_exited || !exit.receipt.began_before(&rollout.change))
    })
}
