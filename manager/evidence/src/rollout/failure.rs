//! Keeps the record of what a change has broken, until the service has recovered.

use keyhole_state::{
    Finding, FindingKind, Platform, ReplicaRef, RolloutChange, RolloutProgress, ServiceFailure,
};

use super::blame::{Fault, REPEATED_EXITS};
use super::successors::Occupant;
use super::{Exit, ExitStatus, Health, Judge, RECOVERY_PERIOD, Replica};

/// This bounds the size of a rollout's row.
const MAX_LOST: usize = 1024;

impl<'a> Judge<'a> {
    /// Whether the recorded failure began in this replica's slot.
    pub(super) fn has_failed(self, slot: &ReplicaRef) -> bool {
        let failure = self.rollout.progress.failure.as_ref();
        failure.is_some_and(|failure| failure.finding.replica.is_same_slot(slot))
    }

    /// Whether the replica was free of crash loops before the fault's change. A change is not to
    /// blame for a crash loop that began before it.
    fn was_healthy_before(self, fault: &Fault<'_>) -> bool {
        let earlier_crashes = self.observed.exits.iter().filter(|exit| {
            exit.status.is_error()
                && exit.id.platform == fault.finding.replica.platform
                && (!exit.id.has_stable_name() || exit.id.is_same_slot(&fault.finding.replica))
                && exit.receipt.revision < fault.change.revision
                && exit.at <= fault.started_at
                && fault.change.at.since(exit.at) < RECOVERY_PERIOD
        });
        earlier_crashes.count() < REPEATED_EXITS
    }

    /// Records new faults as the service's failure, and clears the failure after a recovery.
    pub(super) fn track_failure(self, faults: &[Fault<'_>], progress: &mut RolloutProgress) {
        self.record_faults(faults, progress);
        self.clear_recovered(progress);
    }

    fn record_faults(self, faults: &[Fault<'_>], progress: &mut RolloutProgress) {
        for fault in faults {
            if progress.failure.is_none() && !self.was_healthy_before(fault) {
                continue;
            }
            let failure = progress.failure.get_or_insert_with(|| ServiceFailure {
                change: fault.change.clone(),
                finding: fault.finding.clone(),
                lost: Vec::new(),
                since: fault.change.revision.index,
            });
            let rank = |finding: &Finding, change: &RolloutChange| {
                (finding.kind != FindingKind::FirstRunFailed, change.revision)
            };
            if rank(&failure.finding, &failure.change) < rank(&fault.finding, fault.change) {
                failure.change = fault.change.clone();
                failure.finding = fault.finding.clone();
            }
            // Without a stable name, each round of a crash loop would count as another replica.
            let replica = &fault.finding.replica;
            let is_first_round = fault.is_in_place && fault.change.revision.index == failure.since;
            if fault.exit.is_some_and(|exit| fault.is_in_place || !self.is_from_unit(exit))
                && replica.platform != Platform::Job
                && (replica.has_stable_name() || is_first_round)
                && failure.lost.len() < MAX_LOST
                && !failure.lost.iter().any(|lost| lost.is_same_slot(replica))
            {
                failure.lost.push(replica.clone());
            }
        }
    }

    /// Whether the failed units, containers or pods have all been removed, and nothing else runs.
    fn is_workload_removed(self, failure: &ServiceFailure) -> bool {
        let observed = self.observed;
        let is_removed = |slot: &ReplicaRef| {
            observed.has_answered(slot.node)
                && match self.last_exit(slot) {
                    Some(exit) => exit.is_removed && slot.has_stable_name(),
                    // The exits of a deleted pod are left out.
                    None => !self.service.spec.pods.is_empty(),
                }
        };
        observed.replicas.is_empty()
            && observed.unresponsive.is_empty()
            && failure.lost.iter().chain([&failure.finding.replica]).all(is_removed)
    }

    fn clear_recovered(self, progress: &mut RolloutProgress) {
        if progress.failure.take_if(|failure| self.is_workload_removed(failure)).is_some() {
            progress.judged_until = self.observed.now;
            // A paused batch would wait forever for the successors.
            if progress.pause.take().is_some() {
                progress.steps.clear();
            }
        }
        if let Some(failure) = &mut progress.failure {
            failure.lost.retain(|lost| {
                !self.is_recreated(lost) && !self.has_completed(lost) && !self.is_unwanted(lost)
            });
        }
        if progress.failure.as_ref().is_some_and(|failure| self.has_recovered(failure)) {
            progress.failure = None;
            // Pick a time between the last fault and now, with a margin for clock skew on both
            // sides.
            progress.judged_until = self.observed.now.saturating_sub(RECOVERY_PERIOD / 2);
        }
    }

    pub(super) fn occupants_of_lost(self, failure: &ServiceFailure) -> Vec<Occupant<'a>> {
        self.occupants(failure.lost.iter().map(|lost| (lost, failure.since)))
    }

    /// Whether a failure is over. Recovery needs evidence: a replica that stays healthy, or a job
    /// that has succeeded since.
    fn has_recovered(self, failure: &ServiceFailure) -> bool {
        let observed = self.observed;
        let is_steady = |replica: &Replica| {
            self.health(replica) == Health::Healthy
                && replica.observed_at.since(replica.health_since) >= RECOVERY_PERIOD
        };
        let crashes = observed
            .exits
            .iter()
            .filter(|exit| exit.status.is_error() || self.exit_fault(exit).is_some());
        let last_crash = crashes.map(|exit| exit.at).max().unwrap_or(failure.change.at);
        let has_succeeded =
            |exit: &Exit| exit.status == ExitStatus::Code(0) && exit.started_at > last_crash;
        if failure.finding.kind == FindingKind::FirstRunFailed
            && observed.exits.iter().any(has_succeeded)
        {
            return true;
        }
        let is_acceptable = |replica: &Replica| {
            if replica.id.is_same_slot(&failure.finding.replica) {
                is_steady(replica)
            } else {
                self.health(replica) == Health::Healthy || replica.health_since < failure.change.at
            }
        };
        // A new change resets the count of a replica's failing workers, and may not end their failures.
        let is_too_early = failure.finding.kind == FindingKind::KeepsExiting
            && observed.now.since(self.rollout.change.at) < RECOVERY_PERIOD;
        let is_batch_whole = self
            .occupants_of_batch(&self.rollout.progress)
            .iter()
            .all(|occupant| occupant.replica().is_some());
        !is_too_early
            && is_batch_whole
            && observed.unresponsive.is_empty()
            && self.observed.has_answered(failure.finding.replica.node)
            && observed.now.since(last_crash) >= RECOVERY_PERIOD
            && observed.replicas.iter().all(is_acceptable)
            && self
                .occupants_of_lost(failure)
                .iter()
                .all(|occupant| occupant.replica().is_some_and(is_steady))
            && (observed.replicas.iter().any(is_steady) || observed.exits.iter().any(has_succeeded))
    }
}
