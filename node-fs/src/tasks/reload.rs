//! Notifies programs that their files have new versions, if their service asks for that
//! (`--on-rotate`).
//!
//! Invariants: a program is notified after its task sees the new version, and once per version.
//! Within a service, the next program is notified only when the previous one has read the new
//! version, or after [`READ_TIMEOUT`], so they do not all reload at once. The node runs no
//! user-supplied command: it sends a signal, or asks systemd. Only the leader orders restarts; see
//! `evidence::health`.

mod program;
mod reads;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{AssignedTask, Assignment, OnRotate, ServiceName, TaskId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::evidence::crash_watcher::CrashWatcher;
use crate::evidence::reload_history::{LastReload, ReloadHistory};
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::process_handle::ProcessHandle;
use crate::memory::registry::Task;
use crate::serve::view_updater::UpdaterHandle;
use program::ReloadError;

pub use reads::AwaitedReads;

/// How long a program may take to read the new version before the next one of its service is
/// notified.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new process may take to install its signal handler. Until then, most signals would
/// kill it.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a starting process is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Notifies programs of new versions.
#[derive(Debug)]
pub struct Reloader {
    root: Arc<CgroupRoot>,
    updater: UpdaterHandle,
    history: Arc<ReloadHistory>,
    reads: Arc<AwaitedReads>,
    crash_watcher: Arc<CrashWatcher>,
    /// The assignment that tasks see.
    shown: Mutex<Arc<Assignment>>,
    /// The tasks to notify, by service. A service has an entry while [`Self::notify_service`] runs
    /// for it.
    queues: Mutex<BTreeMap<ServiceName, BTreeSet<TaskId>>>,
}

impl Reloader {
    pub fn new(
        root: Arc<CgroupRoot>,
        updater: UpdaterHandle,
        history: Arc<ReloadHistory>,
        reads: Arc<AwaitedReads>,
        crash_watcher: Arc<CrashWatcher>,
    ) -> Arc<Self> {
        let shown = Mutex::default();
        let queues = Mutex::default();
        Arc::new(Self { root, updater, history, reads, crash_watcher, shown, queues })
    }

