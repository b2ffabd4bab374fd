//! Carries the mounts inside a dead volume over to the live one. A pod with its volume at
//! `/run/secrets` has its token there.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD};
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};

use crate::kernel::mountinfo::MountEntry;

/// A mount of another filesystem inside a dead one.
#[derive(Debug)]
pub(super) struct InnerMount<'a> {
    entry: &'a MountEntry,
    /// Its path inside the volume.
    relative_path: &'a Path,
    /// A copy that is attached to no path.
    tree: Option<OwnedFd>,
}

impl<'a> InnerMount<'a> {
    /// Call this in the node's namespace, whose mounts are `machine`. The kernel may no longer know
    /// the path through the dead volume, so this takes a copy of the same files from the machine,
    /// if they are there.
    pub(super) fn new(
        entry: &'a MountEntry,
        volume: &Path,
        machine: &[MountEntry],
    ) -> Option<Self> {
        let relative_path = entry.mount_point.strip_prefix(volume).ok()?;
        let source = machine
            .iter()
            .filter(|host| (host.major, host.minor) == (entry.major, entry.minor))
            .find_map(|host| {
                Some(host.mount_point.join(entry.root.strip_prefix(&host.root).ok()?))
            });
        Some(Self { entry, relative_path, tree: source.and_then(|path| clone_tree(&path)) })
    }

    /// Whether the live volume has the path to mount this on.
    pub(super) fn has_mount_point(&self, volume: &OwnedFd) -> bool {
        rustix::fs::statat(volume, self.relative_path, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }

    /// The copy from the machine, if it has to map ids as the original does.
    pub(super) fn with_mapped_ids(&self) -> Option<&OwnedFd> {
        if self.entry.has_option("idmapped") { self.tree.as_ref() } else { None }
    }

    /// Takes a copy of the mount itself, if it can be reached. Call this in its namespace.
    pub(super) fn copy(&mut self) {
        self.tree = clone_tree(&self.entry.mount_point).or(self.tree.take());
    }

    /// Mounts the copy at the same path, which is in the live volume by now.
    pub(super) fn attach(self) -> io::Result<()> {
        let at = &self.entry.mount_point;
        let Some(tree) = self.tree else {
            return Err(io::Error::other(format!("cannot restore the mount at {}", at.display())));
        };
        rustix::mount::move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        rustix::mount::mount_change(at, MountPropagationFlags::PRIVATE)?;
        // A copy from the machine has the machine's options, and must not give the container more
        // rights.
        let restrictions = [
            ("ro", MountFlags::RDONLY),
            ("nosuid", MountFlags::NOSUID),
            ("nodev", MountFlags::NODEV),
            ("noexec", MountFlags::NOEXEC),
        ];
        let mut flags = MountFlags::BIND;
        for (name, flag) in restrictions {
            if self.entry.has_option(name) {
                flags |= flag;
            }
        }
        Ok(rustix::mount::mount_remount(at, flags, "")?)
    }
}

fn clone_tree(path: &Path) -> Option<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    rustix::mount::open_tree(CWD, path, flags).ok()
}
