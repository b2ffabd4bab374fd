//! Decides when a batch is done, which replicas come next, and when a rollout pauses.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_state::{Finding, FindingKind, Platform, ReplicaRef, RolloutProgress, Step};

use super::blame::Fault;
use super::supervisor::Occupant;
use super::{ExitStatus, Health, Judge, PROGRESS_TIMEOUT, Phase, Replica, finding};

/// Bounds the size of a rollout's row, and of a request to the nodes.
const MAX_BATCH: usize = 1024;
/// A new pod has its volume within this time, unless it finds no machine.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);

impl<'a> Judge<'a> {
    /// Updates the batch, pauses the rollout or begins further restarts, and returns its phase.
    pub(super) fn advance(self, faults: &[Fault<'_>], progress: &mut RolloutProgress) -> Phase {
        self.restart_crashed(faults, progress);
        let mut obstacles = self.update_batch(progress);
        obstacles.extend(self.other_obstacles(progress));
        let obstacle = obstacles.into_iter().min_by_key(|obstacle| obstacle.kind);
        let fatal_finding = self.fatal_finding(faults, obstacle.as_ref(), progress);

        let has_work = !progress.steps.is_empty() || self.pending().next().is_some();
        // The replicas of a node that is offline may still need their restart.
        let may_have_work = self.service.spec.on_rotate().is_some()
            && (progress.skipped > 0 || !self.observed.unresponsive.is_empty());
        if !has_work && !may_have_work {
            progress.pause = None;
        } else if has_work && progress.pause.is_none() && !self.rollout.change.is_urgent {
            progress.pause.clone_from(&fatal_finding);
        }
        if progress.pause.is_none() {
            self.fill_batch(obstacle.is_none(), progress);
        }

        let stopping =
            progress.steps.first().map(|step| finding(&step.replica, FindingKind::Stopping, None));
        match (
            progress.pause.clone().or(fatal_finding),
            obstacle.or(stopping),
            self.observed.unresponsive.first(),
        ) {
            (Some(cause), ..) => Phase::Failed(cause),
            (None, _, Some(node)) => Phase::Unanswered(*node),
            (None, Some(obstacle), None) => Phase::Waiting(obstacle),
            (None, None, None) => self.refused_notification().map_or(Phase::Healthy, Phase::Failed),
        }
    }

    /// How long to wait for a read. A slow starter must meet a bad value before the next replica does,
    /// but a program that reads only on demand must not stall the rollout.
    pub(super) fn read_timeout(self, first_read_after: Option<Duration>) -> Duration {
        let twice = first_read_after.map_or(PROGRESS_TIMEOUT, |time| time.saturating_mul(2));
        twice.min(PROGRESS_TIMEOUT).max(self.monitor)
    }

    pub(super) fn order_for(self, replica: &Replica) -> Step {
        let first_read_millis =
            replica.first_read_after.and_then(|time| time.as_millis().try_into().ok());
        Step { first_read_millis, ..self.order_for_run(&replica.id) }
    }

    pub(super) fn order_for_run(self, replica: &ReplicaRef) -> Step {
        let mut replica = replica.clone();
        // The replacement of a canary pod would get the current version.
        if replica.platform == Platform::Pod && self.is_canary(replica.task) {
            replica.platform = Platform::Supervised;
        }
        Step {
            replica,
            since: self.state.index(),
            change: self.rollout.change.revision.index,
            refusal: None,
            first_read_millis: None,
        }
    }

    /// Starts the units and containers that an earlier change has left down.
    fn restart_crashed(self, faults: &[Fault<'_>], progress: &mut RolloutProgress) {
        for fault in faults {
            let Some(exit) = fault.exit.filter(|exit| exit.can_start && exit.id.has_stable_name())
            else {
                continue;
            };
            if fault.change.revision < self.rollout.change.revision
                && (fault.change.is_canary || self.service.spec.on_rotate().is_some())
                && !self.is_inside_unit(fault)
                && progress.pause.is_none()
                && progress.steps.len() < MAX_BATCH
                && !progress.steps.iter().any(|step| step.replica.is_same_slot(&exit.id))
            {
                progress.steps.push(self.order_for_run(&exit.id));
            }
        }
    }

    pub(super) fn is_for_earlier_change(self, step: &Step) -> bool {
        step.change != self.rollout.change.revision.index
    }

    /// Returns what the batch is waiting for. A batch completes as a whole, because successors
    /// without a stable name are interchangeable.
    fn update_batch(self, progress: &mut RolloutProgress) -> Vec<Finding> {
        if progress.steps.is_empty() {
            return Vec::new();
        }
        let mut obstacles = Vec::new();
        let occupants = self.occupants_of_steps(&progress.steps);
        for (step, occupant) in progress.steps.iter_mut().zip(occupants) {
            if let Some(new) = self.supervisor(&step.replica).reorder(step, occupant) {
                *step = new;
            }
        }
        let occupants = self.occupants_of_steps(&progress.steps);
        for (mut step, occupant) in std::mem::take(&mut progress.steps).into_iter().zip(occupants) {
            let is_obsolete = if self.service.spec.restarts() {
                self.is_obsolete(&step, occupant)
            } else {
                self.is_notification_over(&step, occupant, &progress.steps)
            };
            if !is_obsolete {
                obstacles.extend(self.update_restart(&mut step, occupant));
                progress.steps.push(step);
            }
        }
        if obstacles.is_empty() {
            progress.steps.clear();
            progress.active_at = self.observed.now;
        }
        obstacles
    }

    pub(super) fn crash_with_older_files(self, step: &Step) -> Option<&'a super::Exit> {
        let exit = self.observed.last_exit(&step.replica)?;
        let is_crash = exit.id.run != step.replica.run && exit.status != ExitStatus::Stopped;
        (is_crash && exit.receipt.began_before(&self.rollout.change)).then_some(exit)
    }

    /// Why a restart has failed. A run with older files says nothing about the change.
    fn restart_error(self, step: &Step) -> Option<&'a String> {
        if self.crash_with_older_files(step).is_some() {
            return None;
        }
        self.observed.failed_restart(&step.replica)?.reason.as_ref()
    }

