//! Functions for tests and fuzz targets. They run the parsers of the sockets that create tasks, and drop the results.

use futures::FutureExt;

use super::credentials::parse_address;
use super::csi::authority;
use super::volumes::plugin::parse_request;

/// Reads the bytes as a kubelet's connection, a request of Docker, and the address of a unit's socket.
pub fn request(bytes: &[u8]) {
    authority::forward(bytes, tokio::io::sink()).now_or_never();
    let _ = parse_request(&bytes.to_vec().into());
    parse_address(bytes);
}
