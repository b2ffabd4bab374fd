//! Raises an old cluster to [`AUTOMATIC_LEVEL`], once all managers run this release.
//!
//! Invariant: the raise never changes which nodes get a service.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{AUTOMATIC_LEVEL, NEWEST_LEVEL};
use keyhole_state::{Command, State};

use crate::authz::{Authorized, OwnWork};
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;

/// Rollouts are suspended until the raise, so it should follow the last upgrade closely.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn raise_old_level(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let were_rollouts_suspended = !manager.view(&by, State::runs_rollouts);
    while manager.view(&by, State::level) < AUTOMATIC_LEVEL {
        if let Some(members) = upgraded_members(&manager, &by).await {
            let command = Command::RaiseLevel { level: AUTOMATIC_LEVEL, members };
            match manager.propose(&by, command).await {
                Ok(_) => tracing::info!(level = AUTOMATIC_LEVEL, "raised the cluster level"),
                Err(error) => tracing::debug!(?error, "cannot raise the cluster level yet"),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    if were_rollouts_suspended && manager.replica_status(&by).is_leader {
        for command in manager.view(&by, State::resume_suspended_rollouts) {
            if let Err(error) = manager.propose_if_due(&by, command).await {
                tracing::warn!(error, "cannot resume a service's rollout; restart it yourself");
            }
        }
    }
}

/// All managers, if this one leads and may raise the level now.
async fn upgraded_members(manager: &Manager, by: &Authorized<OwnWork>) -> Option<BTreeSet<u64>> {
    if !manager.replica_status(by).is_leader {
        return None;
    }
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    // A new leader may not have applied the latest constraints yet.
    manager.catch_up(by).await.ok()?;
    manager.view(by, |state| {
        let members: BTreeSet<u64> = state.members().keys().copied().collect();
        let is_due = state.cluster().is_some()
            && state.level() < AUTOMATIC_LEVEL
            && members.iter().all(|member| sessions.level(*member) >= Some(NEWEST_LEVEL))
            && state.case_sensitive_placement().is_none();
        is_due.then_some(members)
    })
}
