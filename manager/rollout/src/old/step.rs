//! The state machine of a step. `docs/spec/rollouts.md` shows [`transition`] as a table.
//!
//! Each poll yields one [`Event`] for each step. Restarts and notifications differ only in how they
//! recognise it.

mod notification;
mod restart;

use keyhole_state::{Finding, FindingKind, Step, StepState};

use super::blame::Fault;
use super::supervisor::Occupant;
use super::{Exit, ExitStatus, Judge, finding};

/// What one poll shows about a step. A finding explains it to people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A node does not report, so nothing is known.
    Silent(Finding),
    /// Nothing runs with the change: the order is pending or refused, or the successor is missing.
    Waiting(Finding),
    /// The replica runs with the change, but has not been healthy for the monitor period.
    Running(Finding),
    /// The replica has been healthy with the change for the monitor period.
    Healthy,
    /// The replica has crashed with the change or stays unhealthy, or the order has failed.
    Broken(Finding),
    /// The replica runs with older files, which this order will not replace.
    Outdated,
    /// Nobody needs the result any more.
    Obsolete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    To(StepState),
    /// The step ends, and its replica is the first to get a new one.
    Requeue,
    /// The step ends.
    Drop,
}

pub fn transition(state: StepState, event: &Event) -> Transition {
    use StepState::{Failed, Ordered, Proven, Started};

    match (state, event) {
        (_, Event::Silent(_)) => Transition::To(state),
        (Ordered, Event::Waiting(_)) => Transition::To(Ordered),
        (Failed, Event::Waiting(_) | Event::Running(_)) => Transition::To(Failed),
        (_, Event::Waiting(_) | Event::Running(_)) => Transition::To(Started),
        (_, Event::Healthy) => Transition::To(Proven),
        (_, Event::Broken(_)) => Transition::To(Failed),
        (_, Event::Outdated) => Transition::Requeue,
        (_, Event::Obsolete) => Transition::Drop,
    }
}

impl Event {
    pub(super) fn finding(&self) -> Option<&Finding> {
        match self {
            Self::Silent(finding)
            | Self::Waiting(finding)
            | Self::Running(finding)
            | Self::Broken(finding) => Some(finding),
            Self::Healthy | Self::Outdated | Self::Obsolete => None,
        }
    }
}

impl<'a> Judge<'a> {
    /// The state in which the previous poll has left a step. A new change begins it again.
    pub(super) fn recorded_state(self, step: &Step) -> StepState {
        match (step.state, &self.rollout.progress.pause) {
            _ if self.is_for_earlier_change(step) => StepState::Ordered,
            (Some(state), _) => state,
            // Level 4 stores no state, but a pause names the step that has failed.
            (None, Some(cause))
                if cause.is_failure() && cause.replica.is_same_slot(&step.replica) =>
            {
                StepState::Failed
            }
            (None, _) => StepState::Ordered,
        }
    }

    pub(super) fn is_for_earlier_change(self, step: &Step) -> bool {
        step.change != self.rollout.change.revision.index
    }

    /// A step moves on to a new change only when all connected nodes have reported on that change,
    /// because its successor may run on any of them.
    pub(super) fn awaits_first_reports(self, step: &Step) -> bool {
        self.is_for_earlier_change(step) && !self.observed.unresponsive.is_empty()
    }

    /// `fatal` are the faults that show that the latest change does not work.
    pub(super) fn event(self, step: &Step, occupant: Occupant<'_>, fatal: &[&Fault<'_>]) -> Event {
        let slot = &step.replica;
        let is_unneeded =
            occupant.replica().is_none() && !self.supervisor(slot).needs_successor(slot);
        if is_unneeded || self.is_batch_abandoned() {
            return Event::Obsolete;
        }
        if self.awaits_first_reports(step) {
            return Event::Silent(finding(slot, FindingKind::Stopping, None));
        }
        let event = if self.service.spec.restarts() {
            self.restart_event(step, occupant)
        } else {
            self.notification_event(step, occupant)
        };
        // A restart policy may have started a crashed replica again.
        let slot = occupant.replica().map_or(slot, |replica| &replica.id);
        match (event, fatal.iter().find(|fault| fault.finding.replica.is_same_slot(slot))) {
            (Event::Waiting(_) | Event::Running(_), Some(fault)) => {
                Event::Broken(fault.finding.clone())
            }
            (event, _) => event,
        }
    }

    /// Whether an operator has given up a batch that was late.
    fn is_batch_abandoned(self) -> bool {
        let active_at = self.rollout.progress.active_at;
        self.service.forced_at().is_some_and(|at| at.since(active_at) > self.late_after())
    }

    /// The last exit in a step's slot, if it is of another run than the order's, and nobody asked for it.
    /// That run began with older files, so it says nothing about the latest change.
    pub(super) fn crash_with_older_files(self, step: &Step) -> Option<&'a Exit> {
        let exit = self.observed.last_exit(&step.replica)?;
        let is_crash = exit.id.run != step.replica.run && exit.status != ExitStatus::Stopped;
        (is_crash && exit.receipt.began_before(&self.rollout.change)).then_some(exit)
    }

    /// `Broken` if the node could not carry out the order, or its successor is down again.
    fn unless_order_failed(self, step: &Step, otherwise: Event) -> Event {
        match self.observed.failed_restart(&step.replica).and_then(|failed| failed.reason.clone()) {
            Some(reason) if self.crash_with_older_files(step).is_none() => {
                Event::Broken(finding(&step.replica, FindingKind::RestartFailed, Some(reason)))
            }
            _ => otherwise,
        }
    }

    /// The event for an empty slot that has to be filled.
    fn missing(self, step: &Step) -> Event {
        let slot = &step.replica;
        if !self.observed.has_answered(slot.node) {
            let detail = "its node does not answer".to_owned();
            return Event::Silent(finding(slot, FindingKind::Missing, Some(detail)));
        }
        let missing = finding(slot, FindingKind::Missing, self.observed.creation_error(slot));
        // A successor with another name may run on any node.
        if !slot.has_stable_name() && !self.observed.unresponsive.is_empty() {
            return Event::Silent(missing);
        }
        self.unless_order_failed(step, Event::Waiting(missing))
    }
}
