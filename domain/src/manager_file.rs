//! The files in which a node tells the other programs of its machine its id, and which manager has
//! accepted it. Each is one line: the cluster's id, and that entry.
//!
//! Only root may use the node's socket, but the rotator and backup jobs have users of their own.

use std::path::{Path, PathBuf};

use crate::ClusterId;

/// A copy of the packaged node's [`member_path`], for programs that start before the node.
pub const LASTING_MEMBER_FILE: &str = "/var/lib/keyhole/.node.member";

/// Has the address of the last manager that has accepted the node since the boot.
pub fn path(node_socket: &Path) -> PathBuf {
    node_socket.with_extension("manager")
}

/// Has the node's id.
pub fn member_path(node_socket: &Path) -> PathBuf {
    node_socket.with_extension("member")
}

pub fn format(cluster: ClusterId, entry: &str) -> String {
    format!("{cluster} {entry}\n")
}

/// `None` if the node belongs to another cluster, or the file is incomplete.
pub fn entry<'a>(text: &'a str, cluster: &str) -> Option<&'a str> {
    text.strip_prefix(cluster)?.strip_circumfix(' ', '\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_file_of_the_same_cluster_counts() {
        let [own, other] = [1, 2].map(|byte| ClusterId::from_entropy([byte; 16]));
        let text = format(own, "10.0.0.1:7070");
        assert_eq!(entry(&text, own.as_str()), Some("10.0.0.1:7070"));
        assert_eq!(entry(&text, other.as_str()), None);
        assert_eq!(entry(&text[..text.len() - 2], own.as_str()), None);
    }
}
