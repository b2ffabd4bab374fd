//! Replicates the cluster's state between the managers with Raft (openraft).
//!
//! Invariant: openraft's types are never serialised themselves. Everything that goes to disk or to
//! another manager is translated to messages of `store.proto` or `peer.proto`.
//!
//! Read [`handle`] first, because most of the manager uses Raft only through that module.
mod ahead;
pub mod decoders;
mod digest;
mod failures;
mod generation;
mod handle;
mod line;
mod live;
mod log;
mod machine;
mod membership;
mod offline;
mod outcomes;
mod pace;
mod peer_calls;
mod peer_codec;
mod peers;
mod policy;
mod renewal;
mod scan;
mod snapshot;
mod status;
mod types;
mod wire;

pub use digest::StateDigest;
pub use failures::Failure;
pub use handle::{Committed, ProposeError, RaftHandle, StartError};
pub(crate) use line::MAX_CALL;
pub use line::{Dial, PeerConnectError, PeerError};
pub use live::{Change, Observed, Observer};
pub use log::LogStore;
pub use machine::StateMachine;
pub use membership::keep_membership;
pub(crate) use offline::{Offline, fill};
pub use peer_calls::PeerCalls;
pub(crate) use peer_calls::unavailable;
pub(crate) use peers::removed;
pub use peers::{Peers, RaftPeer};
pub use policy::StartOptions;
pub use snapshot::{SnapshotData, SnapshotInput};
pub use status::{OUT_OF_REACH, Progress, Status};
pub use types::{Command, OnStop, Peer, Response, TypeConfig, Vote};
