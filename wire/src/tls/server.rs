//! Accepts TLS connections, as a stream for tonic's `serve_with_incoming`. A connection appears in
//! the stream after its handshake.
//!
//! Invariant: a slow or faulty caller cannot delay other handshakes or end the stream. The stream
//! ends only when its receiver is dropped.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use rustls::ServerConnection;
use rustls::pki_types::UnixTime;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc};
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::{StartHandshake, TlsStream};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;
use tracing::{debug, warn};

use super::connections::{PresentedCertificate, Registration};
use super::{Connections, EXPORTER_LABEL, LiveTls, PeerIdentity, URGENT_ALPN, unix_now};
use crate::cluster_size::ClusterSize;

/// How long to wait after a failed `accept`, for example because no file descriptor is free.
/// Without a pause, the loop would use a whole CPU.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The limits for callers without a verified identity.
#[derive(Debug, Clone, Copy)]
pub struct ServerLimits {
    /// The longest time for a handshake.
    pub handshake_timeout: Duration,
    /// The limit on concurrent handshakes. Beyond it, the oldest is cancelled.
    pub max_handshakes: usize,
    /// The limit on connections without a client certificate. Beyond it, the oldest is closed.
    pub max_unauthenticated: usize,
}

impl ServerLimits {
    /// The limits for a manager of a cluster of this size.
    #[must_use]
    pub fn for_cluster(size: ClusterSize) -> Self {
        Self {
            handshake_timeout: Duration::from_secs(10),
            // All nodes may call at once, and a cancelled handshake is only repeated.
            max_handshakes: (size.nodes as usize).saturating_add(1024),
            max_unauthenticated: 256,
        }
    }
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self::for_cluster(ClusterSize::default())
    }
}

/// Accepts connections on `listener`. Each handshake uses the latest certificate and root CAs of
/// `live`, and the current result of `limits`. The accepted connections are registered in `connections`.
pub fn incoming(
    listener: TcpListener,
    live: LiveTls,
    limits: impl Fn() -> ServerLimits + Send + 'static,
    connections: Connections,
) -> impl Stream<Item = io::Result<TlsConn>> + Send + Unpin + 'static {
    let (sender, receiver) = mpsc::channel(16);
    let acceptor = Acceptor { live, connections, sender: sender.clone(), turn: Arc::default() };
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            () = acceptor.accept_loop(listener, limits) => {}
        }
    });
    ReceiverStream::new(receiver)
}

#[derive(Clone)]
struct Acceptor {
    live: LiveTls,
    connections: Connections,
    sender: mpsc::Sender<io::Result<TlsConn>>,
    /// Held by the next handshake that is not urgent. The lock is fair.
    turn: Arc<Mutex<()>>,
}

