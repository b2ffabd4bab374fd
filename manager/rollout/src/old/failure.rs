//! Keeps the record of what a change has broken, which `keyhole status` shows. The *lost* replicas in it
//! have crashed, and have to run again.
//!
//! Invariant: the record ends only on evidence of a recovery, or of the workload's removal.

use keyhole_domain::Timestamp;
use keyhole_state::{FindingKind, Platform, ReplicaRef, RolloutProgress, ServiceFailure};

use super::blame::{Fault, REPEATED_EXITS};
use super::supervisor::Occupant;
use super::{ExitStatus, Health, Judge, RECOVERY_PERIOD, Replica};

/// This bounds the size of a rollout's row.
const MAX_LOST: usize = 1024;

impl<'a> Judge<'a> {
    /// Records new faults as the service's failure, and clears the failure when it is over.
    pub(super) fn track_failure(self, faults: &[Fault<'_>], progress: &mut RolloutProgress) {
        for fault in faults {
            if progress.failure.is_some() || !self.was_crashing_before(fault) {
                self.record(fault, &mut progress.failure);
            }
        }
        let Some(failure) = &mut progress.failure else { return };
        if self.is_workload_removed(failure, faults) {
            progress.failure = None;
            progress.judged_until = self.observed.now;
            // A paused batch would wait forever for the successors.
            if progress.pause.take().is_some() {
                progress.steps.clear();
            }
            return;
        }
        failure.lost.retain(|lost| self.has_to_return(lost));
        if self.has_recovered(failure) {
            progress.failure = None;
            // This is between the last fault and now, with a margin for clock skew on both sides.
            progress.judged_until = self.observed.now.saturating_sub(RECOVERY_PERIOD / 2);
        }
    }

    /// Whether the recorded failure began in this slot.
    pub(super) fn has_failed(self, slot: &ReplicaRef) -> bool {
        let failure = self.rollout.progress.failure.as_ref();
        failure.is_some_and(|failure| failure.finding.replica.is_same_slot(slot))
    }

    pub(super) fn occupants_of_lost(self, failure: &ServiceFailure) -> Vec<Occupant<'a>> {
        self.occupants(failure.lost.iter().map(|lost| (lost, failure.since)))
    }

