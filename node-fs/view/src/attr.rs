//! Attributes of inodes and of the mount, and how long the kernel may cache them.
//!
//! Invariant: the root's attributes and the answer to statfs(2) are the same for every caller. So
//! they reveal nothing about any task.

use std::time::Duration;

use keyhole_domain::Timestamp;

use crate::Ino;

/// An effectively infinite cache timeout. The kernel clamps it to its own maximum.
pub const INFINITE_TTL: Duration = Duration::from_secs(3_600 * 24 * 365 * 10);

/// Block size that stat(2) and statfs(2) report, in bytes.
pub const BLOCK_BYTES: u32 = 4096;

/// Maximum length of a file name, in bytes.
pub const NAME_MAX_BYTES: u32 = 255;

/// Properties of the mount that are the same for every caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MountProperties {
    /// When the filesystem was mounted. The root directory has this time as atime, mtime and ctime,
    /// so they never change.
    pub mounted: Timestamp,
}

/// Type of an inode. The mount has no other types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum InodeKind {
    /// A file, which holds one version of a secret.
    File,
    Directory,
    /// The symbolic link to the caller's task directory.
    Link,
}

/// The attributes of an inode that stat(2) returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attr {
    pub ino: Ino,
    pub kind: InodeKind,
    /// Size of the file in bytes; otherwise 0.
    pub size: u64,
    /// Permission bits, at most 0777.
    pub mode: u16,
    /// Link count. A file has 1 while its name or an open [`.set`](crate::SET) directory leads to
    /// it, otherwise 0. A directory has 2, plus one for each subdirectory. The root always has 1,
    /// which means that its subdirectories are not counted.
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// atime, mtime and ctime, which are always equal.
    ///
    /// - A file: when this node first showed the inode.
    /// - A directory: the newest time of all files in it and below it.
    /// - The root: when the filesystem was mounted.
    pub time: Timestamp,
    /// How long the kernel may cache these attributes.
    pub ttl: Duration,
}

impl Attr {
    /// Number of 512-byte blocks, for `st_blocks`.
    pub const fn blocks(&self) -> u64 {
        self.size.div_ceil(512)
    }

    /// The attributes of the root directory. They never change and are the same for all callers, so
    /// the kernel may cache them.
    pub(crate) const fn root(facts: &MountProperties) -> Self {
        Self { ttl: INFINITE_TTL, nlink: 1, ..Self::directory(Ino::ROOT, 0, facts.mounted) }
    }

    /// As with `/proc/self`, the size is not that of the target.
    pub(crate) const fn link(ino: Ino, facts: &MountProperties) -> Self {
        Self { ino, kind: InodeKind::Link, mode: 0o777, ..Self::root(facts) }
    }

    /// The attributes of a directory: mode 0755, owned by root:root. The kernel must not cache
    /// them, because the time and the link count change with the directory's contents.
    pub(crate) const fn directory(ino: Ino, subdirs: u32, time: Timestamp) -> Self {
        Self {
            ino,
            kind: InodeKind::Directory,
            size: 0,
            // Programs copy the mode along with the directory. The write bit lets the copy's owner
            // modify it.
            mode: 0o755,
            nlink: 2 + subdirs,
            uid: 0,
            gid: 0,
            time,
            ttl: Duration::ZERO,
        }
    }
}

/// The answer to statfs(2). It is constant, because real counts would tell every caller how many
/// files the other tasks have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatFs {
    /// Total, free and available blocks: always 0.
    pub blocks: u64,
    /// Total and free inodes: always 0.
    pub files: u64,
    /// Block and fragment size, in bytes.
    pub block_bytes: u32,
    /// Maximum length of a file name, in bytes.
    pub name_bytes: u32,
}

impl StatFs {
    pub const CONSTANT: Self =
        Self { blocks: 0, files: 0, block_bytes: BLOCK_BYTES, name_bytes: NAME_MAX_BYTES };
}
