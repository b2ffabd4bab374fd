//! Recognises the events of a step that restarts a replica.

use std::time::Duration;

use keyhole_state::{FindingKind, Platform, Step};

use super::Event;
use crate::old::supervisor::Occupant;
use crate::old::{ExitStatus, Health, Judge, Replica, finding};

impl Judge<'_> {
    pub(super) fn restart_event(self, step: &Step, occupant: Occupant<'_>) -> Event {
        match occupant {
            Occupant::Original(original) if self.can_withdraw(step, original) => Event::Obsolete,
            Occupant::Original(_) => self.unless_order_failed(step, self.awaited_stop(step)),
            Occupant::Successor(successor) => self.successor_event(step, successor),
            Occupant::Nobody if !self.is_successor_stopped(step) => self.missing(step),
            // The stopped successor matters only to the replicas that would follow it.
            Occupant::Nobody
                if self.pending().next().is_none() && self.observed.unresponsive.is_empty() =>
            {
                Event::Obsolete
            }
            Occupant::Nobody => {
                let detail = "somebody has stopped it".to_owned();
                Event::Waiting(finding(&step.replica, FindingKind::Missing, Some(detail)))
            }
        }
    }

    /// An order that a node may be carrying out cannot be withdrawn, even if a rollback has made it
    /// pointless. But a refused one can, and so can a roll, during which the original still serves.
    fn can_withdraw(self, step: &Step, original: &Replica) -> bool {
        if self.observed.is_rolling(step) {
            self.is_for_earlier_change(step)
        } else {
            step.refusal.is_some() && !original.is_outdated
        }
    }

    fn awaited_stop(self, step: &Step) -> Event {
        let (kind, detail) = match &step.refusal {
            _ if self.observed.is_rolling(step) => {
                match self.observed.creation_error(&step.replica) {
                    Some(error) => (FindingKind::Refused, Some(error)),
                    None => (
                        FindingKind::Stopping,
                        Some("it runs until its Deployment has a new pod that is ready".to_owned()),
                    ),
                }
            }
            Some(refusal) => (FindingKind::Refused, Some(refusal.clone())),
            None => (FindingKind::Stopping, None),
        };
        Event::Waiting(finding(&step.replica, kind, detail))
    }

    pub(super) fn successor_event(self, step: &Step, successor: &Replica) -> Event {
        let timeout = self.read_timeout(step.first_read_millis.map(Duration::from_millis));
        // A pod that restarts in place keeps its task, which is outdated until the new run has read.
        let is_in_place =
            step.replica.platform == Platform::Supervised && successor.id.task == step.replica.task;
        let has_settled = successor.health == Health::Healthy
            && successor.observed_at.since(successor.health_since) >= timeout;
        let may_yet_read = is_in_place && !has_settled;
        // One that began with the latest files is not restarted again, because that could go on forever.
        let has_missed_change = self.is_for_earlier_change(step)
            || (successor.receipt.began_before(&self.rollout.change) && !may_yet_read);
        if has_missed_change && self.needs_update(successor) {
            return Event::Outdated;
        }
        if successor.health != Health::Healthy {
            return self.unless_order_failed(step, self.health_event(successor));
        }
        if successor.is_outdated {
            return Event::Running(finding(&successor.id, FindingKind::Unread, None));
        }
        if !successor.has_read && successor.observed_at.since(successor.started_at) < timeout {
            let detail = "it has not read the new version yet".to_owned();
            return Event::Running(finding(&successor.id, FindingKind::Monitored, Some(detail)));
        }
        self.health_event(successor)
    }

    /// Whether somebody has stopped a unit or container after it had started with the change.
    fn is_successor_stopped(self, step: &Step) -> bool {
        let later_exit =
            self.observed.last_exit(&step.replica).filter(|exit| exit.id.run != step.replica.run);
        later_exit.is_some_and(|exit| {
            exit.status == ExitStatus::Stopped && !exit.receipt.began_before(&self.rollout.change)
        })
    }
}
