//! Creates, attaches and removes the node's FUSE mount. Only the supervisor does this.
//!
//! Invariant: the attached mount is always read-only. No path under a FUSE mount is ever looked up,
//! even to clean up after a crash. Such a lookup could hang.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
};

use crate::kernel::mountinfo::{self, MountEntry};

/// The type of all mounts of Keyhole nodes, as `/proc/self/mountinfo` shows it.
pub const FS_TYPE: &str = "fuse.keyhole";
const INIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the supervisor may take to attach the mount after the worker is ready.
const ATTACH_TIMEOUT: Duration = Duration::from_millis(900);
/// The largest number of mounts that are detached from one path. More stale mounts at one path
/// cannot come from crashes.
const MAX_STALE: usize = 64;

/// Why the node's mount could not be created or attached.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("cannot {doing}: {source}")]
    System { doing: String, source: io::Error },
    #[error("{} is already a mount point of type {fs_type}: unmount it or choose another --mount", .path.display())]
    Occupied { path: PathBuf, fs_type: String },
    #[error("another Keyhole node serves {}: stop it or choose another --mount", .path.display())]
    Served { path: PathBuf },
    #[error("{} is not empty: move its files elsewhere or choose another --mount", .path.display())]
    NotEmpty { path: PathBuf },
    #[error("{} is {what}, not a directory: pass a directory to --mount", .path.display())]
    NotADirectory { path: PathBuf, what: &'static str },
    #[error(
        "{} is inside the Keyhole mount {}: choose another --mount",
        .path.display(), .outer.display()
    )]
    Inside { path: PathBuf, outer: PathBuf },
    #[error(
        "other processes cannot see the mount on {}, because this node runs in its own mount \
         namespace: start it with `docker run -v {}:{}:rshared`, `mountPropagation: \
         Bidirectional` in Kubernetes, or a systemd unit without options such as PrivateTmp= and \
         ProtectSystem=; or pass --own-namespaces if all its tasks run in the same container",
        .path.display(), parent(.path), parent(.path)
    )]
    Hidden { path: PathBuf },
    #[error("the kernel sent no FUSE_INIT within {} s", INIT_TIMEOUT.as_secs())]
    NoInit,
}

fn parent(path: &Path) -> std::path::Display<'_> {
    path.parent().unwrap_or(path).display()
}

fn system_error(doing: impl Into<String>) -> impl FnOnce(rustix::io::Errno) -> MountError {
    let doing = doing.into();
    move |source| MountError::System { doing, source: source.into() }
}

fn io_error(doing: impl Into<String>) -> impl FnOnce(io::Error) -> MountError {
    let doing = doing.into();
    move |source| MountError::System { doing, source }
}

/// The directory where a node mounts its filesystem. Only one process can claim it.
#[derive(Debug)]
pub struct MountPoint {
    path: PathBuf,
    /// The directory below all mounts. It is locked, and stays locked as long as any process has
    /// this descriptor.
    lock: OwnedFd,
}

impl MountPoint {
    /// Creates the directory with mode 0755 if it is missing. Removes the mounts that earlier nodes
    /// left on the directory. It is an error if the path is not a directory, or if the directory is
    /// not empty. It is also an error if another node has claimed it, or if anything else is
    /// mounted there.
    pub fn claim(wanted: &Path) -> Result<Self, MountError> {
        let path = resolve(wanted)?;
        let lock = lock(&path)?;
        detach_stale(&path)?;
        check_empty(&lock, &path)?;
        Ok(Self { path, lock })
    }

    /// Checks that [`Self::claim`] would accept this path, and changes nothing.
    pub fn check_free(wanted: &Path) -> Result<(), MountError> {
        if wanted.parent().is_some_and(|parent| !parent.exists()) {
            return check_creatable(wanted);
        }
        let path = resolve(wanted)?;
        let entries = mountinfo::read().map_err(io_error("read /proc/self/mountinfo"))?;
        match mountinfo::top_mount_at(&entries, &path) {
            Some(top) if top.fs_type != FS_TYPE => {
                Err(MountError::Occupied { fs_type: top.fs_type.clone(), path })
            }
            None if path.symlink_metadata().is_err() => check_creatable(&path),
            _ => check_empty(&lock(&path)?, &path),
        }
    }