    /// Whether a restart can leave the batch. A restart that a node may be executing cannot be
    /// cancelled, but a refused one can.
    fn is_obsolete(self, step: &Step, occupant: Occupant<'_>) -> bool {
        match occupant {
            // It still serves, and may have the very version to which the new change returns.
            Occupant::Original(_) if self.observed.is_rolling(step) => {
                step.change != self.rollout.change.revision.index
            }
            Occupant::Original(replica) => !replica.is_outdated && step.refusal.is_some(),
            // A healthy successor leaves the batch, and is restarted for the next change like any
            // other replica.
            Occupant::Successor(replica) => {
                step.change != self.rollout.change.revision.index
                    && replica.id.has_stable_name()
                    && self.needs_update(replica)
                    && self.unproven(replica).is_none()
            }
            Occupant::Nobody => {
                !self.supervisor(&step.replica).needs_successor(&step.replica)
                    || self.is_shut_down(step)
            }
        }
    }

    /// Whether somebody has stopped the successor, and no replica is left that could follow it.
    fn is_shut_down(self, step: &Step) -> bool {
        self.pending().next().is_none()
            && self.observed.unresponsive.is_empty()
            && self.observed.last_exit(&step.replica).is_some_and(|exit| {
                exit.status == ExitStatus::Stopped
                    && exit.id.run != step.replica.run
                    && exit.started_at > self.rollout.change.at
            })
    }

    /// Adapts a restart to the latest change, and returns what it is waiting for.
    fn update_restart(self, step: &mut Step, occupant: Occupant<'_>) -> Option<Finding> {
        let change = self.rollout.change.revision.index;
        // Only a new change restarts a successor, so one that stays outdated cannot cause a loop.
        if step.change != change
            && self.observed.unresponsive.is_empty()
            && self.observed.has_answered(step.replica.node)
        {
            if let Some(replica) = occupant.replica().filter(|replica| self.needs_update(replica)) {
                *step = self.order_for(replica);
                return Some(finding(&replica.id, FindingKind::Stopping, None));
            }
            // In a crash loop, the node forgets the exit of the run that it had notified.
            if let Occupant::Nobody = occupant
                && !self.service.spec.restarts()
                && let Some(exit) = self.observed.last_exit(&step.replica)
            {
                step.replica = exit.id.clone();
            }
            step.change = change;
            step.refusal = None;
        }

        self.observe_restart(step, occupant)
    }

