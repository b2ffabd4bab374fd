//! A Keyhole manager. It stores the state of the cluster, replicates it to the other managers, and
//! serves it to nodes and operators. The rules for this state are in the crate `keyhole-state`.
//!
//! Invariant: a manager has the value of a secret in plaintext only between opening it and sealing
//! it again.

pub mod api;
pub mod app;
pub mod audit;
mod audit_query;
pub mod authz;
mod background;
pub mod ca;
mod catch_up_batch;
mod clock;
pub mod key_file;
pub mod kubernetes;
mod labels;
mod level;
pub mod manager;
mod node_poller;
mod node_reports;
pub mod oidc;
pub mod peer_reports;
pub mod raft;
mod rollouts;
mod rotators;
pub mod seal;
pub mod sessions;
pub mod status;
pub mod unlock;
mod values;

// Tests call this with any bytes.
pub use keyhole_state::problems;
pub use keyhole_store::{self as store, codec, keys};
pub use seal::certificate_expiry;
