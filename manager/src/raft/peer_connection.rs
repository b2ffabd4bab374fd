//! A connection to another manager. All callers share the connection, and it is kept until it seems
//! dead.
//!
//! Invariant: no request is sent before the peer's certificate is verified.
//!
//! A caller may time out before the connection is made. The connection is still made, and later
//! callers can use it.
use keyhole_domain::ClusterId;
use keyhole_proto::v1::peer_client::PeerClient;
use keyhole_wire::http2;
use keyhole_wire::tls::{
    ConnectError, Identity, LiveTls, ManagerConnection, Role, Timeouts, connect_manager,
};
use parking_lot::Mutex;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Timeout for making a connection, which takes at least three round trips.
///
/// While the network is down, the kernel repeats the packets of an attempt less and less often. A
/// new attempt notices sooner than an old one that the network works again. So the timeout is
/// short.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// If the calls on a connection have had no answer for this long, the connection counts as dead.
/// For example, the other machine has lost power, or the network drops all packets.
///
/// This time is longer than a few heartbeats. It is shorter than the time until followers elect a
/// new leader (docs/decisions.md#elections).
///
/// On a connection without calls, a keepalive finds out that the connection is dead. The keepalive
/// takes [`Timeouts::keepalive_interval`] plus [`Timeouts::keepalive_timeout`].
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Largest message between managers, in bytes. Entries are sent in batches of up to 2 MiB, but a
/// single entry may be larger.
pub(crate) const MAX_MESSAGE_BYTES: usize = 21 << 20;

/// The largest encoded command, in bytes. It leaves room for the rest of a call.
pub(super) const MAX_COMMAND_BYTES: usize = 20 << 20;

/// Why there is no connection to another manager.
#[derive(Debug, thiserror::Error)]
pub enum PeerConnectError {
    /// The connection could not be made.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the peer at {address} is {found}, not manager {wanted}")]
    WrongPeer { address: String, found: String, wanted: String },
    #[error("cannot connect to {address}: this manager is stopping")]
    Stopping { address: String },
}

/// Why a call to another manager failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("cannot connect to {address}: this manager has no certificate yet")]
    NotReady { address: String },
    /// The connection could not be made. All calls that waited for it share this error.
    #[error(transparent)]
    Connect(#[from] Arc<PeerConnectError>),
    #[error("{} ({})", .0.message(), .0.code())]
    Status(Status),
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The answer could not be decoded.
    #[error(transparent)]
    Content(#[from] io::Error),
}

impl PeerError {
    /// Whether this is a network failure, as opposed to a refusal by the peer.
    pub(super) fn is_unanswered(&self) -> bool {
        match self {
            Self::Connect(_) | Self::TimedOut(_) => true,
            Self::Status(status) => std::error::Error::source(status).is_some(),
            Self::NotReady { .. } | Self::Content(_) => false,
        }
    }

    /// Whether the call certainly had no effect.
    pub(crate) fn not_sent(&self) -> bool {
        match self {
            Self::NotReady { .. } | Self::Connect(_) => true,
            Self::Status(status) => {
                status.code() == Code::FailedPrecondition || http2::never_sent(status)
            }
            Self::TimedOut(_) | Self::Content(_) => false,
        }
    }
}

/// Makes connections to other managers. A real manager uses TLS. The simulation has its own
/// implementation.
#[tonic::async_trait]
pub trait PeerDialer: Send + Sync + 'static {
    /// The certificate and key that new connections use now. A connection that was made with
    /// another certificate is replaced.
    fn identity(&self) -> Option<Arc<Identity>>;

    /// Connects to the manager at `address`. Returns the connection, and the identity in the
    /// manager's certificate. Each implementation must have its own timeout.
    async fn dial(&self, address: &str) -> Result<ManagerConnection, ConnectError>;
}

#[tonic::async_trait]
impl PeerDialer for LiveTls {
    fn identity(&self) -> Option<Arc<Identity>> {
        Self::identity(self)
    }

