//! Talks to managers and nodes: connections, stored contexts, credentials, sealing and requests.
//!
//! Invariant: nothing here prints or prompts, so that a caller without a terminal can use it.

pub mod atomic_file;
pub mod bundle;
pub mod connection;
pub mod contexts;
pub mod credentials;
mod job;
pub mod manager;
pub mod options;
pub mod places;
pub mod rotator;
pub mod seal;
pub mod secrets;
pub mod testing;
