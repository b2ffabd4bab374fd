//! Finds the cgroup and the task of a caller. A caller is a thread that uses the mount. The
//! kernel's FUSE request has the id of this thread.
//!
//! Invariant: the answer is the cgroup of the thread that waits for our reply. When in doubt, the
//! answer is `None`, which means "deny". The invariant holds for LOOKUP, OPENDIR, OPEN and xattr
//! requests, because their caller cannot exit before we reply. Never use this module for READ
//! requests. The caller of a READ may already have exited, and another thread may have the same id
//! now.

mod process;

use std::cell::Cell;
use std::collections::HashMap;
use std::fs::File;
use std::hash::Hash;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use keyhole_domain::TaskId;
use keyhole_view::SharedMap;
use keyhole_view::cgroup::{CgroupId, nearest_task};
use parking_lot::Mutex;
use rustix::fs::AtFlags;
use rustix::process::{Pid, PidfdFlags};
use serde::{Deserialize, Serialize};

use crate::kernel::cgroups::{CgroupRoot, unified_path};
use crate::kernel::exhaustion::{
    leaves_spare_descriptors, ok_unless_exhausted, retry_if_exhausted,
};
use crate::kernel::processes;
use crate::kernel::sys;

pub use keyhole_view::readers::{Process, ProcessId};
pub use process::{inspect_process, program_of};

/// How many descriptors are cached for threads, and how many for cgroups. Each cache uses at most a
/// quarter of the open-file limit.
const MAX_CACHED_FDS: usize = 512;
/// How long the descriptors of exited threads and removed cgroups can stay open.
const CACHE_LIFETIME: Duration = Duration::from_mins(1);
const MAX_CACHED_LINEAGES: usize = 8192;
/// No `exec` can happen between two opens that are closer than this, so a loop of opens need not
/// reread the program's name.
const EXEC_DELAY: Duration = Duration::from_micros(100);
/// How long a process's ancestors are cached.
const PROCESS_CACHE_TIMEOUT: Duration = Duration::from_secs(1);

/// How the node finds the cgroup of a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IdentitySource {
    /// By `PIDFD_GET_INFO` if the kernel has it (6.13 or newer), otherwise by `/proc`.
    #[default]
    Auto,
    /// By `/proc/TID/cgroup`, on every kernel.
    Proc,
}

/// Finds the task of a caller. All threads that answer the kernel share this value.
#[derive(Debug)]
pub struct CallerResolver {
    root: Arc<CgroupRoot>,
    source: IdentitySource,
    cache: Mutex<Cache>,
    lineages: Mutex<BoundedMap<CgroupId, Arc<[CgroupId]>>>,
    registered: ArcSwap<SharedMap<CgroupId, TaskId>>,
}

/// Cached descriptors: opening a file again takes longer than reading it.
#[derive(Debug)]
struct Cache {
    /// For each thread, its pidfd or its file `/proc/TID/cgroup`. Both belong to this thread
    /// forever, even if another thread gets its id.
    threads: BoundedMap<u32, File>,
    /// For some of these threads, their process.
    processes: BoundedMap<u32, CachedProcess>,
    /// The directories of cgroups, by the content of `/proc/TID/cgroup`.
    directories: BoundedMap<Vec<u8>, (File, CgroupId)>,
}

#[derive(Debug)]
struct CachedProcess {
    process: Arc<Process>,
    read_at: Instant,
    /// The time of its last open.
    seen_at: Cell<Instant>,
}

impl CachedProcess {
    /// Notes an open at `now`, and checks that the process has not executed another program.
    fn revalidate(&self, now: Instant) -> bool {
        now - self.seen_at.replace(now) < EXEC_DELAY
            || processes::read_text(self.process.id.pid, "comm")
                .is_ok_and(|name| name.strip_suffix('\n') == Some(&self.process.program))
    }
}

impl Cache {
    fn new() -> Self {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let capacity = MAX_CACHED_FDS.min(limit / 4);
        Self {
            threads: BoundedMap::new(capacity),
            processes: BoundedMap::new(capacity),
            directories: BoundedMap::new(capacity),
        }
    }
}

impl CallerResolver {
    /// Chooses how to identify callers. The choice depends on `source` and on the kernel, and does
    /// not change later.
    pub fn new(root: Arc<CgroupRoot>, source: IdentitySource) -> Self {
        let source = if kernel_has_pidfd_info() { source } else { IdentitySource::Proc };
        Self {
            root,
            source,
            cache: Mutex::new(Cache::new()),
            lineages: Mutex::new(BoundedMap::new(MAX_CACHED_LINEAGES)),
            registered: ArcSwap::default(),
        }
    }