    /// The mount point that another process has claimed. `lock` is that process's descriptor.
    pub(crate) fn inherit(path: PathBuf, lock: OwnedFd) -> Self {
        Self { path, lock }
    }

    /// The absolute path, without symbolic links.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Identifies the directory in the mount's source. Only one node can claim the directory, so
    /// this id lets a node recognise the mounts of earlier nodes wherever they are.
    fn id(&self) -> Result<String, MountError> {
        let directory =
            rustix::fs::fstat(&self.lock).map_err(system_error(describe("stat", &self.path)))?;
        Ok(format!("{:x}.{:x}", directory.st_dev, directory.st_ino))
    }
}

/// The [`MountPoint::id`] of the directory for which a node created this mount.
pub(crate) fn mount_point_id(entry: &MountEntry) -> Option<&str> {
    entry.source.to_str()?.splitn(3, '-').nth(2).filter(|id| id.contains('.'))
}

impl AsFd for MountPoint {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.lock.as_fd()
    }
}

fn describe(doing: &str, path: &Path) -> String {
    format!("{doing} {}", path.display())
}

fn check_creatable(path: &Path) -> Result<(), MountError> {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    rustix::fs::access(existing, rustix::fs::Access::WRITE_OK)
        .map_err(system_error(describe("create", path)))
}

fn check_empty(directory: &OwnedFd, path: &Path) -> Result<(), MountError> {
    let files =
        rustix::fs::Dir::read_from(directory).map_err(system_error(describe("list", path)))?;
    let has_files = files.into_iter().any(|entry| {
        entry.is_ok_and(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."))
    });
    if has_files {
        return Err(MountError::NotEmpty { path: path.to_owned() });
    }
    Ok(())
}

/// Locks the directory at `path`, below all mounts. Creates it if it is missing.
fn lock(path: &Path) -> Result<OwnedFd, MountError> {
    let (Some(parent), Some(name)) = (path.parent(), last_name(path)) else {
        return Err(MountError::NotADirectory {
            path: path.to_owned(),
            what: "a path without a name",
        });
    };
    // In a copy of the parent's mount, nothing is mounted. So this never touches an old mount.
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let parent = rustix::mount::open_tree(rustix::fs::CWD, parent, flags)
        .map_err(system_error(describe("open", parent)))?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = || rustix::fs::openat(&parent, name, flags, Mode::empty());
    let directory = match open() {
        Err(Errno::NOENT) => {
            let mode = Mode::from_raw_mode(0o755);
            rustix::fs::mkdirat(&parent, name, mode)
                .map_err(system_error(describe("create", path)))?;
            let directory = open().map_err(system_error(describe("open", path)))?;
            // Processes of every user have to enter the directory. So set its mode independently of
            // the umask.
            rustix::fs::fchmod(&directory, mode).map_err(system_error(describe("create", path)))?;
            directory
        }
        Err(Errno::NOTDIR | Errno::LOOP) => {
            let link = rustix::fs::readlinkat(&parent, name, Vec::new()).is_ok();
            let what = if link { "a symbolic link" } else { "a file" };
            return Err(MountError::NotADirectory { path: path.to_owned(), what });
        }
        directory => directory.map_err(system_error(describe("open", path)))?,
    };

    match rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err(MountError::Served { path: path.to_owned() }),
        locked => locked.map(|()| directory).map_err(system_error(describe("lock", path))),
    }
}

/// A FUSE filesystem, with its connection to the kernel. It is not attached to a path yet.
#[derive(Debug)]
pub struct Superblock {
    device: OwnedFd,
    mount: OwnedFd,
    init: Vec<u8>,
}

