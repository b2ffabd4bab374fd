//! Lets a node in Kubernetes rejoin by itself, because no operator looks after its data directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use keyhole_domain::ClusterId;
use keyhole_wire::tls::{ConnectError, LiveTls, connect};
use tokio::time::sleep;

use crate::cluster::agent::AgentHandle;
use crate::cluster::join::Membership;
use crate::config::KubernetesPaths;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the root CA changes, one manager may look foreign for a moment. So several probes have to
/// agree.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBES: u32 = 5;

/// Deletes an identity that has become useless, and stops this worker. The next worker then joins.
pub(super) async fn rejoin_when_due(
    paths: KubernetesPaths,
    membership: Membership,
    agent: AgentHandle,
    identity: PathBuf,
) {
    tokio::select! {
        () = until_excluded(&paths, membership.cluster, &agent) => {}
        () = until_root_ca_differs(&paths, &membership, &agent) => {}
    }
    tracing::warn!("this node is no longer a member of the cluster; joining again");
    if let Err(error) = discard_identity_and_stop(&identity) {
        tracing::error!(
            %error, file = %identity.display(),
            "cannot discard the node's identity: remove the file, and delete this pod"
        );
    }
}

fn discard_identity_and_stop(identity: &Path) -> std::io::Result<()> {
    std::fs::remove_file(identity)?;
    Ok(rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)?)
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

/// Waits until the managers have a root CA that this node does not trust, as after restoring a
/// backup that predates the node's root CA.
async fn until_root_ca_differs(
    paths: &KubernetesPaths,
    membership: &Membership,
    agent: &AgentHandle,
) {
    let mut agreeing = 0;
    while agreeing < PROBES {
        sleep(PROBE_INTERVAL).await;
        let differs = agent.status().manager.is_none()
            && needs_published_root(paths, membership).await == Some(true);
        agreeing = if differs { agreeing + 1 } else { 0 };
    }
}

/// Whether a manager verifies against the ConfigMap's root CA, but not against the node's own.
async fn needs_published_root(paths: &KubernetesPaths, membership: &Membership) -> Option<bool> {
    let address = membership.join.first()?;
    let roots = keyhole_wire::pem::certificates(&std::fs::read(paths.root_ca()).ok()?).ok()?;
    connect(address, &LiveTls::new(None, roots).ok()?).await.ok()?;
    Some(matches!(connect(address, &membership.tls).await, Err(ConnectError::UnknownIssuer { .. })))
}
