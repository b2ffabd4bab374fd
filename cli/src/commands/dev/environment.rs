//! What `keyhole dev` uses on this machine: a directory in memory, a cgroup for its child processes,
//! and a mount.
//!
//! Each `keyhole dev` has a directory `<tmpfs>/keyhole-dev/N`, and locks this directory while it runs. If
//! a directory is not locked, its `keyhole dev` was killed. The next `keyhole dev` removes such a
//! directory. It also removes the cgroup and the mount that the record in the directory names.
//!
//! Invariant: nothing is removed that is still in use.
//!
//! - A locked directory stays.
//! - A mount stays if a running node serves it.
//! - A cgroup stays if its id differs from the id in the record. It is then a new cgroup with the
//!   same path.
//!
//! No path below a mount is looked up, because the lookup could block.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keyhole_client::atomic_file;
use keyhole_node_fs::kernel::cgroups::{
    CgroupId, CgroupRoot, kill_processes, remove_with_children,
};
use keyhole_node_fs::kernel::mount::{MountError, remove_stale};
use keyhole_node_fs::kernel::mountinfo;
use keyhole_terminal::failure::Failure;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{FlockOperation, OFlags, flock};
use serde::{Deserialize, Serialize};

/// How long killed processes may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time until processes that have survived are killed again.
const KILL_INTERVAL: Duration = Duration::from_secs(1);
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
const MAX_INSTANCES: u32 = 10_000;
/// Where tasks find their secrets in production.
const STANDARD_MOUNT: &str = "/run/secrets";
/// This file in the shared directory records that an instance has created [`STANDARD_MOUNT`].
const STANDARD_MOUNT_MARKER: &str = "created-mount-point";

fn io_failure(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    let context = format!("cannot {action} {}", path.display());
    move |error| Failure::new(format!("{context}: {error}"))
}

/// The shared directory `keyhole-dev`, with one subdirectory for each instance. It is locked while
/// this value exists, so that no other instance adds or removes subdirectories.
struct BaseDir {
    path: PathBuf,
    _lock: File,
}

impl BaseDir {
    /// Uses a directory on a tmpfs, so that nothing of `keyhole dev` is written to a disk.
    fn lock_default() -> Result<Self, Failure> {
        let parent = ["/run", "/dev/shm"].into_iter().find(|path| is_tmpfs(path)).ok_or_else(|| {
            Failure::new(
                "'keyhole dev' keeps its data in memory, but neither /run nor /dev/shm is a tmpfs: run \"mount -t \
                 tmpfs none /dev/shm\"",
            )
        })?;
        Self::lock(Path::new(parent).join("keyhole-dev"))
    }

