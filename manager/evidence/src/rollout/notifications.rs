//! The rules in which a signal or a reload differs from a restart: the replica keeps running, so one
//! success is enough to notify all others together.
//!
//! Invariant: a notified replica stays in the batch only while others wait for its result, or until a
//! restart policy has replaced it.

use std::cmp::Reverse;

use keyhole_state::{Finding, FindingKind, Platform, RolloutProgress, Step};

use super::supervisor::Occupant;
use super::{ExitStatus, Health, Judge, Replica, finding};

impl<'a> Judge<'a> {
    /// Why a notified replica does not let the others follow yet.
    pub(super) fn watch_notified(self, replica: &Replica) -> Option<Finding> {
        let waited = replica.observed_at.since(replica.receipt.at);
        // A signal needs no platform, so an unreachable engine must not keep a certificate from the others.
        let unproven = if replica.stays_unknown() && !replica.is_checked {
            (waited < self.monitor).then(|| finding(&replica.id, FindingKind::Monitored, None))
        } else {
            self.unproven(replica)
        };
        let may_read_yet = replica.is_outdated
            && !replica.has_read
            && waited < self.read_timeout(replica.first_read_after);
        unproven
            .or_else(|| may_read_yet.then(|| finding(&replica.id, FindingKind::Monitored, None)))
    }

    /// Whether a replica has taken the change without a restart, and has stayed healthy. A canary proves
    /// nothing about the version that the others would get.
    fn has_passed_first_replica(self) -> bool {
        self.observed.replicas.iter().any(|replica| {
            replica.started_at <= self.rollout.change.at
                && !replica.awaits_notification
                && !self.is_canary(replica.id.task)
                && self.has_change(replica)
                && self.watch_notified(replica).is_none()
        })
    }

    /// Whether an entry can leave the batch. `kept` are the entries before it that stay.
    pub(super) fn is_notification_over(
        self,
        entry: &Step,
        occupant: Occupant<'_>,
        kept: &[Step],
    ) -> bool {
        let slot = &entry.replica;
        if let Some(replica) = occupant.replica().filter(|replica| self.needs_update(replica)) {
            // A new change goes to one replica first, even if the previous one had reached many.
            let is_surplus = entry.change != self.rollout.change.revision.index
                && !kept.is_empty()
                && self.health(replica) != Health::Unhealthy;
            return is_surplus || !self.can_update(replica);
        }
        // Without such an exit, a missing replica is one that an earlier change has left down.
        let exit = self.observed.exits.iter().find(|exit| {
            slot.is_same_run(&exit.id)
                && exit.receipt.revision >= self.rollout.change.revision
                && self.rollout.broken_by(&exit.id).is_none()
        });
        let awaits_successor = exit.is_some_and(|exit| exit.is_restarted);
        let is_awaited = self.is_notifying || awaits_successor;
        match occupant {
            Occupant::Original(_) => !is_awaited,
            _ if exit.is_some() && !is_awaited => true,
            Occupant::Successor(_) => false,
            // Stopping the replica that has failed must not pass the value on.
            Occupant::Nobody
                if self.is_notifying && slot.has_stable_name() && self.has_failed(slot) =>
            {
                self.observed.last_exit(slot).is_some_and(|exit| exit.is_removed)
            }
            Occupant::Nobody if self.observed.has_answered(slot.node) => {
                !self.is_restartable(slot)
                    || self
                        .observed
                        .last_exit(slot)
                        .is_none_or(|exit| exit.status == ExitStatus::Stopped || exit.is_removed)
            }
            Occupant::Nobody => self.has_passed_first_replica(),
        }
    }

    /// Chooses the next replicas among those that wait.
    pub(super) fn next_notifications(
        self,
        mut pending: Vec<&'a Replica>,
        progress: &RolloutProgress,
    ) -> Vec<&'a Replica> {
        if self.rollout.change.is_urgent {
            return pending;
        }
        if pending.iter().any(|replica| self.is_canary(replica.id.task)) {
            pending.retain(|replica| self.is_canary(replica.id.task));
            return pending;
        }
        if !progress.steps.is_empty() {
            return Vec::new();
        }
        if pending.iter().all(|replica| self.is_down(replica)) {
            return pending;
        }

        // A replica that has failed already has the least to lose. Otherwise, a healthy server that
        // uses the secret gives the best evidence.
        pending.sort_by_key(|replica| {
            Reverse((
                self.has_failed(&replica.id),
                replica.id.platform != Platform::Job,
                self.health(replica) == Health::Healthy,
                replica.is_outdated,
                replica.receipt.at,
            ))
        });
        let update = self.service.spec.update;
        pending.truncate(if self.has_passed_first_replica() {
            update.notification_batch_size()
        } else {
            1
        });
        pending
    }

    /// A server that keeps an old version, because its node cannot notify it.
    pub(super) fn refused_notification(self) -> Option<Finding> {
        let replica = self
            .outdated()
            .find(|replica| replica.refusal.is_some() && replica.id.platform != Platform::Job)?;
        Some(finding(&replica.id, FindingKind::Refused, replica.refusal.clone()))
    }
}
