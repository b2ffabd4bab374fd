//! The mounter: a child process of the worker. It mounts the tasks' own directories, and renames
//! files in them after a rotation.
//!
//! Both need paths in the FUSE filesystem, and the worker would deadlock if it used one. So the
//! mounter does this, in [`process`]. This file is the worker's side: it starts the mounter, sends
//! it requests, and answers its lookups.
//!
//! The mounter starts when a task first needs a directory of its own, and has four jobs:
//!
//! - It mounts a task's directory in the task's mount namespace, on top of the node's mount. In the
//!   root of the filesystem, this directory has the name `.keyhole.ID`, which only the mounter and
//!   the task can look up.
//! - After a rotation, it renames the new file from a hidden name to that of the old file. The
//!   kernel then knows the new file, and notifies inotify watchers. The renames are done before a
//!   manager learns that the rotation has arrived. Without them,
//!   [`stale_opens`](super::stale_opens) still keeps a task from opening the old file.
//! - It replaces the dead mounts of earlier nodes, which it knows by their source.
//! - It looks up the directory of an ended task, so that the kernel forgets all names in it.
//!
//! Invariant: if the mounter dies or hangs, running tasks miss only the events for watchers. A change
//! and the start of a container wait for a limited time.

mod holders;
mod inner_mounts;
pub mod process;
mod repair;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use keyhole_domain::TaskId;
use keyhole_view::{
    Attr, Denial, INFINITE_TTL, Ino, LookupEntry, NameMove, RESERVED_NAME_PREFIX, View,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use holders::holders;

use crate::kernel::clock::now;
use crate::kernel::mount::{self, FS_TYPE};
use crate::memory::registry::{LiveTasks, Task};
use crate::{kernel::mountinfo, kernel::sys};

/// How long the mounter may be silent. During a long request, it sends heartbeats.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A new mounter may be this slow if a task's start depends on it. Engines wait two minutes for a volume.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds the command that starts the mounter: `keyhole node mounter`. This command must call
/// [`process::run`].
pub type MounterCommand = Box<dyn Fn() -> Command + Send + Sync>;

/// A request to the mounter, which replies with one [`Outcome`] for each operation in it.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Mounts the task directory with this name over the node's mount, in the mount namespace of
    /// this process.
    Mount { directory: String, pid: u32 },
    /// Unmounts it there.
    Unmount { directory: String, pid: u32 },
    /// Mounts the task directory with this name at a path on the machine.
    Publish { directory: String, at: PathBuf },
    /// Mounts the filesystem in place of the dead ones of earlier nodes, wherever they are. `tasks`
    /// has the directories of all live tasks. If the task is a volume, it also has the path on the
    /// machine.
    Repair { tasks: BTreeMap<String, Option<PathBuf>>, has_files: bool },
    /// Removes what is mounted there, and the directory.
    Withdraw { at: PathBuf },
    /// Makes the kernel forget all names in the directory of an ended task.
    Forget { directory: String },
    /// Changes names in task directories.
    Rename(Vec<Rename>),
}

/// A change of one name. All paths begin in the root of the filesystem.
#[derive(Debug, Serialize, Deserialize)]
enum Rename {
    /// A file gets this name, which another file may have had.
    File { from: PathBuf, to: PathBuf },
    /// The name of a file is removed.
    NoFile(PathBuf),
    /// The name of an empty directory is removed.
    NoDirectory(PathBuf),
    /// A new file keeps its name, and watchers are told that it was modified.
    Touch(PathBuf),
}

/// The error message, or `None` on success.
type Outcome = Option<String>;

/// The worker's handle to the mounter, which is started by the first request.
pub struct Mounter {
    command: MounterCommand,
    mount: OwnedFd,
    running: Mutex<Option<MounterProcess>>,
    /// The process id of the mounter, or 0.
    pid: AtomicU32,
    renaming: ArcSwapOption<Batch>,
    /// The directories that the kernel has to forget, and has not asked for yet.
    forgetting: Mutex<BTreeSet<String>>,
}

#[derive(Debug)]
struct MounterProcess {
    child: Child,
    socket: BufReader<UnixStream>,
}

/// The names that the mounter is changing now. Until a name has changed, the kernel must find the
/// old file there, or it would not notify the old file's watchers. The kernel finds the new file
/// under a hidden name.
#[derive(Debug)]
struct Batch {
    hidden: String,
    moves: Vec<NameMove>,
    by_name: HashMap<(Ino, Box<str>), usize>,
}

