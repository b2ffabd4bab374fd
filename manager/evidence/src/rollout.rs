//! Answers "is this service healthy?" after a change, and decides which replica restarts next.
//!
//! The leader records what [`assess`] returns. `--wait=read`, canaries and `keyhole status` only
//! display it.
//!
//! Invariant: a healthy replica is restarted only while every replica that this rollout has stopped
//! or lost has a healthy successor. `rotate --now` is the one exception.

mod faults;
mod observation;
mod pacing;
mod replicas;
mod successors;
mod text;

use std::time::Duration;

use keyhole_domain::{NodeId, OnRotate, TaskId, Timestamp};
use keyhole_state::{
    Finding, FindingKind, Mismatch, Platform, ReplicaRef, Rollout, RolloutProgress, Service, State,
    TaskAdmission,
};

pub use observation::{Exit, ExitStatus, FailedRestart, Health, Observation, Receipt, Replica};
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
    /// How many replicas have yet to be restarted.
    pub outdated: usize,
}

/// The inputs of one assessment.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    state: &'a State,
    service: &'a Service,
    rollout: &'a Rollout,
    observed: &'a Observation,
}

/// Assesses a service's health and advances its rollout by one step.
pub fn assess(
    state: &State,
    service: &Service,
    rollout: &Rollout,
    observed: &Observation,
) -> Assessment {
    let inputs = Inputs { state, service, rollout, observed };
    let mut progress = rollout.progress.clone();
    progress.skipped = inputs.skipped();
    if progress.skipped < rollout.progress.skipped {
        progress.active_at = observed.now;
    }
    let faults = inputs.faults();
    inputs.track_failure(&faults, &mut progress);
    let phase = match state.blocking_mismatch(service) {
        Some(mismatch) => Phase::Held(*mismatch),
        None => inputs.advance(&faults, &mut progress),
    };

    Assessment {
        is_finished: inputs.is_finished(&phase, &progress),
        healthy: observed
            .replicas
            .iter()
            .filter(|replica| inputs.has_change(replica) && inputs.unproven(replica).is_none())
            .count(),
        outdated: inputs.pending_restarts().count(),
        progress,
        phase,
    }
}

impl<'a> Inputs<'a> {
    /// Whether nothing is left to do or to watch, so that the rollout can be forgotten.
    fn is_finished(self, phase: &Phase, progress: &RolloutProgress) -> bool {
        !matches!(phase, Phase::Held(_))
            && !progress.needs_attention()
            && progress.restarts.is_empty()
            && progress.skipped == 0
            && self.observed.unresponsive.is_empty()
            && self.outdated().next().is_none()
            && elapsed(progress.active_at, self.observed.now)
                > WATCH_PERIOD.saturating_add(self.monitor())
    }

    fn monitor(self) -> Duration {
        self.service.spec.update.monitor(self.service.spec.is_paced())
    }

    /// Counts offline nodes, tasks on old nodes, and tasks without files, as on a drained node. Such
    /// a task still needs a restart later.
    fn skipped(self) -> u32 {
        let running =
            self.state.tasks_of_service(self.service.id).filter(|task| task.end.is_none());
        let waiting = running.filter(|task| {
            self.state.admission(task) != TaskAdmission::Admitted
                || !self.state.supports_rollouts(task.node)
        });
        (self.observed.offline.len() + waiting.count()).try_into().unwrap_or(u32::MAX)
    }

    fn has_change(self, replica: &Replica) -> bool {
        replica.receipt.revision >= self.rollout.change.revision && !self.needs_restart(replica)
    }

    fn needs_restart(self, replica: &Replica) -> bool {
        replica.is_outdated && self.service.spec.is_paced()
    }

    fn outdated(self) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |replica| self.needs_restart(replica))
    }

    /// The replicas that this rollout still has to restart.
    fn pending_restarts(self) -> impl Iterator<Item = &'a Replica> {
        self.outdated().filter(move |replica| self.is_restartable(&replica.id))
    }

    /// Whether a replica cannot be restarted: nothing would start it again, or its state is unknown.
    fn cannot_restart(self, replica: &Replica) -> bool {
        let stays_unknown = replica.health == Health::Unknown
            && elapsed(replica.health_since, replica.observed_at) > UNKNOWN_HEALTH_GRACE;
        stays_unknown || !self.is_restartable(&replica.id)
    }

    /// Whether a replica is meant to keep running, and something can start it again.
    fn is_restartable(self, replica: &ReplicaRef) -> bool {
        match replica.platform {
            Platform::Unit | Platform::Container | Platform::Pod | Platform::Supervised => true,
            Platform::Process => self.service.spec.on_rotate() == Some(OnRotate::TERMINATE),
            Platform::Job => false,
        }
    }

    /// Returns a replica's health, counting a start that takes too long as unhealthy.
    fn health(self, replica: &Replica) -> Health {
        let is_late = elapsed(replica.health_since, replica.observed_at) > PROGRESS_TIMEOUT;
        if replica.health == Health::Starting && is_late {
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
        let watched = elapsed(replica.health_since.max(replica.receipt.at), replica.observed_at);
        (watched < self.monitor()).then(|| finding(&replica.id, FindingKind::Monitored, None))
    }

    fn replicas_of(self, task: TaskId) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |replica| replica.id.task == task)
    }
}

fn finding(replica: &ReplicaRef, kind: FindingKind, detail: Option<String>) -> Finding {
    Finding { replica: replica.clone(), kind, detail }
}

/// Zero if `later` is not later.
fn elapsed(earlier: Timestamp, later: Timestamp) -> Duration {
    Duration::from_nanos(later.0.saturating_sub(earlier.0))
}
