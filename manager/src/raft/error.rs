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
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

/// Why a proposal or a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this manager is not the leader{}", leader_hint(.leader))]
    NotLeader { leader: Option<(u64, Peer)> },
    #[error("the leader refused: {reason}")]
    Refused { reason: String },
    #[error("{reason}; check whether the command took effect before you retry")]
    Unknown { reason: String },
    #[error("this manager is stopping: {reason}")]
    Stopped { reason: String },
    #[error(
        "the change is too large ({bytes} bytes when stored, and the limit is {limit}); split it \
         into several commands"
    )]
    TooLarge { bytes: usize, limit: usize },
}

fn leader_hint(leader: &Option<(u64, Peer)>) -> String {
    match leader {
        Some((_, peer)) => format!("; the leader at {} cannot be reached", peer.address),
        None => {
            "; there is no leader: check that most managers are running and can reach each other, \
             then retry"
                .to_owned()
        }
    }
}