impl Batch {
    fn new(moves: Vec<NameMove>) -> Self {
        let by_name = moves
            .iter()
            .enumerate()
            .map(|(index, change)| ((change.directory, change.name().into()), index))
            .collect();
        // A name that was used before could still lead to an older file.
        Self { hidden: format!("{RESERVED_NAME_PREFIX}{}.", now().0), moves, by_name }
    }

    fn hidden(&self, directory: Ino, name: &str) -> Option<&NameMove> {
        let index: usize = name.strip_prefix(&self.hidden)?.parse().ok()?;
        self.moves.get(index).filter(|change| change.directory == directory)
    }

    fn named(&self, directory: Ino, name: &str) -> Option<&NameMove> {
        self.moves.get(*self.by_name.get(&(directory, name.into()))?)
    }

    /// Some watchers wait only for a modification. They get one in each directory, as in Kubernetes,
    /// and only when all names have changed.
    fn renames(&self) -> Vec<Rename> {
        let new_files = self.moves.iter().filter(|change| change.new.is_some());
        let last_in_directory: BTreeMap<Ino, &NameMove> =
            new_files.map(|change| (change.directory, change)).collect();
        let touches = last_in_directory.into_values().map(|change| Rename::Touch(path_of(change)));
        let renames = self.moves.iter().enumerate();
        renames.map(|(index, change)| self.rename(index, change)).chain(touches).collect()
    }

    fn rename(&self, index: usize, change: &NameMove) -> Rename {
        let to = path_of(change);
        match change.new {
            Some(_) => {
                Rename::File { from: to.with_file_name(format!("{}{index}", self.hidden)), to }
            }
            None if change.was_directory => Rename::NoDirectory(to),
            None => Rename::NoFile(to),
        }
    }
}

fn path_of(change: &NameMove) -> PathBuf {
    Path::new(&directory_name(change.task)).join(&*change.path)
}

/// The hidden name of a task's own directory in the root of the filesystem.
pub(crate) fn directory_name(task: TaskId) -> String {
    format!("{RESERVED_NAME_PREFIX}{task}")
}

impl Mounter {
    /// `mount` is the node's mount, which the supervisor attaches.
    pub fn new(command: MounterCommand, mount: OwnedFd) -> Arc<Self> {
        Arc::new(Self {
            command,
            mount,
            running: Mutex::default(),
            pid: AtomicU32::new(0),
            renaming: ArcSwapOption::empty(),
            forgetting: Mutex::default(),
        })
    }

    /// Mounts a task's own directory over the node's mount, in the mount namespace of a process.
    pub fn mount(&self, task: TaskId, pid: u32) -> io::Result<()> {
        self.send_one(&Request::Mount { directory: directory_name(task), pid })
    }

    /// Whether containers may still have the mount that an earlier node had at this path.
    pub fn has_stale_mounts(&self, at: &Path) -> bool {
        mount::has_stale_mounts(&self.mount, at).unwrap_or(true)
    }

    /// Mounts the filesystem again wherever containers and tasks have the dead one of an earlier
    /// node. Until the tasks have their files, it fails where a mount inside a volume would be
    /// lost.
    pub fn repair(&self, tasks: &LiveTasks, has_files: bool) -> io::Result<()> {
        let tasks = tasks
            .values()
            .map(|task| (directory_name(task.id), task.volume().map(Path::to_owned)))
            .collect();
        self.send_one(&Request::Repair { tasks, has_files })
    }

    /// Removes the mounts of nodes from a path, and then the empty directory.
    pub fn withdraw(&self, at: PathBuf) -> io::Result<()> {
        self.send_one(&Request::Withdraw { at })
    }

    /// Mounts the directory of a volume at its path, where the container engine finds it.
    pub fn publish(&self, task: TaskId, at: PathBuf) -> io::Result<()> {
        self.send_one(&Request::Publish { directory: directory_name(task), at })
    }

