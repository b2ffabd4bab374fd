//! Recognises the events of a step that signals or reloads a replica. Such a step also starts a replica
//! that an earlier change has left down.
//!
//! Invariant: a notified replica keeps its step only while others wait for its result, or until a restart
//! policy has replaced it. Afterwards, it is watched like any replica that has the change.

use keyhole_state::{FindingKind, Step};

use super::Event;
use crate::rollout::supervisor::Occupant;
use crate::rollout::{ExitStatus, Judge, Replica, finding};

impl Judge<'_> {
    pub(super) fn notification_event(self, step: &Step, occupant: Occupant<'_>) -> Event {
        if let Some(replica) = occupant.replica().filter(|replica| self.needs_update(replica)) {
            return self.before_notification(step, replica);
        }
        if !self.are_notifications_due && !self.expects_successor(step, occupant) {
            return Event::Obsolete;
        }
        match occupant {
            Occupant::Original(replica) => {
                self.unless_order_failed(step, self.after_notification(replica))
            }
            Occupant::Successor(successor) => self.successor_event(step, successor),
            Occupant::Nobody if self.is_worth_awaiting(step) => self.missing(step),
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

    fn expects_successor(self, step: &Step, occupant: Occupant<'_>) -> bool {
        let mut own_exits =
            self.observed.exits.iter().filter(|exit| step.replica.is_same_run(&exit.id));
        match own_exits.find(|exit| self.suspect(exit) == Some(&self.rollout.change)) {
            // The notification has ended the run. Only a restart policy would replace it.
            Some(exit) => exit.is_restarted,
            // If the run is gone for another reason, this step starts the replica.
            None => !matches!(occupant, Occupant::Original(_)),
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

    /// Whether the rollout waits for an empty slot. Otherwise, another replica goes first.
    fn is_worth_awaiting(self, step: &Step) -> bool {
        let slot = &step.replica;
        // Stopping the replica that has failed must not pass the value on.
        if self.are_notifications_due && slot.has_stable_name() && self.has_failed(slot) {
            return !self.supervisor(slot).is_removed(slot);
        }
        if !self.observed.has_answered(slot.node) {
            return !self.has_notification_succeeded();
        }
        let last_exit = self.observed.last_exit(slot).filter(|exit| !exit.is_removed);
        self.is_restartable(slot)
            && last_exit.is_some_and(|exit| exit.status != ExitStatus::Stopped)
    }

    /// Whether a replica has taken the change without a restart, and has stayed healthy. A canary proves
    /// nothing about the version that the others would get.
    pub(in crate::rollout) fn has_notification_succeeded(self) -> bool {
        self.observed
            .replicas
            .iter()
            .filter(|replica| replica.receipt.began_before(&self.rollout.change))
            .filter(|replica| self.has_change(replica) && !replica.awaits_notification)
            .filter(|replica| !self.is_canary(replica.id.task))
            .any(|replica| self.after_notification(replica) == Event::Healthy)
    }
}
