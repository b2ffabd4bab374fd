//! A manager's background tasks, one per file. Each runs until the manager stops, or its work is done.

pub(crate) mod audit_head;
pub(crate) mod certificate;
pub(crate) mod kubernetes;
pub(crate) mod kubernetes_problems;
pub(crate) mod lapses;
pub(crate) mod level;
pub(crate) mod next_start;
pub(crate) mod node_expiry;
pub(crate) mod quorum;
pub(crate) mod reachability;
pub(crate) mod rollouts;
pub(crate) mod root_ca;
pub(crate) mod state_digest;
pub(crate) mod store_keys;
pub(crate) mod trust;
pub(crate) mod value_keys;
pub(crate) mod wrapped_key;
