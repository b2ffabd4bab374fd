//! Decides when one replica tries the current versions again, and how that attempt ends.
//!
//! Keyhole cannot know why a replica has failed, so no fallback is final. These begin an attempt:
//!
//! | Trigger | Replica |
//! |---|---|
//! | a replica fails with the older versions too | that one |
//! | there is new [`Evidence`] | one that can be spared |
//! | the schedule is due | one that can be spared, and has a check |
//!
//! Invariant: while the older versions work, the number of attempts is bounded.

use std::time::Duration;

use keyhole_domain::{FailureAction, Timestamp};
use keyhole_state::{Fallback, FallbackDecision, Finding, FindingKind, changed_values};

use super::phase::Phase;
use crate::facts::{AttemptFacts, Condition, Evidence, Facts, ReplicaFacts};
use crate::status::finding;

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
/// After a relapse, the schedule skips at least this many attempts.
const SKIPPED_AFTER_RELAPSE: usize = 3;
/// The schedule and its attempts are over after this time. Evidence is not new for longer, either. So an
/// upgrade disturbs no fallback that people have lived with.
const SCHEDULE_END: Duration = Duration::from_secs(90 * 60);
/// The time for which a replica fails with the older versions before the first attempt.
const FIRST_FAILURE_DELAY: Duration = Duration::from_secs(10);
/// The time for the first attempt to become healthy.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
/// Both times double with each failed attempt, up to this.
const MAX_DOUBLED: Duration = Duration::from_secs(600);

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
    let reason = match new_evidence(facts, fallback) {
        Some(Evidence::ProvenElsewhere) => "another service works with the current version",
        Some(Evidence::FurtherFallback) => "another secret has fallen back too",
        Some(Evidence::Expiry) => "an older version has expired",
        None if time_to_next(facts, phase)?.is_zero() => "the next attempt is due",
        None => return None,
    };
    Some(finding(&spare_replica(facts, phase)?.id, FindingKind::Monitored, Some(reason)))
}

/// How long it is until the schedule's next attempt. `None` if it has none.
pub(crate) fn time_to_next(facts: &Facts<'_>, phase: &Phase) -> Option<Duration> {
    let fallback = facts.state.active_fallback(facts.service)?;
    let is_checked = spare_replica(facts, phase)?.is_checked;
    let schedule =
        if serving(facts).count() > 1 { &SCHEDULE } else { &SCHEDULE[..ATTEMPTS_WITH_OUTAGE] };
    let position = skipped(facts, fallback).saturating_add(fallback.failed_attempts as usize);
    // The recovery is the end of the last batch, which may be the one that this poll has seen pass.
    let has_steps = !facts.history.steps.is_empty();
    let recovered_for =
        if has_steps { Duration::ZERO } else { facts.now.since(facts.history.active_at) };
    let left = schedule.get(position)?.saturating_sub(recovered_for);
    (is_checked && facts.now.since(fallback.at) + left < SCHEDULE_END).then_some(left)
}

/// A new fallback counts its attempts from zero. But after a *relapse*, in which the next replica has
/// failed after a successful attempt, the schedule goes on with a delay longer than the versions' age.
fn skipped(facts: &Facts<'_>, fallback: &Fallback) -> usize {
    let changes = Vec::from_iter(facts.rollout.changes());
    let is_relapse = changes.windows(3).any(|row| {
        let is_end = !row[1].is_canary && !row[1].is_fallback;
        row[0].is_canary && is_end && row[2].is_fallback && row[1].secrets == row[0].secrets
    });
    if !is_relapse {
        return 0;
    }
    let created = changed_values(&fallback.versions).filter_map(|older| {
        let secret = facts.state.secrets().get(&older.secret)?;
        Some(secret.versions.get(secret.current)?.created_at)
    });
    let age = fallback.at.since(created.max().unwrap_or_default());
    SCHEDULE.partition_point(|delay| *delay <= age).max(SKIPPED_AFTER_RELAPSE)
}

fn new_evidence(facts: &Facts<'_>, fallback: &Fallback) -> Option<Evidence> {
    // A rollout remembers four changes, so the last attempt may be before the oldest of them.
    let earlier = &facts.rollout.earlier;
    let forgotten = if fallback.failed_attempts > 0 { earlier.first() } else { None };
    let last_attempt = earlier.iter().rfind(|change| change.is_canary).or(forgotten);
    let tried_at = last_attempt.map_or(Timestamp::default(), |change| change.at);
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
        facts.rollout.change.is_canary || facts.replicas.all.iter().any(|one| one.is_canary);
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
    let is_due = facts.now.since(rollout.change.at) >= doubled(FIRST_FAILURE_DELAY, fallback);
    // Another change may be the cause of a failure, and gets its verdict first.
    let is_other_change_open = rollout.change.is_canary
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
    let waited = facts.now.since(facts.rollout.change.at).saturating_sub(attempt.monitor);
    let is_overdue = waited > doubled(FIRST_TIMEOUT, facts.service.fallback.as_deref()?);
    let timeout = is_overdue.then(|| finding(&attempt.replica, FindingKind::Unhealthy, None));
    Some((FallbackDecision::AttemptFailed, attempt.failure.clone().or(timeout)?))
}

fn doubled(first: Duration, fallback: &Fallback) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(fallback.failed_attempts)).min(MAX_DOUBLED)
}
