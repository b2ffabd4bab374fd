//! Finds mounts in `/proc/thread-self/mountinfo`, and removes those whose server is gone or hangs.
//!
//! Invariant: nothing here looks up a path under a FUSE mount, because the lookup could hang.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags};

/// One mount, from one line of mountinfo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// The mount point.
    pub at: PathBuf,
    /// The minor device number. For a FUSE mount, this is the number of its connection.
    pub minor: u32,
    /// The options of the mount (`ro,nosuid,...`).
    pub options: Vec<String>,
    /// The type of the file system.
    pub fs_type: String,
    /// The options of the file system.
    pub super_options: String,
}

/// Every mount that this thread sees. Paths are not unescaped, because test paths contain no
/// spaces.
pub fn mounts() -> Vec<MountInfo> {
    let text = fs::read_to_string("/proc/thread-self/mountinfo").expect("/proc is mounted");
    text.lines().filter_map(parse).collect()
}

fn parse(line: &str) -> Option<MountInfo> {
    let (left, right) = line.split_once(" - ")?;
    let left: Vec<&str> = left.split(' ').collect();
    let mut right = right.split(' ');
    Some(MountInfo {
        at: PathBuf::from(left.get(4)?),
        minor: left.get(2)?.split_once(':')?.1.parse().ok()?,
        options: left.get(5)?.split(',').map(str::to_owned).collect(),
        fs_type: right.next()?.to_owned(),
        super_options: right.nth(1)?.to_owned(),
    })
}

/// Detaches all mounts at or below a path, the newest first.
pub(crate) fn detach_below(dir: &Path) {
    for mount in mounts().iter().rev().filter(|mount| mount.at.starts_with(dir)) {
        let _ = rustix::mount::unmount(&mount.at, UnmountFlags::DETACH);
    }
}

/// The numbers of all FUSE connections that are mounted at or below a path.
pub(crate) fn connections_below(dir: &Path) -> Vec<u32> {
    mounts()
        .iter()
        .filter(|mount| mount.at.starts_with(dir) && mount.fs_type.starts_with("fuse"))
        .map(|mount| mount.minor)
        .collect()
}

/// Aborts a FUSE connection. Every process that waits for an answer from this file system gets an
/// error, and can exit.
pub(crate) fn abort_connection(number: u32, scratch: &Path) {
    let standard = Path::new("/sys/fs/fuse/connections");
    if write_abort(standard, number) {
        return;
    }
    // On some machines, the file system fusectl is not mounted. Mount it for a moment.
    let own = scratch.join("fusectl");
    let _ = fs::create_dir(&own);
    if rustix::mount::mount("none", &own, "fusectl", MountFlags::empty(), None).is_ok() {
        write_abort(&own, number);
        let _ = rustix::mount::unmount(&own, UnmountFlags::DETACH);
    }
}

fn write_abort(connections: &Path, number: u32) -> bool {
    fs::write(connections.join(number.to_string()).join("abort"), "1").is_ok()
}