    /// Returns what a restart is waiting for. A failure is also recorded in `step.refusal`.
    fn observe_restart(self, step: &mut Step, occupant: Occupant<'_>) -> Option<Finding> {
        match (occupant, self.restart_error(step)) {
            (Occupant::Successor(replica), _) if replica.health == Health::Healthy => {
                self.watch_successor(step, replica)
            }
            (Occupant::Successor(replica), None) => self.unproven(replica),
            (Occupant::Original(replica), None)
                if !self.service.spec.restarts() && !self.needs_update(replica) =>
            {
                self.watch_notified(replica)
            }
            (_, Some(error)) => {
                step.refusal = Some(error.clone());
                Some(finding(&step.replica, FindingKind::RestartFailed, Some(error.clone())))
            }
            (Occupant::Original(_), None) if self.observed.is_rolling(step) => {
                let detail = "it runs until its Deployment has a new pod that is ready".to_owned();
                Some(finding(&step.replica, FindingKind::Stopping, Some(detail)))
            }
            (Occupant::Original(_), None) => {
                let kind = if step.refusal.is_some() {
                    FindingKind::Refused
                } else {
                    FindingKind::Stopping
                };
                Some(finding(&step.replica, kind, step.refusal.clone()))
            }
            (Occupant::Nobody, None) => {
                let detail = (!self.observed.has_answered(step.replica.node))
                    .then(|| "its node does not answer".to_owned());
                Some(finding(&step.replica, FindingKind::Missing, detail))
            }
        }
    }

    fn watch_successor(self, step: &Step, successor: &Replica) -> Option<Finding> {
        if successor.is_outdated {
            return Some(finding(&successor.id, FindingKind::Unread, None));
        }
        let timeout = self.read_timeout(step.first_read_millis.map(Duration::from_millis));
        if !successor.has_read && successor.observed_at.since(successor.started_at) < timeout {
            let detail = "it has not read the new version yet".to_owned();
            return Some(finding(&successor.id, FindingKind::Monitored, Some(detail)));
        }
        self.unproven(successor)
    }

