//! Finds the processes that still hold a file of the mount from before the node was stopped. The
//! kernel serves such a file from its cache, and this node does not know its version.
//!
//! Invariant: this reads only `/proc`, as [`super::open_files`] does.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use super::open_files::{basename, default_if_exited, descriptors, strip_deleted};
use crate::kernel::mountinfo::{self, MountEntry};
use crate::kernel::processes::read_text;

/// Whether a process has open or mapped a file with one of these names that is on no working mount.
/// `mount` is the node's mount point.
pub(super) fn has_dead_file(pid: u32, names: &BTreeSet<&[u8]>, mount: &Path) -> io::Result<bool> {
    default_if_exited(scan_process(pid, names, mount))
}

fn scan_process(pid: u32, names: &BTreeSet<&[u8]>, mount: &Path) -> io::Result<bool> {
    let mut mount_ids: Vec<u64> = Vec::new();
    descriptors(pid, names, |_, info| {
        mount_ids.extend(info.and_then(|info| {
            info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse::<u64>().ok())
        }));
    })?;
    let maps = read_text(pid, "maps")?;
    let minors: Vec<u32> = maps.lines().filter_map(|line| mapped_minor(line, names)).collect();
    if mount_ids.is_empty() && minors.is_empty() {
        return Ok(false);
    }
    let live = live_mounts(pid, mount)?;
    Ok(mount_ids.iter().any(|id| live.iter().all(|entry| entry.id != *id))
        || minors.iter().any(|minor| live.iter().all(|entry| entry.minor != *minor)))
}

/// The minor device number in a line of `/proc/PID/maps`, if the line maps a file with one of these
/// names and the major number is 0, as for FUSE.
fn mapped_minor(line: &str, names: &BTreeSet<&[u8]>) -> Option<u32> {
    let minor = line.split_ascii_whitespace().nth(3)?.strip_prefix("00:")?;
    if !names.contains(basename(strip_deleted(line.as_bytes()))) {
        return None;
    }
    u32::from_str_radix(minor, 16).ok()
}

/// The node's own mounts count, too, because a process does not see those outside its `chroot`.
fn live_mounts(pid: u32, mount: &Path) -> io::Result<Vec<MountEntry>> {
    let mut mounts = mountinfo::read()?;
    let live_minor = mountinfo::top_mount_at(&mounts, mount).map(|entry| entry.minor);
    mounts.extend(mountinfo::read_for(pid)?);
    mounts.retain(|entry| entry.fs_type != "fuse.keyhole" || Some(entry.minor) == live_minor);
    Ok(mounts)
}
