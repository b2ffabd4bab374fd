//! Decides when a service falls back to its last working versions.
//!
//! Invariant: each decision rests on a replica's failure or success, and never on a missing report.

use std::collections::BTreeSet;

use keyhole_domain::FailureAction;
use keyhole_state::{ChangeKind, FallbackDecision, Finding, ReplicaRef, RolloutProgress};

use super::attempt;
use super::phase::Phase;
use crate::facts::{Facts, StepFacts};

/// Records whether the latest change works, which rules a fallback out. `is_proven` lasts only while it
/// has a witness. `has_succeeded` is final, because a command may have reported it.
pub(super) fn record_proof(facts: &Facts<'_>, phase: &Phase, progress: &mut RolloutProgress) {
    let is_recorded =
        facts.service.spec.on_rotate().is_some() && !facts.rollout.change.is_preview();
    if is_recorded {
        let replicas = &facts.replicas.all;
        let may_witness_be_silent = progress.is_proven && facts.unreported_tasks > 0;
        // A canary does not have the current version of its secret, which may still need its proof.
        let mut on_trial = facts.state.canary_versions();
        let is_covered =
            on_trial.any(|(secret, _)| facts.rollout.last_working.contains_key(&secret.id));
        let has_witness =
            replicas.iter().any(|replica| replica.has_proven && !(replica.is_canary && is_covered));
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
    if let Some(attempt) = &facts.attempt {
        return attempt::verdict(facts, attempt);
    }
    let is_wanted = match facts.service.spec.update.failure_action {
        Some(action) => action == FailureAction::Rollback,
        None => has_several_replicas(facts, steps),
    };
    match phase {
        Phase::Failed(cause) if is_wanted && can_fall_back(facts, cause, progress) => {
            Some((FallbackDecision::Begin, cause.clone()))
        }
        _ => {
            let trigger = attempt::trigger(facts, phase, progress.pause.as_ref())?;
            // An attempt would forget the working versions of a later change that is late.
            let blames_later_change = is_wanted && can_fall_back(facts, &trigger, progress);
            let decision = if blames_later_change {
                FallbackDecision::Begin
            } else {
                FallbackDecision::Attempt
            };
            Some((decision, trigger))
        }
    }
}

pub(crate) fn can_fall_back(
    facts: &Facts<'_>,
    cause: &Finding,
    progress: &RolloutProgress,
) -> bool {
    // The platform may refuse an order before the program has seen the value.
    let replica = facts.replicas.in_slot(&cause.replica);
    let is_untouched = replica.is_some_and(|replica| {
        replica.id.run == cause.replica.run && !(replica.has_received || replica.has_read)
    });
    let has_witness = progress.is_proven && !may_be_lucky_attempt(facts);
    cause.may_be_due_to_value()
        && !(is_untouched || has_witness || facts.rollout.change.is_preview())
        && facts.service.spec.on_rotate().is_some()
        && !facts.state.fallback_targets(facts.rollout, progress, facts.now).is_empty()
}

/// Whether the latest change has ended a fallback whose older versions still worked. A bad value may
/// survive one of several attempts, so that replica does not keep the service from falling back again.
fn may_be_lucky_attempt(facts: &Facts<'_>) -> bool {
    facts.history.kind == ChangeKind::AttemptPassed && !facts.have_older_versions_failed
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
