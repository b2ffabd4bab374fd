//! Notices that a task's cgroup has become empty or was removed (`cgroup.events`, cgroups(7)).
//!
//! A new cgroup is empty, but its task has not ended. A task ends when the last process has left
//! its cgroup, or when the cgroup is removed. A task also ends if no process enters its cgroup in
//! time.
//!
//! One inotify descriptor watches all cgroups. The kernel reports each change of a file
//! `cgroup.events` as a change of this file, and the removal of a cgroup as a deletion in its
//! parent.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyhole_view::cgroup::CgroupId;
use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;

use super::{CgroupError, CgroupRoot};

/// How long a new cgroup may stay empty before its task ends.
const UNPOPULATED_TIMEOUT: Duration = Duration::from_secs(30);
/// The limits for which the kernel refuses an inotify descriptor with the same error.
const INSTANCE_LIMITS: &str = "fs.inotify.max_user_instances or the node's LimitNOFILE=";
/// The pause before the node tries again to watch a cgroup or to look at it.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a task's cgroup has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgroupEnd {
    /// The last process has left the cgroup.
    Emptied,
    /// No process has entered the cgroup in time.
    NeverPopulated,
    /// The cgroup's directory is gone.
    Removed,
}

/// What the kernel reported about a cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Notification {
    /// Its `cgroup.events` has changed.
    Changed,
    /// The cgroup may have changed or be gone.
    MaybeChanged,
}

/// Watches the cgroups of all tasks.
#[derive(Debug)]
pub struct CgroupWatcher {
    root: Arc<CgroupRoot>,
    watched: Arc<Mutex<WatchTable>>,
}

/// The inotify descriptor and its subscribers. The descriptor is created by the first watch,
/// because the machine may have reached its limit.
#[derive(Debug, Default)]
struct WatchTable {
    inotify: Option<Arc<OwnedFd>>,
    /// By watch descriptor and reported name. The name is empty for a `cgroup.events`, and is the
    /// cgroup's name for its parent.
    subscribers: HashMap<i32, HashMap<OsString, Vec<UnboundedSender<Notification>>>>,
}

impl CgroupWatcher {
    pub fn new(root: Arc<CgroupRoot>) -> Self {
        Self { root, watched: Arc::default() }
    }

    /// Starts watching the cgroup at `path`. It is an error if the cgroup there has another id than
    /// `id`.
    pub fn open(&self, path: &Path, id: CgroupId) -> Result<CgroupWatch, CgroupError> {
        let (sender, notifications) = unbounded_channel();
        let mut watch = CgroupWatch {
            root: self.root.clone(),
            watched: self.watched.clone(),
            notifications,
            keys: Vec::new(),
            path: path.to_owned(),
            id,
            seen: Events::default(),
            populated_once: false,
        };

        let watch_error = |source| match source {
            Errno::NOSPC => CgroupError::WatchLimit { limit: "fs.inotify.max_user_watches" },
            Errno::MFILE => CgroupError::WatchLimit { limit: INSTANCE_LIMITS },
            source => CgroupError::system("watch", path)(source.into()),
        };
        let parent = path.parent().unwrap_or(path);
        let name = path.file_name().unwrap_or_default();
        let removal = WatchFlags::DELETE | WatchFlags::ONLYDIR;
        let events = path.join("cgroup.events");
        for (at, flags, name) in
            [(parent, removal, name), (&events, WatchFlags::MODIFY, OsStr::new(""))]
        {
            let mut watched = self.watched.lock();
            let inotify = watched.inotify(&self.watched).map_err(watch_error)?;
            let number = inotify::add_watch(inotify, at, flags).map_err(watch_error)?;
            let subscribers = watched.subscribers.entry(number).or_default();
            subscribers.entry(name.to_owned()).or_default().push(sender.clone());
            watch.keys.push((number, name.to_owned()));
        }

        watch.seen = watch.read_events()?;
        watch.populated_once = watch.seen.populated;
        Ok(watch)
    }

    /// Waits until the cgroup at `path` ends, as [`CgroupWatch::ended`] does. If the cgroup cannot
    /// be watched, tries again until it can.
    pub async fn wait_for_end(&self, path: &Path, id: CgroupId, age: Duration) -> CgroupEnd {
        wait_for_end(|| self.open(path, id), age).await
    }
}

