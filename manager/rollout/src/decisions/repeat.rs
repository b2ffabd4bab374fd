//! Decides when a node repeats an order that has failed, because the cause may have been a short outage.
//!
//! Only another reload runs a unit's probe. And nothing else may start a replica that Keyhole has stopped.

use std::time::Duration;

use keyhole_domain::{FailureAction, Timestamp};
use keyhole_state::{Rollout, Service, State};

use super::attempt::SCHEDULE;
use super::batch::Batch;
use crate::facts::{Facts, StepFacts};

const MIN_DELAY: Duration = Duration::from_secs(10);

/// Each try of an unproven value may cost a failed login, which an operator rules out with `pause`.
fn forbids_repeats(service: &Service) -> bool {
    service.spec.update.failure_action == Some(FailureAction::Pause) && !service.has_inherited_pause
}

/// How long after a failed reload to repeat it. The delay keeps growing, since a reload opens windows.
pub fn reload_retry_delay(state: &State, rollout: &Rollout, now: Timestamp) -> Option<Duration> {
    rollout.progress.failure.as_ref()?;
    let age = now.since(rollout.change.at);
    if rollout.progress.is_proven {
        Some((age / 2).max(MIN_DELAY))
    } else if state.tasks_of_service(rollout.service).running().count() == 1
        && !forbids_repeats(state.services().get(&rollout.service)?)
    {
        // No other replica can show that the change works, so the tries are as few as a fallback's.
        // Each delay applies until the change is twice as old, by when it has been used once.
        SCHEDULE.into_iter().find(|delay| age < *delay * 2)
    } else {
        None
    }
}

/// How long it is until a step's start is repeated. `None` if it will not be.
pub(crate) fn time_to_next_start(facts: &Facts<'_>, entry: &StepFacts) -> Option<Duration> {
    let Facts { state, service, rollout, .. } = facts;
    // A canary is aborted, and a fallback has its attempts.
    if forbids_repeats(service)
        || rollout.change.is_preview()
        || state.active_fallback(service).is_some()
    {
        return None;
    }
    let delay = SCHEDULE.get(entry.step.repeats as usize)?;
    Some(delay.saturating_sub(facts.now.since(entry.down_since?)))
}

/// Orders the starts that are due, and returns whether there were any.
pub(super) fn order_starts(facts: &Facts<'_>, batch: &mut Batch) -> bool {
    let mut has_ordered = false;
    for entry in &mut batch.steps {
        if time_to_next_start(facts, entry) == Some(Duration::ZERO) {
            entry.step.repeats += 1;
            has_ordered = true;
        }
    }
    has_ordered
}