    /// How callers are identified on this kernel.
    pub fn source(&self) -> IdentitySource {
        self.source
    }

    /// The cgroup of the thread `tid`. `None` if the thread has exited, and when in doubt. The id 0
    /// also gives `None`. It stands for the kernel itself, or for a caller outside our pid
    /// namespace. It is an error if this process is out of memory.
    pub fn cgroup_of(&self, tid: u32) -> io::Result<Option<CgroupId>> {
        let Some(pid) = i32::try_from(tid).ok().and_then(Pid::from_raw) else { return Ok(None) };
        let find = |cache: &mut Cache| match self.source {
            IdentitySource::Auto => cgroup_by_pidfd(&mut cache.threads, tid, pid),
            IdentitySource::Proc => self.cgroup_by_proc(cache, tid),
        };
        let mut cache = self.cache.lock();
        let is_new = cache.threads.get(&tid).is_none();
        let found = ok_unless_exhausted(find(&mut cache));
        let is_near_limit = is_new && !cache.threads.get(&tid).is_none_or(leaves_spare_descriptors);
        if found.is_err() || is_near_limit {
            *cache = Cache::new();
        }
        drop(cache);
        found.or_else(|_| ok_unless_exhausted(retry_if_exhausted(|| find(&mut Cache::new()))))
    }

    /// Empties the cache at intervals, which costs a living thread one slower open.
    pub async fn expire_cache_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CACHE_LIFETIME).await;
            // The descriptors are closed after the lock is released.
            let _expired = std::mem::replace(&mut *self.cache.lock(), Cache::new());
        }
    }

    /// The cgroup and its ancestors, nearest first, without the root cgroup. The error is `ESTALE`
    /// if the cgroup is gone, unless an earlier call has remembered the answer. A remembered answer
    /// stays correct, because a cgroup cannot move. Also, the kernel uses no cgroup id twice before
    /// the next boot.
    pub fn lineage(&self, id: CgroupId) -> io::Result<Arc<[CgroupId]>> {
        if let Some(cached) = self.lineages.lock().get(&id) {
            return Ok(cached.clone());
        }
        let lineage = retry_if_exhausted(|| self.root.lineage(id))?;
        self.lineages.lock().insert(id, lineage.clone());
        Ok(lineage)
    }

    /// Sets which cgroups are tasks from now on.
    pub fn register(&self, tasks: SharedMap<CgroupId, TaskId>) {
        self.registered.store(Arc::new(tasks));
    }

    /// The task of the thread `tid`. If the thread's cgroup is not registered as a task, the answer
    /// is the task of the nearest registered ancestor. It is an error if this process is out of
    /// memory. Then the caller may well have a task.
    pub fn task_of(&self, tid: u32) -> io::Result<Option<TaskId>> {
        let Some(cgroup) = self.cgroup_of(tid)? else { return Ok(None) };
        let lineage = ok_unless_exhausted(self.lineage(cgroup))?;
        Ok(lineage.and_then(|lineage| nearest_task(&lineage, &self.registered.load())))
    }

    /// The process of the thread `tid`, which waits for our answer to its `open`. `None` if
    /// `/proc` does not show it.
    pub fn process_of(&self, tid: u32) -> Option<Arc<Process>> {
        let now = Instant::now();
        let pid = {
            let mut cache = self.cache.lock();
            if let Some(cached) = cache.processes.get(&tid)
                && now - cached.read_at < PROCESS_CACHE_TIMEOUT
                && cached.revalidate(now)
            {
                return Some(cached.process.clone());
            }
            cache.threads.get(&tid).and_then(|file| sys::pidfd_info(file).ok()).map(|info| info.pid)
        };
        let inspect = || inspect_process(pid.map_or_else(|| process::process_of_thread(tid), Ok)?);
        let process = Arc::new(retry_if_exhausted(inspect).ok()?);
        self.cache.lock().processes.insert(
            tid,
            CachedProcess { process: process.clone(), read_at: now, seen_at: Cell::new(now) },
        );
        Some(process)
    }

    /// The filesystem uid of the thread `tid`, which must be waiting for our reply.
    pub fn uid_of(&self, tid: u32) -> Option<u32> {
        let by_pidfd = || sys::pidfd_info(self.cache.lock().threads.get(&tid)?).ok();
        if self.source == IdentitySource::Auto
            && let Some(info) = by_pidfd()
        {
            return Some(info.uid);
        }
        let status = retry_if_exhausted(|| processes::read_text(tid, "status")).ok()?;
        let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        ids.split_ascii_whitespace().nth(3)?.parse().ok()
    }

    /// Finds the cgroup of a thread through `/proc`, which gives only the path of the cgroup.
    ///
    /// A path can lead to another cgroup later, but not while the first one exists. So first open
    /// the directory, then read the path, and then check that this directory still exists.
    fn cgroup_by_proc(&self, cache: &mut Cache, tid: u32) -> io::Result<CgroupId> {
        let mut table = match cache.threads.get(&tid).map(read_table) {
            Some(Ok(table)) => table,
            // The thread of this file has exited. Another thread may have the same id now.
            _ => {
                let file = processes::open(tid, "cgroup")?;
                let table = read_table(&file)?;
                cache.threads.insert(tid, file);
                table
            }
        };
        // The thread may move meanwhile.
        for _ in 0..3 {
            if let Some((directory, id)) = cache.directories.get(&table) {
                if rustix::fs::statat(directory, "cgroup.procs", AtFlags::empty()).is_ok() {
                    return Ok(*id);
                }
                cache.directories.remove(&table);
            }
            let path = unified_path(&table).ok_or(io::ErrorKind::NotFound)?;
            let directory = self.root.open_cgroup(&self.root.directory_of(&path))?;
            cache.directories.insert(table, directory);
            table = read_table(cache.threads.get(&tid).ok_or(io::ErrorKind::NotFound)?)?;
        }
        Err(io::ErrorKind::NotFound.into())
    }
}