async fn wait_for_end(
    mut open: impl FnMut() -> Result<CgroupWatch, CgroupError>,
    age: Duration,
) -> CgroupEnd {
    loop {
        match open() {
            Ok(watch) => return watch.ended(age).await,
            Err(error) if error.is_gone() => return CgroupEnd::Removed,
            Err(error) => tracing::error!(%error, "cannot watch a task's cgroup; retrying"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl WatchTable {
    /// The inotify descriptor. `this` is the mutex around this value.
    fn inotify(&mut self, this: &Arc<Mutex<Self>>) -> Result<Arc<OwnedFd>, Errno> {
        if let Some(inotify) = &self.inotify {
            return Ok(inotify.clone());
        }
        let inotify = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
        let reader = inotify.clone();
        let this = this.clone();
        std::thread::Builder::new()
            .name("cgroups".to_owned())
            .spawn(move || dispatch_events(&reader, &this))
            .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::AGAIN))?;
        self.inotify = Some(inotify.clone());
        Ok(inotify)
    }

    fn dispatch(&self, event: &inotify::Event<'_>) {
        let notify = |subscribers: &Vec<UnboundedSender<Notification>>, notification| {
            for watch in subscribers {
                // This fails if the watch is just being dropped.
                let _dropped = watch.send(notification);
            }
        };
        if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
            for senders in self.subscribers.values().flat_map(HashMap::values) {
                notify(senders, Notification::MaybeChanged);
            }
        }
        let notification = if event.events().contains(ReadFlags::MODIFY) {
            Notification::Changed
        } else {
            Notification::MaybeChanged
        };
        let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
        let subscribers = self.subscribers.get(&event.wd());
        if let Some(subscribers) =
            subscribers.and_then(|subscribers| subscribers.get(name.unwrap_or_default()))
        {
            notify(subscribers, notification);
        }
    }
}

/// Dispatches inotify events to the watches.
fn dispatch_events(inotify: &OwnedFd, watched: &Mutex<WatchTable>) {
    let mut buffer = [MaybeUninit::uninit(); 16 << 10];
    let mut events = inotify::Reader::new(inotify, &mut buffer);
    loop {
        match events.next() {
            Ok(event) => watched.lock().dispatch(&event),
            Err(Errno::INTR) => continue,
            // The descriptor is valid and the buffer is large enough, so there is no other error.
            Err(error) => return tracing::error!(%error, "cannot watch the tasks' cgroups"),
        }
    }
}

/// A watch on one cgroup.
#[derive(Debug)]
pub struct CgroupWatch {
    root: Arc<CgroupRoot>,
    watched: Arc<Mutex<WatchTable>>,
    notifications: UnboundedReceiver<Notification>,
    /// Where this watch is in [`WatchTable::subscribers`].
    keys: Vec<(i32, OsString)>,
    path: PathBuf,
    id: CgroupId,
    seen: Events,
    populated_once: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Events {
    populated: bool,
    frozen: bool,
}

impl CgroupWatch {
    /// Whether a process is in the cgroup now, or was in it earlier.
    pub fn populated_once(&self) -> bool {
        self.populated_once
    }

    /// Waits until the cgroup ends. `age` says how long the cgroup has belonged to its task.
    ///
    /// The time limit for an empty cgroup begins when the cgroup becomes a task. A cgroup may
    /// become empty while no worker is watching it. For an old task, the time limit is then already
    /// over, so the task soon ends.
    pub async fn ended(mut self, age: Duration) -> CgroupEnd {
        let deadline = Instant::now() + UNPOPULATED_TIMEOUT.saturating_sub(age);
        self.ended_by(deadline).await
    }

    async fn ended_by(&mut self, deadline: Instant) -> CgroupEnd {
        loop {
            let notification = if self.populated_once {
                self.notifications.recv().await
            } else {
                match tokio::time::timeout_at(deadline, self.notifications.recv()).await {
                    Ok(notification) => notification,
                    Err(_elapsed) => return CgroupEnd::NeverPopulated,
                }
            };
            let events = loop {
                match self.read_events() {
                    Ok(events) => break events,
                    Err(error) if error.is_gone() => return CgroupEnd::Removed,
                    Err(error) => tracing::error!(
                        %error,
                        "cannot read the state of a task's cgroup"
                    ),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            };
            self.record_events(events, notification == Some(Notification::Changed));
            if self.populated_once && !events.populated {
                return CgroupEnd::Emptied;
            }
        }
    }

    fn record_events(&mut self, events: Events, has_changed: bool) {
        let before = std::mem::replace(&mut self.seen, events);
        // A change that cannot be seen means that a process entered and left the cgroup very
        // quickly.
        let unseen_visit = has_changed && !events.populated && events == before;
        self.populated_once |= events.populated || unseen_visit;
    }

    fn read_events(&self) -> Result<Events, CgroupError> {
        let (directory, found) = self.root.open_cgroup(&self.path)?;
        if found != self.id {
            let root = self.root.path().to_owned();
            return Err(CgroupError::NotACgroup { path: self.path.clone(), root });
        }
        Events::read(&directory).map_err(CgroupError::system("watch", &self.path))
    }
}

impl Events {
    fn read(directory: &std::fs::File) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let file = rustix::fs::openat(directory, "cgroup.events", flags, Mode::empty())?;
        let mut buffer = [0_u8; 256];
        let read = rustix::io::pread(file, &mut buffer, 0)?;
        Ok(Events::parse(&String::from_utf8_lossy(buffer.get(..read).unwrap_or_default())))
    }

    fn parse(text: &str) -> Self {
        let flag = |name: &str| {
            text.lines()
                .any(|line| line.strip_prefix(name).is_some_and(|value| value.trim() == "1"))
        };
        Self { populated: flag("populated "), frozen: flag("frozen ") }
    }
}

impl Drop for CgroupWatch {
    fn drop(&mut self) {
        self.notifications.close();
        let mut watched = self.watched.lock();
        for (number, name) in &self.keys {
            let Some(subscribers) = watched.subscribers.get_mut(number) else { continue };
            if let Some(watches) = subscribers.get_mut(name) {
                watches.retain(|watch| !watch.is_closed());
                if watches.is_empty() {
                    subscribers.remove(name);
                }
            }
            if subscribers.is_empty() {
                watched.subscribers.remove(number);
                if let Some(inotify) = &watched.inotify {
                    // This fails if the file is gone.
                    let _gone = inotify::remove_watch(inotify, *number);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::OwnedCgroup;
    use super::super::testing::{Sleeper, scratch};
    use super::*;

    async fn soon(watch: CgroupWatch) -> CgroupEnd {
        tokio::time::timeout(Duration::from_secs(20), watch.ended(Duration::ZERO)).await.unwrap()
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_task_ends_when_its_last_process_does() {
        let scratch = scratch();
        let cgroup = scratch.create("task");
        let watch = scratch.watcher().open(cgroup.path(), cgroup.id()).unwrap();
        assert!(!watch.populated_once());
        let sleeper = Sleeper::inside(cgroup.path());
        let ended = tokio::spawn(soon(watch));
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!ended.is_finished(), "a populated cgroup is not at its end");
        drop(sleeper);
        assert_eq!(ended.await.unwrap(), CgroupEnd::Emptied);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_visit_too_short_to_be_seen_ends_the_task_too() {
        let scratch = scratch();
        let cgroup = scratch.create("task");
        let watch = scratch.watcher().open(cgroup.path(), cgroup.id()).unwrap();
        drop(Sleeper::inside(cgroup.path()));
        assert_eq!(soon(watch).await, CgroupEnd::Emptied);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn removal_ends_a_task_nobody_entered() {
        let scratch = scratch();
        let cgroup = scratch.create("task");
        let watch = scratch.watcher().open(cgroup.path(), cgroup.id()).unwrap();
        cgroup.remove().unwrap();
        assert_eq!(soon(watch).await, CgroupEnd::Removed);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_empty_cgroup_is_dropped_after_its_limit_and_not_before() {
        const LIMIT: Duration = Duration::from_millis(300);
        let scratch = scratch();
        let cgroup = scratch.create("task");
        let mut watch = scratch.watcher().open(cgroup.path(), cgroup.id()).unwrap();
        let start = Instant::now();
        let end = watch.ended_by(start + LIMIT).await;
        assert_eq!(end, CgroupEnd::NeverPopulated);
        assert!(start.elapsed() >= LIMIT);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_task_survives_while_its_cgroup_cannot_be_watched() {
        let scratch = scratch();
        let cgroup = scratch.create("task");
        let sleeper = Sleeper::inside(cgroup.path());
        let mut short = [libc::EMFILE, libc::ENFILE, libc::ENOMEM].into_iter();
        let (opened, mut is_open) = tokio::sync::mpsc::unbounded_channel();
        let watcher = scratch.watcher();
        let path = cgroup.path().to_owned();
        let id = cgroup.id();
        let open = move || match short.next() {
            Some(errno) => {
                Err(CgroupError::system("watch", &path)(io::Error::from_raw_os_error(errno)))
            }
            None => {
                opened.send(()).unwrap();
                watcher.open(&path, id)
            }
        };
        let ended = tokio::spawn(super::wait_for_end(open, Duration::ZERO));
        assert_eq!(is_open.recv().await, Some(()), "it is tried until it can be");
        drop(sleeper);
        assert_eq!(ended.await.unwrap(), CgroupEnd::Emptied);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn another_cgroup_under_the_same_name_is_not_watched() {
        let scratch = scratch();
        let watcher = scratch.watcher();
        let cgroup = scratch.create("task");
        cgroup.remove().unwrap();
        let other = scratch.create("task");
        assert_ne!(cgroup.id(), other.id());
        assert!(watcher.open(other.path(), cgroup.id()).unwrap_err().is_gone());
        other.remove().unwrap();
        assert!(watcher.open(other.path(), other.id()).unwrap_err().is_gone());
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn one_descriptor_is_enough_for_all_cgroups_and_watches_end() {
        let scratch = scratch();
        let watcher = scratch.watcher();
        let open_files = || std::fs::read_dir("/proc/self/fd").unwrap().count();
        let cgroups: Vec<_> = (0..50).map(|n| scratch.create(&format!("task{n}"))).collect();
        let open = |cgroup: &OwnedCgroup| watcher.open(cgroup.path(), cgroup.id()).unwrap();
        let first = open(&cgroups[0]);
        let before = open_files();
        let watches: Vec<_> = cgroups.iter().map(open).collect();
        assert_eq!(open_files(), before);
        let removed = tokio::spawn(soon(first));
        cgroups[0].remove().unwrap();
        assert_eq!(removed.await.unwrap(), CgroupEnd::Removed);
        drop(watches);
        assert!(watcher.watched.lock().subscribers.is_empty());
    }
}