    /// Makes the kernel forget the names in the directory of an ended task. Otherwise the kernel
    /// and this worker would remember each file of each ended task until the machine is short of
    /// memory.
    pub(crate) fn forget(&self, task: TaskId) {
        let directory = directory_name(task);
        self.forgetting.lock().insert(directory.clone());
        if let Err(error) = self.send_one(&Request::Forget { directory: directory.clone() }) {
            tracing::warn!(
                %task, %error,
                "cannot drop a stopped task's files from the kernel's cache"
            );
        }
        self.forgetting.lock().remove(&directory);
    }

    /// Sends a no-op request to the filesystem, and waits for the reply.
    pub(crate) fn ping(&self) -> io::Result<()> {
        // There is no such directory.
        self.send_one(&Request::Forget { directory: RESERVED_NAME_PREFIX.to_owned() })
    }

    /// Unmounts a task's own directory wherever a process of the task has it, or at a volume's
    /// path.
    pub fn unmount(&self, task: &Task) {
        if let Some(at) = task.volume() {
            if let Err(error) = self.withdraw(at.to_owned()) {
                tracing::warn!(task = %task.id, %error, "cannot unmount the volume");
            }
            return;
        }
        for pid in holders(task) {
            let directory = directory_name(task.id);
            if let Err(error) = self.send_one(&Request::Unmount { directory, pid }) {
                tracing::warn!(task = %task.id, %error, "cannot unmount the task's directory");
            }
        }
    }

    /// Changes names in task directories, so that the kernel knows the new files and notifies
    /// watchers. If this fails, the tasks still get the new files, through
    /// [`StaleOpens`](crate::serve::stale_opens::StaleOpens).
    pub(crate) fn rename(&self, moves: Vec<NameMove>) {
        // A file may get the name of a directory, which has to go first.
        let (gone, new): (Vec<NameMove>, Vec<NameMove>) =
            moves.into_iter().partition(|change| change.new.is_none());
        for moves in [gone, new] {
            if !moves.is_empty() {
                self.rename_all(moves);
            }
        }
    }

    fn rename_all(&self, moves: Vec<NameMove>) {
        let batch = Arc::new(Batch::new(moves));
        self.renaming.store(Some(batch.clone()));
        let outcomes = self.send(&Request::Rename(batch.renames()));
        self.renaming.store(None);
        match outcomes {
            Ok(outcomes) => {
                for (change, error) in batch.moves.iter().zip(outcomes) {
                    if let Some(error) = error {
                        tracing::warn!(
                            task = %change.task, path = %change.path, error,
                            "cannot notify file watchers of a change"
                        );
                    }
                }
            }
            Err(error) => tracing::warn!(
                %error,
                "cannot notify file watchers of a change to several files"
            ),
        }
    }