    fn lock(path: PathBuf) -> Result<Self, Failure> {
        loop {
            match make_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => created.map_err(io_failure("create the directory", &path))?,
            }
            let lock = match open_dir(&path) {
                // Another instance has just removed the shared directory, so create it again.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(io_failure("open the directory", &path))?,
            };
            let metadata = lock.metadata().map_err(io_failure("read the metadata of", &path))?;
            if metadata.uid() != rustix::process::geteuid().as_raw() {
                return Err(Failure::new(format!(
                    "{} does not belong to root, because another user created it; remove it",
                    path.display()
                )));
            }
            flock(&lock, FlockOperation::LockExclusive)
                .map_err(|error| io_failure("lock", &path)(error.into()))?;
            if fs::symlink_metadata(&path).is_ok_and(|current| is_same_inode(&current, &metadata)) {
                return Ok(Self { path, _lock: lock });
            }
        }
    }

    /// Removes what killed `keyhole dev` processes left behind. Returns the errors.
    fn sweep(&self) -> Result<Vec<Failure>, Failure> {
        let mut failures = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(io_failure("list", &self.path))?.flatten() {
            let Ok(lock) = open_dir(&entry.path()) else { continue };
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
                continue;
            }
            let stale =
                Claim { record: Record::read(&entry.path()), dir: entry.path(), _lock: lock };
            if let Err(failure) = stale.release_resources().and_then(|()| stale.remove_dir()) {
                failures.push(Failure::new(format!(
                    "cannot clean up after a killed 'keyhole dev': {failure}"
                )));
            }
        }
        Ok(failures)
    }

    /// Creates [`STANDARD_MOUNT`] if it is missing. All instances mount on this one directory, each
    /// in its own namespace.
    fn create_standard_mount_point(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o755).create(STANDARD_MOUNT) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.and_then(|()| fs::write(self.path.join(STANDARD_MOUNT_MARKER), "")),
        }
    }

    /// Removes what the instances share, unless one is left. Removing a mount point earlier would
    /// detach its mounts in all namespaces.
    fn remove_if_unused(self) {
        let mut entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        if entries.all(|entry| entry.file_name() == STANDARD_MOUNT_MARKER)
            && fs::remove_file(self.path.join(STANDARD_MOUNT_MARKER)).is_ok()
        {
            // This fails, as it should, if a node has mounted there since.
            let _ = fs::remove_dir(STANDARD_MOUNT);
        }
        let _ = fs::remove_dir(&self.path);
    }

    /// Creates a directory and a cgroup with the first number that is free for both.
    fn claim(&self, cgroups: &CgroupRoot) -> Result<Claim, Failure> {
        for number in 1..MAX_INSTANCES {
            let dir = self.path.join(number.to_string());
            match make_dir(&dir) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                made => made.map_err(io_failure("create the directory", &dir))?,
            }
            let lock = open_dir(&dir).map_err(io_failure("open the directory", &dir))?;
            flock(&lock, FlockOperation::NonBlockingLockExclusive)
                .map_err(|error| io_failure("lock", &dir)(error.into()))?;
            let mut claim = Claim { dir, record: Record::default(), _lock: lock };
            let cgroup = cgroups.path().join(format!("keyhole-dev-{number}"));
            match fs::create_dir(&cgroup) {
                Ok(()) => {
                    let id = cgroups.id_of(&cgroup).map_err(Failure::new)?;
                    claim.record.cgroup = Some((cgroup, id.0));
                    claim.save_record()?;
                    return Ok(claim);
                }
                // A `keyhole dev` in a container uses this number. The container shares the cgroups
                // of this machine, but not the common directory. Try the next number.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => claim.remove_dir()?,
                Err(error) => {
                    claim.remove_dir()?;
                    return Err(io_failure("create the cgroup", &cgroup)(error));
                }
            }
        }
        Err(Failure::new(format!(
            "too many 'keyhole dev' processes use {}: stop some of them",
            self.path.display()
        )))
    }
}

/// What has to be removed if this process is killed.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    /// The cgroup's path and id.
    cgroup: Option<(PathBuf, u64)>,
    /// The mount point of the node.
    mount: Option<PathBuf>,
    /// Directories that were created for the mount point, the deepest first.
    made: Vec<PathBuf>,
}

impl Record {
    const FILE: &str = "record.json";