impl Superblock {
    /// Opens `/dev/fuse`, makes the filesystem for this mount point, and reads the kernel's
    /// `FUSE_INIT` request. `label` is the SELinux context of its files.
    pub fn create(at: &MountPoint, label: Option<&str>) -> Result<Self, MountError> {
        let device: OwnedFd = File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .map_err(io_error("open /dev/fuse"))?
            .into();
        let context = rustix::mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)
            .map_err(system_error("open a FUSE filesystem context"))?;
        configure(&context, &device, &at.id()?, label)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY
            | MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        let mount = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
            .map_err(system_error("create the FUSE mount"))?;
        let init = read_init(&device)?;
        Ok(Self { device, mount, init })
    }

    /// The connection to the kernel. The process that reads from this descriptor serves the
    /// filesystem.
    pub fn device(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    /// The mount, before and after it is attached.
    pub fn mount(&self) -> BorrowedFd<'_> {
        self.mount.as_fd()
    }

    /// The bytes of the `FUSE_INIT` request, which the kernel sends only once.
    pub fn init(&self) -> &[u8] {
        &self.init
    }

    /// Attaches the filesystem read-only at a mount point, on top of what is mounted there.
    pub fn attach(self, at: &MountPoint) -> Result<AttachedMount, MountError> {
        let path = at.path.clone();
        let top = open_top(&path).map_err(system_error(describe("open", &path)))?;
        let flags =
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        rustix::mount::move_mount(&self.mount, "", &top, "", flags)
            .map_err(system_error(describe("mount on", &path)))?;
        let id = mountinfo::mount_id_of(&self.mount).map_err(io_error("read the mount id"))?;
        let connection = mountinfo::read()
            .map_err(io_error("read /proc/self/mountinfo"))?
            .iter()
            .find(|entry| entry.id == id)
            .map(|entry| entry.minor);
        Ok(AttachedMount { _device: self.device, mount: self.mount, path, connection })
    }
}

/// Opens the directory at `path`, or the root of what is mounted there. Nobody needs to serve it.
fn open_top(path: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty())
}

/// The mount that callers see. Dropping this value does not detach the mount. Use
/// [`AttachedMount::detach`].
#[derive(Debug)]
pub struct AttachedMount {
    /// When the last descriptor of the connection is closed, the mount is dead.
    _device: OwnedFd,
    mount: OwnedFd,
    path: PathBuf,
    connection: Option<u32>,
}

impl AttachedMount {
    /// The mount that another process has left. `device` is its connection to the kernel, with the
    /// number `connection`. `None` if no process can see this mount any more.
    pub(crate) fn inherit(device: OwnedFd, connection: u32) -> Result<Option<Self>, MountError> {
        let entries = mountinfo::read().map_err(io_error("read /proc/self/mountinfo"))?;
        let ours = |entry: &&MountEntry| {
            entry.fs_type == FS_TYPE
                && entry.minor == connection
                && entry.root == Path::new("/")
                && mountinfo::top_mount_at(&entries, &entry.mount_point) == Some(*entry)
        };
        let Some(entry) = entries.iter().find(ours) else { return Ok(None) };
        let path = entry.mount_point.clone();
        let mount = open_top(&path).map_err(system_error(describe("open", &path)))?;
        Ok(Some(Self { _device: device, mount, path, connection: Some(connection) }))
    }

    /// Checks that the machine's first process sees the mount.
    pub(crate) fn check_visible(&self) -> Result<(), MountError> {
        let table =
            std::fs::read("/proc/1/mountinfo").map_err(io_error("read /proc/1/mountinfo"))?;
        let ours =
            |entry: &MountEntry| entry.fs_type == FS_TYPE && Some(entry.minor) == self.connection;
        if mountinfo::parse(&table).iter().any(ours) {
            Ok(())
        } else {
            Err(MountError::Hidden { path: self.path.clone() })
        }
    }

    /// The path where the mount is attached.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn mount(&self) -> BorrowedFd<'_> {
        self.mount.as_fd()
    }

    /// The number of the connection in the kernel's FUSE control filesystem, if this number is
    /// known.
    pub fn connection(&self) -> Option<u32> {
        self.connection
    }

    /// Detaches this mount, even if it was moved to another path. Also detaches everything that is
    /// mounted on top of it. Processes that already use the mount can continue until they leave.
    pub fn detach(&self) -> Result<(), MountError> {
        let id = mountinfo::mount_id_of(&self.mount).map_err(io_error("read the mount id"))?;
        // Use the descriptor of the mount, not its path. In this way, only this mount and the
        // mounts on top of it can be detached. Each call detaches the top mount.
        let link = format!("/proc/self/fd/{}", self.mount.as_raw_fd());
        for _ in 0..MAX_STALE {
            let entries = mountinfo::read().map_err(io_error("read /proc/self/mountinfo"))?;
            if entries.iter().all(|entry| entry.id != id) {
                break;
            }
            match rustix::mount::unmount(&link, UnmountFlags::DETACH) {
                // EINVAL means that the mount is already detached.
                Ok(()) | Err(rustix::io::Errno::INVAL) => {}
                Err(error) => {
                    return Err(system_error(format!("unmount {}", self.path.display()))(error));
                }
            }
        }
        Ok(())
    }
}

