//! Decides whether a manager in Kubernetes creates the cluster or joins it.
//!
//! Invariant: only the pod that has created the ConfigMap creates a cluster, and only until the ConfigMap
//! has a root CA. So a manager that has lost its disk never becomes a second, empty cluster.

use std::time::Duration;

use super::data_dir::own_hostname;
use super::join::{self, JoinOutcome};
use super::{JoinManager, StartError};
use crate::kubernetes::{ClusterRecord, KubernetesApi};
use crate::raft::RaftHandle;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until this manager has joined, or may create the cluster. In the second case, the result is `None`.
///
/// Every failure is retried, because the other managers or this pod's DNS name may not exist yet.
pub(super) async fn join_or_create(
    api: &KubernetesApi,
    join: &JoinManager,
    address: &str,
) -> Option<JoinOutcome> {
    let mut last_logged = String::new();
    loop {
        match try_join_or_create(api, join, address).await {
            Ok(outcome) => return outcome,
            Err(reason) if reason != last_logged => {
                tracing::warn!(why = reason, "waiting to join the cluster");
                last_logged = reason;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Fails if the cluster was recovered or restored without this manager.
///
/// Two managers from before a recovery would form a second cluster behind the same Service.
pub(super) async fn refuse_superseded(
    api: &KubernetesApi,
    replica: &RaftHandle,
) -> Result<(), StartError> {
    let identity = replica.identity();
    // A manager that has just joined has no state, and any manager has to start without the API server.
    if let Some(incarnation) = replica.read(|state| Some(state.cluster()?.incarnation))
        && let Ok(Some(record)) = api.record().await
        && record.supersedes(&identity.cluster, incarnation)
    {
        let reason = format!(
            "the ConfigMap {} shows that the cluster was recovered or restored without it",
            api.record_name()
        );
        return Err(StartError::Removed { manager: identity.manager.clone(), reason });
    }
    Ok(())
}

async fn try_join_or_create(
    api: &KubernetesApi,
    join: &JoinManager,
    address: &str,
) -> Result<Option<JoinOutcome>, String> {
    let pod = own_hostname();
    let name = api.record_name();
    let mut record = api.record().await.map_err(|error| error.to_string())?;
    if record.is_none() {
        let claim = ClusterRecord { creator: pod.clone(), ..ClusterRecord::default() };
        api.create_record(&claim).await.map_err(|error| error.to_string())?;
        record = api.record().await.map_err(|error| error.to_string())?;
    }
    let ClusterRecord { creator, cluster, root, .. } = record.unwrap_or_default();
    if cluster.is_empty() {
        return if creator == pod {
            Ok(None)
        } else {
            Err(format!("{creator} is creating the cluster"))
        };
    }
    let root = keyhole_wire::pem::certificates(root.as_bytes())
        .ok()
        .and_then(|certificates| certificates.into_iter().next());
    let root =
        root.ok_or_else(|| format!("ca.crt in the ConfigMap {name} is not a certificate"))?;
    let token = std::fs::read_to_string(&join.token_file);
    let token = token.map_err(|error| StartError::token(&join.token_file, &error).to_string())?;
    match join::join_with(&join.address, token.trim(), root, address, &pod).await {
        Ok(joined) => Ok(Some(joined)),
        Err(error) => Err(format!(
            "{error}; if most managers have lost their disks, see 'Recover a lost quorum' in \
             docs/operate/kubernetes.md; if all have, restore a backup, or delete the \
             ConfigMap {name} to create an empty cluster"
        )),
    }
}
