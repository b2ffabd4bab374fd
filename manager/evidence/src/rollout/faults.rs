//! Decides which exits and failing checks count against a change, and when a service has recovered.

use std::time::Duration;

use keyhole_domain::{OnRotate, Timestamp};
use keyhole_state::{
    Finding, FindingKind, Platform, ReplicaRef, RolloutChange, RolloutProgress, ServiceFailure,
};

use super::successors::{Occupant, is_same_run};
use super::{
    Exit, ExitStatus, Health, Judge, RECOVERY_PERIOD, Receipt, Replica, WATCH_PERIOD, finding,
};

/// This many exits count as a crash loop.
pub(super) const REPEATED_EXITS: usize = 3;
/// SIGINT, SIGKILL and SIGTERM, with which people and platforms stop programs. Where a platform
/// would know of that, an unasked SIGKILL is [`ExitStatus::Killed`].
const STOP_SIGNALS: [i32; 3] = [2, SIGKILL, 15];
const SIGKILL: i32 = 9;
/// A shell or an init process reports its child's signal as this number plus the signal.
const SIGNAL_CODE_BASE: i32 = 128;
/// How long one round of a crash loop may take.
const CRASH_ROUND_PERIOD: Duration = Duration::from_secs(10);
/// This bounds the size of a rollout's row.
const MAX_LOST: usize = 1024;

/// A failure of a replica after it received a change.
pub(super) struct Fault<'a> {
    pub(super) change: &'a RolloutChange,
    pub(super) finding: Finding,
    pub(super) exit: Option<&'a Exit>,
    started_at: Timestamp,
    at: Timestamp,
}

impl Fault<'_> {
    pub(super) fn predates_change(&self) -> bool {
        self.started_at <= self.change.at
    }
}

impl ExitStatus {
    fn signal(self) -> Option<i32> {
        match self {
            Self::Signal(signal) => Some(signal),
            Self::Code(code) if code > SIGNAL_CODE_BASE => Some(code - SIGNAL_CODE_BASE),
            _ => None,
        }
    }

    pub(super) fn is_error(self) -> bool {
        !matches!(self, Self::Code(0) | Self::Stopped | Self::Unknown)
            && self.signal().is_none_or(|signal| !STOP_SIGNALS.contains(&signal))
    }
}

