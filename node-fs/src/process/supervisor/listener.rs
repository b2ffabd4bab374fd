//! The node's control socket, and its socket for systemd units. The supervisor makes both, so that
//! they outlive the workers.
//!
//! Invariant: nobody except root can connect to these sockets, not even for a moment.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use keyhole_wire::private_socket::{ListenerError, listen};

/// The listening socket and its file. The file is removed when this value is dropped.
#[derive(Debug)]
pub(super) struct ControlListener {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl ControlListener {
    /// The socket of the last supervisor, if it is still at this path. Otherwise a new one.
    pub(super) fn open(path: &Path, inherited: Option<OwnedFd>) -> Result<Self, ListenerError> {
        // Close any other socket now. It may be the same file under another path, which `bind` would find in use.
        let listener = inherited.map(UnixListener::from).filter(|listener| {
            listener.local_addr().is_ok_and(|address| address.as_pathname() == Some(path))
        });
        match (listener, std::fs::symlink_metadata(path)) {
            (Some(listener), Ok(file)) if file.file_type().is_socket() => {
                Ok(Self { listener, path: path.to_owned(), inode: file.ino() })
            }
            _ => Self::bind(path),
        }
    }

    /// Closes the socket, but leaves its file.
    pub(super) fn keep_files(mut self) {
        // No file has this number.
        self.inode = 0;
    }

    /// Creates the socket at `path`, with mode 0600, and listens on it. If an earlier node left its
    /// socket there, the old socket is removed first.
    pub(super) fn bind(path: &Path) -> Result<Self, ListenerError> {
        let listener = listen(path)?;
        let inode = std::fs::symlink_metadata(path)
            .map_err(|source| ListenerError::System { path: path.to_owned(), source })?
            .ino();
        Ok(Self { listener, path: path.to_owned(), inode })
    }
}

impl Drop for ControlListener {
    /// Removes the socket file, unless another socket has taken its place.
    fn drop(&mut self) {
        let ours = std::fs::symlink_metadata(&self.path).is_ok_and(|m| m.ino() == self.inode);
        if ours && let Err(error) = std::fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the socket");
        }
    }
}

impl AsFd for ControlListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_is_private_and_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sub/node.sock");
        let listener = ControlListener::bind(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(matches!(ControlListener::bind(&path), Err(ListenerError::InUse { .. })));
        drop(listener);
        assert!(!path.exists());
    }

    #[test]
    fn an_inherited_socket_under_another_path_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(".", dir.path().join("link")).unwrap();
        let inherited = UnixListener::bind(dir.path().join("link/node.sock")).unwrap();
        let path = dir.path().join("node.sock");
        let opened = ControlListener::open(&path, Some(inherited.into())).unwrap();
        assert_eq!(opened.listener.local_addr().unwrap().as_pathname(), Some(&*path));
    }

    #[test]
    fn a_dead_nodes_socket_is_replaced_and_other_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.sock");
        drop(UnixListener::bind(&path).unwrap());
        let first = ControlListener::bind(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let _second = ControlListener::bind(&path).unwrap();
        drop(first);
        assert!(path.exists(), "the socket of another is not removed");

        let file = dir.path().join("file");
        std::fs::write(&file, b"precious").unwrap();
        let refused = ControlListener::bind(&file);
        assert!(matches!(refused, Err(ListenerError::NotASocket { .. })));
        assert_eq!(std::fs::read(&file).unwrap(), b"precious");
    }
}
