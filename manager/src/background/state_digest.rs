//! The leader regularly compares its state with the states of the other managers. They must be the
//! same, so a difference needs attention.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;

/// How often the leader asks the other managers.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) async fn compare_state_digests(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut last_differing = Vec::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let differing = if manager.replica_status(&by).is_leader {
            let others = ClusterSessions::gather(&manager, BTreeSet::new()).await;
            others.diverged(&manager, &by).await
        } else {
            Vec::new()
        };
        manager.diverged_peers.store(differing.len(), Ordering::Relaxed);
        if differing != last_differing && !differing.is_empty() {
            tracing::error!(
                managers = ?differing,
                "the secrets or settings of these managers differ from this manager's; see \
                 'Managers differ' in docs/troubleshoot/lost-machines.md"
            );
        }
        last_differing = differing;
    }
}
