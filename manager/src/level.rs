//! Asks the managers which release they run, for [`PendingRaise`].
//!
//! Invariant: a manager counts as silent only for a time in which this manager has watched it.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::NEWEST_LEVEL;
use keyhole_state::State;
use keyhole_state::raise::{ManagerRelease, PendingRaise};
use tokio::time::Instant;

use crate::authz::AuthorizedCaller;
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;

/// Polls the managers, and updates [`Manager::raise_watch`]. Returns `None` at the newest level.
pub(crate) async fn poll_raise(manager: &Manager, by: &AuthorizedCaller) -> Option<PendingRaise> {
    if manager.view(by, State::level) >= NEWEST_LEVEL {
        return None;
    }
    let (sessions, progress) = tokio::join!(
        ClusterSessions::gather(manager, BTreeSet::new()),
        manager.replication_progress()
    );
    let members = manager.view(by, |state| Vec::from_iter(state.members().keys().copied()));
    let now = Instant::now();
    let mut releases = BTreeMap::new();
    for member in members {
        let release = sessions.release(member);
        // Only the leader hears a manager that is too slow for a poll. Without its word, assume that
        // the manager has answered.
        let follower = progress.as_ref().ok().and_then(|(_, followers)| followers.get(&member));
        let answered_at = match follower {
            Some(follower) if release.is_none() => {
                follower.since_contact.and_then(|silence| now.checked_sub(silence))
            }
            _ => Some(now),
        };
        let mut watch = manager.raise_watch.lock();
        let last_answer = watch.last_answers.entry(member).or_insert(now);
        *last_answer = answered_at.map_or(*last_answer, |at| at.max(*last_answer));
        releases.insert(member, release.unwrap_or(ManagerRelease::Silent(now - *last_answer)));
    }
    let pending = manager.view(by, |state| PendingRaise::new(state, &releases));
    manager.raise_watch.lock().pending.clone_from(&pending);
    pending
}
