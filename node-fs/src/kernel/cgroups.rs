//! The cgroup v2 hierarchy: its root, the ids of its cgroups, and the cgroups that this node
//! creates for tasks.
//!
//! Invariant: a cgroup is identified by its id, never by its name. A workload could later create
//! another cgroup with the same name. The id is the inode number of the cgroup's directory. This
//! number is unique until the next boot.

mod adopt;
mod watch;

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

pub use adopt::{AdoptError, AdoptedCgroup};
pub use watch::{CgroupEnd, CgroupWatch, CgroupWatcher};

pub use keyhole_view::cgroup::{CgroupId, CgroupPath};

use crate::kernel::exhaustion::{explain, ok_unless_exhausted};
use crate::kernel::{mountinfo, sys};

/// The largest depth of a cgroup below the root cgroup. Deeper cgroups are not supported. In
/// practice, the kernel's own limit is lower than this number.
const MAX_DEPTH: usize = 256;

/// Why a cgroup, or the whole hierarchy, cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error(
        "no cgroup v2 hierarchy is mounted: boot with systemd.unified_cgroup_hierarchy=1, or mount one with \"mount -t cgroup2 none /sys/fs/cgroup/unified\""
    )]
    NoHierarchy,
    #[error(
        "{} is not a cgroup of the hierarchy at {}: specify a directory inside that hierarchy",
        .path.display(), .root.display()
    )]
    NotACgroup { path: PathBuf, root: PathBuf },
    #[error("invalid cgroup name {name:?}: use a path of plain directory names")]
    BadName { name: PathBuf },
    #[error("cannot watch the task's cgroup: the limit {limit} is reached; raise it")]
    WatchLimit { limit: &'static str },
    #[error("cannot {doing} the cgroup {}: {}", .path.display(), explain(.source, ""))]
    System { doing: &'static str, path: PathBuf, source: io::Error },
}

impl From<CgroupError> for io::Error {
    fn from(error: CgroupError) -> Self {
        match error {
            CgroupError::System { source, .. } => source,
            error => Self::new(io::ErrorKind::NotFound, error),
        }
    }
}

impl CgroupError {
    pub(crate) fn system(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::System { doing, path, source }
    }

    /// Whether the error means that the cgroup does not exist. Other errors may be temporary, such
    /// as a lack of descriptors or memory.
    pub fn is_gone(&self) -> bool {
        match self {
            Self::NotACgroup { .. } => true,
            Self::System { source, .. } => {
                matches!(source.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV))
            }
            Self::NoHierarchy | Self::BadName { .. } | Self::WatchLimit { .. } => false,
        }
    }
}

/// The mounted cgroup2 hierarchy.
#[derive(Debug)]
pub struct CgroupRoot {
    path: PathBuf,
    directory: File,
    id: CgroupId,
    device: u64,
}

impl CgroupRoot {
    /// Finds the hierarchy in `/proc/self/mountinfo`. The machine may have only this hierarchy
    /// (unified), or also cgroup v1 (hybrid).
    pub fn find() -> Result<Self, CgroupError> {
        let path = PathBuf::from("/proc/self/mountinfo");
        let entries = mountinfo::read().map_err(CgroupError::system("find", &path))?;
        // A bind mount may show only a part of the hierarchy. So take the mount whose path inside
        // the hierarchy is the shortest.
        let mount = entries
            .iter()
            .filter(|entry| entry.fs_type == "cgroup2")
            .min_by_key(|entry| entry.root.as_os_str().len())
            .ok_or(CgroupError::NoHierarchy)?;
        Self::open(mount.mount_point.clone())
    }

    fn open(path: PathBuf) -> Result<Self, CgroupError> {
        let (directory, metadata) =
            open_directory(&path).map_err(CgroupError::system("open", &path))?;
        Ok(Self { path, directory, id: CgroupId(metadata.ino()), device: metadata.dev() })
    }

    /// Where the hierarchy is mounted.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The id of the root cgroup.
    pub fn id(&self) -> CgroupId {
        self.id
    }

    /// The directory of the cgroup with this path.
    pub fn directory_of(&self, cgroup: &CgroupPath) -> PathBuf {
        self.path.join(cgroup.as_str().trim_start_matches('/'))
    }

    /// The cgroup's path, from its directory.
    pub fn cgroup_of(&self, directory: &Path) -> Result<CgroupPath, CgroupError> {
        let below = directory.strip_prefix(&self.path).ok().and_then(Path::to_str);
        below.and_then(|below| CgroupPath::new(&format!("/{below}")).ok()).ok_or_else(|| {
            CgroupError::NotACgroup { path: directory.to_owned(), root: self.path.clone() }
        })
    }

    /// Opens a directory, and checks that it is a cgroup of this hierarchy. It is an error if
    /// `path` is a symbolic link.
    pub(crate) fn open_cgroup(&self, path: &Path) -> Result<(File, CgroupId), CgroupError> {
        let (directory, metadata) =
            open_directory(path).map_err(CgroupError::system("open", path))?;
        if metadata.dev() != self.device {
            return Err(CgroupError::NotACgroup { path: path.to_owned(), root: self.path.clone() });
        }
        Ok((directory, CgroupId(metadata.ino())))
    }

