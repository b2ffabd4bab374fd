//! Answers "is this service healthy?" after a change, and decides which replica gets it next.
//!
//! The leader records what [`assess`] returns. `--wait=read`, canaries and `keyhole status` only
//! display it.
//!
//! Invariant: a healthy replica is restarted only while every replica that this rollout has stopped
//! or lost has a healthy successor. `rotate --now` is the one exception.

mod blame;
mod canary;
mod failure;
mod first_run;
mod notifications;
mod observation;
mod outage;
mod pacing;
mod replicas;
mod supervisor;
mod text;
mod workers;

use std::time::Duration;

use keyhole_domain::{NodeId, TaskId};
use keyhole_state::{
    Finding, FindingKind, Mismatch, ReplicaRef, Rollout, RolloutProgress, Service, State,
    TaskAdmission,
};

pub use canary::{CanaryJudge, CanaryVerdict};
pub use observation::{
    Exit, ExitStatus, FailedRestart, Health, Observation, Owner, Receipt, Replacement, Replica,
    WorkerFailures,
};
pub use replicas::{ReplicaState, ReplicaStatus, replica_statuses};
pub use text::Report;

/// A fault within this time of getting a change counts against the change.
pub const WATCH_PERIOD: Duration = Duration::from_secs(600);
/// A failure is over when the service has been healthy for this long.
const RECOVERY_PERIOD: Duration = Duration::from_secs(60);
/// A rollout pauses if one step takes longer.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// Health is often unknown for a moment, as while a unit reloads. After this long, that is reported.
const UNKNOWN_HEALTH_GRACE: Duration = Duration::from_secs(10);

/// The status of the latest change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// No program is notified until this certificate matches its key.
    Held(Mismatch),
    /// The change does not work, or the rollout is paused.
    Failed(Finding),
    /// A replica has not yet been healthy for the monitor period.
    Waiting(Finding),
    /// This node has to answer first.
    Unanswered(NodeId),
    /// All updated replicas have been healthy for the monitor period.
    Healthy,
}

/// The result of [`assess`].
#[derive(Debug, Clone)]
pub struct Assessment {
    /// What the leader has to record. Restarts are ordered only after that.
    pub progress: RolloutProgress,
    pub phase: Phase,
    /// Whether the rollout can be forgotten.
    pub is_finished: bool,
    /// How many replicas have been healthy with the change for the monitor period.
    pub healthy: usize,
    /// How many replicas have yet to be restarted or notified.
    pub outdated: usize,
}

/// The inputs of one assessment.
#[derive(Clone, Copy)]
struct Judge<'a> {
    state: &'a State,
    service: &'a Service,
    rollout: &'a Rollout,
    observed: &'a Observation,
    /// How long a replica must stay healthy.
    monitor: Duration,
    /// Whether a replica may have yet to be signalled or reloaded.
    is_notifying: bool,
}

/// Assesses a service's health and advances its rollout by one step.
pub fn assess(
    state: &State,
    service: &Service,
    rollout: &Rollout,
    observed: &Observation,
) -> Assessment {
    let judge = Judge::new(state, service, rollout, observed);
    let mut progress = rollout.progress.clone();
    progress.skipped = judge.skipped();
    if progress.skipped < rollout.progress.skipped {
        progress.active_at = observed.now;
    }
    judge.track_first_run(&mut progress);
    let faults = judge.faults();
    judge.track_failure(&faults, &mut progress);
    judge.track_outage(&mut progress);
    let phase = match state.blocking_mismatch(service) {
        Some(mismatch) => Phase::Held(*mismatch),
        None => judge.advance(&faults, &mut progress),
    };

    let is_settled = judge.is_settled(&phase, &progress);
    progress.is_dormant = is_settled && !progress.has_run;
    Assessment {
        is_finished: is_settled && !progress.is_dormant,
        healthy: judge.proven().count(),
        outdated: judge.pending().count(),
        progress,
        phase,
    }
}

impl<'a> Judge<'a> {
    fn new(
        state: &'a State,
        service: &'a Service,
        rollout: &'a Rollout,
        observed: &'a Observation,
    ) -> Self {
        let spec = &service.spec;
        let mut judge = Self {
            state,
            service,
            rollout,
            observed,
            monitor: Duration::ZERO,
            is_notifying: false,
        };
        let mut running = state.tasks_of_service(service.id).running();
        judge.is_notifying = !spec.restarts()
            && spec.on_rotate().is_some()
            && (judge.pending().next().is_some()
                || running.any(|task| !observed.has_answered(task.node)));
        judge.monitor = spec.update.monitor(spec.restarts() || judge.is_notifying);
        judge
    }

