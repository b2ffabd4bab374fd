//! The operator socket, where operators on this machine call the manager. Its file gets the final
//! mode before anybody can connect. The file is removed when the manager stops.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::sync::watch;
use tonic::transport::server::Connected;

use crate::authz::{LocalPeer, is_in_operator_group, operator_group};
use crate::key_file::resolve_symlinks;

const BACKLOG: u32 = 128;
/// How long to wait after a connection could not be accepted. Without this pause, a lasting error
/// such as EMFILE would cause a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why there is no operator socket.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("{path} already exists and is not a socket; remove it, or choose another --socket")]
    Occupied { path: String },
    #[error("{path} is served by another process; stop that process, or choose another --socket")]
    InUse { path: String },
    #[error(
        "cannot {doing} the socket {path}: {source}; check the directory, or choose another \
         --socket"
    )]
    Io { doing: &'static str, path: String, source: io::Error },
}

/// The listening socket. When this value is dropped, the socket's file is removed.
#[derive(Debug)]
pub struct OperatorSocket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl OperatorSocket {
    /// Creates the socket with mode 0660. If this machine has the group `keyhole`, the socket belongs
    /// to that group. If a killed manager has left a socket at this path, the new socket replaces
    /// it.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        // The packaged manager may not write beside the node's sockets, so its socket is behind a link.
        let path = &resolve_symlinks(path.to_owned());
        let io_error = |doing| {
            move |source| SocketError::Io { doing, path: path.display().to_string(), source }
        };
        if let Some(dir) = path.parent().filter(|dir| !dir.is_empty()) {
            let created = DirBuilder::new().recursive(true).mode(0o755).create(dir);
            created.map_err(io_error("create the directory for"))?;
        }
        remove_stale(path)?;
        let socket = UnixSocket::new_stream().map_err(io_error("create"))?;
        socket.bind(path).map_err(io_error("bind"))?;
        // Nobody can connect before `listen`, so set the mode first.
        restrict(path).map_err(io_error("set the permissions of"))?;
        let listener = socket.listen(BACKLOG).map_err(io_error("listen on"))?;
        let inode = fs::metadata(path).map_err(io_error("stat"))?.ino();
        Ok(Self { listener, path: path.to_owned(), inode })
    }

    /// The connections that arrive until `closing` completes. After that, no more connections are
    /// accepted, and the socket's file is removed. But the returned stream does not end, because
    /// its end would stop the server too early.
    pub(super) fn accepted(
        self,
        open: ConnectionCount,
        closing: impl Future<Output = ()> + Send + 'static,
    ) -> impl Stream<Item = io::Result<LocalConn>> + Send {
        let accepted = futures::stream::unfold((self, open), |(socket, open)| async move {
            loop {
                let accepted = socket.listener.accept().await;
                match accepted.and_then(|(stream, _)| LocalConn::new(stream, &open)) {
                    Ok(conn) => return Some((Ok(conn), (socket, open))),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a local connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        });
        accepted.take_until(Box::pin(closing)).chain(futures::stream::pending())
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionCount(Arc<watch::Sender<usize>>);

impl ConnectionCount {
    pub(super) async fn wait_until_idle(&self) {
        // `wait_for` fails only if the sender was dropped, but `self` has the sender.
        let _ = self.0.subscribe().wait_for(|open| *open == 0).await;
    }

    fn track(&self) -> ConnectionGuard {
        self.0.send_modify(|open| *open += 1);
        ConnectionGuard(self.clone())
    }
}

/// Counts one connection as open until this value is dropped.
#[derive(Debug)]
struct ConnectionGuard(ConnectionCount);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|open| *open = open.saturating_sub(1));
    }
}

impl Drop for OperatorSocket {
    fn drop(&mut self) {
        let is_ours = fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode);
        if !is_ours {
            return;
        }
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove the operator socket");
        }
    }
}

fn restrict(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    match operator_group() {
        // The socket has inherited the group from its directory, and the sandbox forbids `chown`.
        Some(gid) if fs::metadata(path)?.gid() == gid => Ok(()),
        Some(gid) => chown(path, None, Some(gid)),
        None => {
            tracing::warn!("there is no group 'keyhole': only root may use the operator socket");
            Ok(())
        }
    }
}

/// Removes a socket that a killed manager has left. Fails if another process still serves the
/// socket, or if the file is not a socket.
fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let name = || path.display().to_string();
    let Ok(found) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    if !found.file_type().is_socket() {
        return Err(SocketError::Occupied { path: name() });
    }
    match StdUnixStream::connect(path) {
        Ok(_) => Err(SocketError::InUse { path: name() }),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path)
            .map_err(|source| SocketError::Io { doing: "remove the stale", path: name(), source }),
        Err(source) => Err(SocketError::Io { doing: "connect to", path: name(), source }),
    }
}

/// A connection on the operator socket, and the process that opened it.
#[derive(Debug)]
pub(super) struct LocalConn {
    stream: UnixStream,
    peer: LocalPeer,
    _open: ConnectionGuard,
}

impl LocalConn {
    fn new(stream: UnixStream, open: &ConnectionCount) -> io::Result<Self> {
        let credentials = stream.peer_cred()?;
        let pid = credentials.pid().and_then(|pid| pid.try_into().ok()).unwrap_or(0);
        // Outside a login session, the login uid is -1.
        let login = fs::read_to_string(format!("/proc/{pid}/loginuid")).unwrap_or_default();
        let peer = LocalPeer {
            login_uid: login
                .parse()
                .ok()
                .filter(|uid| ![u32::MAX, credentials.uid()].contains(uid)),
            uid: credentials.uid(),
            gid: credentials.gid(),
            pid,
            // Root needs no group, and so does not depend on a directory service that may be offline.
            is_in_group: credentials.uid() != 0
                && is_in_operator_group(stream.as_fd(), credentials.gid()),
        };
        Ok(Self { stream, peer, _open: open.track() })
    }
}

impl Connected for LocalConn {
    type ConnectInfo = LocalPeer;

    fn connect_info(&self) -> LocalPeer {
        self.peer
    }
}

impl AsyncRead for LocalConn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for LocalConn {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
