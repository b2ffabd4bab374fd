//! Applies one poll to the steps of the batch.
//!
//! Invariant: a batch completes as a whole, because successors without a stable name are interchangeable.

use keyhole_state::{FindingKind, RolloutProgress, Step, StepState};

use crate::facts::{Facts, ReplicaFacts, StepFacts};
use crate::status::Status;

/// Bounds the size of a rollout's row, and of a request to the nodes.
pub(super) const MAX_BATCH: usize = 1024;

#[derive(Default)]
pub(super) struct Batch {
    pub(super) steps: Vec<StepFacts>,
    /// The statuses of the steps and other replicas that are awaited.
    pub(super) obstacles: Vec<Status>,
    /// The steps that have ended, each with the replica that needs another.
    pub(super) requeued: Vec<(StepFacts, ReplicaFacts)>,
}

pub(super) fn advance(facts: &Facts<'_>, progress: &mut RolloutProgress) -> Batch {
    let mut entries = Vec::from_iter(&facts.steps);
    // A replica that has crashed has nothing to lose, so its revival joins any batch that is not paused.
    if progress.pause.is_none() {
        let without_step = facts.revivals.iter().filter(|revival| {
            !facts.steps.iter().any(|entry| entry.step.replica.is_same_slot(&revival.step.replica))
        });
        entries.extend(without_step.take(MAX_BATCH.saturating_sub(facts.steps.len())));
    }

    let mut batch = Batch::default();
    for &entry in &entries {
        let has_passed = match (&entry.status, &entry.occupant) {
            (Status::Outdated, Some(replica)) => {
                batch.requeued.push((entry.clone(), replica.clone()));
                continue;
            }
            (Status::Outdated | Status::Obsolete, _) => continue,
            (Status::Silent(_), _) => has_passed_before(facts, &entry.step),
            (status, _) => *status == Status::Passed,
        };
        if !has_passed {
            batch.obstacles.push(entry.status.clone());
        }
        let step =
            Step { state: has_passed.then_some(StepState::Proven), ..carry_over(facts, entry) };
        batch.steps.push(StepFacts { step, ..entry.clone() });
    }
    if !entries.is_empty() && batch.obstacles.is_empty() {
        batch.steps.clear();
        progress.active_at = facts.now;
    }
    batch
}

/// Whether the last poll that knew the step's status saw it pass with the latest change.
fn has_passed_before(facts: &Facts<'_>, step: &Step) -> bool {
    step.state == Some(StepState::Proven) && !step.is_for_earlier_change(facts.rollout)
}

/// What is recorded of a step that stays in the batch. A step outlives a new change, so that a second
/// bad value hits the same replica.
fn carry_over(facts: &Facts<'_>, StepFacts { step, occupant, status, .. }: &StepFacts) -> Step {
    match (status, occupant) {
        (Status::Silent(_), _) => step.clone(),
        // No node is busy with a failed order, so it counts as refused, and a rollback can withdraw it.
        (Status::Broken(cause), _) if cause.kind == FindingKind::RestartFailed => {
            Step { refusal: cause.detail.clone(), ..step.clone() }
        }
        _ if !step.is_for_earlier_change(facts.rollout) => step.clone(),
        // Its run has not been replaced or notified for the new change, so it needs a new order.
        (_, Some(replica)) if replica.needs_update && step.replica.is_same_run(&replica.id) => {
            replica.order.clone()
        }
        // It goes on waiting for its slot, but now for the new change.
        _ => Step {
            change: facts.rollout.change.revision.index,
            refusal: None,
            repeats: 0,
            ..step.clone()
        },
    }
}
