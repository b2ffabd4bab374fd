//! Recognises the events of a step that signals or reloads a replica. Such a step also starts a replica
//! that an earlier change has left down.
//!
//! A notified replica keeps its step only while others wait for its result. Afterwards, it is watched like
//! any replica that has the change.

use keyhole_state::{FindingKind, Step};

use super::Event;
use crate::old::supervisor::Occupant;
use crate::old::{Exit, ExitStatus, Judge, Replica, finding};

impl<'a> Judge<'a> {
    pub(super) fn notification_event(self, step: &Step, occupant: Occupant<'_>) -> Event {
        if let Some(replica) = occupant.replica().filter(|replica| self.needs_update(replica)) {
            return self.before_notification(step, replica);
        }
        let do_others_wait = self.are_notifications_due;
        match occupant {
            Occupant::Original(replica) if do_others_wait => {
                self.unless_order_failed(step, self.after_notification(replica))
            }
            // Its exit is reported a moment before it leaves the list of replicas.
            Occupant::Original(_)
                if self.exit_with_change(step).is_some_and(|exit| exit.is_restarted) =>
            {
                self.missing(step)
            }
            Occupant::Original(_) => Event::Obsolete,
            Occupant::Successor(successor) => self.successor_event(step, successor),
            Occupant::Nobody if self.waits_for_empty_slot(step) => self.missing(step),
            Occupant::Nobody => Event::Obsolete,
        }
    }

    fn before_notification(self, step: &Step, replica: &Replica) -> Event {
        if !self.can_update(replica) {
            Event::Obsolete
        } else if self.is_for_earlier_change(step) || !step.replica.is_same_run(&replica.id) {
            Event::Outdated
        } else {
            self.unless_order_failed(
                step,
                Event::Waiting(finding(&replica.id, FindingKind::Stopping, None)),
            )
        }
    }

    fn after_notification(self, replica: &Replica) -> Event {
        let waited = replica.observed_at.since(replica.receipt.at);
        let monitored = Event::Running(finding(&replica.id, FindingKind::Monitored, None));
        // A signal needs no platform, so an unreachable engine must not keep a certificate from the others.
        let is_judged_by_process = replica.stays_unknown() && !replica.is_checked;
        let event = match is_judged_by_process {
            true if waited < self.monitor => return monitored,
            true => Event::Healthy,
            false => self.health_event(replica),
        };
        let is_unread = replica.is_outdated && !replica.has_read;
        match event {
            Event::Healthy if is_unread && waited < self.read_timeout(replica.first_read_after) => {
                monitored
            }
            event => event,
        }
    }

    /// The first row that applies decides:
    ///
    /// | Why the slot is empty | The step stays |
    /// |---|---|
    /// | it has failed, and others wait | until it is removed: a stop must not pass the value on |
    /// | its node does not answer | until another replica has proven the change |
    /// | it was stopped or removed, or nothing can start it | no: another replica goes first |
    /// | it has exited with this change | if others wait, or a restart policy starts it |
    /// | it has died of an earlier change | yes: this step starts it |
    fn waits_for_empty_slot(self, step: &Step) -> bool {
        let slot = &step.replica;
        let do_others_wait = self.are_notifications_due;
        if do_others_wait && slot.has_stable_name() && self.has_failed(slot) {
            return !self.supervisor(slot).is_removed(slot);
        }
        if !self.observed.has_answered(slot.node) {
            return !self.has_notification_succeeded();
        }
        let is_stopped = self
            .observed
            .last_exit(slot)
            .is_none_or(|exit| exit.is_removed || exit.status == ExitStatus::Stopped);
        if is_stopped || !self.is_restartable(slot) {
            return false;
        }
        match self.exit_with_change(step) {
            Some(exit) => do_others_wait || exit.is_restarted,
            None => true,
        }
    }

    /// The exit of the notified run, if it had the latest change.
    fn exit_with_change(self, step: &Step) -> Option<&'a Exit> {
        let mut own_exits =
            self.observed.exits.iter().filter(|exit| step.replica.is_same_run(&exit.id));
        own_exits.find(|exit| self.suspect(exit) == Some(&self.rollout.change))
    }

    /// Whether a replica has taken the change without a restart, and has stayed healthy. A canary proves
    /// nothing about the version that the others would get.
    pub(in crate::old) fn has_notification_succeeded(self) -> bool {
        self.observed
            .replicas
            .iter()
            .filter(|replica| replica.receipt.began_before(&self.rollout.change))
            .filter(|replica| self.has_change(replica) && !replica.awaits_notification)
            .filter(|replica| !self.is_canary(replica.id.task))
            .any(|replica| self.after_notification(replica) == Event::Healthy)
    }
}
