//! Lets a node in Kubernetes join again by itself, because no person looks after its data folder.

use std::path::PathBuf;
use std::time::Duration;

use keyhole_domain::ClusterId;

use crate::cluster::agent::AgentHandle;
use crate::config::KubernetesPaths;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Ends this worker without its identity when the node was removed, or when the ConfigMap names another
/// cluster. The next worker then joins.
pub(super) async fn rejoin_when_due(
    paths: KubernetesPaths,
    cluster: ClusterId,
    agent: AgentHandle,
    identity: PathBuf,
) {
    let is_other =
        |published: String| published.trim().parse().is_ok_and(|it: ClusterId| it != cluster);
    while !agent.status().is_removed
        && !std::fs::read_to_string(paths.cluster_id()).is_ok_and(is_other)
    {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    tracing::warn!("this node is no longer a member of the cluster, and joins again");
    let end =
        || rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM);
    if let Err(error) = std::fs::remove_file(&identity).and_then(|()| Ok(end()?)) {
        tracing::error!(%error, file = %identity.display(), "cannot give up the identity: remove it, and delete this pod");
    }
}
