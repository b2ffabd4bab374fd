//! Decides whether the rollout is paused.
//!
//! A pause lasts until the change has turned out to work, or until no replica is left that it would
//! protect. The state also ends it at the next change or retry.

use keyhole_state::Finding;

use super::batch::Batch;
use crate::facts::{Facts, RECOVERY_PERIOD};

/// Returns the reason for the pause. `cause` is a failure that this poll shows. The first row decides:
///
/// | Situation | The pause |
/// |---|---|
/// | nothing is broken, no step is left, and the change has outlasted its failures | ends |
/// | a step or a replica is left | stays, or begins with `cause` unless the change is urgent |
/// | a node that does not report may have a replica for `--on-rotate` to update | stays as it is |
/// | no replica is left to update | ends |
pub(super) fn decide(facts: &Facts<'_>, batch: &Batch, cause: Option<&Finding>) -> Option<Finding> {
    let has_steps = !batch.steps.is_empty();
    let mut pause = facts.progress.pause.clone();
    if cause.is_none() && !has_steps && has_outlasted_failures(facts) {
        pause = None;
    }
    if has_steps || facts.replicas.is_any_pending() {
        // `rotate --now` has revoked the old value, so a pause would protect nobody.
        return if facts.rollout.change.is_urgent() { pause } else { pause.or(cause.cloned()) };
    }
    let are_all_reported = facts.progress.skipped == 0 && facts.unresponsive.is_empty();
    if are_all_reported || facts.service.spec.on_rotate().is_none() { None } else { pause }
}

/// Whether all that failed is back with the same files, as after an outage of the database. A value
/// that crashes a program only after a while must not pass between two crashes.
fn has_outlasted_failures(facts: &Facts<'_>) -> bool {
    let period = facts.longest_crashed_run.saturating_mul(2).max(RECOVERY_PERIOD);
    let mut replicas = facts.replicas.all.iter();
    facts.progress.failure.is_none()
        && replicas.any(|replica| replica.has_proven && replica.unchanged_for >= period)
}