    /// Reads the record. The result is empty if the record is missing or cannot be read.
    fn read(dir: &Path) -> Self {
        let text = fs::read(dir.join(Self::FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }
}

/// A locked directory and its record.
struct Claim {
    dir: PathBuf,
    record: Record,
    _lock: File,
}

impl Claim {
    /// Replaces the record atomically, because this process may be killed at any time.
    fn save_record(&self) -> Result<(), Failure> {
        let path = self.dir.join(Record::FILE);
        let text = serde_json::to_vec(&self.record)
            .map_err(|error| Failure::new(format!("--mount: the path is unusable: {error}")))?;
        atomic_file::replace(&path, &text, 0o644).map_err(io_failure("write", &path))
    }

    /// Kills the processes in the cgroup. Removes the cgroup, the mount, and the directories that were
    /// created for the mount point. The locked directory itself stays.
    fn release_resources(&self) -> Result<(), Failure> {
        if let Some((path, id)) = &self.record.cgroup {
            let root = CgroupRoot::find().map_err(Failure::new)?;
            if root.id_of(path).is_ok_and(|current| current == CgroupId(*id)) {
                destroy_cgroup(path)
                    .map_err(io_failure("kill the processes in the cgroup", path))?;
            }
        }
        if let Some(mount) = &self.record.mount {
            match remove_stale(mount) {
                // A mount that is in use stays.
                Ok(()) | Err(MountError::Served { .. }) => {}
                Err(error) => return Err(Failure::new(error)),
            }
        }
        for dir in &self.record.made {
            // Ignore an error. A directory that is in use or has other files in it stays.
            let _ = fs::remove_dir(dir);
        }
        Ok(())
    }

    fn remove_dir(&self) -> Result<(), Failure> {
        let mounts = mountinfo::read().map_err(io_failure("look for mounts in", &self.dir))?;
        if let Some(inside) = mounts.iter().find(|mount| mount.mount_point.starts_with(&self.dir)) {
            let at = inside.mount_point.display();
            return Err(Failure::new(format!("{at} is still mounted: unmount it")));
        }
        fs::remove_dir_all(&self.dir).map_err(io_failure("remove", &self.dir))
    }
}

/// Kills all processes in the cgroup, waits until they are gone, and removes the cgroup.
fn destroy_cgroup(path: &Path) -> io::Result<()> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        kill_processes(path)?;
        match wait_until_empty(path, deadline.min(Instant::now() + KILL_INTERVAL)) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut && Instant::now() < deadline => {
                continue;
            }
            empty => empty?,
        }
        match remove_with_children(path) {
            Ok(()) => return Ok(()),
            // A process has entered the cgroup after the others were killed, so try again.
            Err(_) if Instant::now() < deadline => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
}

fn wait_until_empty(path: &Path, deadline: Instant) -> io::Result<()> {
    let events = File::open(path.join("cgroup.events"))?;
    loop {
        let mut text = [0; 256];
        let length = events.read_at(&mut text, 0)?;
        if String::from_utf8_lossy(&text[..length]).contains("populated 0") {
            return Ok(());
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "some processes did not exit"));
        }
        let left =
            Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() };
        rustix::event::poll(&mut [PollFd::new(&events, PollFlags::PRI)], Some(&left))?;
    }
}

/// Creates a directory that only root can list. Everyone can traverse it, because the mount is
/// below it and tasks may run as any user.
fn make_dir(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o711))
}

fn open_dir(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW;
    OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(path)
}

fn is_tmpfs(path: &str) -> bool {
    rustix::fs::statfs(path).is_ok_and(|fs| fs.f_type == TMPFS_MAGIC)
}

