//! Inode numbers. Each is a hash of the inode's identity, so a new worker process computes the same
//! numbers as its predecessor.
//!
//! Invariant: two inodes of one `View` never have the same number. `View::next` guarantees this: it
//! refuses a task if one of the task's numbers is already taken.

use std::fmt;

use keyhole_domain::{GrantId, TaskId, Version};
use sha2::{Digest, Sha256};

/// The FUSE generation of every inode. A filesystem that reuses inode numbers needs different
/// generations. Our numbers are hashes and practically never repeat, so one constant is enough.
pub const GENERATION: u64 = 0;

const HASH_BITS: u64 = (1 << 62) - 1;
/// This bit is set in every computed number. So none of them is 0 (no inode) or a constant of [`Ino`].
const TAG: u64 = 1 << 62;

/// A FUSE node id. It is also the inode number that stat(2) returns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ino(pub u64);

impl Ino {
    /// The mount's root. All callers share this inode, although each sees different files in it.
    pub const ROOT: Self = Self(1);
    /// The link `.keyhole-self` in the root. Its target depends on the caller.
    pub(crate) const ROOT_LINK: Self = Self(2);
    /// The link `.keyhole-self` in every task directory.
    pub(crate) const TASK_LINK: Self = Self(3);
}

impl fmt::Display for Ino {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

/// The identity of a file. The file's inode number is the hash of exactly these fields.
///
/// The incarnation is needed because of restores. A restored cluster continues with the grant and
/// version numbers of the backup. So the same numbers may stand for other bytes than before the
/// restore. With the same inode number, the kernel could show the old bytes from its cache.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct FileKey {
    pub(crate) task: TaskId,
    pub(crate) incarnation: u64,
    pub(crate) grant: GrantId,
    pub(crate) version: Version,
}

/// Which of the two directory trees of a task a directory belongs to. Both have the same files, but
/// each has directories of its own. Otherwise a lookup in one tree could make the kernel drop a
/// directory of the other tree, with everything that is mounted in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ViewKind {
    /// The mount's root, where each caller sees the files of its own task.
    CallerView,
    /// The directory that belongs to the task alone.
    TaskDirectory,
}

/// Reduces a hash to an inode number. Tests provoke collisions with a function that has a small
/// range.
#[derive(Clone, Copy)]
pub(crate) struct InodeNumbering(pub(crate) fn(Sha256) -> u64);

impl InodeNumbering {
    pub(crate) const SHA256: Self = Self(truncate_to_u64);

    /// The inode number of a file. The file has the same number in `.set`.
    pub(crate) fn file(self, key: &FileKey) -> Ino {
        self.ino(
            Sha256::new_with_prefix(b"keyhole ino file 1\0")
                .chain_update(key.task.as_str())
                .chain_update(key.incarnation.to_be_bytes())
                .chain_update(key.grant.0.to_be_bytes())
                .chain_update(key.version.get().to_be_bytes()),
        )
    }

    /// The inode number of a directory outside `.set`, for one task. An empty `path` means the root
    /// of the tree.
    pub(crate) fn dir(self, view_kind: ViewKind, task: &TaskId, path: &str) -> Ino {
        let prefix: &[u8] = match view_kind {
            ViewKind::CallerView if path.is_empty() => return Ino::ROOT,
            ViewKind::CallerView => b"keyhole ino caller dir 1\0",
            ViewKind::TaskDirectory => b"keyhole ino task dir 1\0",
        };
        self.ino(Sha256::new_with_prefix(prefix).chain_update(task.as_str()).chain_update(path))
    }

    /// The inode number of a directory in `.set`. An empty `path` means `.set` itself. `contents`
    /// is a hash of all files in `.set`, so the number changes when one of these files changes.
    pub(crate) fn set_dir(
        self,
        view_kind: ViewKind,
        task: &TaskId,
        contents: &[u8; 32],
        path: &str,
    ) -> Ino {
        let prefix: &[u8] = match view_kind {
            ViewKind::CallerView => b"keyhole ino set dir 1\0",
            ViewKind::TaskDirectory => b"keyhole ino task set dir 1\0",
        };
        self.ino(
            Sha256::new_with_prefix(prefix)
                .chain_update(task.as_str())
                .chain_update(contents)
                .chain_update(path),
        )
    }

    fn ino(self, hash: Sha256) -> Ino {
        Ino((self.0)(hash) & HASH_BITS | TAG)
    }
}

impl fmt::Debug for InodeNumbering {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Numbering")
    }
}

fn truncate_to_u64(hash: Sha256) -> u64 {
    let digest = hash.finalize();
    digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The readdir offset of a name. It depends only on the name, so an entry is listed exactly once
/// even if others come and go during the listing.
pub(crate) fn cookie(name: &str) -> u64 {
    truncate_to_u64(Sha256::new_with_prefix(b"keyhole cookie 1\0").chain_update(name)) & HASH_BITS
        | TAG
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> FileKey {
        FileKey {
            task: TaskId::from_entropy([7; 16]),
            incarnation: 1,
            grant: GrantId(3),
            version: Version::FIRST,
        }
    }

    #[test]
    fn file_ids_are_pinned_across_releases() {
        // After an upgrade, the new worker must compute the same numbers as the old one, because
        // the kernel remembers them.
        assert_eq!(InodeNumbering::SHA256.file(&key()), Ino(6_670_880_858_620_698_547));
    }

    #[test]
    fn every_part_of_a_key_changes_the_id() {
        let n = InodeNumbering::SHA256;
        let mut ids = vec![n.file(&key())];
        for other in [
            FileKey { task: TaskId::from_entropy([8; 16]), ..key() },
            FileKey { incarnation: 2, ..key() },
            FileKey { grant: GrantId(4), ..key() },
            FileKey { version: Version::FIRST.next(), ..key() },
        ] {
            ids.push(n.file(&other));
        }
        let task = key().task;
        for view_kind in [ViewKind::CallerView, ViewKind::TaskDirectory] {
            ids.push(n.dir(view_kind, &task, "tls"));
            ids.push(n.dir(view_kind, &task, "tls/a"));
            ids.push(n.dir(view_kind, &TaskId::from_entropy([8; 16]), "tls"));
            ids.push(n.set_dir(view_kind, &task, &[0; 32], "tls"));
            ids.push(n.set_dir(view_kind, &task, &[1; 32], "tls"));
            ids.push(n.set_dir(view_kind, &task, &[1; 32], ""));
        }
        ids.push(n.dir(ViewKind::TaskDirectory, &task, ""));
        let count = ids.len();
        assert!(
            ids.iter().all(|id| id.0 >> 62 == 1),
            "the tag, and a positive number for signed readers"
        );
        ids.sort();
        ids.dedup();
        assert_eq!(ids.len(), count);
    }
}