/// The kernel's FUSE control filesystem, mounted for this process alone. Its usual path is
/// `/sys/fs/fuse/connections`, but some machines do not have it there.
#[derive(Debug)]
pub struct FuseControl {
    root: OwnedFd,
}

impl FuseControl {
    /// Mounts the control filesystem without attaching it to a path.
    pub fn open() -> io::Result<Self> {
        let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_create(&context)?;
        let attributes = MountAttrFlags::empty();
        let root = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        Ok(Self { root })
    }

    /// The number of requests that wait for an answer on this FUSE connection.
    pub fn waiting(&self, connection: u32) -> io::Result<u64> {
        let mut text = String::new();
        self.file(connection, "waiting", OFlags::RDONLY)?.read_to_string(&mut text)?;
        text.trim().parse().map_err(io::Error::other)
    }

    /// Aborts a FUSE connection. Callers that wait for an answer get an error. Nobody can use the
    /// connection any more.
    pub fn abort(&self, connection: u32) -> io::Result<()> {
        self.file(connection, "abort", OFlags::WRONLY)?.write_all(b"1")
    }

    fn file(&self, connection: u32, name: &str, flags: OFlags) -> io::Result<File> {
        let path = format!("{connection}/{name}");
        let flags = flags | OFlags::CLOEXEC;
        Ok(File::from(rustix::fs::openat(&self.root, path, flags, Mode::empty())?))
    }
}

fn configure(
    context: &OwnedFd,
    device: &OwnedFd,
    id: &str,
    label: Option<&str>,
) -> Result<(), MountError> {
    let device = device.as_raw_fd().to_string();
    // The source tells people, `keyhole dev` and later nodes who made the mount.
    let source = format!("keyhole-{}-{id}", std::process::id());
    let mut settings = vec![
        ("source", source.as_str()),
        ("subtype", "keyhole"),
        ("fd", device.as_str()),
        ("rootmode", "40000"),
        ("user_id", "0"),
        ("group_id", "0"),
    ];
    if let Some(label) = label {
        // Without `fscontext`, the filesystem would get the label of its files, which no policy can mount.
        settings.extend([("fscontext", "system_u:object_r:fusefs_t:s0"), ("context", label)]);
    }
    for (key, value) in settings {
        rustix::mount::fsconfig_set_string(context, key, value)
            .map_err(system_error(format!("set the mount option {key}={value}")))?;
    }
    for key in ["allow_other", "default_permissions"] {
        rustix::mount::fsconfig_set_flag(context, key)
            .map_err(system_error(format!("set the mount option {key}")))?;
    }
    rustix::mount::fsconfig_create(context).map_err(system_error("create the FUSE superblock"))
}

fn read_init(device: &OwnedFd) -> Result<Vec<u8>, MountError> {
    let timeout = Timespec { tv_sec: INIT_TIMEOUT.as_secs() as i64, tv_nsec: 0 };
    let mut ready = [PollFd::new(device, PollFlags::IN)];
    rustix::event::poll(&mut ready, Some(&timeout)).map_err(system_error("wait for FUSE_INIT"))?;
    if !ready.iter().any(|fd| fd.revents().contains(PollFlags::IN)) {
        return Err(MountError::NoInit);
    }
    // The kernel does not write into a buffer of less than 8 KiB (FUSE_MIN_READ_BUFFER).
    let mut buffer = vec![0_u8; 64 * 1024];
    let read = rustix::io::read(device, &mut buffer).map_err(system_error("read FUSE_INIT"))?;
    buffer.truncate(read);
    Ok(buffer)
}

