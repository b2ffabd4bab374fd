//! Finds the processes that can still read a replaced file, through a descriptor, a mapping or a
//! mount. They may have inherited these, and need not have opened the file.
//!
//! Invariant: this reads only `/proc`. A system call on a file of the mount could deadlock the
//! worker.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;

use keyhole_domain::HoldKind;
use keyhole_view::{FileState, RESERVED_NAME_PREFIX, SET_DIR_NAME, ShownFile};

use crate::kernel::mountinfo;
use crate::kernel::processes::{self, is_gone, read_text};

/// The kernel's suffixes for an unlinked file: in a descriptor's path, and in a mount's. In the
/// shared directory, a file keeps its name until somebody looks it up again.
const DELETED: [&[u8]; 2] = [b" (deleted)", b"//deleted"];

/// What one process refers to.
#[derive(Debug, Default)]
pub(super) struct FileReferences {
    /// The inode numbers of open and mapped files.
    inodes: BTreeSet<u64>,
    /// The names of open files whose inode numbers the kernel does not report, before Linux 5.14.
    names: BTreeSet<Vec<u8>>,
    /// Whether a directory of a set is open, or is the working directory.
    has_set: bool,
    /// The parts of Keyhole's filesystems that are mounted, without the task's directory.
    mounted: BTreeSet<Vec<u8>>,
}

impl FileReferences {
    /// Looks for descriptors only of files with these names. A process that has exited refers to
    /// nothing.
    pub(super) fn scan(pid: u32, names: &BTreeSet<&[u8]>) -> io::Result<Self> {
        let mut found = Self::default();
        default_if_exited(found.scan_process(pid, names)).map(|()| found)
    }

    /// How the process can read this file, if it can.
    pub(super) fn hold_kind(&self, file: &ShownFile, state: FileState) -> Option<HoldKind> {
        let is_in_set = state == FileState::Pinned;
        let target = file.target.as_str().as_bytes();
        if self.inodes.contains(&file.ino.0)
            || self.names.contains(basename(target))
            || (is_in_set && self.has_set)
        {
            return Some(HoldKind::Open);
        }
        let in_set = [SET_DIR_NAME.as_bytes(), b"/", target].concat();
        let is_mounted = self.mounted.contains(target)
            || self.mounted.contains(&in_set)
            || (is_in_set && self.mounted.iter().any(|component| leads_through_set(component)));
        is_mounted.then_some(HoldKind::Mount)
    }

    fn scan_process(&mut self, pid: u32, names: &BTreeSet<&[u8]>) -> io::Result<()> {
        descriptors(pid, names, |path, info| {
            let Some(info) = info else {
                self.has_set |= leads_through_set(path);
                return;
            };
            match info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse().ok()) {
                Some(inode) => {
                    self.inodes.insert(inode);
                }
                None => {
                    self.names.insert(basename(path).to_vec());
                }
            }
        })?;
        // A line has an address, permissions, an offset, a device, the inode number and a path.
        let inode = |line: &str| line.split_ascii_whitespace().nth(4)?.parse::<u64>().ok();
        self.inodes.extend(read_text(pid, "maps")?.lines().filter_map(inode));
        let dir = processes::current_directory(pid)?;
        self.has_set |= leads_through_set(strip_deleted(dir.as_os_str().as_bytes()));
        Ok(())
    }

    /// Adds the mounts that a process sees. It is enough to ask one process of each namespace.
    pub(super) fn add_mounts(&mut self, pid: u32) -> io::Result<()> {
        let ours = default_if_exited(mountinfo::read_for(pid))?
            .into_iter()
            .filter(|entry| entry.fs_type == "fuse.keyhole");
        for mount in ours {
            let root = strip_deleted(mount.root.as_os_str().as_bytes());
            let components = root.split(|byte| *byte == b'/').skip(1);
            let below: Vec<&[u8]> = components
                .skip_while(|component| component.starts_with(RESERVED_NAME_PREFIX.as_bytes()))
                .collect();
            self.mounted.insert(below.join(&b'/'));
        }
        Ok(())
    }
}

/// Calls `visit` with the path of each descriptor of a process. For files with these names, it also
/// gets the text of `/proc/PID/fdinfo`.
pub(super) fn descriptors(
    pid: u32,
    names: &BTreeSet<&[u8]>,
    mut visit: impl FnMut(&[u8], Option<&str>),
) -> io::Result<()> {
    for descriptor in processes::descriptors(pid)? {
        let (number, link) = descriptor?;
        let path = strip_deleted(link.as_os_str().as_bytes());
        if !names.contains(basename(path)) {
            visit(path, None);
            continue;
        }
        match read_text(pid, &format!("fdinfo/{number}")) {
            Err(error) if is_gone(&error) => {}
            info => visit(path, Some(&info?)),
        }
    }
    Ok(())
}

/// Turns the error for an exited process into an empty result. A process whose memory or namespace
/// is gone holds nothing.
pub(super) fn default_if_exited<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if is_gone(&error) || error.kind() == io::ErrorKind::InvalidInput => {
            Ok(T::default())
        }
        result => result,
    }
}

/// The last component of a path.
pub(super) fn basename(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

pub(super) fn strip_deleted(path: &[u8]) -> &[u8] {
    DELETED.iter().find_map(|mark| path.strip_suffix(*mark)).unwrap_or(path)
}

fn leads_through_set(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|component| component == SET_DIR_NAME.as_bytes())
}