impl<'a> Judge<'a> {
    /// The faults that are neither resolved nor dismissed, oldest first.
    pub(super) fn faults(self) -> Vec<Fault<'a>> {
        let exits = self.observed.exits.iter().filter_map(|exit| self.exit_fault(exit));
        let checks = self.observed.replicas.iter().filter_map(|replica| self.health_fault(replica));
        let mut faults: Vec<_> = exits.chain(checks).collect();
        faults.retain(|fault| fault.at > self.rollout.progress.judged_until);
        faults.sort_by_key(|fault| fault.at);
        faults
    }

    /// Returns the newest change that a replica has received. `None` for a replica that started
    /// much later, because its faults say nothing about the change.
    pub(super) fn last_received_change(
        self,
        receipt: Receipt,
        started_at: Timestamp,
    ) -> Option<&'a RolloutChange> {
        let rollout = self.rollout;
        if started_at.since(rollout.progress.active_at) > WATCH_PERIOD && rollout.progress.has_run {
            return None;
        }
        rollout
            .earlier
            .iter()
            .chain([&rollout.change])
            .rfind(|change| change.revision <= receipt.revision)
    }

    /// Whether the recorded failure began in this replica's slot.
    pub(super) fn has_failed(self, slot: &ReplicaRef) -> bool {
        let failure = self.rollout.progress.failure.as_ref();
        failure.is_some_and(|failure| failure.finding.replica.is_same_slot(slot))
    }

    fn exit_fault(self, exit: &'a Exit) -> Option<Fault<'a>> {
        let received = self.last_received_change(exit.receipt, exit.started_at)?;
        let change = self.rollout.broken_by(&exit.id).unwrap_or(received);
        let mut restarts = self.rollout.progress.steps.iter();
        if self.service.spec.restarts() && restarts.any(|step| is_same_run(&step.replica, &exit.id))
        {
            return None;
        }
        let predates_change = exit.started_at <= change.at;
        // This round of a crash loop may have read the previous version, too. The next round decides.
        let straddles_change =
            predates_change && change.at.since(exit.started_at) < CRASH_ROUND_PERIOD;
        if straddles_change && exit.is_restarted && self.has_failed(&exit.id) {
            return None;
        }
        let kind = match exit.status {
            ExitStatus::Stopped => return None,
            status if predates_change && self.is_rotate_signal(status) => {
                // With a restart policy, the signal works like a restart.
                if exit.is_restarted {
                    return None;
                }
                FindingKind::UnhandledSignal
            }
            ExitStatus::Unknown if predates_change => FindingKind::Crashed,
            status if status.is_error() && (predates_change || self.is_restartable(&exit.id)) => {
                FindingKind::Crashed
            }
            // A single failed command, such as a `grep` under `keyhole run`, is not an outage.
            status
                if status.is_error()
                    && self.is_repeated(change, exit, |other| other.status.is_error()) =>
            {
                FindingKind::KeepsExiting
            }
            _ if exit.is_restarted
                && self.is_repeated(change, exit, |other| {
                    other.is_restarted && other.id.is_same_slot(&exit.id)
                }) =>
            {
                FindingKind::KeepsExiting
            }
            status if status.is_error() && self.is_untried(change) => FindingKind::FirstRunFailed,
            _ => return None,
        };
        let finding = finding(&exit.id, kind, Some(exit.status.to_string()));
        Some(Fault { change, finding, exit: Some(exit), started_at: exit.started_at, at: exit.at })
    }

    /// Whether enough similar exits have followed `change` to count as a crash loop.
    fn is_repeated(
        self,
        change: &RolloutChange,
        exit: &Exit,
        is_similar: impl Fn(&Exit) -> bool,
    ) -> bool {
        let revisions = change.revision..=exit.receipt.revision;
        self.observed
            .exits
            .iter()
            .filter(|other| revisions.contains(&other.receipt.revision) && is_similar(other))
            .nth(REPEATED_EXITS - 1)
            .is_some()
    }

    fn is_rotate_signal(self, status: ExitStatus) -> bool {
        match self.service.spec.on_rotate() {
            Some(action @ OnRotate::Signal(signal)) => {
                let status =
                    if status == ExitStatus::Killed { ExitStatus::Signal(SIGKILL) } else { status };
                !action.is_restart() && status.signal() == Some(signal.number())
            }
            _ => false,
        }
    }

    fn health_fault(self, replica: &Replica) -> Option<Fault<'a>> {
        let Replica { receipt, started_at, health_since, .. } = *replica;
        let change = self.last_received_change(receipt, started_at)?;
        if let Some(failures) = self.crash_loop(replica) {
            let finding = failures.finding(&replica.id);
            return Some(Fault { change, finding, exit: None, started_at, at: failures.first_at });
        }
        let progress = &self.rollout.progress;
        // A successor may fail its checks while it starts. `PROGRESS_TIMEOUT` covers that case.
        let may_be_starting =
            !progress.steps.is_empty() && progress.pause.is_none() && started_at > change.at;
        let became_unhealthy = self.health(replica) == Health::Unhealthy
            && health_since >= change.at
            && health_since.since(receipt.at) <= WATCH_PERIOD;
        if !became_unhealthy || may_be_starting || replica.id.platform == Platform::Job {
            return None;
        }
        let finding = finding(&replica.id, FindingKind::Unhealthy, replica.detail.clone());
        Some(Fault { change, finding, exit: None, started_at, at: health_since })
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
            let is_first_round =
                fault.predates_change() && fault.change.revision.index == failure.since;
            if fault.exit.is_some_and(|exit| fault.predates_change() || !self.is_from_unit(exit))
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