fn is_same_inode(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// The directory, cgroup and mount of this `keyhole dev`.
pub(super) struct DevEnvironment {
    claim: Claim,
    cgroup: PathBuf,
    mount: PathBuf,
    /// Where the task sees its files besides `mount`.
    bind_at: Option<&'static str>,
}

impl DevEnvironment {
    /// Cleans up after killed instances, then creates this instance's directory and cgroup. Also
    /// returns the errors that are not fatal.
    pub(super) fn create(mount: Option<&Path>) -> Result<(Self, Vec<Failure>), Failure> {
        let cgroups = CgroupRoot::find().map_err(Failure::new)?;
        let base = BaseDir::lock_default()?;
        let mut warnings = base.sweep()?;
        let claim = base.claim(&cgroups)?;
        let mut bind_at = None;
        if mount.is_none() {
            match base.create_standard_mount_point() {
                Ok(()) => bind_at = Some(STANDARD_MOUNT),
                Err(error) => warnings.push(Failure::new(format!(
                    "cannot create {STANDARD_MOUNT}: {error}; the secrets are in $KEYHOLE_SECRETS"
                ))),
            }
        }
        drop(base);
        let cgroup = claim.record.cgroup.as_ref().map(|(path, _)| path.clone());
        let mut env = Self {
            mount: claim.dir.join("secrets"),
            cgroup: cgroup.unwrap_or_default(),
            claim,
            bind_at,
        };
        match env.populate(mount) {
            Ok(()) => Ok((env, warnings)),
            Err(failure) => env.remove().and(Err(failure)),
        }
    }

    fn populate(&mut self, mount: Option<&Path>) -> Result<(), Failure> {
        for cgroup in [self.daemons_cgroup(), self.tasks_cgroup()] {
            fs::create_dir(&cgroup).map_err(io_failure("create the cgroup", &cgroup))?;
        }
        let private = self.claim.dir.join("private");
        DirBuilder::new()
            .mode(0o700)
            .create(&private)
            .map_err(io_failure("create the directory", &private))?;
        if let Some(mount) = mount {
            self.prepare_mount_point(mount)?;
        }
        self.claim.record.mount = Some(self.mount.clone());
        self.claim.save_record()
    }

    /// Creates the parents of the mount point; the node creates the mount point itself. Resolves
    /// symlinks, because mountinfo shows canonical paths.
    fn prepare_mount_point(&mut self, requested: &Path) -> Result<(), Failure> {
        let path =
            std::path::absolute(requested).map_err(io_failure("resolve --mount", requested))?;
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(Failure::usage(format!(
                "--mount {}: the path must end in a directory name",
                requested.display()
            )));
        };
        let mounts = mountinfo::read().map_err(io_failure("look for mounts at", &path))?;
        let exists = |path: &&Path| {
            mounts.iter().any(|mount| mount.mount_point == **path)
                || fs::symlink_metadata(path).is_ok()
        };
        self.claim.record.made =
            path.ancestors().take_while(|path| !exists(path)).map(Path::to_owned).collect();
        self.claim.save_record()?;
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(parent)
            .map_err(io_failure("create the directory", parent))?;
        let parent = parent.canonicalize().map_err(io_failure("resolve --mount", parent))?;
        self.mount = parent.join(name);
        Ok(())
    }

    /// The directory where tasks find their secrets.
    pub(super) fn mount(&self) -> &Path {
        &self.mount
    }

    /// Where the shell or the command also finds its secrets, unless `--mount` was given.
    pub(super) fn bind_at(&self) -> Option<&'static str> {
        self.bind_at
    }

    /// The path of a file that only root can reach.
    pub(super) fn private_path(&self, name: &str) -> PathBuf {
        self.claim.dir.join("private").join(name)
    }

    pub(super) fn manager_socket(&self) -> PathBuf {
        self.claim.dir.join("manager.sock")
    }

    pub(super) fn node_socket(&self) -> PathBuf {
        self.claim.dir.join("node.sock")
    }

    /// The cgroup of the manager and the node.
    pub(super) fn daemons_cgroup(&self) -> PathBuf {
        self.cgroup.join("parts")
    }

    /// The parent of the tasks' cgroups.
    pub(super) fn tasks_cgroup(&self) -> PathBuf {
        self.cgroup.join("tasks")
    }

    /// The environment variables with which a command finds this manager, this node and the
    /// secrets.
    pub(super) fn variables(&self) -> [(&'static str, String); 3] {
        [
            ("KEYHOLE_HOST", format!("unix://{}", self.manager_socket().display())),
            ("KEYHOLE_NODE_SOCKET", self.node_socket().display().to_string()),
            ("KEYHOLE_SECRETS", self.mount.display().to_string()),
        ]
    }

    pub(super) fn kill_tasks(&self) {
        // An error means that the cgroup no longer exists.
        let _ = kill_processes(&self.tasks_cgroup());
    }

    /// Removes everything that belongs to this `keyhole dev`. If no other `keyhole dev` runs, the
    /// common directory is removed too.
    pub(super) fn remove(self) -> Result<(), Failure> {
        self.claim.release_resources()?;
        let base = BaseDir::lock_default()?;
        self.claim.remove_dir()?;
        base.remove_if_unused();
        Ok(())
    }
}
