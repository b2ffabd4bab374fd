//! Talks to managers and nodes: connections, stored contexts, credentials, sealing and requests.
//!
//! Invariant: nothing here prints or asks, so that a caller without a terminal can use it.

pub(crate) mod bundle;
pub(crate) mod connection;
pub(crate) mod contexts;
pub(crate) mod credentials;
pub(crate) mod manager;
pub(crate) mod seal;
pub(crate) mod secrets;
