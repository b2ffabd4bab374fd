//! The errors of starting Raft, and of proposals and reads.

use super::types::Peer;
use crate::store::StoreError;

/// Why Raft did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    Content(#[from] std::io::Error),
    #[error("Raft does not start: {0}")]
    Raft(String),
}

/// Why a proposal or a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this manager does not lead the cluster{}", leader_hint(.leader))]
    NotLeader { leader: Option<(u64, Peer)> },
    #[error("the leader refused: {reason}")]
    Refused { reason: String },
    #[error("{reason}; check whether the command was done before you repeat it")]
    Unknown { reason: String },
    #[error("this manager is stopping: {reason}")]
    Stopped { reason: String },
    #[error(
        "the change has {bytes} bytes as the managers store it, and the limit is {limit}; split it into several commands"
    )]
    TooLarge { bytes: usize, limit: usize },
}

fn leader_hint(leader: &Option<(u64, Peer)>) -> String {
    match leader {
        Some((_, peer)) => format!("; the leader at {} cannot be reached", peer.address),
        None => {
            "; there is no leader: do most managers run, and reach each other? Try again".to_owned()
        }
    }
}
