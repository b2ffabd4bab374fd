//! Lets a node in Kubernetes join again by itself, because no person looks after its data folder.

use std::path::PathBuf;
use std::time::Duration;

use keyhole_domain::ClusterId;
use keyhole_wire::tls::{ConnectError, LiveTls, connect};
use tokio::time::sleep;

use crate::cluster::agent::AgentHandle;
use crate::cluster::join::Membership;
use crate::config::KubernetesPaths;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the root CA changes, one manager may look foreign for a moment. So several probes have to agree.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBES: u32 = 5;

/// Stops this worker without its identity when that is of no use any more. The next worker then joins.
pub(super) async fn rejoin_when_due(
    paths: KubernetesPaths,
    membership: Membership,
    agent: AgentHandle,
    identity: PathBuf,
) {
    tokio::select! {
        () = until_excluded(&paths, membership.cluster, &agent) => {}
        () = until_stranded(&paths, &membership, &agent) => {}
    }
    tracing::warn!("this node is no longer a member of the cluster, and joins again");
    let end =
        || rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM);
    if let Err(error) = std::fs::remove_file(&identity).and_then(|()| Ok(end()?)) {
        tracing::error!(%error, file = %identity.display(), "cannot give up the identity: remove it, and delete this pod");
    }
}

/// Waits until the node was removed, or the ConfigMap names another cluster.
async fn until_excluded(paths: &KubernetesPaths, cluster: ClusterId, agent: &AgentHandle) {
    while !agent.status().is_removed {
        let published = std::fs::read_to_string(paths.cluster_id()).unwrap_or_default();
        if published.trim().parse().is_ok_and(|published: ClusterId| published != cluster) {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until the managers have a root CA that this node cannot follow, as after a restore from before its own.
async fn until_stranded(paths: &KubernetesPaths, membership: &Membership, agent: &AgentHandle) {
    let mut agreeing = 0;
    while agreeing < PROBES {
        sleep(PROBE_INTERVAL).await;
        let is_stranded = agent.status().manager.is_none()
            && needs_published_root(paths, membership).await == Some(true);
        agreeing = if is_stranded { agreeing + 1 } else { 0 };
    }
}

/// Whether a manager passes with the ConfigMap's root CA, but not with the node's own.
async fn needs_published_root(paths: &KubernetesPaths, membership: &Membership) -> Option<bool> {
    let address = membership.join.first()?;
    let roots = keyhole_wire::pem::certificates(&std::fs::read(paths.root_ca()).ok()?).ok()?;
    connect(address, &LiveTls::new(None, roots).ok()?).await.ok()?;
    Some(matches!(connect(address, &membership.tls).await, Err(ConnectError::Foreign { .. })))
}
