//! A file in the mount. It shows one version of a secret to one task, because the task has a grant
//! for that secret.
//!
//! Invariant: a file never changes. A new version of the secret is a new file with another inode.

use std::time::Duration;

use keyhole_domain::{
    AssignedGrant, FileMode, GrantId, SecretName, Target, TaskId, Timestamp, ValueKey,
};

use crate::ino::FileKey;
use crate::readers::HeldValue;
use crate::{Attr, INFINITE_TTL, Ino, InodeKind};

/// A file with its attributes. It is plain data, so a node's worker process can save it for the
/// next worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShownFile {
    pub ino: Ino,
    /// The task that owns the file. No other task may open it.
    pub task: TaskId,
    /// The cluster's incarnation when the grant was assigned. Each restore of a backup begins a new
    /// incarnation, with a higher number.
    pub incarnation: u64,
    /// The grant that makes the file visible.
    pub grant: GrantId,
    /// The secret and the version whose bytes the file holds.
    pub value: ValueKey,
    pub size: u32,
    /// For `user.keyhole.written`.
    pub is_written: bool,
    /// The secret's name, for `user.keyhole.secret` and the audit log.
    pub secret: SecretName,
    /// The path below the mount point.
    pub target: Target,
    pub uid: u32,
    pub gid: u32,
    /// Permission bits. The kernel enforces them.
    pub mode: FileMode,
    /// When this node first showed the file.
    pub shown: Timestamp,
}

/// A version of a secret in one incarnation of the cluster. Each restore of a backup begins a new
/// incarnation, in which the same version number may stand for other bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ShownValue {
    /// The incarnation that assigned the version number.
    pub incarnation: u64,
    pub key: ValueKey,
}

/// Whether a file can still be looked up, opened and read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FileState {
    /// The name resolves to this file. Its task can look it up, open it and read it.
    Current,
    /// Another version has taken the name, but the file is still linked in an open `.set`
    /// directory.
    Pinned,
    /// Another version now has the file's name. The file's task can still read it, and open it
    /// again without its name, for example through `/proc/self/fd` or a bind mount.
    Retired,
    /// The file's grant or task is gone. Nobody can read the file any more, not even through an
    /// open descriptor.
    Revoked,
}

impl ShownFile {
    pub(crate) fn new(key: FileKey, ino: Ino, grant: &AssignedGrant, shown: Timestamp) -> Self {
        Self {
            ino,
            task: key.task,
            incarnation: key.incarnation,
            grant: grant.id,
            value: grant.value,
            size: grant.size,
            is_written: grant.is_written,
            secret: grant.name.clone(),
            target: grant.target.clone(),
            uid: grant.uid,
            gid: grant.gid,
            mode: grant.mode,
            shown,
        }
    }

    /// Identifies the file's bytes. The incarnation is part of it, because a restored cluster may
    /// give the same version number to other bytes.
    pub fn shown_value(&self) -> ShownValue {
        ShownValue { incarnation: self.incarnation, key: self.value }
    }

    /// What a process holds after reading the file.
    pub fn held_value(&self) -> HeldValue {
        HeldValue::Version { incarnation: self.incarnation, version: self.value.version }
    }

    /// Whether both files come from the same grant. Within one incarnation, it would be enough to
    /// compare the grant's number. After a restore, another grant may get the same number. So all
    /// properties of the grant are compared.
    pub(crate) fn has_same_grant(&self, other: &Self) -> bool {
        (self.task, self.grant, self.value.secret, &self.target)
            == (other.task, other.grant, other.value.secret, &other.target)
            && (self.uid, self.gid, self.mode) == (other.uid, other.gid, other.mode)
    }

    pub(crate) fn key(&self) -> FileKey {
        FileKey {
            task: self.task,
            incarnation: self.incarnation,
            grant: self.grant,
            version: self.value.version,
        }
    }

    /// Whether both values describe the same file. Only the time `shown` may differ, and `is_written`,
    /// which a node of an earlier release has not recorded.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let Self {
            ino,
            task,
            incarnation,
            grant,
            value,
            size,
            is_written: _,
            secret,
            target,
            uid,
            gid,
            mode,
            shown: _,
        } = self;
        *ino == other.ino
            && *task == other.task
            && *incarnation == other.incarnation
            && *grant == other.grant
            && *value == other.value
            && *size == other.size
            && *secret == other.secret
            && *target == other.target
            && *uid == other.uid
            && *gid == other.gid
            && *mode == other.mode
    }

    /// The file's attributes for stat(2). While a file is current they do not change, so the kernel
    /// may cache them. Otherwise the link count can change, and the kernel must not cache them.
    pub(crate) fn attr(&self, state: FileState) -> Attr {
        Attr {
            ino: self.ino,
            kind: InodeKind::File,
            size: u64::from(self.size),
            mode: self.mode.bits(),
            nlink: match state {
                FileState::Current | FileState::Pinned => 1,
                FileState::Retired | FileState::Revoked => 0,
            },
            uid: self.uid,
            gid: self.gid,
            time: self.shown,
            ttl: match state {
                FileState::Current => INFINITE_TTL,
                _ => Duration::ZERO,
            },
        }
    }
}