/// Makes a path absolute, and creates the parent directory if it is missing. Symbolic links are
/// replaced by their targets, but the last component is never looked at. It may be a dead mount,
/// and the lookup could hang.
pub(crate) fn resolve(wanted: &Path) -> Result<PathBuf, MountError> {
    let doing = || format!("resolve {}", wanted.display());
    let absolute = std::path::absolute(wanted).map_err(io_error(doing()))?;
    let (Some(parent), Some(name)) = (absolute.parent(), last_name(&absolute)) else {
        return Err(MountError::NotADirectory { path: absolute, what: "a path without a name" });
    };
    refuse_inside(parent, wanted)?;
    if !parent.exists() {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(parent)
            .map_err(io_error(format!("create {}", parent.display())))?;
    }
    let parent = parent.canonicalize().map_err(io_error(doing()))?;
    refuse_inside(&parent, wanted)?;
    Ok(parent.join(name))
}

fn last_name(path: &Path) -> Option<&OsStr> {
    path.components().next_back().and_then(|last| match last {
        std::path::Component::Normal(name) => Some(name),
        _ => None,
    })
}

fn refuse_inside(directory: &Path, wanted: &Path) -> Result<(), MountError> {
    let entries = mountinfo::read().map_err(io_error("read /proc/self/mountinfo"))?;
    let outer = entries
        .into_iter()
        .find(|entry| entry.fs_type == FS_TYPE && directory.starts_with(&entry.mount_point));
    match outer {
        Some(entry) => {
            Err(MountError::Inside { path: wanted.to_owned(), outer: entry.mount_point })
        }
        None => Ok(()),
    }
}

/// The node's mount on this machine. Waits until the supervisor has attached it.
pub(crate) fn wait_until_attached(mount: &OwnedFd) -> io::Result<MountEntry> {
    let id = mountinfo::mount_id_of(mount)?;
    let changes = File::open("/proc/self/mountinfo")?;
    let deadline = Instant::now() + ATTACH_TIMEOUT;
    loop {
        if let Some(node_mount) = mountinfo::read()?.into_iter().find(|entry| entry.id == id) {
            return Ok(node_mount);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let remaining = Timespec { tv_sec: 0, tv_nsec: remaining.subsec_nanos().into() };
        // The kernel reports a change of the mounts as POLLPRI.
        let mut events = [PollFd::new(&changes, PollFlags::PRI)];
        if rustix::event::poll(&mut events, Some(&remaining))? == 0 {
            return Err(io::Error::other("the node's mount is not attached"));
        }
    }
}

/// Whether a mount of an earlier node is left: at the path where `mount` is or will be attached, or
/// in another namespace.
pub(crate) fn has_stale_mounts(mount: &OwnedFd, path: &Path) -> io::Result<bool> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Ok(false) };
    let path = dir.canonicalize()?.join(name);
    let node_mount = wait_until_attached(mount)?;
    let is_other = |entry: &MountEntry| {
        entry.fs_type == FS_TYPE
            && entry.minor != node_mount.minor
            && (entry.mount_point == path || mount_point_id(entry) == mount_point_id(&node_mount))
    };
    let others = mountinfo::other_namespaces();
    let others = others.iter().flat_map(|other| &other.mounts);
    Ok(mountinfo::read()?.iter().chain(others).any(is_other))
}

/// Detaches the mounts that a node left at `path`. This path must be absolute and without symbolic
/// links. It is an error if the node still runs, or if something else is mounted there.
pub fn remove_stale(path: &Path) -> Result<(), MountError> {
    let entries = mountinfo::read().map_err(io_error("read /proc/self/mountinfo"))?;
    if mountinfo::top_mount_at(&entries, path).is_none() {
        return Ok(());
    }
    let _lock = lock(path)?;
    detach_stale(path)
}

/// As [`remove_stale`], for the holder of the lock.
fn detach_stale(path: &Path) -> Result<(), MountError> {
    for _ in 0..MAX_STALE {
        let entries = mountinfo::read().map_err(io_error("read /proc/self/mountinfo"))?;
        let Some(top) = mountinfo::top_mount_at(&entries, path) else {
            return Ok(());
        };
        if top.fs_type != FS_TYPE {
            let fs_type = top.fs_type.clone();
            return Err(MountError::Occupied { path: path.to_owned(), fs_type });
        }
        rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            .map_err(system_error(describe("remove the stale mount on", path)))?;
    }
    Err(MountError::Occupied { path: path.to_owned(), fs_type: FS_TYPE.to_owned() })
}

#[cfg(test)]
mod tests;
