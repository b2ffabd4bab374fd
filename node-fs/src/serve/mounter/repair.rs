//! Finds the mounts of earlier nodes that containers and tasks still have, and replaces them with
//! the live filesystem.
//!
//! When the last holder of a FUSE connection exits, the filesystem is permanently dead: every call
//! on it fails. Once it is unmounted everywhere, the kernel notifies inotify watchers that their
//! watches are gone.
//!
//! Invariant: a mount is removed only while it is on top of its path. A change in one mount
//! namespace can appear in another, so what was found may be gone already.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::mount::{MountPropagationFlags, MoveMountFlags, UnmountFlags};

use crate::kernel::mount::{FS_TYPE, mount_point_id};
use crate::kernel::mountinfo::MountEntry;

/// A path in a mount namespace where a dead filesystem is visible.
#[derive(Debug)]
pub(super) struct DeadMount<'a> {
    pub(super) at: &'a Path,
    /// The dead mounts at this path, from the top to the bottom.
    stack: Vec<&'a MountEntry>,
    /// The mount below them.
    below: Option<&'a MountEntry>,
    /// The mounts of other filesystems inside the visible one.
    pub(super) inner: Vec<&'a MountEntry>,
}

/// Finds the dead mounts in the table of a namespace. `node_mount` is the mount of this node.
pub(super) fn find_dead<'a>(
    mounts: &'a [MountEntry],
    node_mount: &MountEntry,
) -> Vec<DeadMount<'a>> {
    let is_dead = |entry: &MountEntry| {
        entry.fs_type == FS_TYPE
            && entry.minor != node_mount.minor
            && mount_point_id(entry).is_some_and(|id| mount_point_id(node_mount) == Some(id))
    };
    if !mounts.iter().any(is_dead) {
        return Vec::new();
    }

    let by_id: HashMap<u64, &MountEntry> = mounts.iter().map(|entry| (entry.id, entry)).collect();
    let below = |entry: &MountEntry| by_id.get(&entry.parent).copied();
    let is_stacked = |entry: &&MountEntry| {
        below(entry)
            .is_some_and(|mount| mount.id != entry.id && mount.mount_point == entry.mount_point)
    };
    let covered: HashSet<u64> =
        mounts.iter().filter(is_stacked).map(|mount| mount.parent).collect();

    let visible = mounts.iter().filter(|entry| is_dead(entry) && !covered.contains(&entry.id));
    visible
        .map(|top| {
            let mut stack = vec![top];
            let mut next = below(top);
            while let Some(entry) =
                next.filter(|mount| mount.mount_point == top.mount_point && is_dead(mount))
            {
                stack.push(entry);
                next = below(entry);
            }
            let inner =
                mounts.iter().filter(|mount| mount.parent == top.id && mount.fs_type != FS_TYPE);
            DeadMount { at: &top.mount_point, stack, below: next, inner: inner.collect() }
        })
        .collect()
}

/// The mounted path, relative to the filesystem's root. The kernel appends `//deleted` to a file
/// that a rotation has replaced.
fn directory(entry: &MountEntry) -> Option<&str> {
    entry.root.to_str().map(|root| root.trim_end_matches("//deleted").trim_start_matches('/'))
}

/// The name of the task directory in which a path is.
fn task_of(directory: &str) -> &str {
    directory.split('/').next().unwrap_or_default()
}

impl DeadMount<'_> {
    /// What belongs here: a path below the root of the filesystem. `None` if its task has ended.
    pub(super) fn wanted(&self, tasks: &BTreeSet<&str>) -> Option<&str> {
        let root = directory(self.stack.first()?)?;
        (root.is_empty() || tasks.contains(task_of(root))).then_some(root)
    }

    /// Whether a mount of the live filesystem shows what belongs here.
    fn shows(&self, live: &MountEntry) -> bool {
        self.stack.first().is_some_and(|dead| directory(dead) == directory(live))
    }

    /// Whether the mount maps ids for a user namespace.
    pub(super) fn has_mapped_ids(&self) -> bool {
        self.stack.first().is_some_and(|dead| dead.has_option("idmapped"))
    }

    /// Whether a mount that is made here would appear on the machine.
    pub(super) fn is_shared_with(&self, machine: &[MountEntry]) -> bool {
        let group = self.below.and_then(|below| below.shared);
        group.is_some() && machine.iter().any(|entry| entry.shared == group)
    }

    /// Replaces the dead mounts with `tree`. Call this in their namespace. With `only_here`, the
    /// last dead mount stays below `tree`, so that `tree` does not propagate.
    pub(super) fn replace(&self, tree: Option<&OwnedFd>, only_here: bool) -> io::Result<()> {
        // The kernel notifies watchers only when this is closed. By then, they can watch the new
        // mount.
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let _until_done = rustix::fs::open(self.at, flags, Mode::empty())?;
        for dead in &self.stack {
            if top_mount_id(self.at)? != dead.id {
                continue;
            }
            let is_last = self.stack.last().is_some_and(|last| last.id == dead.id);
            match (tree, self.below) {
                (Some(tree), Some(below)) if is_last && below.fs_type != FS_TYPE => {
                    return if only_here { cover(self.at, tree) } else { exchange(self.at, tree) };
                }
                _ => remove(self.at)?,
            }
        }
        // What the machine mounts at a path appears in other namespaces below what they have there.
        match (tree, self.below) {
            (Some(tree), Some(live)) if top_mount_id(self.at)? == live.id && !self.shows(live) => {
                cover(self.at, tree)
            }
            _ => Ok(()),
        }
    }
}

/// The id of the mount that is visible at this path. The kernel sends no request to its filesystem.
fn top_mount_id(at: &Path) -> io::Result<u64> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    Ok(rustix::fs::statx(CWD, at, flags, StatxFlags::MNT_ID)?.stx_mnt_id)
}

fn remove(at: &Path) -> io::Result<()> {
    Ok(rustix::mount::unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// Replaces the top mount at this path with `tree`.
fn exchange(at: &Path, tree: &OwnedFd) -> io::Result<()> {
    let mount = |flags| {
        let flags = flags | MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        rustix::mount::move_mount(tree, "", CWD, at, flags)
    };
    if mount(MoveMountFlags::MOVE_MOUNT_BENEATH).is_ok() {
        return remove(at);
    }
    // Before Linux 6.5, the directory below is visible for a moment.
    match remove(at) {
        Ok(()) => Ok(mount(MoveMountFlags::empty())?),
        // A user namespace can forbid unmounting.
        Err(_) => cover(at, tree),
    }
}

/// Mounts `tree` over the mount of a node, only in the current mount namespace. This uses no file
/// in `/proc`, because a container may have none, or one in which this process does not exist.
pub(super) fn cover(at: &Path, tree: &OwnedFd) -> io::Result<()> {
    // If the mount below were shared, the new mount would appear in other namespaces too. And if
    // the new mount were shared, what the task mounts in it would.
    let make_private = || rustix::mount::mount_change(at, MountPropagationFlags::PRIVATE);
    make_private()?;
    rustix::mount::move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(make_private()?)
}
