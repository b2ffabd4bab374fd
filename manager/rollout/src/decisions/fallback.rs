//! Decides when a service falls back to its last working versions, and when it returns by itself.
//!
//! Invariant: each decision rests on a replica's failure or success, and never on a missing report.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{FailureAction, min_level};
use keyhole_state::{
    Attempt, Fallback, FallbackDecision, Finding, FindingKind, ReplicaRef, RolloutProgress,
};

use super::phase::Phase;
use crate::facts::{Facts, StepFacts};
use crate::status::finding;

/// The time with the older versions before the first attempt.
const FIRST_ATTEMPT_DELAY: Duration = Duration::from_secs(10);
/// The time for the first attempt to become healthy.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Both times double with each failed attempt, up to this.
const MAX_ATTEMPT_PERIOD: Duration = Duration::from_secs(600);

/// Records whether the latest change works, which rules a fallback out. `is_proven` lasts only while it
/// has a witness. `has_succeeded` is final, because a command may have reported it.
pub(super) fn record_proof(facts: &Facts<'_>, phase: &Phase, progress: &mut RolloutProgress) {
    let is_recorded = facts.state.level() >= min_level::FALLBACKS
        && facts.service.spec.on_rotate().is_some()
        && !facts.rollout.change.is_canary;
    if is_recorded {
        let replicas = &facts.replicas.all;
        let may_witness_be_silent = progress.is_proven && facts.unreported_tasks > 0;
        let has_witness = replicas.iter().any(|replica| replica.has_proven);
        let has_passed = replicas.iter().any(|replica| replica.has_passed && !replica.is_outdated);
        progress.is_proven = has_witness || may_witness_be_silent;
        progress.has_succeeded |= *phase == Phase::Healthy && (has_witness || has_passed);
    }
}

pub(super) fn decide(
    facts: &Facts<'_>,
    phase: &Phase,
    progress: &RolloutProgress,
    steps: &[StepFacts],
) -> Option<(FallbackDecision, Finding)> {
    if let Some(attempt) = &facts.rollout.attempt {
        return judge_attempt(facts, attempt);
    }
    let is_wanted = match facts.service.spec.update.failure_action {
        Some(action) => action == FailureAction::Rollback,
        None => has_several_replicas(facts, steps),
    };
    match phase {
        Phase::Failed(cause) if is_wanted && can_fall_back(facts, cause, progress) => {
            Some((FallbackDecision::Begin, cause.clone()))
        }
        _ => reason_for_attempt(facts, phase, progress).map(|why| (FallbackDecision::Attempt, why)),
    }
}

pub(crate) fn can_fall_back(
    facts: &Facts<'_>,
    cause: &Finding,
    progress: &RolloutProgress,
) -> bool {
    // The platform may refuse an order before the program has seen the value.
    let replica = facts.replicas.in_slot(&cause.replica);
    let is_untouched =
        replica.is_some_and(|replica| replica.id.run == cause.replica.run && !replica.has_received);
    cause.may_be_due_to_value()
        && !(is_untouched || progress.is_proven || facts.rollout.change.is_canary)
        && facts.service.spec.on_rotate().is_some()
        && !facts.state.fallback_targets(facts.rollout, progress, facts.now).is_empty()
}

/// Those that have crashed or are offline count too. So does the old pod of a Deployment that rolls.
fn has_several_replicas(facts: &Facts<'_>, steps: &[StepFacts]) -> bool {
    let wanted_pods: usize = facts.owners.values().map(|owner| owner.wanted).sum();
    let stepped = steps.iter().map(|entry| (&entry.step.replica, &entry.occupant));
    let awaited = stepped.chain(facts.lost.iter().map(|slot| (&slot.run, &slot.occupant)));
    // The tasks of the other nodes are counted as unreported.
    let empty = awaited.filter(|(run, occupant)| {
        occupant.is_none()
            && !facts.offline.contains(&run.node)
            && !facts.unresponsive.contains(&run.node)
    });
    let runs = facts.replicas.servers().map(|replica| &replica.id).chain(empty.map(|(run, _)| run));
    let slots = BTreeSet::from_iter(runs.map(ReplicaRef::slot));
    wanted_pods.max(slots.len() + facts.unreported_tasks) > 1
}

/// A failure with the older versions, if it is time to try the current ones again.
fn reason_for_attempt(
    facts: &Facts<'_>,
    phase: &Phase,
    progress: &RolloutProgress,
) -> Option<Finding> {
    let Facts { state, service, rollout, now, .. } = *facts;
    let is_due = now.since(rollout.change.at)
        >= doubled(FIRST_ATTEMPT_DELAY, state.active_fallback(service)?);
    // Another change may be the cause of a failure, and gets its verdict first.
    let is_other_change_open = rollout.change.is_canary
        || (matches!(phase, Phase::Waiting(_)) && !rollout.last_working.is_empty());
    if !is_due || is_other_change_open || service.spec.on_rotate().is_none() {
        return None;
    }
    // A start may also fail before the program has read anything.
    let failed_start = progress.pause.clone().filter(|cause| {
        let mut exited = facts.exited.iter();
        cause.may_be_due_to_value()
            && exited.any(|slot| slot.can_start && slot.run.is_same_slot(&cause.replica))
    });
    facts.fallback_failure.clone().or(failed_start)
}

fn judge_attempt(facts: &Facts<'_>, attempt: &Attempt) -> Option<(FallbackDecision, Finding)> {
    let fallback = facts.service.fallback.as_deref()?;
    if let Some(witness) = &facts.attempt_witness {
        return Some((FallbackDecision::End, finding(witness, FindingKind::Monitored, None)));
    }
    if let Some(fault) = facts.fatal_faults.iter().find(|fault| !fault.is_in_place) {
        return Some((FallbackDecision::AttemptFailed, fault.finding.clone()));
    }
    let monitor = facts.service.spec.update.monitor(true);
    let waited = facts.now.since(facts.rollout.change.at).saturating_sub(monitor);
    let unhealthy = finding(&attempt.replica, FindingKind::Unhealthy, None);
    (waited > doubled(FIRST_ATTEMPT_TIMEOUT, fallback))
        .then_some((FallbackDecision::AttemptFailed, unhealthy))
}

fn doubled(first: Duration, fallback: &Fallback) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(fallback.failed_attempts)).min(MAX_ATTEMPT_PERIOD)
}