    /// Compares each assignment with what the programs know, on a thread of its own. Call this
    /// before the agent starts, so that the first assignment is that of the previous worker. After
    /// a stop of the node, no program can read its files before `readable`.
    pub fn run(self: Arc<Self>, readable: JoinHandle<()>) -> io::Result<()> {
        let shown = self.updater.subscribe();
        let runtime = Handle::current();
        std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
            // If this takes longer, something hangs. The other programs need not wait for it.
            let _timed_out = runtime.block_on(async { timeout(START_TIMEOUT, readable).await });
            for next in shown {
                self.on_assignment(next, &runtime);
            }
        })?;
        Ok(())
    }

    fn on_assignment(self: &Arc<Self>, next: Arc<Assignment>, runtime: &Handle) {
        let live = self.updater.tasks();
        let before = std::mem::replace(&mut *self.shown.lock(), next.clone());
        let changed = before.changed_tasks(&next);
        for task in changed.into_iter().filter_map(|id| next.find(id)) {
            if task.on_rotate.is_some()
                && live.contains_key(&task.id)
                && self.history.is_outdated(task)
            {
                self.enqueue(task, runtime);
            }
        }
        // If somebody sets `--on-rotate` again later, only changes from then on count.
        let is_set = |id| next.find(id).is_none_or(|task| task.on_rotate.is_some());
        self.history.retain(|id| live.contains_key(&id) && is_set(id));
    }

    fn enqueue(self: &Arc<Self>, task: &AssignedTask, runtime: &Handle) {
        let mut queues = self.queues.lock();
        if let Some(tasks) = queues.get_mut(&task.service) {
            tasks.insert(task.id);
            return;
        }
        queues.insert(task.service.clone(), BTreeSet::from([task.id]));
        runtime.spawn(self.clone().notify_service(task.service.clone()));
    }

    /// Notifies the programs of a service, one at a time.
    async fn notify_service(self: Arc<Self>, service: ServiceName) {
        while let Some(task) = self.dequeue(&service) {
            self.notify(task).await;
        }
    }

    fn dequeue(&self, service: &ServiceName) -> Option<TaskId> {
        let mut queues = self.queues.lock();
        let next = queues.get_mut(service).and_then(BTreeSet::pop_first);
        if next.is_none() {
            queues.remove(service);
        }
        next
    }

    /// Finds a task's main processes, and waits for them to finish starting. `None` if the task has
    /// no `--on-rotate` any more.
    async fn wait_until_started(&self, task: &Arc<Task>) -> Option<(OnRotate, Vec<ProcessHandle>)> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let how = self.assigned(task.id)?.on_rotate?;
            let processes = self.main_processes(task).await;
            let is_starting = |process| match how {
                OnRotate::Signal(signal) => program::is_starting(process, signal),
                OnRotate::Reload | OnRotate::Restart => false,
            };
            if !processes.iter().any(is_starting) || Instant::now() > deadline {
                return Some((how, processes));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn notify(self: &Arc<Self>, id: TaskId) {
        let Some(task) = self.updater.tasks().get(&id).cloned() else { return };
        let Some((how, processes)) = self.wait_until_started(&task).await else { return };
        // The files may have changed again meanwhile, and the program reads the current ones.
        let Some(assigned) =
            self.assigned(id).filter(|task| !task.is_held && self.history.is_outdated(task))
        else {
            return;
        };

        let versions = self.history.pending(&assigned);
        let is_restart = false;
        let watched =
            processes.iter().filter_map(|process| ProcessHandle::open(process.id)).collect();
        self.crash_watcher.start_on_signal(id, &versions, watched, is_restart);
        let read = self.reads.wait_for_read(id, versions);
        let result = match how {
            OnRotate::Signal(signal) => program::signal(&processes, signal),
            OnRotate::Reload => self
                .run_blocking(&task, program::reload_unit)
                .await
                .unwrap_or(Err(ReloadError::NoProcess)),
            OnRotate::Restart => return,
        };
        // After a failure, too: the next attempt would fail in the same way.
        self.history.record(&assigned, LastReload { how, at: now() });

        let service = &task.service;
        match result {
            Ok(recipients) => {
                tracing::info!(
                    task = %id, service, %how, whom = recipients,
                    "notified a program of a new version"
                );
                if timeout(READ_TIMEOUT, read).await.is_err() {
                    let waited = READ_TIMEOUT.as_secs();
                    tracing::warn!(
                        task = %id, service, %how, whom = recipients, waited,
                        "the program was notified of a new version, but has not read it"
                    );
                }
            }
            Err(ReloadError::NoProcess) => {
                tracing::debug!(
                    task = %id, service,
                    "nothing to reload: no running program uses an old version"
                );
            }
            Err(error) => {
                tracing::warn!(
                    task = %id, service, %how, %error,
                    "cannot notify a program of a new version"
                );
            }
        }
    }

    fn assigned(&self, task: TaskId) -> Option<AssignedTask> {
        self.shown.lock().find(task).cloned()
    }

    async fn main_processes(&self, task: &Arc<Task>) -> Vec<ProcessHandle> {
        self.run_blocking(task, program::main_processes).await.unwrap_or_default()
    }

    /// Runs work that reads `/proc` or waits for systemd. `None` if it panicked.
    async fn run_blocking<T: Send + 'static>(
        &self,
        task: &Arc<Task>,
        work: impl FnOnce(&CgroupRoot, &Task) -> T + Send + 'static,
    ) -> Option<T> {
        let root = self.root.clone();
        let task = task.clone();
        tokio::task::spawn_blocking(move || work(&root, &task)).await.ok()
    }
}