    /// Whether nothing is left to do or to watch, except perhaps the service's first run.
    fn is_settled(self, phase: &Phase, progress: &RolloutProgress) -> bool {
        !matches!(phase, Phase::Held(_))
            && !progress.needs_attention()
            && progress.steps.is_empty()
            && progress.skipped == 0
            && !self.observed.replicas.iter().any(|replica| self.is_canary(replica.id.task))
            && self.observed.unresponsive.is_empty()
            && self.outdated().next().is_none()
            && self.outdated_one_shots().next().is_none()
            && self.observed.now.since(progress.active_at)
                > WATCH_PERIOD.saturating_add(self.monitor)
    }

    /// The replicas that have been healthy with the change for the monitor period.
    fn proven(self) -> impl Iterator<Item = &'a Replica> {
        let replicas = self.observed.replicas.iter();
        replicas.filter(move |replica| {
            (self.has_change(replica) || self.is_unread_successor(replica))
                && self.unproven(replica).is_none()
        })
    }

    fn is_unread_successor(self, replica: &Replica) -> bool {
        self.service.spec.restarts()
            && self.is_restartable(&replica.id)
            && !replica.receipt.began_before(&self.rollout.change)
            && !replica.has_read
            && !replica.is_outdated
    }

    /// Counts offline nodes, tasks on old nodes, and tasks without files, as on a drained node. Such
    /// a task still needs a restart later.
    fn skipped(self) -> u32 {
        let running = self.state.tasks_of_service(self.service.id).running();
        let waiting = running.filter(|task| {
            self.state.admission(task) != TaskAdmission::Admitted
                || !self.state.supports_rollouts(task.node)
        });
        (self.observed.offline.len() + waiting.count()).try_into().unwrap_or(u32::MAX)
    }

    fn has_change(self, replica: &Replica) -> bool {
        replica.receipt.revision >= self.rollout.change.revision && !self.needs_update(replica)
    }

    /// Whether a replica needs its service's `--on-rotate`.
    fn needs_update(self, replica: &Replica) -> bool {
        if self.service.spec.restarts() {
            return replica.is_outdated;
        }
        // A program that cannot be notified is no problem unless it has an old version.
        replica.awaits_notification && (replica.refusal.is_none() || replica.is_outdated)
    }

    fn outdated(self) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |replica| self.needs_update(replica))
    }

    /// The replicas that this rollout still has to restart or notify.
    fn pending(self) -> impl Iterator<Item = &'a Replica> {
        self.outdated().filter(move |replica| self.can_update(replica))
    }

    fn can_update(self, replica: &Replica) -> bool {
        if self.service.spec.restarts() {
            self.is_restartable(&replica.id)
        } else {
            replica.refusal.is_none()
        }
    }

    /// The outdated replicas that Keyhole cannot update, at least for now.
    fn left_out(self) -> impl Iterator<Item = &'a Replica> {
        self.outdated().filter(move |replica| {
            !self.can_update(replica) || (self.service.spec.restarts() && replica.stays_unknown())
        })
    }

    /// Returns a replica's health, counting a crash loop and a start that takes too long as unhealthy.
    fn health(self, replica: &Replica) -> Health {
        let is_late = replica.observed_at.since(replica.health_since) > PROGRESS_TIMEOUT;
        if (replica.health == Health::Starting && is_late) || self.crash_loop(replica).is_some() {
            Health::Unhealthy
        } else {
            replica.health
        }
    }

    /// Why the replica does not count as healthy yet. `None` once it has been healthy with its
    /// newest version for the monitor period.
    fn unproven(self, replica: &Replica) -> Option<Finding> {
        if replica.health != Health::Healthy {
            return Some(finding(&replica.id, FindingKind::Unhealthy, replica.detail.clone()));
        }
        if let Some(failures) = self.crash_loop(replica) {
            return Some(failures.finding(&replica.id));
        }
        // A server may take half a minute to exit after its workers, as gunicorn does. The node drops
        // these failures as soon as a later worker has done well.
        let mut failures = self.new_worker_failures(replica);
        if failures.any(|failures| replica.observed_at.since(failures.last_at) < RECOVERY_PERIOD) {
            let detail = "one of its processes has failed".to_owned();
            return Some(finding(&replica.id, FindingKind::Monitored, Some(detail)));
        }
        let watched = replica.observed_at.since(replica.health_since.max(replica.receipt.at));
        (watched < self.monitor).then(|| finding(&replica.id, FindingKind::Monitored, None))
    }

    fn is_canary(self, task: TaskId) -> bool {
        let mut canaries = self.state.canary_versions().flat_map(|(_, version)| &version.canaries);
        canaries.any(|canary| canary.task == task)
    }

    fn replicas_of(self, task: TaskId) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |replica| replica.id.task == task)
    }
}

impl Replica {
    fn stays_unknown(&self) -> bool {
        self.health == Health::Unknown
            && self.observed_at.since(self.health_since) > UNKNOWN_HEALTH_GRACE
    }
}

fn finding(replica: &ReplicaRef, kind: FindingKind, detail: Option<String>) -> Finding {
    Finding { replica: replica.clone(), kind, detail }
}
