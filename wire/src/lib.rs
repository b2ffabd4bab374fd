//! The code that both ends of a connection share. It contains the format number, the sealing of
//! values, assignments, join tokens, and TLS with the cluster's certificates. It also serves the
//! metrics of both daemons, and chains the lines of their audit logs.
//!
//! Of the other keyhole crates, this crate uses only `keyhole-domain`, `keyhole-proto`,
//! `keyhole-secmem` and `keyhole-seal`, so it knows nothing of managers or nodes. Invariant: secret
//! values in plaintext are only ever in [`keyhole_secmem::SecretBytes`].

pub mod chain;
pub mod cluster_size;
pub mod file;
pub mod format;
pub mod http2;
pub mod local_renewal;
pub mod metrics;
pub mod pem;
#[cfg(target_os = "linux")]
pub mod private_socket;
pub mod quorum;
pub mod records;
pub mod status;
pub mod task_status;
pub mod tls;
pub mod token;
pub mod unlock_key;

pub use keyhole_seal as seal;
