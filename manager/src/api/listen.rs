//! The listeners of a manager. The TLS port is for nodes, other managers and remote
//! operators. The unix socket is for operators on the same machine.
//!
//! Invariant: the caller's identity comes from the kernel or from TLS. Every request has this
//! identity in its extensions. The size of each message is limited.

mod socket;
mod timing;

use std::future::{Future, ready};
use std::net::SocketAddr;
use std::sync::{Arc, Once};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use keyhole_domain::{MAX_REQUEST_BYTES, PREVIOUS_LEVEL};
use keyhole_proto::v1::ca_server::CaServer;
use keyhole_proto::v1::dispatch_server::DispatchServer;
use keyhole_proto::v1::operator_server::OperatorServer;
use keyhole_proto::v1::peer_server::PeerServer;
use keyhole_wire::format;
use keyhole_wire::tls::{ServerLimits, incoming};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::service::interceptor::{InterceptedService, InterceptorLayer};
use tonic::transport::{Error, Server};
use tonic::{Request, Status};
use tower::layer::util::{Identity, Stack};
use tower::service_fn;
use tower::util::MapRequestLayer;

use super::dispatch::DispatchApi;
use super::join::CaApi;
use super::metrics::{RequestDurations, new_request_durations};
use super::operator::{LockedApi, OperatorApi};
use super::peers::PeerApi;
use crate::authz::drop_unauthorized_body;
use crate::manager::Manager;
use crate::raft::MAX_MESSAGE_BYTES;
use socket::ConnectionCount;
pub use socket::{OperatorSocket, SocketError};
use timing::TimingLayer;

/// The largest request to join or to renew a certificate, in bytes.
const MAX_JOIN_BYTES: usize = keyhole_http::oidc::MAX_TOKEN_BYTES + (1 << 10);
const MAX_STREAMS: u32 = 256;
const MAX_HEADER_BYTES: u32 = 4 << 10;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// When the manager stops, it waits this long for connected operators to disconnect.
const LINGER_TIMEOUT: Duration = Duration::from_millis(300);
/// The largest message from a node.
const MAX_DISPATCH_BYTES: usize = 1 << 20;

/// Completes when a listener has to stop.
pub(crate) type StopSignal = Shared<BoxFuture<'static, ()>>;

/// Why the manager cannot listen on its port.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}{}", hint(source))]
pub struct PortError {
    address: String,
    source: std::io::Error,
}

fn hint(error: &std::io::Error) -> &'static str {
    use std::io::ErrorKind::{AddrInUse, AddrNotAvailable, InvalidInput, PermissionDenied};
    match error.kind() {
        AddrInUse => "; another process is using this port: stop it, or choose another --listen",
        AddrNotAvailable => "; this machine has no such address: choose another --listen",
        PermissionDenied => "; ports below 1024 require root: choose another --listen",
        InvalidInput => "; write --listen as HOST:PORT",
        _ => "",
    }
}

/// Binds the TLS port. A starting manager does this before it opens or creates its store. So if the
/// port is in use, the store is not touched.
pub async fn bind_port(address: &str) -> Result<(TcpListener, SocketAddr), PortError> {
    let port_error = |source| PortError { address: address.to_owned(), source };
    let listener = TcpListener::bind(address).await.map_err(port_error)?;
    let bound = listener.local_addr().map_err(port_error)?;
    Ok((listener, bound))
}

/// A gRPC server with the settings that the port and the socket share.
fn server(
    requests: &RequestDurations,
) -> Server<Stack<InterceptorLayer<CheckFormat>, Stack<TimingLayer, Identity>>> {
    Server::builder()
        .max_concurrent_streams(MAX_STREAMS)
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
        .layer(TimingLayer(requests.clone()))
        .layer(InterceptorLayer::new(format::check as CheckFormat))
}

type CheckFormat = fn(Request<()>) -> Result<Request<()>, Status>;