    fn send_one(&self, request: &Request) -> io::Result<()> {
        match self.send(request)?.into_iter().next() {
            Some(None) => Ok(()),
            Some(Some(error)) => Err(io::Error::other(error)),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn send(&self, request: &Request) -> io::Result<Vec<Outcome>> {
        let mut running = self.running.lock();
        if let Some(mut mounter) = running.take() {
            match mounter.round_trip(request) {
                Ok(outcomes) => {
                    *running = Some(mounter);
                    return Ok(outcomes);
                }
                // It has died, or it hangs. Try again with another.
                Err(_) => self.kill_and_reap(mounter),
            }
        }
        let mut mounter = self.start()?;
        // Only watchers miss a late rename, so a rotation never waits long.
        if matches!(request, Request::Publish { .. } | Request::Withdraw { .. }) {
            mounter.socket.get_ref().set_read_timeout(Some(START_TIMEOUT))?;
        }
        match mounter.round_trip(request) {
            Ok(outcomes) => {
                mounter.socket.get_ref().set_read_timeout(Some(SILENCE_TIMEOUT))?;
                *running = Some(mounter);
                Ok(outcomes)
            }
            Err(error) => {
                self.kill_and_reap(mounter);
                Err(match error.kind() {
                    io::ErrorKind::WouldBlock => {
                        io::Error::other("the mounter did not answer in time")
                    }
                    _ => error,
                })
            }
        }
    }

    /// Kills a mounter. It may hang in the kernel until this worker answers it, so it is reaped in
    /// the background.
    fn kill_and_reap(&self, MounterProcess { mut child, .. }: MounterProcess) {
        self.pid.store(0, Ordering::Relaxed);
        let _dead = child.kill();
        if let Err(error) =
            std::thread::Builder::new().name("reaper".to_owned()).spawn(move || child.wait())
        {
            tracing::warn!(
                %error,
                "cannot start a thread to reap a child process, which will remain a zombie"
            );
        }
    }

    fn start(&self) -> io::Result<MounterProcess> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(SILENCE_TIMEOUT))?;
        ours.set_write_timeout(Some(SILENCE_TIMEOUT))?;
        let child = (self.command)()
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::from(self.mount.try_clone()?))
            .spawn()?;
        self.pid.store(child.id(), Ordering::Relaxed);
        Ok(MounterProcess { child, socket: BufReader::new(ours) })
    }

    /// Whether a request to the filesystem comes from the mounter.
    pub(crate) fn is_caller(&self, tid: u32) -> bool {
        tid != 0 && tid == self.pid.load(Ordering::Relaxed)
    }

    /// Answers a LOOKUP of the mounter.
    pub(crate) fn lookup(
        &self,
        view: &View,
        directory: Ino,
        name: &[u8],
    ) -> Result<LookupEntry, Denial> {
        let batch = self.renaming.load();
        let text = std::str::from_utf8(name).ok();
        if let (Some(batch), Some(name)) = (&*batch, text) {
            let entry_for = |ino: Option<Ino>, name_ttl| -> Result<LookupEntry, Denial> {
                let attr: Attr = view.attr(ino.ok_or(Denial::NoEntry)?)?;
                Ok(LookupEntry { attr, name_ttl })
            };
            if let Some(change) = batch.hidden(directory, name) {
                return entry_for(change.new, INFINITE_TTL);
            }
            if let Some(change) = batch.named(directory, name) {
                // Only the mounter may get this answer: a task may have read the new file already.
                // If the kernel never looked up the old file, it may be gone already.
                return entry_for(change.old, Duration::ZERO).map_err(|_gone| Denial::NoEntry);
            }
        }
        // The kernel asks twice for the directory of an ended task. First it checks the name that
        // it knows, and Linux 7.3 keeps this name after an error such as EACCES. Then it looks the
        // name up again, and after ENOENT it would remember that the task has no directory.
        let take_first_lookup = || text.is_some_and(|name| self.forgetting.lock().remove(name));
        view.lookup_for_mounter(directory, name).map_err(|denied| match denied {
            Denial::NoEntry if directory == Ino::ROOT && !take_first_lookup() => Denial::WrongTask,
            denied => denied,
        })
    }

    /// Whether the mounter was asked for this rename. Without `from`, the name is being removed.
    pub(crate) fn may_rename(&self, directory: Ino, from: Option<&str>, to: &str) -> bool {
        let batch = self.renaming.load();
        let Some(batch) = &*batch else { return false };
        let target = batch.named(directory, to);
        match from {
            Some(from) => target.is_some() && target == batch.hidden(directory, from),
            None => target.is_some_and(|change| change.new.is_none()),
        }
    }
}

impl std::fmt::Debug for Mounter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mounter").field("pid", &self.pid).finish_non_exhaustive()
    }
}

impl MounterProcess {
    fn round_trip(&mut self, request: &Request) -> io::Result<Vec<Outcome>> {
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        self.socket.get_mut().write_all(&line)?;
        let mut answer = String::new();
        // An empty line is a heartbeat.
        while answer.trim_start().is_empty() {
            if self.socket.read_line(&mut answer)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(serde_json::from_str(&answer)?)
    }
}

/// Gives this process a mount namespace of its own, if a task directory can be mounted there
/// without any other difference. Returns whether it did. `mount` is the mount point of the node.
///
/// All other mounts must stay shared with the host. So `/` has to be shared, as systemd makes it.
/// Also, the node's mount has to be visible, because only what is mounted on top of it can be
/// hidden from the host.
pub fn try_unshare_mounts(mount: &Path) -> io::Result<bool> {
    let (Some(dir), Some(name)) = (mount.parent(), mount.file_name()) else { return Ok(false) };
    let mount = dir.canonicalize()?.join(name);
    let entries = mountinfo::read()?;
    let top = |path: &Path| mountinfo::top_mount_at(&entries, path);
    let possible = top(Path::new("/")).is_some_and(|root| root.shared.is_some())
        && top(&mount).is_some_and(|entry| entry.fs_type == FS_TYPE);
    if possible {
        sys::unshare_mounts()?;
    }
    Ok(possible)
}
