//! Who may have a version, and why.

use keyhole_domain::{NodeId, SecretId, ServiceId, TaskId, Version};

use crate::Process;

/// Something that may have a version of a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The service's name. Empty if neither the state nor the node knows it.
    pub service: String,
    /// The id of the service, if it is known. The service may have been removed.
    pub service_id: Option<ServiceId>,
    /// `None` for a pin and for a copy, which belong to the whole service.
    pub node: Option<NodeId>,
    /// The task, if the holder is in one.
    pub task: Option<TaskId>,
    /// The secret in the file: the secret itself, or a result rendered from it.
    pub carrier: SecretId,
    /// The version of the secret itself.
    pub version: HeldVersion,
    pub reason: Reason,
}

/// The versions that a holder may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldVersion {
    Exactly(Version),
    /// This version or an earlier one.
    UpTo(Version),
    Any,
}

/// Why something may have a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// A task can open the version.
    File,
    /// A task is entitled to the secret, but its node does not serve the file yet.
    FilePending,
    /// A process, descriptor, mount or init container has the version.
    Process(Process),
    /// A task runs on an offline node.
    OfflineTask,
    /// A node has not confirmed the secret's revocation.
    Revocation {
        /// Without tasks, the node has the secret only in its cache.
        has_tasks: bool,
    },
    /// An offline node may start a task from its cache.
    OfflineCache,
    /// A connected node has not answered.
    Unanswered,
    /// A node could not inspect all processes of a task.
    Unchecked,
    /// A grant pins the version, whether or not a task runs.
    Pin,
    /// A service has read this version last, and may have kept a copy.
    Copy,
    /// A node has lost its record of what a service has read.
    LostReads,
    /// A node that does not answer may have run a task that the state no longer remembers.
    ForgottenTask,
}

impl HeldVersion {
    /// Whether the holder may have this version.
    pub fn may_be(self, version: Version) -> bool {
        match self {
            Self::Exactly(held) => held == version,
            Self::UpTo(newest) => version <= newest,
            Self::Any => true,
        }
    }

    /// Whether the holder may have a version other than `version`.
    pub fn may_differ_from(self, version: Version) -> bool {
        match self {
            Self::Exactly(held) => held != version,
            Self::UpTo(newest) => newest != Version::FIRST || version != Version::FIRST,
            Self::Any => true,
        }
    }

    /// The version, if it is known.
    pub fn exact(self) -> Option<Version> {
        match self {
            Self::Exactly(version) => Some(version),
            Self::UpTo(_) | Self::Any => None,
        }
    }
}
