//! Decides which replicas need a step, and which of them come next.
//!
//! Invariant: a healthy replica is restarted only while every replica that this rollout has stopped or lost
//! has a healthy successor. `rotate --now` is the one exception.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use keyhole_state::{Platform, RolloutProgress, Step};

use super::batch::MAX_BATCH;
use super::supervisor::Occupant;
use super::{Exit, Health, Judge, Replica, WATCH_PERIOD};

impl<'a> Judge<'a> {
    /// Whether a replica needs its service's `--on-rotate`.
    pub(super) fn needs_update(self, replica: &Replica) -> bool {
        if self.service.spec.restarts() {
            return replica.is_outdated && !self.has_outlived_failure(replica);
        }
        // A program that cannot be notified is no problem unless it has an old version.
        replica.awaits_notification && (replica.refusal.is_none() || replica.is_outdated)
    }

    pub(super) fn can_update(self, replica: &Replica) -> bool {
        if self.service.spec.restarts() {
            self.is_restartable(&replica.id)
        } else {
            replica.refusal.is_none()
        }
    }

    pub(super) fn needing_update(self) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |replica| self.needs_update(replica))
    }

    /// The replicas that this rollout still has to restart or notify.
    pub(super) fn pending(self) -> impl Iterator<Item = &'a Replica> {
        self.needing_update().filter(move |replica| self.can_update(replica))
    }

    /// Adds steps that start the units and containers which an earlier change has left down.
    pub(super) fn revive_crashed(self, progress: &mut RolloutProgress) {
        let down =
            self.observed.exits.iter().filter(|exit| exit.can_start && exit.id.has_stable_name());
        for exit in down.filter(|exit| self.should_revive(exit)) {
            let has_step = progress.steps.iter().any(|step| step.replica.is_same_slot(&exit.id));
            if !has_step && progress.steps.len() < MAX_BATCH {
                progress.steps.push(self.order_for_run(&exit.id));
            }
        }
    }

    fn should_revive(self, exit: &'a Exit) -> bool {
        // Any update of the service dismisses the report, but only `--force` gives up the replica.
        if self.service.forced_at().is_some_and(|at| at >= exit.at) {
            return false;
        }
        let has_on_rotate = self.service.spec.on_rotate().is_some();
        match self.exit_fault(exit) {
            Some(fault) if fault.change == &self.rollout.change => false,
            Some(fault) if self.enclosing_unit(&fault).is_some() => false,
            Some(fault) => has_on_rotate || fault.change.is_canary,
            None => {
                has_on_rotate
                    && (self.has_failed_in_fallback(exit) || self.may_be_of_forgotten_change(exit))
            }
        }
    }

    /// One such exit is no fault yet, but systemd may give the unit up before there are three.
    fn has_failed_in_fallback(self, exit: &Exit) -> bool {
        let earlier = self.suspect(exit).filter(|change| **change != self.rollout.change);
        exit.is_failure()
            && earlier.is_some_and(|change| change.is_fallback || self.fallback().is_some())
    }

    /// A node that was offline may report a crash only after several further changes.
    fn may_be_of_forgotten_change(self, exit: &Exit) -> bool {
        let Some(oldest) = self.rollout.oldest_after_forgetting() else { return false };
        exit.status.is_error()
            && !exit.receipt.includes(oldest)
            && oldest.at.since(exit.at) <= WATCH_PERIOD
    }

    /// Gives new steps to the replicas that have just had one, so that a second bad value hits no others.
    /// The batch may have been larger than it may be now, as after `rotate --now`.
    pub(super) fn order_requeued(
        self,
        requeued: Vec<(Step, &Replica)>,
        progress: &mut RolloutProgress,
    ) {
        let (at_once, mut serving): (Vec<_>, Vec<_>) =
            requeued.into_iter().partition(|(_, replica)| self.is_requeued_at_once(replica));
        progress.steps.extend(at_once.iter().map(|(_, replica)| self.order_for(replica)));

        // Those that serve wait for all other steps. A restart also waits for the replicas that are down.
        if progress.steps.is_empty() {
            let spec = &self.service.spec;
            if spec.restarts() && self.pending().any(|replica| self.is_down(replica)) {
                return;
            }
            // The least proven go first.
            serving.sort_by_key(|(_, replica)| {
                (replica.health == Health::Healthy, replica.unchanged_for())
            });
            let size = if spec.restarts() { spec.update.batch_size() } else { 1 };
            let first = serving.drain(..size.min(serving.len()));
            progress.steps.extend(first.map(|(_, replica)| self.order_for(replica)));
        }
        // A successor with a new name waits in its old step, or another step would take it for its own.
        serving.retain(|(step, replica)| !step.replica.is_same_slot(&replica.id));
        progress.steps.extend(serving.into_iter().map(|(step, _)| step));
    }

    fn is_requeued_at_once(self, replica: &Replica) -> bool {
        match self.effective_health(replica) {
            _ if self.rollout.change.is_urgent => true,
            Health::Unhealthy => true,
            // During a reload, it still serves.
            Health::Starting | Health::Unknown => self.service.spec.restarts(),
            Health::Healthy => false,
        }
    }

    /// Adds the next replicas to the batch. `are_all_proven` means that none is missing or unproven.
    pub(super) fn order_next(self, are_all_proven: bool, progress: &mut RolloutProgress) {
        // A container with several volumes is several tasks, and restarts once.
        let slot = |replica: &'a Replica| (replica.id.node, &replica.id.name);
        let occupants = self.occupants_of_steps(&progress.steps).into_iter();
        let mut covered: BTreeSet<_> = occupants.filter_map(Occupant::replica).map(slot).collect();
        let queue = self.pending().filter(|replica| covered.insert(slot(replica))).collect();
        let next = if self.service.spec.restarts() {
            self.next_restarts(queue, are_all_proven, progress)
        } else {
            self.next_notifications(queue, progress)
        };
        for replica in next.into_iter().take(MAX_BATCH.saturating_sub(progress.steps.len())) {
            progress.steps.push(self.order_for(replica));
            progress.active_at = self.observed.now;
        }
    }

    /// Unless the change is urgent, the first group that applies comes next:
    ///
    /// 1. All replicas that are down, even during a batch, because they have nothing to lose.
    /// 2. A batch of unhealthy replicas that may still serve.
    /// 3. A batch of healthy replicas, if all others are proven.
    /// 4. A batch of replicas that are starting, because they may hang on their old version.
    fn next_restarts(
        self,
        mut queue: Vec<&'a Replica>,
        are_all_proven: bool,
        progress: &RolloutProgress,
    ) -> Vec<&'a Replica> {
        if self.rollout.change.is_urgent {
            queue.retain(|replica| replica.health != Health::Unknown);
            return queue;
        }
        let may_begin_batch = progress.steps.is_empty() && self.observed.unresponsive.is_empty();
        if !may_begin_batch || queue.iter().any(|replica| self.is_down(replica)) {
            queue.retain(|replica| self.is_down(replica));
            return queue;
        }

        let next_health =
            if queue.iter().any(|replica| self.effective_health(replica) == Health::Unhealthy) {
                Health::Unhealthy
            } else if are_all_proven {
                Health::Healthy
            } else {
                Health::Starting
            };
        queue.retain(|replica| self.effective_health(replica) == next_health);
        // After a bad value, the youngest replicas are the ones that have it.
        queue.sort_by_key(|replica| Reverse(replica.started_at));
        queue.truncate(self.service.spec.update.batch_size());
        queue
    }

    /// A notified replica keeps running, so one success is enough to notify all others together.
    fn next_notifications(
        self,
        mut queue: Vec<&'a Replica>,
        progress: &RolloutProgress,
    ) -> Vec<&'a Replica> {
        if self.rollout.change.is_urgent {
            return queue;
        }
        if queue.iter().any(|replica| self.is_canary(replica.id.task)) {
            queue.retain(|replica| self.is_canary(replica.id.task));
            return queue;
        }
        if !progress.steps.is_empty() {
            return Vec::new();
        }
        if queue.iter().all(|replica| self.is_down(replica)) {
            return queue;
        }

        // A replica that has failed already has the least to lose. Otherwise, a healthy server that
        // uses the secret gives the best evidence.
        queue.sort_by_key(|replica| {
            Reverse((
                self.has_failed(&replica.id),
                replica.id.platform != Platform::Job,
                self.effective_health(replica) == Health::Healthy,
                replica.is_outdated,
                replica.receipt.at,
            ))
        });
        let update = self.service.spec.update;
        queue.truncate(if self.has_notification_succeeded() {
            update.notification_batch_size()
        } else {
            1
        });
        queue
    }
}
