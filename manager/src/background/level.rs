//! Raises the cluster to the newest level when [`PendingRaise`] says so, and holds other background
//! work back while the level is below the floor.

use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::NEWEST_LEVEL;
use keyhole_state::State;
use keyhole_state::raise::PendingRaise;
use tokio::time::Instant;

use crate::authz::{Authorized, OwnWork};
use crate::level::poll_raise;
use crate::manager::Manager;

/// Below the floor, nothing is served until the raise, so it follows the last upgrade closely.
const URGENT_INTERVAL: Duration = Duration::from_millis(250);
/// Each poll lists all connected nodes.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// An older leader that has handed over because it stops must not get the lead back.
const HANDOVER_DELAY: Duration = Duration::from_secs(5);

/// Runs on every manager, because each has to explain its refusals, and may become the leader.
pub(crate) async fn raise_when_due(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut leading_since = Instant::now();
    while manager.view(&by, State::level) < NEWEST_LEVEL {
        raise_if_due(&manager, &by).await;
        if !manager.replica_status(&by).is_leader {
            leading_since = Instant::now();
        } else if leading_since.elapsed() >= HANDOVER_DELAY {
            hand_over_to_older_manager(&manager).await;
            leading_since = Instant::now();
        }
        let is_urgent = manager.view(&by, State::is_below_floor);
        tokio::time::sleep(if is_urgent { URGENT_INTERVAL } else { CHECK_INTERVAL }).await;
    }
}

pub(crate) async fn raise_if_due(manager: &Manager, by: &Authorized<OwnWork>) {
    // A new leader may not have applied the latest constraints yet.
    let may_raise = manager.replica_status(by).is_leader && manager.catch_up_briefly().await;
    let pending = poll_raise(manager, by).await;
    if may_raise && let Some(command) = pending.and_then(|pending| pending.due_command()) {
        match manager.propose(by, command).await {
            Ok(_) => tracing::info!(level = NEWEST_LEVEL, "raised the cluster level"),
            Err(error) => tracing::debug!(?error, "cannot raise the cluster level yet"),
        }
    }
}

async fn hand_over_to_older_manager(manager: &Manager) {
    let to = manager.raise_watch.lock().pending.as_ref().and_then(PendingRaise::preferred_leader);
    if let Some(to) = to
        && let Err(error) = manager.transfer_leadership_local(to).await
    {
        tracing::warn!(error, "rollouts wait, because an older manager cannot take the lead");
    }
}

/// Completes when the cluster's level is at least the floor.
pub(crate) async fn reach_floor(manager: &Manager, by: &Authorized<OwnWork>) {
    let mut changes = manager.work_due(by);
    // The manager has the sender, so this cannot fail.
    let _ = changes.wait_for(|()| !manager.view(by, State::is_below_floor)).await;
}
