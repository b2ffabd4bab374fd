//! Builds the step that would restart or notify a run for the latest change.

use std::time::Duration;

use keyhole_state::{ReplicaRef, Step};

use super::poll::Poll;

/// `first_read_after` is how long the run took from its start to its first read.
pub(super) fn order(poll: Poll<'_>, run: &ReplicaRef, first_read_after: Option<Duration>) -> Step {
    let step = Step {
        replica: run.clone(),
        state: None,
        since: last_index_without_successor(poll, run),
        change: poll.rollout.change.revision.index,
        refusal: None,
        first_read_millis: first_read_after.and_then(|time| time.as_millis().try_into().ok()),
        repeats: 0,
    };
    // The replacement of a canary pod would get the current version.
    if step.is_eviction() && poll.is_canary(run.task) { step.restarting_in_place() } else { step }
}

/// A task that is claimed after this log index can be the run's successor. That is usually the present
/// index. But a report may be seconds old: if the run has ended meanwhile, and a new task has been claimed
/// at index 20, the result is 19.
fn last_index_without_successor(Poll { state, service, .. }: Poll<'_>, run: &ReplicaRef) -> u64 {
    let task = state.running_or_ended_task(&run.task);
    let Some(end) = task.and_then(|task| task.end.as_ref()) else { return state.index() };
    let running = state.tasks_of_service(service.id).running();
    let newer = running.filter(|task| task.claimed_at > end.at);
    newer.map(|task| task.claimed_index.saturating_sub(1)).min().unwrap_or(state.index())
}
