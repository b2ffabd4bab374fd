//! Decides which exits and failing checks count against a change, and when a service has recovered.

use keyhole_domain::{OnRotate, Timestamp};
use keyhole_state::{
    Finding, FindingKind, Platform, RolloutChange, RolloutProgress, ServiceFailure,
};

use super::successors::{Occupant, is_same_run};
use super::{
    Exit, ExitStatus, Health, Inputs, RECOVERY_PERIOD, Receipt, Replica, WATCH_PERIOD, elapsed,
    finding,
};

/// This many exits count as a crash loop.
const REPEATED_EXITS: usize = 3;
/// SIGINT, SIGKILL and SIGTERM, with which people and platforms stop programs.
const STOP_SIGNALS: [i32; 3] = [2, 9, 15];
/// A shell or an init process reports its child's signal as this number plus the signal.
const SIGNAL_CODE_BASE: i32 = 128;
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

    fn is_error(self) -> bool {
        !matches!(self, Self::Code(0) | Self::Stopped | Self::Unknown)
            && self.signal().is_none_or(|signal| !STOP_SIGNALS.contains(&signal))
    }
}

impl<'a> Inputs<'a> {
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
    fn last_received_change(
        self,
        receipt: Receipt,
        started_at: Timestamp,
    ) -> Option<&'a RolloutChange> {
        let rollout = self.rollout;
        if elapsed(rollout.progress.active_at, started_at) > WATCH_PERIOD {
            return None;
        }
        rollout
            .earlier
            .iter()
            .chain([&rollout.change])
            .rfind(|change| change.revision <= receipt.revision)
    }

    fn exit_fault(self, exit: &'a Exit) -> Option<Fault<'a>> {
        let change = self.last_received_change(exit.receipt, exit.started_at)?;
        let mut restarts = self.rollout.progress.restarts.iter();
        if restarts.any(|restart| is_same_run(&restart.replica, &exit.id)) {
            return None;
        }
        let predates_change = exit.started_at <= change.at;
        let kind = match exit.status {
            ExitStatus::Stopped => return None,
            status if predates_change && self.is_rotate_signal(status) => {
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
                !action.is_restart() && status.signal() == Some(signal.number())
            }
            _ => false,
        }
    }

    fn health_fault(self, replica: &Replica) -> Option<Fault<'a>> {
        let Replica { receipt, started_at, health_since, .. } = *replica;
        let change = self.last_received_change(receipt, started_at)?;
        let progress = &self.rollout.progress;
        // A successor may fail its checks while it starts. `PROGRESS_TIMEOUT` covers that case.
        let may_be_starting =
            !progress.restarts.is_empty() && progress.pause.is_none() && started_at > change.at;
        let became_unhealthy = self.health(replica) == Health::Unhealthy
            && health_since >= change.at
            && elapsed(receipt.at, health_since) <= WATCH_PERIOD;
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
                && elapsed(exit.at, fault.change.at) < RECOVERY_PERIOD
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
            if failure.change.revision < fault.change.revision {
                failure.change = fault.change.clone();
                failure.finding = fault.finding.clone();
            }
            // Without a stable name, each round of a crash loop would count as another replica.
            let replica = &fault.finding.replica;
            let is_first_round =
                fault.predates_change() && fault.change.revision.index == failure.since;
            if fault.exit.is_some()
                && replica.platform != Platform::Job
                && (replica.has_stable_name() || is_first_round)
                && failure.lost.len() < MAX_LOST
                && !failure.lost.iter().any(|lost| lost.is_same_slot(replica))
            {
                failure.lost.push(replica.clone());
            }
        }
    }

    fn clear_recovered(self, progress: &mut RolloutProgress) {
        if let Some(failure) = &mut progress.failure {
            failure.lost.retain(|lost| !self.is_recreated(lost) && !self.has_completed(lost));
        }
        if progress.failure.as_ref().is_some_and(|failure| self.has_recovered(failure)) {
            progress.failure = None;
            // Pick a time between the last fault and now, with a margin for clock skew on both
            // sides.
            let margin = (RECOVERY_PERIOD / 2).as_nanos().try_into().unwrap_or(u64::MAX);
            progress.judged_until = Timestamp(self.observed.now.0.saturating_sub(margin));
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
            replica.health == Health::Healthy
                && elapsed(replica.health_since, replica.observed_at) >= RECOVERY_PERIOD
        };
        let crashes = observed
            .exits
            .iter()
            .filter(|exit| exit.status.is_error() || self.exit_fault(exit).is_some());
        let last_crash = crashes.map(|exit| exit.at).max().unwrap_or(failure.change.at);
        let has_succeeded =
            |exit: &Exit| exit.status == ExitStatus::Code(0) && exit.started_at > last_crash;
        let is_acceptable = |replica: &Replica| {
            if replica.id.is_same_slot(&failure.finding.replica) {
                is_steady(replica)
            } else {
                replica.health == Health::Healthy || replica.health_since < failure.change.at
            }
        };
        observed.unresponsive.is_empty()
            && self.observed.has_answered(failure.finding.replica.node)
            && elapsed(last_crash, observed.now) >= RECOVERY_PERIOD
            && observed.replicas.iter().all(is_acceptable)
            && self
                .occupants_of_lost(failure)
                .iter()
                .all(|occupant| occupant.replica().is_some_and(is_steady))
            && (observed.replicas.iter().any(is_steady) || observed.exits.iter().any(has_succeeded))
    }
}
