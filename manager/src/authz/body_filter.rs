//! Drops the bodies of requests that will be refused because of the caller's certificate.
//!
//! Invariant: such a body is never kept in memory.

use keyhole_proto::v1::{dispatch_server, operator_server, peer_server};
use keyhole_wire::tls::{PeerInfo, Role};
use tonic::body::Body;
use tonic::codegen::http::Request;

/// An empty message in gRPC's framing.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// Drops the body of a request if the caller's certificate has the wrong role for the called gRPC
/// service. The handler refuses such a caller, too, but only after the whole message has arrived.
/// Without this filter, an unauthenticated caller could exhaust memory with thousands of large,
/// unfinished messages.
pub(crate) fn drop_unauthorized_body(request: Request<Body>) -> Request<Body> {
    let service = request.uri().path().split('/').nth(1);
    let required_role = match service {
        Some(peer_server::SERVICE_NAME) => Role::Manager,
        Some(dispatch_server::SERVICE_NAME) => Role::Node,
        Some(operator_server::SERVICE_NAME) => Role::Operator,
        // The gRPC service `Ca` is also for machines without a certificate. Its messages are small.
        _ => return request,
    };
    let identity = request.extensions().get::<PeerInfo>().and_then(|peer| peer.identity.as_ref());
    if identity.is_some_and(|identity| identity.role == required_role) {
        request
    } else {
        request.map(|_| Body::new(EMPTY_MESSAGE.to_owned()))
    }
}
