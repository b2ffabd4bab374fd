//! The leader removes the nodes that have been offline for their `--remove-after`.
//!
//! Invariant: only time during which this manager led a quorum counts, so an outage of the managers
//! expires nobody.

use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_state::{Command, OfflineTimes, State};
use tokio::time::sleep;
use tonic::Status;

use crate::authz::{Authorized, AuthorizedCaller, OwnWork};
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;

/// A poll asks all managers for their nodes. It comes ten times per `--remove-after`, within these limits.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn expire_nodes(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let mut times = OfflineTimes::default();
    loop {
        let interval = manager.view(&by, poll_interval);
        sleep(interval.unwrap_or(MIN_INTERVAL)).await;
        if let Some(elapsed) = interval
            && manager.own_replica(&by).status().is_leader
            && manager.catch_up(&by).await.is_ok()
        {
            let sessions = ClusterSessions::gather_detailed(&manager).await;
            let due = manager.view(&by, |state| {
                times.advance(state, elapsed, |node| sessions.since_contact(node))
            });
            for id in due {
                tracing::info!(node = %id, "removing a node that has been offline for its --remove-after");
                if let Err(reason) = manager.propose_if_due(&by, Command::ExpireNode { id }).await {
                    tracing::warn!(why = reason, "cannot remove an offline node");
                    break;
                }
            }
        } else {
            times = OfflineTimes::default();
        }
    }
}

/// `None` if no node can expire.
fn poll_interval(state: &State) -> Option<Duration> {
    let shortest = state.nodes().values().filter_map(|node| node.remove_after_seconds).min()?;
    Some((Duration::from_secs(shortest.into()) / 10).clamp(MIN_INTERVAL, MAX_INTERVAL))
}

pub(crate) async fn return_if_expired(
    manager: &Manager,
    by: &AuthorizedCaller,
    node: NodeId,
) -> Result<(), Status> {
    if manager.view(by, |state| state.expired_nodes().contains_key(&node)) {
        manager.propose(by, Command::ReturnNode { node }).await?;
        tracing::info!(%node, "an expired node has returned");
    }
    Ok(())
}

/// A node may expire just as it connects. It would take a refusal as final, and withdraw its tasks' files.
pub(crate) fn retry_if_expired(
    manager: &Manager,
    by: &AuthorizedCaller,
    node: NodeId,
    refusal: Status,
) -> Status {
    if manager.view(by, |state| state.expired_nodes().contains_key(&node)) {
        return Status::unavailable(
            "this node has just expired; it returns with its next connection",
        );
    }
    refusal
}
