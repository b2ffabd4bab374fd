//! Calls the HTTP APIs of other systems: identity providers, Vault and Kubernetes.
//!
//! Invariant: the node does not depend on this crate, so these libraries do not run as root there.

mod client;
pub mod oidc;

pub use client::{BoxError, HttpClient, HttpError, ProxySettings, Roots};
