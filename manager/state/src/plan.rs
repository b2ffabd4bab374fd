//! Turns the requests of operators into commands and warnings.
//!
//! These rules run only on the manager that received the request, before it proposes a command.
//! [`crate::State::apply`] validates the command again, so they can change without a new cluster level.
//! A rule that depends on plaintext takes a callback that says whether two values are equal.

pub mod apply;
pub mod canary;
pub mod doubts;
pub mod file_loss;
pub mod grant_edits;
pub mod join_token;
pub mod key_pairs;
pub mod labels;
pub mod leaks;
pub mod pinned_pairs;
pub mod placement;
pub mod reactions;
pub mod results;
pub mod rollback;
pub mod rotator_run;
pub mod secret_removal;
pub mod service_spec;
pub mod service_warnings;
pub mod store_sync;
#[cfg(test)]
mod testing;
pub mod values;
pub mod write;

use crate::Rejection;

/// Why a request yields no command. The text is the error message for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("{0}")]
    InvalidArgument(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    FailedPrecondition(String),
}

impl PlanError {
    pub fn invalid(error: impl ToString) -> Self {
        Self::InvalidArgument(error.to_string())
    }
}
