//! Which reasons matter to which command.

use crate::Reason;

/// A feature that needs to know who holds a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolderCheck {
    /// `--wait` after a new version of a secret.
    RotationWait,
    /// `--wait` after a change of a service, which may be a revocation.
    ServiceWait,
    /// `--wait=read`, and `secret status`, which shows what that waits for.
    ReadWait,
    /// The rotator, before it revokes a password.
    Rotator,
    /// `keyhole status`. It has its own lines for nodes that are offline or silent.
    Status,
    /// `secret access`, for holders without a grant.
    Access,
    /// `audit exposed`, for its column STILL IN USE.
    Exposed,
}

/// What a holder means to a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The caller waits, refuses or reports a problem.
    Blocks,
    /// The caller proceeds, but reports the holder instead of saying "nobody".
    Mentioned,
    /// The caller proceeds.
    Ignored,
}

impl HolderCheck {
    /// What a holder with this reason means to this caller.
    pub fn effect(self, reason: &Reason) -> Effect {
        use Effect::{Blocks as B, Ignored as I, Mentioned as M};
        #[rustfmt::skip]
        let [rotation_wait, service_wait, read_wait, rotator, status, access, exposed] = match reason {
            Reason::File                            => [B, B, B, B, I, M, B],
            Reason::FilePending                     => [B, B, B, I, I, I, I],
            Reason::Revocation { has_tasks: true }  => [B, B, B, B, I, M, B],
            Reason::Revocation { has_tasks: false } => [I, B, B, B, I, M, B],
            Reason::OfflineCache                    => [I, I, B, B, I, M, B],
            Reason::OfflineTask                     => [I, I, B, B, I, M, B],
            Reason::Unanswered                      => [I, I, B, B, I, M, B],
            Reason::Process(_) | Reason::Unchecked  => [I, I, B, B, B, M, B],
            Reason::Pin                             => [I, I, M, B, I, I, B],
            Reason::Copy | Reason::LostReads        => [I, I, M, B, I, I, I],
            Reason::ForgottenTask                   => [I, I, I, B, I, I, I],
        };
        match self {
            Self::RotationWait => rotation_wait,
            Self::ServiceWait => service_wait,
            Self::ReadWait => read_wait,
            Self::Rotator => rotator,
            Self::Status => status,
            Self::Access => access,
            Self::Exposed => exposed,
        }
    }

    /// Whether a holder with this reason blocks this caller.
    pub fn is_blocked_by(self, reason: &Reason) -> bool {
        self.effect(reason) == Effect::Blocks
    }
}