/// The content of an open file `/proc/TID/cgroup`, which has the path of the thread's cgroup.
fn read_table(file: &File) -> io::Result<Vec<u8>> {
    let mut table = vec![0; 2048];
    loop {
        let read = file.read_at(&mut table, 0)?;
        // The kernel fills the buffer unless the content ends before.
        if read < table.len() {
            table.truncate(read);
            return Ok(table);
        }
        table.resize(2 * table.len(), 0);
    }
}

fn cgroup_by_pidfd(pidfds: &mut BoundedMap<u32, File>, tid: u32, pid: Pid) -> io::Result<CgroupId> {
    let gone = || io::Error::from(io::ErrorKind::NotFound);
    if let Some(pidfd) = pidfds.get(&tid) {
        match sys::pidfd_info(pidfd) {
            Ok(info) if info.tid == tid => return info.cgroup.map(CgroupId).ok_or_else(gone),
            // The thread of this pidfd has exited. Another thread may have the same id now.
            _ => pidfds.remove(&tid),
        }
    }
    let pidfd = open_thread(pid)?;
    let info = sys::pidfd_info(&pidfd)?;
    if info.tid != tid {
        return Err(gone());
    }
    pidfds.insert(tid, pidfd.into());
    info.cgroup.map(CgroupId).ok_or_else(gone)
}

fn open_thread(pid: Pid) -> io::Result<OwnedFd> {
    // `PIDFD_THREAD` has the same value as `O_EXCL`. With this flag, every thread can have a pidfd.
    // Without this flag, only the first thread of a process can have a pidfd.
    let thread = PidfdFlags::from_bits_retain(libc::O_EXCL.cast_unsigned());
    Ok(rustix::process::pidfd_open(pid, thread)?)
}

fn kernel_has_pidfd_info() -> bool {
    let pidfd = open_thread(rustix::thread::gettid());
    pidfd.and_then(sys::pidfd_info).is_ok_and(|info| info.cgroup.is_some())
}

/// A map of limited size. When `recent` is full, the entries in `older` are dropped. Then the
/// entries in `recent` become the older entries. An older entry that is used again goes back to
/// `recent`.
#[derive(Debug)]
struct BoundedMap<K, V> {
    recent: HashMap<K, V>,
    older: HashMap<K, V>,
    half: usize,
}

impl<K: Clone + Eq + Hash, V> BoundedMap<K, V> {
    fn new(capacity: usize) -> Self {
        Self { recent: HashMap::new(), older: HashMap::new(), half: capacity / 2 }
    }

    fn get(&mut self, key: &K) -> Option<&V> {
        if let Some(value) = self.older.remove(key) {
            self.insert(key.clone(), value);
        }
        self.recent.get(key)
    }

    fn insert(&mut self, key: K, value: V) {
        if self.recent.len() >= self.half {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(key, value);
    }

    fn remove(&mut self, key: &K) {
        self.recent.remove(key);
        self.older.remove(key);
    }
}

#[cfg(test)]
mod tests;
