//! Logs which manager leads, and which managers cannot be reached. Raft's own messages about this come
//! several times a second, so they are not logged by default.
//!
//! Invariant: an unreachable manager is logged once per distinct error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::authz::{Authorized, OwnWork};
use crate::clock;
use crate::manager::Manager;
use crate::raft::{FollowerProgress, UNREACHABLE_AFTER};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a manager must answer before it counts as reachable, so that a flaky network does not
/// flood the log.
const RECOVERY_DELAY: Duration = Duration::from_secs(10);

/// A manager that was logged as unreachable.
struct UnreachablePeer {
    name: String,
    reasons: Vec<String>,
    last_failure: Instant,
}

pub(crate) async fn log_reachability(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut leader = None;
    let mut unreachable = BTreeMap::<u64, UnreachablePeer>::new();
    let name = |id| {
        let address = manager.view(&by, |state| Some(state.members().get(&id)?.address.clone()));
        format!("manager {id} ({})", address.unwrap_or_default())
    };
    loop {
        sleep(CHECK_INTERVAL).await;
        let status = manager.replica_status(&by);
        let failures = manager.peers().failures();
        if let Some(id) = status.leader.filter(|id| Some(*id) != leader) {
            tracing::info!("{} is now the leader", name(id));
            leader = Some(id);
        }
        for (id, failure) in failures {
            let silent = failure.since.elapsed();
            if silent < UNREACHABLE_AFTER {
                continue;
            }
            let last_failure = Instant::now();
            let peer = unreachable.entry(id).or_insert_with(|| UnreachablePeer {
                name: name(id),
                reasons: Vec::new(),
                last_failure,
            });
            peer.last_failure = last_failure;
            if !peer.reasons.contains(&failure.reason) {
                let since = clock::rfc3339_ago(silent);
                tracing::warn!(
                    "{} has been unreachable since {since}: {}",
                    peer.name,
                    failure.reason
                );
                peer.reasons.push(failure.reason);
            }
        }
        unreachable.retain(|id, peer| {
            if peer.last_failure.elapsed() < RECOVERY_DELAY {
                return true;
            }
            // A follower does not call the other followers, so it does not know whether they are back.
            let is_leader = status.leader == Some(*id);
            if is_leader || status.followers.get(id).is_some_and(FollowerProgress::is_reachable) {
                tracing::info!("{} is reachable again", peer.name);
            }
            false
        });
    }
}