impl Acceptor {
    async fn accept_loop(self, listener: TcpListener, current_limits: impl Fn() -> ServerLimits) {
        let mut handshakes: VecDeque<AbortHandle> = VecDeque::new();
        loop {
            match listener.accept().await {
                Ok((stream, addr)) => {
                    let limits = current_limits();
                    handshakes.retain(|handshake| !handshake.is_finished());
                    // Callers that connect and then send nothing must not lock others out, so
                    // cancel the oldest handshake.
                    if handshakes.len() >= limits.max_handshakes.max(1)
                        && let Some(oldest) = handshakes.pop_front()
                    {
                        oldest.abort();
                    }
                    let handshake =
                        tokio::spawn(self.clone().handle_connection(stream, addr, limits));
                    handshakes.push_back(handshake.abort_handle());
                }
                Err(error) => {
                    warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn handle_connection(self, stream: TcpStream, addr: SocketAddr, limits: ServerLimits) {
        match timeout(limits.handshake_timeout, self.handshake(stream, addr, limits)).await {
            // The send fails if the server has stopped. This does not matter.
            Ok(Ok(conn)) => {
                let _ = self.sender.send(Ok(conn)).await;
            }
            Ok(Err(error)) => debug!(%addr, %error, "TLS handshake failed"),
            Err(_elapsed) => debug!(%addr, "TLS handshake timed out"),
        }
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        addr: SocketAddr,
        limits: ServerLimits,
    ) -> io::Result<TlsConn> {
        stream.set_nodelay(true)?;
        let mut hello = LazyConfigAcceptor::new(Default::default(), stream);
        let start = match (&mut hello).await {
            Ok(start) => start,
            Err(error) => {
                if let Some(stream) = hello.take_io() {
                    drain_until_closed(stream).await;
                }
                return Err(error);
            }
        };
        self.wait_for_turn(&start).await?;

        let (config, verifier) =
            self.live.server_config_and_verifier().map_err(io::Error::other)?;
        let accepted = start.into_stream(config).into_fallible().await;
        let stream = match accepted {
            Ok(stream) => stream,
            Err((error, stream)) => {
                drain_until_closed(stream).await;
                return Err(error);
            }
        };

        let (_, session) = stream.get_ref();
        let info = PeerInfo::from_connection(session, addr)?;
        let presented = info.presented(session);
        let registration = self.connections.register(presented.clone(), limits.max_unauthenticated);

        // The trusted CAs may have changed during the handshake. After such a change all open
        // connections are checked, but this connection was not among them yet, so check it here.
        let current_verifier = self.live.client_verifier();
        if let Some(peer) = presented
            && !Arc::ptr_eq(&verifier, &current_verifier)
            && !current_verifier.still_trusts(&peer.chain, peer.verified_at)
        {
            return Err(closed_error());
        }
        Ok(TlsConn { stream: Box::new(stream), info, registration })
    }

    /// Begins the handshakes of nodes one at a time, and lets all other work go first. In a crowd, Raft
    /// and the half-finished handshakes would otherwise wait for thousands of key agreements.
    async fn wait_for_turn(&self, start: &StartHandshake<TcpStream>) -> io::Result<()> {
        if start.client_hello().alpn().into_iter().flatten().any(|name| name == URGENT_ALPN) {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        // The caller may have given up by now.
        if let Some(Ok(0) | Err(_)) = start.io.peek(&mut [0]).now_or_never() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        yield_now().await;
        Ok(())
    }
}

/// Reads until the rejected client closes the connection. Unread data would make the kernel reset
/// the connection, and the client might never see the TLS alert.
async fn drain_until_closed(mut stream: TcpStream) {
    // An error also ends the wait. The handshake timeout bounds it.
    if stream.shutdown().await.is_ok() {
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
}

/// The peer of a connection. Handlers find it in the extensions of each request.
#[derive(Clone)]
pub struct PeerInfo {
    pub addr: SocketAddr,
    /// The identity in the peer's certificate. `None` if the peer sent no certificate.
    pub identity: Option<PeerIdentity>,
    /// Keying material exported from this connection (RFC 8446, section 7.5). Only its two ends
    /// know it. Sealed values are bound to it, so they cannot be replayed on another connection.
    pub exporter: [u8; 32],
}

impl PeerInfo {
    fn from_connection(connection: &ServerConnection, addr: SocketAddr) -> io::Result<Self> {
        let identity = match connection.peer_certificates().and_then(<[_]>::first) {
            Some(leaf) => Some(PeerIdentity::from_der(leaf, unix_now()).map_err(io::Error::other)?),
            None => None,
        };
        let exporter = connection
            .export_keying_material([0; 32], EXPORTER_LABEL, None)
            .map_err(io::Error::other)?;
        Ok(Self { addr, identity, exporter })
    }

    fn presented(&self, connection: &ServerConnection) -> Option<Arc<PresentedCertificate>> {
        let chain = connection.peer_certificates()?.to_vec();
        let identity = self.identity.clone()?;
        Some(Arc::new(PresentedCertificate { identity, chain, verified_at: UnixTime::now() }))
    }
}

impl fmt::Debug for PeerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerInfo")
            .field("addr", &self.addr)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// An accepted connection after its handshake.
pub struct TlsConn {
    stream: Box<TlsStream<TcpStream>>,
    info: PeerInfo,
    registration: Registration,
}

impl TlsConn {
    #[must_use]
    pub fn info(&self) -> &PeerInfo {
        &self.info
    }

    /// The state of the TLS library for this connection.
    #[must_use]
    pub fn tls(&self) -> &ServerConnection {
        self.stream.get_ref().1
    }
}

impl Connected for TlsConn {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.info.clone()
    }
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "this peer's connections were closed")
}

impl AsyncRead for TlsConn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.registration.poll_closed(cx).is_ready() {
            return Poll::Ready(Err(closed_error()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TlsConn {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.registration.is_closed() {
            return Poll::Ready(Err(closed_error()));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.registration.is_closed() {
            return Poll::Ready(Err(closed_error()));
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl fmt::Debug for TlsConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsConn").field(&self.info).finish()
    }
}