    /// The id of the cgroup at `path`, which must be in this hierarchy.
    pub fn id_of(&self, path: &Path) -> Result<CgroupId, CgroupError> {
        self.open_cgroup(path).map(|(_, id)| id)
    }

    /// The ids of the cgroup and its ancestors, nearest first, without the root cgroup. For the
    /// root cgroup itself, the list is empty. The error is `ESTALE` if the cgroup does not exist.
    pub fn lineage(&self, id: CgroupId) -> io::Result<Arc<[CgroupId]>> {
        let mut directory = sys::open_cgroup_by_id(&self.directory, id.0)?;
        let mut lineage = Vec::new();
        let mut current = CgroupId(rustix::fs::fstat(&directory)?.st_ino);
        if current != id {
            return Err(Errno::STALE.into());
        }
        while current != self.id {
            if lineage.len() == MAX_DEPTH {
                return Err(Errno::NAMETOOLONG.into());
            }
            lineage.push(current);
            // Go up by "..", not by the path of the parent. This path may already lead to another
            // cgroup.
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            directory = rustix::fs::openat(&directory, "..", flags, Mode::empty())?;
            let above = rustix::fs::fstat(&directory)?;
            if above.st_dev != self.device || above.st_ino == current.0 {
                return Err(Errno::XDEV.into());
            }
            current = CgroupId(above.st_ino);
        }
        Ok(lineage.into())
    }

    /// The path of the cgroup with this id. The error is `ESTALE` if the cgroup does not exist.
    pub fn path_of(&self, id: CgroupId) -> io::Result<PathBuf> {
        use std::os::fd::AsRawFd;
        let directory = sys::open_cgroup_by_id(&self.directory, id.0)?;
        // With spare descriptors, this thread has a table of its own.
        let path = std::fs::read_link(format!("/proc/thread-self/fd/{}", directory.as_raw_fd()))?;
        let found = self.id_of(&path)?;
        if found == id { Ok(path) } else { Err(Errno::STALE.into()) }
    }

    /// The cgroup of a process. `process` is the id of the process, or `self`.
    pub fn process_cgroup(&self, process: &str) -> Result<CgroupPath, CgroupError> {
        let file = PathBuf::from(format!("/proc/{process}/cgroup"));
        let table = std::fs::read(&file).map_err(CgroupError::system("read", &file))?;
        unified_path(&table).ok_or(CgroupError::NoHierarchy)
    }
}

/// The cgroup2 path in the text of a `/proc/PID/cgroup` file.
///
/// The result is also `None` if the path cannot be trusted. This is so if the cgroup was removed,
/// or if it is outside our cgroup namespace. A path that is not UTF-8 cannot be trusted either.
/// After a lossy conversion, such a path could name another cgroup.
pub(crate) fn unified_path(table: &[u8]) -> Option<CgroupPath> {
    let line = table.split(|&byte| byte == b'\n').find(|line| line.starts_with(b"0::"))?;
    CgroupPath::from_proc(std::str::from_utf8(line).ok()?).ok()
}

/// Kills all processes in a cgroup and in all cgroups below it. Before Linux 5.14, the kernel
/// cannot do this in one step. Then a process that starts meanwhile survives.
pub fn kill_processes(cgroup: &Path) -> io::Result<()> {
    match File::options().write(true).open(cgroup.join("cgroup.kill")) {
        Ok(mut file) => file.write_all(b"1"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // The cgroup itself may be missing.
            std::fs::metadata(cgroup)?;
            kill_each(cgroup)
        }
        Err(error) => Err(error),
    }
}

fn kill_each(cgroup: &Path) -> io::Result<()> {
    let held: Vec<(u32, OwnedFd)> = processes_below(cgroup)?
        .into_iter()
        .filter_map(|pid| {
            let number = Pid::from_raw(i32::try_from(pid).ok()?)?;
            Some((pid, pidfd_open(number, PidfdFlags::empty()).ok()?))
        })
        .collect();
    // A listed pid may have been reused before its pidfd was opened.
    let still = processes_below(cgroup)?;
    for (_, process) in held.iter().filter(|(pid, _)| still.contains(pid)) {
        // This fails only if the process has exited.
        let _exited = pidfd_send_signal(process, Signal::KILL);
    }
    Ok(())
}

/// The processes in a cgroup and in all cgroups below it. A cgroup that is gone has none. It is an
/// error if this process is out of descriptors.
pub(crate) fn processes_below(cgroup: &Path) -> io::Result<Vec<u32>> {
    let list = ok_unless_exhausted(std::fs::read_to_string(cgroup.join("cgroup.procs")))?
        .unwrap_or_default();
    let mut processes: Vec<u32> = list.lines().filter_map(|pid| pid.parse().ok()).collect();
    for entry in ok_unless_exhausted(std::fs::read_dir(cgroup))?.into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            processes.extend(processes_below(&entry.path())?);
        }
    }
    Ok(processes)
}

