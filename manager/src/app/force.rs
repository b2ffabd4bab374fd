//! `--force-new-cluster`: makes one manager a cluster of its own when most of the other managers
//! are lost for good.
//!
//! Invariant: if a manager is already the only one in its cluster and its log is complete, nothing
//! is changed. So the option may be given twice.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use keyhole_state::{Actor, Command, Envelope, Health};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::StartError;
use super::data_dir::{audit_observer, process_actor};
use crate::audit::AuditLog;
use crate::clock;
use crate::keys::Kek;
use crate::raft::OfflineStore;
use crate::store::{Store, StoreError};

/// How long another manager may take to accept a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Changes the store in `dir`, so that the cluster has only this manager. Every entry in this
/// manager's log counts as committed. Fails if a majority of the managers may still exist.
pub(super) async fn force_new_cluster(
    dir: &Path,
    kek: &Kek,
    audit: Arc<AuditLog>,
) -> Result<(), StartError> {
    if !Store::exists(dir) {
        let dir = dir.display().to_string();
        return Err(StoreError::NotInitialised { dir }.into());
    }
    let offline = OfflineStore::open(dir, kek, audit_observer(audit.clone()))?;
    let id = offline.member();
    let not_forced =
        |reason: String| StartError::NotForced { dir: dir.display().to_string(), reason };
    let (member, others) = offline.read(|state| {
        let others: Vec<_> = state
            .members()
            .values()
            .filter(|member| member.id != id)
            .map(|member| (member.id, member.address.clone()))
            .collect();
        (state.members().get(&id).cloned(), others)
    });
    let member = member.ok_or_else(|| not_forced(format!("its database has no member {id}")))?;
    let missing = offline.missing_commits;
    let is_alone = others.is_empty() && member.voter;
    if is_alone && missing == 0 {
        tracing::warn!(
            "--force-new-cluster: this is already the only manager; nothing was changed"
        );
        return Ok(());
    }

    let reachable = reachable(&others).await;
    if !is_alone && let Health::Healthy | Health::Degraded { .. } = health(&offline, &reachable) {
        let addresses: Vec<&str> = reachable.iter().map(|(_, address)| address.as_str()).collect();
        let reason = format!(
            "{} can still be reached, so the cluster may still have a quorum",
            addresses.join(", ")
        );
        return Err(not_forced(reason));
    }

    let actor: Actor = process_actor();
    let command = Command::ForceNewCluster { member: id };
    let envelope = Envelope { at: clock::now(), actor: actor.clone(), via: id, command };
    offline.force_new_cluster(envelope, &member).await?.map_err(|reason| {
        audit.record_refusal(&actor, "cluster.force-new", &reason.to_string());
        not_forced(reason.to_string())
    })?;

    if missing > 0 {
        tracing::warn!(
            "--force-new-cluster: this data directory is missing its last {missing} commits, \
             probably because it was copied from a running manager. Repeat all rotations, \
             revocations and removals made since the copy"
        );
    }
    let removed: Vec<&str> = others.iter().map(|(_, address)| address.as_str()).collect();
    tracing::warn!(
        removed = removed.join(", "),
        "--force-new-cluster: this is now the cluster's only manager; the other managers were \
         removed: never start them again with their old data directories"
    );
    Ok(())
}

/// The other managers that accept a connection.
async fn reachable(others: &[(u64, String)]) -> Vec<(u64, String)> {
    let probe = |(id, address): (u64, String)| async move {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address.clone())).await;
        matches!(connected, Ok(Ok(_))).then_some((id, address))
    };
    join_all(others.iter().cloned().map(probe)).await.into_iter().flatten().collect()
}

fn health(offline: &OfflineStore, reachable: &[(u64, String)]) -> Health {
    let reached = reachable.iter().map(|(id, _)| *id).chain([offline.member()]).collect();
    offline.read(|state| Health::from_voters(&state.voters(), &reached))
}
