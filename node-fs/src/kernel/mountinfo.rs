//! Reads `/proc/self/mountinfo` (proc_pid_mountinfo(5)).
//!
//! Keyhole finds mounts only in this file, because `stat` on a dead FUSE mount fails or hangs.
//! Invariant: no path in this file is ever looked up.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// One line of the file: a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountEntry {
    /// The mount id, which is unique while the mount exists.
    pub id: u64,
    /// The id of the mount on which this mount is attached.
    pub parent: u64,
    /// The major device number.
    pub major: u32,
    /// The minor device number. For FUSE, it is the number of the connection.
    pub minor: u32,
    /// The part of the filesystem that is mounted.
    pub root: PathBuf,
    /// The mount point, as seen from this process's root.
    pub mount_point: PathBuf,
    /// The options of this mount, as text.
    pub options: String,
    /// The number of the peer group, if the mount is shared. What is mounted on one mount of a
    /// group appears on all others, also in other namespaces.
    pub shared: Option<u32>,
    /// The type with its subtype, such as `fuse.keyhole`.
    pub fs_type: String,
    /// The source that was given when the filesystem was mounted.
    pub source: OsString,
}

impl MountEntry {
    /// Whether the mount has an option, such as `ro`.
    pub fn has_option(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option == name)
    }
}

/// All mounts of this process's mount namespace.
pub fn read() -> io::Result<Vec<MountEntry>> {
    Ok(parse(&std::fs::read("/proc/self/mountinfo")?))
}

/// All mounts that a process sees.
pub fn read_for(pid: u32) -> io::Result<Vec<MountEntry>> {
    Ok(parse(&super::processes::read(pid, "mountinfo")?))
}

/// Parses the whole file. Lines that cannot be parsed are omitted.
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    table.split(|&byte| byte == b'\n').filter_map(parse_line).collect()
}

/// Another mount namespace on this machine, such as that of a container.
#[derive(Debug)]
pub struct MountNamespace {
    /// The number of the namespace, as [`namespace_id`] returns it.
    pub number: u64,
    /// A process in the namespace.
    pub process: u32,
    /// The mounts, as this process sees them.
    pub mounts: Vec<MountEntry>,
}

/// The inode number of a process's mount namespace. `None` if the process has exited.
pub fn namespace_id(process: impl std::fmt::Display) -> Option<u64> {
    std::fs::metadata(format!("/proc/{process}/ns/mnt")).map(|file| file.ino()).ok()
}

/// All mount namespaces except that of this process. A namespace without a process is skipped.
pub fn other_namespaces() -> Vec<MountNamespace> {
    let mut seen: BTreeSet<u64> = namespace_id("self").into_iter().collect();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some(text) = name.to_str() else { continue };
        let Ok(process) = text.parse() else { continue };
        if let Some(number) = namespace_id(text).filter(|number| seen.insert(*number)) {
            let table = std::fs::read(entry.path().join("mountinfo")).unwrap_or_default();
            found.push(MountNamespace { number, process, mounts: parse(&table) });
        }
    }
    found
}

/// The mount that is visible at the path `at`. If several mounts are stacked there, this is the top
/// mount.
pub fn top_mount_at<'a>(entries: &'a [MountEntry], at: &Path) -> Option<&'a MountEntry> {
    let here = || entries.iter().filter(|entry| entry.mount_point == at);
    here().find(|entry| !here().any(|other| other.parent == entry.id && other.id != entry.id))
}

/// The id of the mount to which an open descriptor belongs. The id comes from the descriptor's
/// `fdinfo`.
pub fn mount_id_of(fd: impl std::os::fd::AsFd) -> io::Result<u64> {
    use std::os::fd::AsRawFd;
    let text = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_fd().as_raw_fd()))?;
    text.lines()
        .find_map(|line| line.strip_prefix("mnt_id:"))
        .and_then(|id| id.trim().parse().ok())
        .ok_or_else(|| io::Error::other("fdinfo has no mnt_id line"))
}

fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let fields: Vec<&[u8]> = line.split(|&byte| byte == b' ').collect();
    let dash = fields.iter().skip(6).position(|field| *field == b"-")? + 6;
    let text = |index: usize| std::str::from_utf8(fields.get(index)?).ok();
    Some(MountEntry {
        id: text(0)?.parse().ok()?,
        parent: text(1)?.parse().ok()?,
        major: text(2)?.split_once(':')?.0.parse().ok()?,
        minor: text(2)?.split_once(':')?.1.parse().ok()?,
        root: PathBuf::from(unescape(fields.get(3)?)),
        mount_point: PathBuf::from(unescape(fields.get(4)?)),
        options: text(5)?.to_owned(),
        shared: (6..dash).find_map(|index| text(index)?.strip_prefix("shared:")?.parse().ok()),
        fs_type: text(dash + 1)?.to_owned(),
        source: unescape(fields.get(dash + 2)?),
    })
}

/// Decodes the escapes `\ooo`. The kernel writes them in place of space, tab, newline, backslash
/// and `#`.
fn unescape(field: &[u8]) -> OsString {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        let octal = if byte == b'\\' { tail.get(..3).and_then(parse_octal) } else { None };
        match octal {
            Some(value) => {
                out.push(value);
                rest = tail.get(3..).unwrap_or_default();
            }
            None => {
                out.push(byte);
                rest = tail;
            }
        }
    }
    OsString::from_vec(out)
}

fn parse_octal(digits: &[u8]) -> Option<u8> {
    let text = std::str::from_utf8(digits).ok()?;
    u8::from_str_radix(text, 8).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"\
31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755\n\
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime shared:9 master:2 - cgroup2 cgroup2 rw\n\
77 23 0:51 / /run/a\\040b ro,nosuid - fuse.keyhole keyhole-12-34 rw,user_id=0\n\
78 77 0:52 / /run/a\\040b ro,nosuid - fuse.keyhole keyhole-99-34 rw,user_id=0\n\
garbage\n";

    #[test]
    fn optional_fields_and_escapes_are_understood() {
        let entries = parse(TABLE);
        assert_eq!(entries.len(), 4);
        assert_eq!(entries[1].fs_type, "cgroup2");
        assert_eq!(entries[2].mount_point, Path::new("/run/a b"));
        assert_eq!(entries[2].minor, 51);
        assert_eq!((entries[1].shared, entries[2].shared), (Some(9), None));
    }

    #[test]
    fn of_stacked_mounts_the_top_one_is_found_whatever_the_order() {
        let mut entries = parse(TABLE);
        assert_eq!(top_mount_at(&entries, Path::new("/run/a b")).unwrap().id, 78);
        entries.reverse();
        assert_eq!(top_mount_at(&entries, Path::new("/run/a b")).unwrap().id, 78);
        assert!(top_mount_at(&entries, Path::new("/run")).is_none());
    }

    #[test]
    fn the_mount_id_of_a_descriptor_is_found() {
        let file = std::fs::File::open("/proc/self/mountinfo").unwrap();
        let id = mount_id_of(&file).unwrap();
        let entries = read().unwrap();
        assert!(entries.iter().any(|entry| entry.id == id && entry.fs_type == "proc"));
    }
}
