//! Answers "is this service healthy?" after a change, and decides which replica gets it next.
//!
//! The leader records what [`assess`] returns. `--wait=read`, canaries and `keyhole status` only
//! display it.
//!
//! Read "Steps" in `docs/spec/rollouts.md` first, which defines the words. One assessment then goes
//! through these modules:
//!
//! | Module | Question |
//! |---|---|
//! | `blame`, `workers` | Which exits and failing checks count against which change? |
//! | `failure` | What has a change broken, and has that recovered? |
//! | `supervisor` | What runs in a replica's place now? |
//! | `health` | Is a running replica proven? |
//! | `step`, `batch` | Which state does each step move to? |
//! | `obstacles` | What else holds the rollout up, and is it late? |
//! | `queue` | Which replicas come next? |
//! | `fallback` | Does the service go back to its last working versions, or return from them? |
//!
//! Invariant: only a failure of the value or of an order pauses a rollout. Any other wait ends by itself.

mod batch;
mod blame;
mod canary;
mod failure;
mod fallback;
mod first_run;
mod health;
mod obstacles;
mod outage;
mod queue;
mod replicas;
mod step;
mod supervisor;
mod text;
mod workers;

use std::time::Duration;

use keyhole_domain::{NodeId, TaskId};
use keyhole_state::{
    FallbackDecision, Finding, FindingKind, Mismatch, ReplicaRef, Rollout, RolloutProgress,
    Service, State, TaskAdmission,
};

use crate::observation::{
    Exit, ExitStatus, Health, Observation, Receipt, Replacement, Replica, WorkerFailures,
};
use blame::Fault;
pub use canary::{CanaryJudge, CanaryVerdict};
pub use replicas::{ReplicaState, ReplicaStatus, replica_statuses};
pub use step::{Event, Transition, transition};
pub use text::Report;

/// A fault within this time of getting a change counts against the change.
pub const WATCH_PERIOD: Duration = Duration::from_secs(600);
/// A failure is over when the service has been healthy for this long.
const RECOVERY_PERIOD: Duration = Duration::from_secs(60);
/// After this long, a step is late, and a replica that is unhealthy with the change has failed.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// Evidence is often missing for a moment, as while a unit reloads. After this long, that counts.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The status of the latest change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// No program is notified until this certificate matches its key.
    Held(Mismatch),
    /// The change does not work, or the rollout is paused.
    Failed(Finding),
    /// A replica has not yet been healthy for the monitor period.
    Waiting(Finding),
    /// It has been waiting for long, but nothing has failed.
    Late(Finding),
    /// This node has to answer first.
    Unanswered(NodeId),
    /// All updated replicas have been healthy for the monitor period.
    Healthy,
    /// The cluster or a node is too old to judge a task, for this reason.
    Unknown(String),
    /// There is no recent change.
    Idle,
}

/// The result of [`assess`].
#[derive(Debug, Clone)]
pub struct Assessment {
    /// What the leader has to record. Restarts are ordered only after that.
    pub progress: RolloutProgress,
    pub phase: Phase,
    /// What the leader has to do about a fallback, and the evidence for that.
    pub fallback: Option<(FallbackDecision, Finding)>,
    /// Whether the rollout can be forgotten.
    pub is_finished: bool,
    /// How many replicas have been healthy with the change for the monitor period.
    pub healthy: usize,
    /// How many replicas have yet to be restarted or notified.
    pub pending: usize,
}

/// The inputs of one assessment. Each module adds the methods for its question.
///
/// `rollout.progress` is what the previous poll has recorded. A parameter `progress` is this poll's draft.
#[derive(Clone, Copy)]
struct Judge<'a> {
    state: &'a State,
    service: &'a Service,
    rollout: &'a Rollout,
    observed: &'a Observation,
    /// How long a replica must stay healthy.
    monitor: Duration,
    /// Whether a replica may have yet to be signalled or reloaded.
    are_notifications_due: bool,
}

