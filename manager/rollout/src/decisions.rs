//! The second stage: decides from the [`Facts`] alone. Each module uses only those above it.
//!
//! | Module | Decision |
//! |---|---|
//! | `batch` | Which steps stay in the batch, and is it complete? |
//! | `obstacles` | What else holds the rollout up, and is it late? |
//! | `pause` | Does the rollout pause, or continue? |
//! | `queue` | Which replicas come next? |
//! | `phase` | How does the latest change stand? |
//! | `attempt` | Does one replica of a service that has fallen back try the current versions? Do they work? |
//! | `fallback` | Does the service go back to its last working versions? |
//! | `repeat` | When is a failed start or reload repeated? |
//! | `canary` | Has a canary version passed? |

mod attempt;
mod batch;
pub(crate) mod canary;
mod fallback;
mod obstacles;
mod pause;
mod phase;
mod queue;
pub(crate) mod repeat;

use keyhole_state::{FallbackDecision, FallbackUpdate, Finding, RolloutProgress};

pub(crate) use self::attempt::{
    FIRST_FAILURE_DELAY, awaits_replicas, time_to_next as time_to_next_attempt,
};
pub(crate) use self::fallback::can_fall_back;
pub(crate) use self::obstacles::outage;
pub use self::phase::Phase;
pub(crate) use self::phase::refused_notification;
use crate::facts::{Facts, ReplicaFacts, StepFacts, WATCH_PERIOD};
use crate::status::Status;

/// The result of [`assess`](crate::assess).
#[derive(Debug, Clone, Default)]
pub struct Assessment {
    /// What the leader has to record. Restarts are ordered only after that.
    pub progress: RolloutProgress,
    pub phase: Phase,
    /// What the leader has to record instead, if something is to be done about a fallback.
    pub fallback: Option<Box<FallbackUpdate>>,
    /// Whether the rollout can be forgotten.
    pub is_finished: bool,
    /// How many replicas have been healthy with the change for the monitor period.
    pub healthy: usize,
    /// How many replicas have yet to be restarted or notified.
    pub pending: usize,
}

pub(crate) fn decide(facts: &Facts<'_>) -> Assessment {
    let mut progress = facts.progress.clone();
    if facts.rollout.is_idle() {
        return Assessment {
            progress,
            phase: Phase::Idle,
            is_finished: true,
            ..Assessment::default()
        };
    }
    let (phase, steps) = match facts.state.blocking_mismatch(facts.service) {
        Some(mismatch) => (Phase::Held(*mismatch), Vec::new()),
        None => advance(facts, &mut progress),
    };

    let is_settled = !matches!(phase, Phase::Held(_)) && !has_reason_to_stay(facts, &progress);
    progress.is_dormant = is_settled && !progress.has_run;
    let fallback = fallback::decide(facts, &phase, &progress, &steps);
    // The service has recovered, so the old failure must not come up again during the attempt or after it.
    if phase == Phase::Healthy && matches!(fallback, Some((FallbackDecision::Attempt, _))) {
        progress.failure = None;
        progress.judged_until = facts.now;
    }
    Assessment {
        fallback: fallback.map(|decided| fallback_update(facts, &progress, decided).into()),
        is_finished: is_settled && !progress.is_dormant,
        healthy: facts.replicas.all.iter().filter(|replica| replica.has_passed).count(),
        pending: facts.replicas.pending().count(),
        progress,
        phase,
    }
}

fn fallback_update(
    facts: &Facts<'_>,
    progress: &RolloutProgress,
    (decision, evidence): (FallbackDecision, Finding),
) -> FallbackUpdate {
    let mut good_start = None;
    if decision == FallbackDecision::Attempt && facts.state.stores_rollout_history() {
        good_start = facts.replicas.in_slot(&evidence.replica).and_then(ReplicaFacts::start_time);
    }
    FallbackUpdate {
        service: facts.service.id,
        expected: facts.rollout.index,
        progress: progress.clone(),
        decision,
        evidence,
        good_start_millis: good_start.and_then(|time| time.as_millis().try_into().ok()),
    }
}

/// Moves the batch on, and then either pauses the rollout or orders further steps.
fn advance(facts: &Facts<'_>, progress: &mut RolloutProgress) -> (Phase, Vec<StepFacts>) {
    let mut batch = batch::advance(facts, progress);
    batch.obstacles.extend(obstacles::besides_steps(facts, &batch, progress.active_at));

    let broken = batch.obstacles.iter().find(|status| status.is_broken());
    let fatal = facts.fatal_faults.first().map(|fault| &fault.finding);
    let cause = fatal.or(broken.and_then(Status::finding)).cloned();
    progress.pause = pause::decide(facts, &batch, cause.as_ref());
    // During a pause, these steps only keep their place: no order is carried out.
    queue::order_requeued(facts, &mut batch);
    if progress.pause.is_none() && queue::order_next(facts, &mut batch) {
        progress.active_at = facts.now;
    }
    if repeat::order_starts(facts, &mut batch) {
        progress.active_at = facts.now;
    }
    progress.steps = batch.steps.iter().map(|entry| entry.step.clone()).collect();

    let phase = match progress.pause.clone().or(cause) {
        Some(cause) => Phase::Failed(cause),
        None => phase::decide(facts, &batch, progress),
    };
    fallback::record_proof(facts, &phase, progress);
    (phase, batch.steps)
}

/// Whether anything is left to do or to watch, apart from the service's first run.
fn has_reason_to_stay(facts: &Facts<'_>, progress: &RolloutProgress) -> bool {
    let replicas = &facts.replicas;
    progress.needs_attention()
        || facts.state.active_fallback(facts.service).is_some()
        || !progress.steps.is_empty()
        || progress.skipped > 0
        || !facts.unresponsive.is_empty()
        || replicas.all.iter().any(|replica| replica.is_canary || replica.needs_update)
        || !facts.outdated_one_shots.is_empty()
        || facts.now.since(progress.active_at) <= WATCH_PERIOD.saturating_add(replicas.monitor)
}
