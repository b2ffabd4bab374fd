//! One record for each step. Restarts and notifications differ only in how they recognise its [`Status`].

mod notification;
mod outcome;
mod redirect;
mod restart;

use keyhole_domain::Timestamp;
use keyhole_state::{FindingKind, Platform, Step};

pub(super) use self::notification::has_notification_passed;
use super::faults::Fault;
use super::poll::Poll;
use super::replica::{ReplicaFacts, Replicas};
use super::slot::{Occupant, occupants_of_steps};
use super::successor::needs_successor;
use crate::observation::ExitStatus;
use crate::status::{Status, finding};

#[derive(Debug, Clone)]
pub(crate) struct StepFacts {
    pub(crate) step: Step,
    /// What runs in its slot: the run that it names, or a successor.
    pub(crate) occupant: Option<ReplicaFacts>,
    pub(crate) status: Status,
    /// Since when its unit or container has been down after a failed start, if another start may help.
    pub(crate) down_since: Option<Timestamp>,
}

pub(super) fn gather(
    poll: Poll<'_>,
    replicas: &Replicas,
    fatal_faults: &[Fault],
    mut steps: Vec<Step>,
) -> Vec<StepFacts> {
    let occupants = occupants_of_steps(poll, replicas, &steps);
    for (step, occupant) in steps.iter_mut().zip(occupants) {
        if !awaits_first_reports(poll, step)
            && let Some(better) = redirect::better_order(poll, replicas, step, occupant)
        {
            *step = better;
        }
    }
    let occupants = occupants_of_steps(poll, replicas, &steps);
    let described = steps.into_iter().zip(occupants).map(|(step, occupant)| {
        let status = status(poll, replicas, fatal_faults, &step, occupant);
        let occupant = occupant.replica().cloned();
        let has_failed = matches!(&status, Status::Broken(cause) if cause.may_be_due_to_value());
        let down_since =
            if has_failed && occupant.is_none() { down_since(poll, &step) } else { None };
        StepFacts { step, occupant, status, down_since }
    });
    described.collect()
}

fn down_since(poll: Poll<'_>, Step { replica, .. }: &Step) -> Option<Timestamp> {
    let ordered_at = poll.rollout.progress.active_at;
    // A run that has read nothing leaves no exit.
    let exit = poll.observed.later_exit(replica);
    // A container that has succeeded was a job. A unit also exits with 0 if its probe fails.
    let is_over = exit.is_some_and(|exit| {
        exit.status == ExitStatus::Stopped
            || (replica.platform == Platform::Container && exit.has_completed())
    });
    let is_abandoned = poll.history().abandoned_at.is_some_and(|at| at >= ordered_at);
    let can_start = replica.has_stable_name() && poll.state.can_repeat_starts(replica.node);
    (can_start && !is_over && !is_abandoned)
        .then(|| exit.map_or(ordered_at, |exit| exit.at.max(ordered_at)))
}

fn status(
    poll: Poll<'_>,
    replicas: &Replicas,
    fatal_faults: &[Fault],
    step: &Step,
    occupant: Occupant<'_>,
) -> Status {
    let slot = occupant.replica().map_or(&step.replica, |replica| &replica.id);
    let is_unneeded = occupant.replica().is_none() && !needs_successor(poll, replicas, slot);
    // With `service update --force`, an operator gives up a batch that is late.
    let active_at = poll.rollout.progress.active_at;
    let is_abandoned =
        poll.history().abandoned_at.is_some_and(|at| at.since(active_at) > replicas.late_after());
    if is_unneeded || is_abandoned {
        return Status::Obsolete;
    }
    if awaits_first_reports(poll, step) {
        return Status::Silent(finding(&step.replica, FindingKind::Stopping, None));
    }
    let status = if poll.restarts() {
        restart::status(poll, replicas, step, occupant)
    } else {
        notification::status(poll, replicas, step, occupant)
    };
    // A restart policy may have started a crashed replica again.
    match (status, fatal_faults.iter().find(|fault| fault.finding.replica.is_same_slot(slot))) {
        (Status::Waiting(_) | Status::Running(_), Some(fault)) => {
            Status::Broken(fault.finding.clone())
        }
        (status, _) => status,
    }
}

/// A step moves on to a new change only when all connected nodes have reported on that change,
/// because its successor may run on any of them.
fn awaits_first_reports(poll: Poll<'_>, step: &Step) -> bool {
    step.is_for_earlier_change(poll.rollout) && !poll.observed.unresponsive.is_empty()
}
