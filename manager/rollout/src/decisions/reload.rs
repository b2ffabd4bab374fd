//! Decides when a node repeats a failed reload, because only another reload runs a unit's probe.

use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_state::{Rollout, State};

use super::attempt::SCHEDULE;

const MIN_DELAY: Duration = Duration::from_secs(10);

/// How long after a failed reload to repeat it. The delay keeps growing, since a reload opens windows.
pub fn reload_retry_delay(state: &State, rollout: &Rollout, now: Timestamp) -> Option<Duration> {
    rollout.progress.failure.as_ref()?;
    let age = now.since(rollout.change.at);
    if rollout.progress.is_proven {
        Some((age / 2).max(MIN_DELAY))
    } else if state.tasks_of_service(rollout.service).running().count() == 1 {
        // No other replica can show that the change works, so the tries are as few as a fallback's.
        // Each delay applies until the change is twice as old, by when it has been used once.
        SCHEDULE.into_iter().find(|delay| age < *delay * 2)
    } else {
        None
    }
}
