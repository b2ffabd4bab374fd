//! Where the command of `keyhole run` finds its files.

use std::io;
use std::path::{Path, PathBuf};

use keyhole_node_fs::kernel::mount::FS_TYPE;
use keyhole_node_fs::kernel::{mountinfo, sys};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};

/// Finds the mount of the node that serves this process as a task. Only a task has the directory
/// `.set`. If the task's files are late, this waits for them.
pub(super) fn find_own() -> Option<PathBuf> {
    let mounts = mountinfo::read().ok()?.into_iter().filter(|entry| entry.fs_type == FS_TYPE);
    mounts.map(|entry| entry.mount_point).find(|path| path.join(".set").is_dir())
}

/// Shows `source` at `target` too, but only for this process and its children.
pub(super) fn bind_privately(source: &Path, target: &Path) -> io::Result<()> {
    let target = target.canonicalize()?;
    sys::unshare_mounts()?;
    // If the mount that contains the target stayed shared, the new mount would propagate to the host.
    let mounts = mountinfo::read()?;
    let parent = target.ancestors().find(|path| mountinfo::top_mount_at(&mounts, path).is_some());
    mount_change(parent.ok_or(io::ErrorKind::NotFound)?, MountPropagationFlags::DOWNSTREAM)?;
    Ok(mount_bind(source, &target)?)
}
