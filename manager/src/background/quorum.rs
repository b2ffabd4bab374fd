//! Disconnects the nodes when this manager no longer reaches a majority of the managers. Without a
//! majority, this manager would not learn that a node has lost access to a secret.
//!
//! Invariant: nodes may stay connected only if this manager has reached a majority within the last
//! [`QUORUM_TIMEOUT`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;

/// How long a manager may be without a majority. After that, its nodes have to connect to another
/// manager.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait between two checks, and how long one check may take.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn watch_quorum(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut last_quorum = Instant::now();
    loop {
        let checked_at = Instant::now();
        // Ask the leader, as for a read. The leader answers only if it reaches a majority of the
        // managers.
        let has_quorum = matches!(timeout(CHECK_INTERVAL, manager.catch_up(&by)).await, Ok(Ok(())));
        if has_quorum {
            last_quorum = checked_at;
        }
        let partitioned = !has_quorum && last_quorum.elapsed() >= QUORUM_TIMEOUT - CHECK_INTERVAL;
        let changed = manager.set_partitioned(partitioned);
        if changed {
            if partitioned {
                tracing::error!(
                    "cannot reach a quorum of managers; disconnecting nodes so that they fail over"
                )
            } else {
                tracing::info!("a quorum of managers is reachable again")
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}
