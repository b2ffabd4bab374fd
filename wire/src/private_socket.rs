//! Unix sockets that only their owner can connect to.
//!
//! Invariant: no other user can connect, not even for a moment.

use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// How many connections may wait until they are accepted.
const BACKLOG: i32 = 128;

/// Why the socket could not be created.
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

/// Creates a socket with mode 0600 at `path`, and the directories above it, and listens on it.
pub fn listen(path: &Path) -> Result<UnixListener, ListenerError> {
    let to_error = |source| ListenerError::System { path: path.to_owned(), source };
    if let Some(dir) = path.parent() {
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o755).create(dir).map_err(to_error)?;
    }
    remove_stale(path)?;
    bind_private(path).map_err(to_error)
}

fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let socket =
        net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    // The file gets this mode at once, so the socket is never open to other users.
    rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Removes the socket of a process that has exited. It is an error if a process still listens
/// there, or if the file is not a socket.
fn remove_stale(path: &Path) -> Result<(), ListenerError> {
    let to_error = |source| ListenerError::System { path: path.to_owned(), source };
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(to_error(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(ListenerError::NotASocket { path: path.to_owned() });
        }
        Ok(_) => {}
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(ListenerError::InUse { path: path.to_owned() }),
        // Nobody listens, so the process that made the socket is gone.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(to_error)
        }
        Err(error) => Err(to_error(error)),
    }
}
