//! Why a manager does not start, or has stopped. Each error is one line that says what failed and
//! what to do.

use std::io;

use crate::api::listen::{PortError, SocketError};
use crate::audit::AuditCloseError;
use crate::ca::LifetimeError;
use crate::keys::KeyError;
use crate::store::StoreError;

/// Why a manager does not start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot join the cluster of the manager at {address}: {reason}")]
    Join { address: String, reason: String },
    #[error("--token-file {file}: {reason}")]
    Token { file: String, reason: String },
    /// The cluster admitted this manager, but the manager stopped before it had stored its keys and
    /// its certificate.
    #[error(
        "the data directory {dir} is incomplete, because a join was interrupted; empty it, remove \
         manager {manager} with 'keyhole manager rm', and join again"
    )]
    HalfJoined { dir: String, manager: String },
    #[error(
        "this manager ({manager}) was removed from the cluster: {reason}; to join again, empty the \
         data directory and start the manager with --join, or in Kubernetes, delete its \
         PersistentVolumeClaim and its pod"
    )]
    Removed { manager: String, reason: String },
    #[error(
        "--force-new-cluster: nothing was changed in {dir}: {reason}; use this option on one \
         manager, and only when most of the others are permanently lost"
    )]
    NotForced { dir: String, reason: String },
    #[error(
        "cannot start this restored manager: a manager of the same cluster runs at {address}, and \
         its nodes would switch to this manager; shut down the old managers permanently, or, to \
         keep both clusters, start this manager once with --force-new-cluster"
    )]
    PreviousClusterRunning { address: String },
    #[error("--cert-expiry: {0}")]
    Lifetime(LifetimeError),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error("cannot {doing} the data directory {dir}: {source}; check --data-dir and its owner")]
    Dir { doing: &'static str, dir: String, source: io::Error },
    #[error(
        "--init: the data directory {dir} is not empty (it contains {found}); use an empty \
         directory"
    )]
    NotEmpty { dir: String, found: String },
    #[error("the data directory {dir} is only partly initialised; start again with --init")]
    HalfInitialised { dir: String },
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this manager lost audit events when it stopped: {0}")]
    Audit(#[from] AuditCloseError),
    #[error(
        "this machine's clock says {now}, but the cluster's CA is valid from {from} to {until}; \
         set the clock and start again. If the clock is right, the CA expired while all managers \
         were down: see 'When a root CA expires' in docs/operate/keys.md"
    )]
    Clock { now: String, from: String, until: String },
    #[error("cannot create this manager's certificate: {reason}")]
    Certificate { reason: String },
    #[error("cannot {doing}: {reason}")]
    System { doing: &'static str, reason: String },
    #[error("{0}")]
    AheadOfCluster(String),
    #[error(
        "another copy of this manager runs at {address}, so this copy refuses all requests; to \
         move the manager here, stop the other copy and restart this one; to add a manager, empty \
         this data directory and start with --join"
    )]
    Duplicate { address: String },
    #[error("{0}")]
    Failed(String),
}

impl StartError {
    pub(super) fn system(doing: &'static str, reason: impl std::fmt::Display) -> Self {
        Self::System { doing, reason: reason.to_string() }
    }

    pub(super) fn key_generation(error: impl std::fmt::Display) -> Self {
        Self::system("generate the cluster's keys", error)
    }

    pub(super) fn token(file: &std::path::Path, reason: &dyn std::fmt::Display) -> Self {
        Self::Token { file: file.display().to_string(), reason: reason.to_string() }
    }

    pub(super) fn certificate(reason: String) -> Self {
        Self::Certificate { reason }
    }

    pub(super) fn serve(listener: &str, error: tonic::transport::Error) -> Self {
        let source = std::error::Error::source(&error).map(ToString::to_string);
        Self::Failed(format!(
            "cannot serve {listener}: {}",
            source.unwrap_or_else(|| error.to_string())
        ))
    }
}

impl From<crate::raft::StartError> for StartError {
    fn from(error: crate::raft::StartError) -> Self {
        use crate::raft::StartError as Raft;
        match error {
            Raft::Store(error) => Self::Store(error),
            Raft::Content(error) => Self::system("decode the database", error),
            Raft::Raft(reason) => Self::system("start Raft", reason),
        }
    }
}
