//! The node's control socket, and its socket for systemd units. The supervisor makes both, so that
//! they outlive the workers. [`listen`] also makes the worker's socket for container engines.
//!
//! Invariant: nobody except root can connect to these sockets, not even for a moment.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// How many connections may wait until they are accepted.
const BACKLOG: i32 = 128;

/// Why the control socket could not be created.
#[derive(Debug, thiserror::Error)]
pub enum ListenerError {
    /// A process listens there.
    #[error("another Keyhole node listens on {}: stop it or choose another --control-socket", .path.display())]
    InUse { path: PathBuf },
    /// A file, but no socket, is there.
    #[error("{} exists and is not a socket: remove it or choose another path", .path.display())]
    NotASocket { path: PathBuf },
    /// The system refused the socket.
    #[error("cannot listen on {}: {source}", .path.display())]
    System { path: PathBuf, source: io::Error },
}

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
        let listener = inherited.map(UnixListener::from);
        match (listener, std::fs::symlink_metadata(path)) {
            (Some(listener), Ok(file))
                if file.file_type().is_socket()
                    && listener
                        .local_addr()
                        .is_ok_and(|address| address.as_pathname() == Some(path)) =>
            {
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
        let failed = |source| ListenerError::System { path: path.to_owned(), source };
        let listener = listen(path)?;
        let inode = std::fs::symlink_metadata(path).map_err(failed)?.ino();
        Ok(Self { listener, path: path.to_owned(), inode })
    }
}

/// Creates a socket with mode 0600 at `path`, and the directories above it, and listens on it.
pub fn listen(path: &Path) -> Result<UnixListener, ListenerError> {
    let failed = |source| ListenerError::System { path: path.to_owned(), source };
    if let Some(dir) = path.parent() {
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o755).create(dir).map_err(failed)?;
    }
    remove_stale(path)?;
    bind_private(path).map_err(failed)
}

fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let socket =
        net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    // The file gets this mode at once. So the socket is never open to other users.
    rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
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

/// Removes the socket of a process that has exited. It is an error if a process still listens
/// there, or if the file is not a socket.
fn remove_stale(path: &Path) -> Result<(), ListenerError> {
    let failed = |source| ListenerError::System { path: path.to_owned(), source };
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(ListenerError::NotASocket { path: path.to_owned() });
        }
        Ok(_) => {}
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(ListenerError::InUse { path: path.to_owned() }),
        // Nobody listens, so the process that made the socket is gone.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(failed)
        }
        Err(error) => Err(failed(error)),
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
