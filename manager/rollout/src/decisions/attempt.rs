//! Decides when one replica tries the current versions again, and how that attempt ends.
//!
//! Keyhole cannot know why a replica has failed, so no fallback is final. These begin an attempt:
//!
//! | Trigger | Replica |
//! |---|---|
//! | a replica fails with the older versions too | that one |
//! | there is new [`Evidence`] | one that can be spared |
//! | the schedule is due | one that can be spared |
//!
//! Invariant: while the older versions work, the number of attempts is bounded.

use std::time::Duration;

use keyhole_domain::FailureAction;
use keyhole_state::{Fallback, FallbackDecision, Finding, FindingKind};

use super::phase::Phase;
use crate::facts::{AttemptFacts, AttemptStage, Condition, Evidence, Facts, ReplicaFacts};
use crate::status::{Status, finding};

/// The times from a recovery to the next attempt.
pub(super) const SCHEDULE: [Duration; 5] = [
    Duration::from_secs(15),
    Duration::from_secs(45),
    Duration::from_secs(120),
    Duration::from_secs(600),
    Duration::from_secs(3600),
];
/// A single replica is down during each attempt, so it gets only this many of them.
const ATTEMPTS_WITH_OUTAGE: usize = 2;
/// The schedule and its attempts are over after this time. Evidence is not new for longer, either. So an
/// upgrade disturbs no fallback that people have lived with.
const SCHEDULE_END: Duration = Duration::from_secs(90 * 60);
/// The time for which a replica fails with the older versions before the first attempt.
pub(crate) const FIRST_FAILURE_DELAY: Duration = Duration::from_secs(10);
/// It doubles with each failed attempt, up to this.
const MAX_FAILURE_DELAY: Duration = Duration::from_secs(600);
/// An attempt waits at least this long for the first verdict of a check.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The replica that should begin an attempt now, and why.
pub(super) fn trigger(
    facts: &Facts<'_>,
    phase: &Phase,
    pause: Option<&Finding>,
) -> Option<Finding> {
    let fallback = facts.state.active_fallback(facts.service)?;
    facts.service.spec.on_rotate()?;
    if let Some(failure) = failure_with_older_versions(facts, fallback, phase, pause) {
        return Some(failure);
    }
    let reason = match new_evidence(facts) {
        Some(Evidence::ProvenElsewhere) => "another service works with the current version",
        Some(Evidence::FurtherFallback) => "another secret has fallen back too",
        Some(Evidence::Expiry) => "an older version has expired",
        None if time_to_next(facts, phase)?.is_zero() => "the next attempt is due",
        None => return None,
    };
    // A replica that has just started may be part of a deployment, which stops the next one soon.
    if serving(facts).any(|replica| replica.is_restartable && replica.status != Status::Passed) {
        return None;
    }
    Some(finding(&spare_replica(facts, phase)?.id, FindingKind::Monitored, Some(reason)))
}

/// How long it is until the schedule's next attempt. `None` if it has none.
pub(crate) fn time_to_next(facts: &Facts<'_>, phase: &Phase) -> Option<Duration> {
    let fallback = facts.state.active_fallback(facts.service)?;
    spare_replica(facts, phase)?;
    let schedule =
        if serving(facts).count() > 1 { &SCHEDULE } else { &SCHEDULE[..ATTEMPTS_WITH_OUTAGE] };
    let position = facts.history.schedule_position as usize;
    // The recovery is the end of the last batch, which may be the one that this poll has seen pass.
    let has_steps = !facts.progress.steps.is_empty();
    let recovered_for =
        if has_steps { Duration::ZERO } else { facts.now.since(facts.progress.active_at) };
    let left = schedule.get(position)?.saturating_sub(recovered_for);
    (facts.now.since(fallback.at) + left < SCHEDULE_END).then_some(left)
}

/// Whether the schedule would go on if more replicas served.
pub(crate) fn awaits_replicas(facts: &Facts<'_>, fallback: &Fallback) -> bool {
    facts.service.spec.on_rotate().is_some()
        && facts.service.spec.update.failure_action.is_none()
        && serving(facts).count() < 2
        && (facts.history.schedule_position as usize) < SCHEDULE.len()
        && facts.now.since(fallback.at) < SCHEDULE_END
}

fn new_evidence(facts: &Facts<'_>) -> Option<Evidence> {
    let tried_at = facts.history.last_attempt_at.unwrap_or_default();
    let mut evidence = facts.evidence.iter();
    Some(evidence.find(|(_, at)| *at > tried_at && facts.now.since(*at) < SCHEDULE_END)?.0)
}