    async fn dial(&self, address: &str) -> Result<ManagerConnection, ConnectError> {
        let timeouts = Timeouts { connect: CONNECT_TIMEOUT, ..Timeouts::default() };
        connect_manager(address, self, timeouts).await
    }
}

/// The manager that has to be at the other end of a connection.
#[derive(Debug, Clone)]
pub(super) struct ExpectedPeer {
    pub(super) cluster: ClusterId,
    /// The id in the manager's certificate.
    pub(super) name: String,
    pub(super) address: String,
}

impl ExpectedPeer {
    async fn connect(self, dial: &dyn PeerDialer) -> Result<PeerClient<Channel>, PeerConnectError> {
        let Self { cluster, name, address } = self;
        let connection = dial.dial(&address).await?;
        let found = connection.manager;
        if found.role != Role::Manager || found.cluster != cluster || found.id != name {
            let found =
                format!("{} {} of cluster {}", found.role.as_str(), found.id, found.cluster);
            return Err(PeerConnectError::WrongPeer { address, found, wanted: name });
        }
        Ok(PeerClient::new(connection.channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }
}

type ConnectResult = Result<PeerClient<Channel>, Arc<PeerConnectError>>;

/// A connection that exists or is being made.
pub(super) struct PeerConnection {
    address: String,
    /// The certificate with which the connection was made. When it expires, the other manager
    /// accepts no more calls on this connection.
    identity: Option<Arc<Identity>>,
    connected: watch::Receiver<Option<ConnectResult>>,
    /// The start of the first call that has timed out since the last answer.
    unanswered_since: Mutex<Option<Instant>>,
}

impl PeerConnection {
    /// Starts to connect. `on_result` is told whether the attempt succeeded.
    pub(super) fn open(
        dial: Arc<dyn PeerDialer>,
        callee: ExpectedPeer,
        on_result: impl FnOnce(bool) + Send + 'static,
    ) -> Self {
        let address = callee.address.clone();
        let identity = dial.identity();
        let (sender, connected) = watch::channel(None);
        // Connect in a separate task. Connecting takes a few round trips, and a caller's timeout
        // may be shorter than that.
        tokio::spawn(async move {
            let result = callee.connect(&*dial).await.map_err(Arc::new);
            on_result(result.is_ok());
            sender.send_replace(Some(result));
        });
        Self { address, identity, connected, unanswered_since: Mutex::default() }
    }

    /// Whether a call to `address` with the certificate `identity` can use this connection. After a
    /// failed attempt to connect, the result is `false`, because a new attempt may succeed.
    pub(super) fn is_usable_for(&self, address: &str, identity: Option<&Arc<Identity>>) -> bool {
        self.address == address
            && self.identity.as_ref().map(Arc::as_ptr) == identity.map(Arc::as_ptr)
            && !matches!(*self.connected.borrow(), Some(Err(_)))
    }

    /// Makes a call as soon as there is a connection. `limit` is the timeout of the call. This
    /// future starts together with the call, and returns how long it has waited.
    pub(super) async fn call<R, F>(
        &self,
        limit: impl Future<Output = Duration>,
        call: impl FnOnce(PeerClient<Channel>) -> F,
    ) -> Result<R, PeerError>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let client = self.client().await?;
        let started = Instant::now();
        tokio::select! {
            answer = call(client) => {
                *self.unanswered_since.lock() = None;
                answer.map(Response::into_inner).map_err(PeerError::Status)
            }
            waited = limit => {
                self.unanswered_since.lock().get_or_insert(started);
                Err(PeerError::TimedOut(waited))
            }
        }
    }

    async fn client(&self) -> Result<PeerClient<Channel>, PeerError> {
        let mut connected = self.connected.clone();
        let result =
            connected.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        match result {
            Some(result) => result.map_err(PeerError::Connect),
            None => {
                Err(Arc::new(PeerConnectError::Stopping { address: self.address.clone() }).into())
            }
        }
    }

    /// Whether the connection counts as dead, because its calls have had no answer for too long.
    pub(super) fn is_silent(&self) -> bool {
        self.unanswered_since.lock().is_some_and(|since| since.elapsed() >= SILENCE_TIMEOUT)
    }
}
