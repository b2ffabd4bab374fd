//! TLS between all parts of a cluster. It allows only version 1.3, prefers hybrid post-quantum key
//! exchange and never resumes sessions. Managers, nodes and operators have certificates of the
//! cluster's own CA.
//!
//! A certificate only proves an id and a role. What the id may do is checked at each call, in other
//! crates. Invariant: the process-wide crypto provider and the system's root CAs are never used.

pub mod certificate;
mod client;
mod connections;
mod identity;
mod live;
mod peer;
mod role;
mod root;
mod server;
mod trust;
mod verify;

pub use client::{
    ConnectError, Exporter, ManagerConnection, Timeouts, claimed_cluster, connect, connect_manager,
    connect_unverified,
};
pub use connections::{Connections, SelectedConnections};
pub use identity::{Identity, IdentityError};
pub use live::LiveTls;
pub use peer::{PeerIdentity, PeerIdentityError, key_id};
pub use role::Role;
pub use root::{MAX_ROOT_BYTES, RootError, ca_subject, check_chain, check_root};
pub use server::{PeerInfo, ServerLimits, TlsConn, incoming};
pub use trust::TlsError;

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::crypto::{CryptoProvider, aws_lc_rs};

pub use keyhole_domain::CERTIFICATE_GRACE_PERIOD;

const ALPN: &[u8] = b"h2";
/// Managers and operators offer this protocol too, so that their handshakes need not wait for those of
/// nodes. It is never chosen. Anybody can offer it, and gains only that.
const URGENT_ALPN: &[u8] = b"keyhole-urgent";
const EXPORTER_LABEL: &[u8] = b"EXPORTER-keyhole-v1";

/// The server name that clients ask for. Only certificates of managers contain this name.
const SERVER_NAME: &str = "manager";

fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.kx_groups = vec![aws_lc_rs::kx_group::X25519MLKEM768, aws_lc_rs::kx_group::X25519];
    Arc::new(provider)
}

fn unix_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests;