/// The replica to take out of a healthy service. It is the one that has failed before, so that a bad
/// value harms no other. The last one that serves is taken only with an explicit `rollback`, and
/// none with `pause`.
fn spare_replica<'a>(facts: &'a Facts<'_>, phase: &Phase) -> Option<&'a ReplicaFacts> {
    let spec = &facts.service.spec;
    let min_serving = match spec.update.failure_action {
        Some(FailureAction::Pause) => return None,
        Some(FailureAction::Rollback) => 1,
        None => 2,
    };
    let has_canary =
        facts.rollout.change.is_preview() || facts.replicas.all.iter().any(|one| one.is_canary);
    let can_spare_one = *phase == Phase::Healthy && serving(facts).count() >= min_serving;
    if !can_spare_one || has_canary || spec.on_rotate().is_none() {
        return None;
    }
    let cause = &facts.service.fallback.as_ref()?.cause.replica;
    let candidates = serving(facts).filter(|replica| replica.can_update);
    candidates.max_by_key(|one| (one.is_checked, one.id.is_same_slot(cause), one.started_at))
}

fn serving<'a>(facts: &'a Facts<'_>) -> impl Iterator<Item = &'a ReplicaFacts> {
    facts.replicas.servers().filter(|replica| replica.condition == Condition::Healthy)
}

/// A failure with the older versions, if it is time to try the current ones again.
fn failure_with_older_versions(
    facts: &Facts<'_>,
    fallback: &Fallback,
    phase: &Phase,
    pause: Option<&Finding>,
) -> Option<Finding> {
    let rollout = facts.rollout;
    let is_due = facts.now.since(rollout.change.at) >= failure_delay(fallback);
    // Another change may be the cause of a failure, and gets its verdict first.
    let is_other_change_open = rollout.change.is_preview()
        || (matches!(phase, Phase::Waiting(_)) && !rollout.last_working.is_empty());
    if !is_due || is_other_change_open {
        return None;
    }
    // A start may also fail before the program has read anything.
    let failed_start = pause.filter(|cause| {
        let mut exited = facts.exited.iter();
        cause.may_be_due_to_value()
            && exited.any(|slot| slot.can_start && slot.run.is_same_slot(&cause.replica))
    });
    facts.fallback_failure.as_ref().or(failed_start).cloned()
}

/// `None` while the attempt goes on.
pub(super) fn verdict(
    facts: &Facts<'_>,
    attempt: &AttemptFacts,
) -> Option<(FallbackDecision, Finding)> {
    if let Some(witness) = &attempt.witness {
        return Some((FallbackDecision::End, finding(witness, FindingKind::Monitored, None)));
    }
    if let Some(failure) = &attempt.failure {
        return Some((FallbackDecision::AttemptFailed, failure.clone()));
    }
    let (waited, timeout) = match (attempt.stage, attempt.good_start) {
        (AttemptStage::Healthy, _) => return None,
        (AttemptStage::Waiting(_) | AttemptStage::Interrupted, _)
            if !facts.unresponsive.is_empty() =>
        {
            return None;
        }
        (AttemptStage::Interrupted, _) => return Some(interruption(facts, attempt)),
        (AttemptStage::Starting(waited), Some(good_start)) => {
            (waited, good_start.saturating_mul(2).max(MIN_START_TIMEOUT))
        }
        (AttemptStage::Starting(waited) | AttemptStage::Waiting(waited), _) => {
            (waited, Duration::MAX)
        }
    };
    let timeout = timeout.min(facts.replicas.late_after());
    if waited <= timeout {
        return None;
    }
    let detail = format!("no verdict within {} s", timeout.as_secs());
    let failure = finding(&attempt.replica, FindingKind::Unhealthy, Some(&detail));
    Some((FallbackDecision::AttemptFailed, failure))
}

fn interruption(facts: &Facts<'_>, attempt: &AttemptFacts) -> (FallbackDecision, Finding) {
    let decision = if facts.state.stores_rollout_history() {
        FallbackDecision::AttemptInterrupted
    } else {
        FallbackDecision::AttemptFailed
    };
    (decision, finding(&attempt.replica, FindingKind::Missing, Some("it was stopped or replaced")))
}

fn failure_delay(fallback: &Fallback) -> Duration {
    let factor = 2_u32.saturating_pow(fallback.failed_attempts);
    FIRST_FAILURE_DELAY.saturating_mul(factor).min(MAX_FAILURE_DELAY)
}