fn open_directory(path: &Path) -> io::Result<(File, Metadata)> {
    let directory =
        File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)?;
    let metadata = directory.metadata()?;
    Ok((directory, metadata))
}

/// The parent of the cgroups that the node creates for `keyhole run`. By default, the parent is
/// `<root>/keyhole`.
#[derive(Debug)]
pub struct TaskCgroups {
    root: Arc<CgroupRoot>,
    parent: PathBuf,
}

impl TaskCgroups {
    /// Opens the parent cgroup `below_root`, and creates it if it is missing. The path is relative
    /// to the root of the hierarchy, or an absolute path below this root.
    ///
    /// Only root should be able to move processes in this cgroup and in the cgroups above it.
    /// Another user who can do this could move a process into a task. This is an error, unless
    /// `allow_delegated` is set.
    pub fn open(
        root: Arc<CgroupRoot>,
        below_root: &Path,
        allow_delegated: bool,
    ) -> Result<Self, AdoptError> {
        let relative = below_root.trim_prefix(&root.path);
        let plain = |component| matches!(component, Component::Normal(_));
        if relative.is_empty() || !relative.components().all(plain) {
            return Err(CgroupError::BadName { name: below_root.to_owned() }.into());
        }
        let mut parent = root.path.clone();
        for component in relative {
            parent.push(component);
            create_if_missing(&parent)?;
        }
        let id = root.id_of(&parent)?;
        let inside = root.cgroup_of(&parent.join("task"))?;
        adopt::check(&root, &inside, id, &[], &[], allow_delegated)?;
        Ok(Self { root, parent })
    }

    /// Creates an empty cgroup for the task whose id is `name`.
    pub fn create(&self, name: &str) -> Result<OwnedCgroup, CgroupError> {
        let mut components = Path::new(name).components();
        if !matches!((components.next(), components.next()), (Some(Component::Normal(_)), None)) {
            return Err(CgroupError::BadName { name: name.into() });
        }
        let path = self.parent.join(name);
        std::fs::create_dir(&path).map_err(CgroupError::system("create", &path))?;
        let id = self.root.id_of(&path)?;
        Ok(OwnedCgroup { path, id })
    }

    /// Creates an empty cgroup for a task inside the cgroup of a systemd service. As for the usual
    /// parent, only root should be able to move processes there.
    pub fn create_in(&self, service: &CgroupPath, name: &str) -> Result<OwnedCgroup, AdoptError> {
        let parent = self.root.directory_of(service);
        let path = parent.join(format!("keyhole-{name}"));
        let id = self.root.id_of(&parent)?;
        adopt::check(&self.root, &self.root.cgroup_of(&path)?, id, &[], &[], false)?;
        std::fs::create_dir(&path).map_err(CgroupError::system("create", &path))?;
        let id = self.root.id_of(&path)?;
        Ok(OwnedCgroup { path, id })
    }

    /// The cgroup that an earlier process of this node created at `path`, if this cgroup still
    /// exists.
    pub fn reopen(&self, path: &Path, id: CgroupId) -> Option<OwnedCgroup> {
        (self.root.id_of(path).ok()? == id).then(|| OwnedCgroup { path: path.to_owned(), id })
    }
}

fn create_if_missing(path: &Path) -> Result<(), CgroupError> {
    match std::fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(CgroupError::system("create", path)(error))
        }
        _ => Ok(()),
    }
}

/// A cgroup that this node created and has to remove later. The cgroup has to outlive this process,
/// so dropping this value does not remove it. Only [`OwnedCgroup::remove`] removes the cgroup.
#[derive(Debug)]
pub struct OwnedCgroup {
    path: PathBuf,
    id: CgroupId,
}

impl OwnedCgroup {
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn id(&self) -> CgroupId {
        self.id
    }

    /// Removes the cgroup, and the empty cgroups that its processes left below it. If any of these
    /// cgroups still has a process, the error is `EBUSY`. The cgroup with the process then stays.
    pub fn remove(&self) -> Result<(), CgroupError> {
        remove_with_children(&self.path)
    }
}

/// Removes a cgroup, and the empty cgroups below it. If any of these cgroups still has a process,
/// the error is `EBUSY`. The cgroup with the process then stays.
pub fn remove_with_children(path: &Path) -> Result<(), CgroupError> {
    remove_tree(path, 0).map_err(CgroupError::system("remove", path))
}

fn remove_tree(path: &Path, depth: usize) -> io::Result<()> {
    match std::fs::remove_dir(path) {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) if error.raw_os_error() != Some(libc::EBUSY) || depth == MAX_DEPTH => {
            return Err(error);
        }
        Err(_) => {}
    }
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path(), depth + 1)?;
        }
    }
    match std::fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