/// A release runs only beside the previous one (docs/decisions.md#upgrades).
fn refuse_old_manager(request: Request<()>) -> Result<Request<()>, Status> {
    static LOGGED: Once = Once::new();
    if format::level(request.metadata()) >= PREVIOUS_LEVEL {
        return Ok(request);
    }
    let reason = format::unsupported_peer(format::version(request.metadata()));
    LOGGED.call_once(|| tracing::error!(reason, "refusing the calls of an older manager"));
    Err(Status::failed_precondition(reason))
}

/// The gRPC services of one manager.
#[derive(Clone)]
pub(crate) struct GrpcServices {
    pub(crate) ca: CaApi,
    pub(crate) dispatch: DispatchApi,
    pub(crate) manager: Arc<Manager>,
    pub(crate) peer: PeerApi,
    pub(crate) requests: RequestDurations,
}

impl GrpcServices {
    fn operator(&self) -> OperatorServer<OperatorApi> {
        OperatorServer::new(OperatorApi::Running(self.manager.clone()))
            .max_decoding_message_size(MAX_REQUEST_BYTES)
    }

    fn ca(&self) -> CaServer<CaApi> {
        CaServer::new(self.ca.clone()).max_decoding_message_size(MAX_JOIN_BYTES)
    }

    /// Serves the TLS port until `stop` completes.
    pub(crate) async fn serve_port(
        self,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let manager = &self.manager;
        let connections = manager.connections.clone();
        let limits = {
            let manager = Arc::clone(manager);
            move || ServerLimits::for_cluster(manager.sessions.cluster_size())
        };
        let accepted = incoming(listener, manager.tls.clone(), limits, connections);
        let dispatch = DispatchServer::new(self.dispatch.clone());
        let peer = PeerServer::new(self.peer.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        server(&self.requests)
            .layer(MapRequestLayer::new(drop_unauthorized_body))
            .add_service(self.ca())
            .add_service(InterceptedService::new(peer, refuse_old_manager))
            .add_service(dispatch.max_decoding_message_size(MAX_DISPATCH_BYTES))
            .add_service(self.operator())
            .serve_with_incoming_shutdown(accepted, stop)
            .await
    }

    /// Serves the operator socket until `stop` completes. Requests that are already running may
    /// still finish.
    pub(crate) async fn serve_socket(
        self,
        socket: OperatorSocket,
        stop: StopSignal,
    ) -> Result<(), Error> {
        serve_socket(&self.requests, self.operator(), Some(self.ca()), socket, stop).await
    }
}

/// Serves the operator socket of a locked manager until the manager is unlocked.
pub(crate) async fn serve_locked(api: LockedApi, socket: OperatorSocket) -> Result<(), Error> {
    let opened = {
        let api = api.clone();
        async move { api.opened().await }
    };
    // The metrics of a locked manager do not include these requests.
    serve_socket(
        &new_request_durations(),
        OperatorServer::new(OperatorApi::Locked(api)),
        None,
        socket,
        opened.boxed().shared(),
    )
    .await
}

/// Answers each request on the operator socket with the error `reason`, until `stop` completes.
pub(crate) async fn refuse_all(
    reason: String,
    socket: OperatorSocket,
    stop: StopSignal,
) -> Result<(), Error> {
    let accepted = socket.accepted(ConnectionCount::default(), stop.clone());
    let status = Status::unavailable(reason);
    let refuse = service_fn(move |_| ready(Ok::<_, !>(status.clone().into_http::<Body>())));
    server(&new_request_durations())
        .serve_with_incoming_shutdown(refuse, Box::pin(accepted), stop)
        .await
}

async fn serve_socket(
    requests: &RequestDurations,
    service: OperatorServer<OperatorApi>,
    ca: Option<CaServer<CaApi>>,
    socket: OperatorSocket,
    stop: StopSignal,
) -> Result<(), Error> {
    let open = ConnectionCount::default();
    let accepted = socket.accepted(open.clone(), stop.clone());
    let shutdown = async move {
        stop.await;
        // The CLI may send several requests on one connection. So give the CLI time to close the
        // connection itself.
        let _ = tokio::time::timeout(LINGER_TIMEOUT, open.wait_until_idle()).await;
    };
    let server = server(requests).add_service(service).add_optional_service(ca);
    server.serve_with_incoming_shutdown(Box::pin(accepted), shutdown).await
}
