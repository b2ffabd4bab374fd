//! Turns refusals and failures into gRPC statuses.
//!
//! Invariant: each [`Rejection`], a refusal by the replicated state, has exactly one gRPC code. The
//! message is the text of the refusal.

use keyhole_state::{Rejection, RejectionKind};
use tonic::{Code, Status};

/// The status for a command or a read that the replicated state refused.
#[must_use]
pub fn rejected(reason: &Rejection) -> Status {
    Status::new(code(reason.kind()), reason.to_string())
}

fn code(kind: RejectionKind) -> Code {
    match kind {
        RejectionKind::NotFound => Code::NotFound,
        RejectionKind::AlreadyExists => Code::AlreadyExists,
        RejectionKind::FailedPrecondition => Code::FailedPrecondition,
        RejectionKind::Aborted => Code::Aborted,
        RejectionKind::InvalidArgument => Code::InvalidArgument,
        RejectionKind::ResourceExhausted => Code::ResourceExhausted,
        RejectionKind::PermissionDenied => Code::PermissionDenied,
    }
}

/// The status for a request that is invalid, whatever the state of the cluster is.
pub(crate) fn invalid(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

/// The status for an internal failure. The caller learns only what has failed, and the manager's
/// log has the reason.
pub(crate) fn internal(what: &'static str, error: impl std::fmt::Display) -> Status {
    tracing::error!(%error, "{what}");
    Status::internal(format!("{what}; see the manager's log"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_the_code_of_its_name() {
        for (kind, expected) in [
            (RejectionKind::NotFound, Code::NotFound),
            (RejectionKind::AlreadyExists, Code::AlreadyExists),
            (RejectionKind::FailedPrecondition, Code::FailedPrecondition),
            (RejectionKind::Aborted, Code::Aborted),
            (RejectionKind::InvalidArgument, Code::InvalidArgument),
            (RejectionKind::ResourceExhausted, Code::ResourceExhausted),
            (RejectionKind::PermissionDenied, Code::PermissionDenied),
        ] {
            assert_eq!(code(kind), expected);
        }
    }
}
