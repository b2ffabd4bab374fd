//! The leader publishes the root CA in a ConfigMap, and removes the nodes whose machines are gone.
//!
//! Invariant: a node is removed only if it had joined before Kubernetes made a complete list without its
//! machine.

use std::sync::Arc;
use std::time::Duration;

use keyhole_state::Command;
use tokio::time::{Instant, sleep};

use crate::authz::{Authorized, OwnWork};
use crate::kubernetes::{ClusterRecord, KubernetesApi};
use crate::manager::Manager;

/// How often this manager checks whether it is the leader, and whether the root CA is new.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader asks Kubernetes if nothing has changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Publishes the root CA, and removes nodes without a machine. Does nothing outside Kubernetes.
pub(crate) async fn reconcile_kubernetes(manager: Arc<Manager>, by: Authorized<OwnWork>) {
    let Some(api) = &manager.kubernetes else { return };
    let mut published: Option<(Vec<u8>, Instant)> = None;
    loop {
        let root = manager
            .view(&by, |state| state.cluster().map(|cluster| cluster.ca_certificate.clone()));
        if !manager.own_replica(&by).status().is_leader {
            published = None;
            *manager.kubernetes_error.lock() = None;
        } else if let Some(root) = root
&& published.as_ref().is_none_or(|(known, at)| *known != root || at.elapsed() > RECONCILE_INTERVAL)
            // A leader that was cut off may have an old root CA.
            && manager.catch_up(&by).await.is_ok()
        {
            let outcome = reconcile(&manager, &by, api, &root).await;
            published = outcome.is_ok().then(|| (root, Instant::now()));
            let previous_error =
                std::mem::replace(&mut *manager.kubernetes_error.lock(), outcome.clone().err());
            if let Err(reason) = outcome {
                if previous_error.as_ref() != Some(&reason) {
                    tracing::warn!(why = reason, "cannot sync this cluster with Kubernetes");
                }
                sleep(RETRY_DELAY).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn reconcile(
    manager: &Manager,
    by: &Authorized<OwnWork>,
    api: &KubernetesApi,
    root: &[u8],
) -> Result<(), String> {
    let incarnation = manager.view(by, |state| state.revision().incarnation);
    publish(api, manager.own.cluster.as_str(), incarnation, root).await?;
    let nodes: Vec<_> = manager.view(by, |state| {
        state
            .nodes()
            .values()
            .filter(|node| !node.machine.is_empty())
            .map(|node| (node.id, node.machine.clone()))
            .collect()
    });
    let machines = api.machine_uids().await.map_err(|error| error.to_string())?;
    for (id, _) in nodes.into_iter().filter(|(_, machine)| !machines.contains(machine)) {
        tracing::info!(node = %id, "removing a node, because Kubernetes no longer has its machine");
        manager.propose_if_due(by, Command::ExpireNode { id }).await?;
    }
    Ok(())
}

async fn publish(
    api: &KubernetesApi,
    cluster: &str,
    incarnation: u64,
    root: &[u8],
) -> Result<(), String> {
    let found = api.record().await.map_err(|error| error.to_string())?;
    let wanted = ClusterRecord {
        creator: found.as_ref().map(|record| record.creator.clone()).unwrap_or_default(),
        cluster: cluster.to_owned(),
        incarnation: incarnation.to_string(),
        root: pem::encode(&pem::Pem::new("CERTIFICATE", root)),
    };
    let written = match found {
        None => api.create_record(&wanted).await,
        Some(found) if found == wanted => Ok(()),
        Some(found) if found.supersedes(cluster, incarnation) => {
            return Err("the cluster was recovered or restored without this manager; delete its \
                 PersistentVolumeClaim and its pod"
                .to_owned());
        }
        Some(found) if found.cluster.is_empty() || found.cluster == cluster => {
            api.replace_record(&wanted).await
        }
        Some(found) => {
            return Err(format!(
                "the ConfigMap {} directs nodes to a different cluster, {}; delete the ConfigMap \
                 if that cluster no longer exists",
                api.record_name(),
                found.cluster
            ));
        }
    };
    written.map_err(|error| error.to_string())
}
