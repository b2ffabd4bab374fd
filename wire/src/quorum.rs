//! Reads from the status of a cluster whether it accepts changes.

use keyhole_proto::v1;

/// Whether the cluster has a leader and a quorum.
#[must_use]
pub fn is_writable(cluster: &v1::ClusterInfo) -> bool {
    let managers = &cluster.managers;
    let voters = managers.iter().filter(|manager| manager.voter);
    let reached = voters.clone().filter(|manager| manager.reached).count();
    // A leader that has lost the others still leads for a while.
    reached > voters.count() / 2 && managers.iter().any(|manager| manager.leader)
}