    /// One of the replicas, if there are some and none of them serves.
    pub(super) fn outage(self) -> Option<&'a Replica> {
        let mut servers =
            self.observed.replicas.iter().filter(|replica| replica.id.platform != Platform::Job);
        let is_out = |replica| matches!(self.health(replica), Health::Unhealthy | Health::Starting);
        if servers.clone().all(is_out) { servers.next() } else { None }
    }

    /// The replicas outside the batch that are down, or not yet proven healthy.
    fn other_obstacles(self, progress: &RolloutProgress) -> Vec<Finding> {
        let mut obstacles =
            Vec::from_iter(self.outage().and_then(|replica| self.unproven(replica)));
        if let Some(failure) = &progress.failure {
            for (lost, occupant) in failure.lost.iter().zip(self.occupants_of_lost(failure)) {
                obstacles.extend(match occupant.replica() {
                    Some(replica) => self.unproven(replica),
                    None => {
                        let is_manual =
                            self.stays_down(lost, progress) || !self.is_restartable(lost);
                        let detail = is_manual.then(|| "start it yourself".to_owned());
                        Some(finding(lost, FindingKind::Missing, detail))
                    }
                });
            }
        }

        let is_restarting = self.service.spec.restarts() && self.pending().next().is_some();
        if is_restarting
            && self.observed.now.since(progress.active_at) < SCHEDULING_TIMEOUT
            && let Some((pod, text)) = self.observed.shortage()
        {
            obstacles.push(finding(&pod.id, FindingKind::Monitored, Some(text)));
        }
        for replica in &self.observed.replicas {
            let Some(unproven) = self.unproven(replica) else { continue };
            let is_job = replica.id.platform == Platform::Job;
            let is_obstacle = match self.health(replica) {
                // New jobs may start continuously, and must not block the rollout.
                Health::Healthy => {
                    self.has_change(replica) && replica.started_at <= progress.active_at
                }
                Health::Unhealthy => !is_job && self.has_change(replica),
                Health::Starting | Health::Unknown => {
                    !is_job && (self.has_change(replica) || is_restarting)
                }
            };
            // A unit has no health while it stops.
            let is_stopping = replica.health == Health::Unknown
                && self.needs_update(replica)
                && progress.steps.iter().any(|step| step.replica == replica.id);
            if is_obstacle && is_stopping {
                obstacles.push(Finding { kind: FindingKind::Stopping, ..unproven });
            } else if is_obstacle {
                obstacles.push(unproven);
            }
        }
        obstacles
    }

    /// Whether neither Keyhole nor a restart policy will start a unit or container.
    fn stays_down(self, replica: &ReplicaRef, progress: &RolloutProgress) -> bool {
        self.service.spec.on_rotate().is_none()
            && progress.steps.is_empty()
            && self.observed.last_exit(replica).is_some_and(|exit| exit.can_start)
    }

    /// Why the latest change has failed.
    fn fatal_finding(
        self,
        faults: &[Fault<'_>],
        obstacle: Option<&Finding>,
        progress: &RolloutProgress,
    ) -> Option<Finding> {
        let fault = faults.iter().find(|fault| self.is_fatal(fault));
        let is_late =
            !progress.is_dormant && self.observed.now.since(progress.active_at) > PROGRESS_TIMEOUT;
        let permanent = obstacle.filter(|obstacle| match obstacle.kind {
            FindingKind::RestartFailed => true,
            FindingKind::Missing if self.stays_down(&obstacle.replica, progress) => true,
            FindingKind::Monitored => false,
            _ => is_late,
        });
        fault.map(|fault| &fault.finding).or(permanent).cloned()
    }

    /// Whether only the health check may have failed, because it reads a newer value than the
    /// application has.
    fn may_still_serve(self, replica: &Replica) -> bool {
        let mut changes = self.rollout.earlier.iter().chain([&self.rollout.change]);
        changes.any(|change| {
            (replica.started_at..=replica.health_since).contains(&change.at)
                && replica.receipt.revision >= change.revision
        })
    }

    pub(super) fn is_down(self, replica: &Replica) -> bool {
        self.health(replica) == Health::Unhealthy && !self.may_still_serve(replica)
    }

    /// Adds the next outdated replicas to the batch. `all_healthy` means that
    /// no replica is missing or unproven.
    fn fill_batch(self, all_healthy: bool, progress: &mut RolloutProgress) {
        // A container with several volumes is several tasks, and restarts once.
        let key = |replica: &'a Replica| (replica.id.node, &replica.id.name);
        let mut covered: BTreeSet<_> = self
            .occupants_of_steps(&progress.steps)
            .into_iter()
            .filter_map(Occupant::replica)
            .map(key)
            .collect();
        let pending: Vec<&Replica> =
            self.pending().filter(|replica| covered.insert(key(replica))).collect();
        let next = if self.service.spec.restarts() {
            self.next_restarts(pending, all_healthy, progress)
        } else {
            self.next_notifications(pending, progress)
        };
        for replica in next.into_iter().take(MAX_BATCH.saturating_sub(progress.steps.len())) {
            progress.steps.push(self.order_for(replica));
            progress.active_at = self.observed.now;
        }
    }

    /// Chooses among the replicas that wait, unhealthy ones first.
    fn next_restarts(
        self,
        mut pending: Vec<&'a Replica>,
        all_healthy: bool,
        progress: &RolloutProgress,
    ) -> Vec<&'a Replica> {
        // After a bad value, the youngest replicas are the ones that have it.
        pending.sort_by_key(|replica| Reverse(replica.started_at));

        let with_health =
            |health| pending.iter().copied().filter(move |replica| self.health(replica) == health);
        let down = pending.iter().copied().filter(|replica| self.is_down(replica));
        let size = self.service.spec.update.batch_size();
        let may_begin = progress.steps.is_empty() && self.observed.unresponsive.is_empty();
        if self.rollout.change.is_urgent {
            pending.iter().copied().filter(|replica| replica.health != Health::Unknown).collect()
        } else if !may_begin || down.clone().next().is_some() {
            down.collect()
        } else if with_health(Health::Unhealthy).next().is_some() {
            with_health(Health::Unhealthy).take(size).collect()
        } else if all_healthy {
            with_health(Health::Healthy).take(size).collect()
        } else {
            with_health(Health::Starting).take(size).collect()
        }
    }
}
