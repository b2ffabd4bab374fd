//! Writes the [`manager_file`]s, through which this machine's other clients follow the node.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use keyhole_domain::{ClusterId, manager_file};
use tokio::sync::watch;

use super::agent::AgentStatus;
use super::join::Membership;
use crate::memory::registry::replace_file;

/// Call this before any task can start, because a rotator without these files trusts its own addresses.
///
/// Only the machine's own node, which is not a second one or a pod, writes the file that outlasts a reboot.
pub fn share_membership(control_socket: &Path, membership: &Membership, is_machines_own: bool) {
    let text = manager_file::format(membership.cluster, membership.node.as_str());
    share(&manager_file::member_path(control_socket), &text);
    if is_machines_own {
        share(Path::new(manager_file::LASTING_MEMBER_FILE), &text);
    }
}

/// Runs until the agent ends. While the node is offline, the file keeps its last manager.
pub async fn keep_current(
    path: PathBuf,
    cluster: ClusterId,
    mut status: watch::Receiver<AgentStatus>,
) {
    while status.changed().await.is_ok() {
        let Some(address) = status.borrow().manager.clone() else { continue };
        share(&path, &manager_file::format(cluster, &address));
    }
}

fn share(path: &Path, text: &str) {
    let is_current = fs::read_to_string(path).is_ok_and(|written| written == text);
    let written = if is_current { Ok(()) } else { replace_file(path, text.as_bytes()) }
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)));
    if let Err(error) = written {
        tracing::warn!(%error, path = %path.display(), "cannot inform this machine's other clients");
    }
}