/// Assesses a service's health and advances its rollout by one step.
pub fn assess(
    state: &State,
    service: &Service,
    rollout: &Rollout,
    observed: &Observation,
) -> Assessment {
    let mut progress = rollout.progress.clone();
    if rollout.is_idle() {
        let phase = state.rollout_gap(service.id).map_or(Phase::Idle, Phase::Unknown);
        return Assessment {
            progress,
            phase,
            fallback: None,
            is_finished: true,
            healthy: 0,
            pending: 0,
        };
    }

    let judge = Judge::new(state, service, rollout, observed);
    progress.skipped = judge.skipped();
    // A node is back, so the time for its replicas begins now.
    if progress.skipped < rollout.progress.skipped {
        progress.active_at = observed.now;
    }
    // Releases before 0.6 also paused a rollout that was only late.
    progress.pause.take_if(|cause| !cause.is_failure());
    judge.track_first_run(&mut progress);
    let faults = judge.faults();
    judge.track_failure(&faults, &mut progress);
    judge.track_outage(&mut progress);
    let phase = match state.blocking_mismatch(service) {
        Some(mismatch) => Phase::Held(*mismatch),
        None => judge.advance(&faults, &mut progress),
    };

    judge.track_proof(&phase, &mut progress);
    let is_settled = judge.is_settled(&phase, &progress);
    progress.is_dormant = is_settled && !progress.has_run;
    Assessment {
        fallback: judge.decide_fallback(&phase, &faults, &progress),
        is_finished: is_settled && !progress.is_dormant,
        healthy: judge.proven().count(),
        pending: judge.pending().count(),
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
            are_notifications_due: false,
        };
        if spec.on_rotate().is_some() && !spec.restarts() {
            let mut running = state.tasks_of_service(service.id).running();
            judge.are_notifications_due = judge.pending().next().is_some()
                || running.any(|task| !observed.has_answered(task.node));
        }
        judge.monitor = spec.update.monitor(spec.restarts() || judge.are_notifications_due);
        judge
    }

    /// Moves the steps on, and then either pauses the rollout or orders further steps.
    fn advance(self, faults: &[Fault<'_>], progress: &mut RolloutProgress) -> Phase {
        if progress.pause.is_none() {
            self.revive_crashed(progress);
        }
        let fatal: Vec<_> = faults.iter().filter(|fault| self.is_fatal(fault)).collect();
        let batch = self.advance_batch(&fatal, progress);
        let obstacles = [batch.obstacles, self.other_obstacles(progress)].concat();

        let broken = obstacles.iter().find(|event| matches!(event, Event::Broken(_)));
        let cause = fatal.first().map(|fault| &fault.finding).or(broken.and_then(Event::finding));
        self.update_pause(cause, progress);
        // During a pause, these steps only keep their place: no order is carried out.
        self.order_requeued(batch.requeued, progress);
        if let Some(pause) = &progress.pause {
            return Phase::Failed(pause.clone());
        }
        self.order_next(obstacles.is_empty(), progress);
        match cause {
            Some(cause) => Phase::Failed(cause.clone()),
            None => self.phase_without_failure(&obstacles, progress),
        }
    }

    /// A pause lasts until the next change, until the change has turned out to work, or until no
    /// replica is left that it would protect.
    fn update_pause(self, cause: Option<&Finding>, progress: &mut RolloutProgress) {
        if progress.pause.is_some() && cause.is_none() && self.has_outlasted_failures(progress) {
            progress.pause = None;
        }
        let has_work = !progress.steps.is_empty() || self.pending().next().is_some();
        let are_all_reported = progress.skipped == 0 && self.observed.unresponsive.is_empty();
        if has_work {
            if progress.pause.is_none() && !self.rollout.change.is_urgent {
                progress.pause = cause.cloned();
            }
        } else if are_all_reported || self.service.spec.on_rotate().is_none() {
            progress.pause = None;
        }
    }

    fn phase_without_failure(self, obstacles: &[Event], progress: &RolloutProgress) -> Phase {
        let mut findings: Vec<_> = obstacles.iter().filter_map(Event::finding).cloned().collect();
        findings.sort_by_key(|finding| finding.kind);
        if let Some(obstacle) = findings.iter().find(|obstacle| self.is_late(obstacle, progress)) {
            Phase::Late(obstacle.clone())
        } else if let Some(node) = self.observed.unresponsive.first() {
            Phase::Unanswered(*node)
        } else if let Some(obstacle) = findings.first() {
            Phase::Waiting(obstacle.clone())
        } else if let Some(new_step) = progress.steps.first() {
            Phase::Waiting(finding(&new_step.replica, FindingKind::Stopping, None))
        } else if let Some(refusal) = self.refused_notification() {
            Phase::Failed(refusal)
        } else {
            self.state.rollout_gap(self.service.id).map_or(Phase::Healthy, Phase::Unknown)
        }
    }

    /// Whether nothing is left to do or to watch, except perhaps the service's first run.
    fn is_settled(self, phase: &Phase, progress: &RolloutProgress) -> bool {
        let observed = self.observed;
        let reasons_to_stay = [
            matches!(phase, Phase::Held(_)),
            progress.needs_attention(),
            self.fallback().is_some(),
            !progress.steps.is_empty(),
            progress.skipped > 0,
            !observed.unresponsive.is_empty(),
            observed.replicas.iter().any(|replica| self.is_canary(replica.id.task)),
            self.needing_update().next().is_some(),
            self.outdated_one_shots().next().is_some(),
            observed.now.since(progress.active_at) <= WATCH_PERIOD.saturating_add(self.monitor),
        ];
        !reasons_to_stay.contains(&true)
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

    /// A step that waits longer than this is late.
    fn late_after(self) -> Duration {
        PROGRESS_TIMEOUT.saturating_add(self.monitor)
    }

    fn is_canary(self, task: TaskId) -> bool {
        let mut canaries = self.state.canary_versions().flat_map(|(_, version)| &version.canaries);
        canaries.any(|canary| canary.task == task)
            || self.rollout.attempt.as_ref().is_some_and(|attempt| attempt.has_task(task))
    }

    fn replicas_of(self, task: TaskId) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |replica| replica.id.task == task)
    }
}

fn finding(replica: &ReplicaRef, kind: FindingKind, detail: Option<String>) -> Finding {
    Finding { replica: replica.clone(), kind, detail, follows_late_open: false }
}
