//! Logs which manager leads, and which managers cannot be reached. Raft's own messages about this come
//! several times a second, so they are not logged by default.
//!
//! Invariant: a manager that stays off costs one line for each reason.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::authz::{Authorized, OwnWork};
use crate::clock;
use crate::manager::Manager;
use crate::raft::{FollowerProgress, REACH_TIMEOUT};

/// How often to look.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a manager has to answer until it counts as back. Otherwise, a bad network would fill the
/// log.
const RETURN_DELAY: Duration = Duration::from_secs(10);

/// A manager that was reported as out of reach.
struct Away {
    name: String,
    reasons: Vec<String>,
    last_failure: Instant,
}

/// Logs changes for as long as the manager runs.
pub(crate) async fn log_contact(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut leader = None;
    let mut away = BTreeMap::<u64, Away>::new();
    let name = |id| {
        let address = manager.view(&by, |state| Some(state.members().get(&id)?.address.clone()));
        format!("manager {id} ({})", address.unwrap_or_default())
    };
    loop {
        sleep(CHECK_INTERVAL).await;
        let status = manager.replica_status(&by);
        let failures = manager.peers().failures();
        if let Some(id) = status.leader.filter(|id| Some(*id) != leader) {
            tracing::info!("{} leads now", name(id));
            leader = Some(id);
        }
        for (id, failure) in failures {
            let silent = failure.since.elapsed();
            if silent < REACH_TIMEOUT {
                continue;
            }
            let last_failure = Instant::now();
            let new = || Away { name: name(id), reasons: Vec::new(), last_failure };
            let known = away.entry(id).or_insert_with(new);
            known.last_failure = last_failure;
            if !known.reasons.contains(&failure.why) {
                let since = clock::beginning_of(silent);
                tracing::warn!("{} is out of reach since {since}: {}", known.name, failure.why);
                known.reasons.push(failure.why);
            }
        }
        away.retain(|id, known| {
            if known.last_failure.elapsed() < RETURN_DELAY {
                return true;
            }
            // A follower does not call the other followers, so it does not know whether they are back.
            let leads = status.leader == Some(*id);
            if leads || status.others.get(id).is_some_and(FollowerProgress::is_reached) {
                tracing::info!("{} is back", known.name);
            }
            false
        });
    }
}
