//! Replicates the cluster's state between the managers with Raft (openraft).
//!
//! Invariant: openraft's types are never serialised themselves. Everything that goes to disk or to
//! another manager is translated to messages of `store.proto` or `peer.proto`.
//!
//! Read [`handle`] first, because most of the manager uses Raft only through that module.
mod compaction;
pub mod decoders;
mod digest;
mod divergence;
mod error;
mod failures;
mod generation;
mod handle;
mod leadership;
mod log;
mod machine;
mod membership;
mod offline;
mod outcomes;
mod peer_calls;
mod peer_codec;
mod peer_connection;
mod peers;
mod policy;
mod resignation;
mod scan;
mod shared_state;
mod snapshot;
mod stalls;
mod status;
mod timeouts;
mod types;
mod voting;
mod wire;

pub use digest::StateDigest;
pub use error::{ProposeError, StartError};
pub use failures::PeerFailure;
pub use handle::{CommittedCommand, RaftHandle};
pub use log::LogStore;
pub use machine::StateMachine;
pub use membership::reconcile_membership;
pub(crate) use offline::{OfflineStore, write_first_generation};
pub use peer_calls::PeerCalls;
pub(crate) use peer_calls::unavailable;
pub(crate) use peer_connection::MAX_MESSAGE_BYTES;
pub use peer_connection::{PeerConnectError, PeerDialer, PeerError};
pub(crate) use peers::removed_status;
pub use peers::{Peers, RaftPeer};
pub use policy::StartOptions;
pub use resignation::resign_when_stalled;
pub use shared_state::{LogEvent, LogObserver, StateChange};
pub use snapshot::{SnapshotData, SnapshotInput};
pub use status::{FollowerProgress, RaftStatus, Stall, UNREACHABLE_AFTER};
pub use types::{EntryResult, LogCommand, OnStop, Peer, TypeConfig, Vote};