    /// Every replica that is down. One in a restart loop may be starting, or may even look healthy.
    pub(super) fn down_replicas<'p>(self, progress: &'p RolloutProgress) -> Vec<&'p ReplicaRef>
    where
        'a: 'p,
    {
        let mut down = Vec::new();
        if let Some(failure) = &progress.failure {
            for (lost, occupant) in failure.lost.iter().zip(self.occupants_of_lost(failure)) {
                match occupant.replica() {
                    Some(replica) if self.unproven(replica).is_none() => {}
                    Some(replica) => down.push(&replica.id),
                    None => down.push(lost),
                }
            }
        }
        for replica in &self.observed.replicas {
            if self.effective_health(replica) == Health::Unhealthy
                || self.is_unhealthy_with_change(replica)
            {
                down.push(&replica.id);
            }
        }
        // A unit whose probe fails exits with 0, which counts as a fault only from the third time on.
        let unit_exits =
            self.observed.exits.iter().filter(|exit| exit.id.platform == Platform::Unit);
        down.extend(
            unit_exits
                .filter(|exit| exit.can_start && self.suspect(exit).is_some())
                .map(|exit| &exit.id),
        );
        down.sort_by_key(|slot| (slot.node, &slot.name));
        down.dedup_by(|one, other| one.is_same_slot(other));
        down
    }

    /// A change has not caused a crash loop that was under way in the minute before it.
    fn was_crashing_before(self, fault: &Fault<'_>) -> bool {
        let slot = &fault.finding.replica;
        let earlier_crashes = self
            .observed
            .exits
            .iter()
            .filter(|exit| exit.status.is_error() && !exit.receipt.includes(fault.change))
            .filter(|exit| exit.id.platform == slot.platform)
            .filter(|exit| !slot.has_stable_name() || exit.id.is_same_slot(slot))
            .filter(|exit| {
                exit.at <= fault.started_at && fault.change.at.since(exit.at) < RECOVERY_PERIOD
            });
        earlier_crashes.count() >= REPEATED_EXITS
    }

    fn record(self, fault: &Fault<'_>, failure: &mut Option<ServiceFailure>) {
        let failure = failure.get_or_insert_with(|| ServiceFailure {
            change: fault.change.clone(),
            finding: fault.finding.clone(),
            lost: Vec::new(),
            since: fault.change.revision.index,
        });
        // Any other fault outranks a job's first run. Otherwise, the newest change counts.
        let recorded_rank =
            (failure.finding.kind != FindingKind::FirstRunFailed, failure.change.revision);
        let new_rank = (fault.finding.kind != FindingKind::FirstRunFailed, fault.change.revision);
        if new_rank > recorded_rank {
            failure.change = fault.change.clone();
            failure.finding = fault.finding.clone();
        }
        if failure.lost.len() < MAX_LOST && self.loses_another_replica(fault, failure) {
            failure.lost.push(fault.finding.replica.clone());
        }
    }

    fn loses_another_replica(self, fault: &Fault<'_>, failure: &ServiceFailure) -> bool {
        let slot = &fault.finding.replica;
        let is_listed = failure.lost.iter().any(|lost| lost.is_same_slot(slot));
        if is_listed || fault.exit.is_none() || slot.platform == Platform::Job {
            return false;
        }
        if slot.has_stable_name() {
            return self.enclosing_unit(fault).is_none();
        }
        // Each round of a crash loop has a new name, and must not count as another replica. So only a run
        // that was there before the first bad change is lost. A step waits for any successor of its own.
        let is_first_failed_change = fault.change.revision.index == failure.since;
        let task = self.state.running_or_ended_task(&slot.task);
        let is_older_task = task.is_some_and(|task| task.claimed_index < failure.since);
        fault.is_in_place && (is_first_failed_change || is_older_task)
    }

    fn has_to_return(self, lost: &ReplicaRef) -> bool {
        // A unit or container may run again and succeed, as a database migration does.
        let later_exit = self.observed.last_exit(lost).filter(|exit| exit.id.run != lost.run);
        if lost.has_stable_name() && later_exit.is_some_and(|exit| exit.has_completed()) {
            return false;
        }
        self.observed.running_in(lost).is_some() || self.supervisor(lost).needs_successor(lost)
    }

    /// Whether everything that has failed has been removed, and nothing else runs.
    fn is_workload_removed(self, failure: &ServiceFailure, faults: &[Fault<'_>]) -> bool {
        let observed = self.observed;
        let is_nothing_running = observed.replicas.is_empty() && observed.unresponsive.is_empty();
        // A unit may remove its container whenever it stops, also after a crash.
        let units = faults.iter().filter_map(|fault| self.enclosing_unit(fault));
        let mut failed = failure.lost.iter().chain([&failure.finding.replica]).chain(units);
        is_nothing_running
            && failed.all(|slot| {
                observed.has_answered(slot.node) && self.supervisor(slot).is_removed(slot)
            })
    }

    /// Recovery needs evidence: a replica that stays healthy, or a job that has succeeded since.
    fn has_recovered(self, failure: &ServiceFailure) -> bool {
        let observed = self.observed;
        let last_crash = self.last_crash().unwrap_or(failure.change.at);
        let has_job_succeeded = observed
            .exits
            .iter()
            .any(|exit| exit.status == ExitStatus::Code(0) && exit.started_at > last_crash);
        let quiet_since = match failure.finding.kind {
            FindingKind::FirstRunFailed if has_job_succeeded => return true,
            // A new change resets the count of failing workers, and may not end their failures.
            FindingKind::KeepsExiting => last_crash.max(self.rollout.change.at),
            _ => last_crash,
        };
        let is_reported =
            observed.unresponsive.is_empty() && observed.has_answered(failure.finding.replica.node);
        if !is_reported || observed.now.since(quiet_since) < RECOVERY_PERIOD {
            return false;
        }
        let has_evidence =
            has_job_succeeded || observed.replicas.iter().any(|replica| self.is_steady(replica));
        has_evidence && self.are_all_back(failure)
    }

    /// Whether all that failed is back with the same files, as after an outage of the database. A value
    /// that crashes a program only after a while must not pass between two crashes.
    pub(super) fn has_outlasted_failures(self, progress: &RolloutProgress) -> bool {
        let crashes = self.observed.exits.iter().filter(|exit| exit.is_failure());
        let longest_life = crashes
            .filter(|exit| exit.receipt.includes(&self.rollout.change))
            .map(|exit| exit.at.since(exit.started_at.max(exit.receipt.at)))
            .max();
        let proof_time = longest_life.unwrap_or_default().saturating_mul(2).max(RECOVERY_PERIOD);
        progress.failure.is_none()
            && progress.steps.is_empty()
            && self.witnesses().any(|replica| replica.unchanged_for() >= proof_time)
    }

    fn last_crash(self) -> Option<Timestamp> {
        let exits = self.observed.exits.iter();
        let crashes =
            exits.filter(|exit| exit.status.is_error() || self.exit_fault(exit).is_some());
        crashes.map(|exit| exit.at).max()
    }

    fn are_all_back(self, failure: &ServiceFailure) -> bool {
        let mut batch = self.occupants_of_steps(&self.rollout.progress.steps).into_iter();
        let is_batch_running = batch.all(|occupant| occupant.replica().is_some());
        let mut lost = self.occupants_of_lost(failure).into_iter().map(Occupant::replica);
        let are_lost_steady =
            lost.all(|replica| replica.is_some_and(|replica| self.is_steady(replica)));
        let are_others_well = self.observed.replicas.iter().all(|replica| {
            if replica.id.is_same_slot(&failure.finding.replica) {
                return self.is_steady(replica);
            }
            // A replica that was unhealthy before the change is no part of this failure.
            self.effective_health(replica) == Health::Healthy
                || replica.health_since < failure.change.at
        });
        is_batch_running && are_lost_steady && are_others_well
    }

    fn is_steady(self, replica: &Replica) -> bool {
        self.effective_health(replica) == Health::Healthy
            && replica.observed_at.since(replica.health_since) >= RECOVERY_PERIOD
    }
}
