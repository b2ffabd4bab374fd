//! Tracks the versions that programs know. Below cluster level 4, it also notifies them; from that
//! level on, every task is held until the leader orders its notification (`evidence::health`).
//!
//! Invariants: a program is notified after its task sees the new version, and once per version.
//! Within a service, the next program is notified only when the previous one has read the new
//! version, or after [`READ_TIMEOUT`], so they do not all reload at once.

mod reads;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::{AssignedTask, Assignment, ServiceName, TaskId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::evidence::notifier::program::{START_TIMEOUT, main_processes};
use crate::evidence::notifier::{Notifier, NotifyError};
use crate::evidence::reload_history::LastReload;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::systemd;
use crate::serve::view_updater::UpdaterHandle;

pub use reads::AwaitedReads;

/// How long a program may take to read the new version before the next one of its service is
/// notified.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a starting process is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Notifies programs of new versions.
#[derive(Debug)]
pub struct Reloader {
    root: Arc<CgroupRoot>,
    updater: UpdaterHandle,
    reads: Arc<AwaitedReads>,
    notifier: Arc<Notifier>,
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
        reads: Arc<AwaitedReads>,
        notifier: Arc<Notifier>,
    ) -> Arc<Self> {
        let shown = Mutex::default();
        let queues = Mutex::default();
        Arc::new(Self { root, updater, reads, notifier, shown, queues })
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
            self.notifier.set_files_readable();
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
                && self.notifier.history.is_outdated(task)
                && !task.is_held
            {
                self.enqueue(task, runtime);
            }
        }
        // If somebody sets `--on-rotate` again later, only changes from then on count.
        let is_set = |id| next.find(id).is_none_or(|task| task.on_rotate.is_some());
        self.notifier.history.retain(|id| live.contains_key(&id) && is_set(id));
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
            let reloader = self.clone();
            if let Ok(Some(read)) = tokio::task::spawn_blocking(move || reloader.notify(task)).await
                && timeout(READ_TIMEOUT, read).await.is_err()
            {
                tracing::warn!(
                    %task, %service, waited = READ_TIMEOUT.as_secs(),
                    "the program was notified of a new version, but has not read it"
                );
            }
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

    /// Blocks until the task's programs have started, and notifies them. Returns their next read.
    fn notify(&self, id: TaskId) -> Option<impl Future<Output = ()> + use<>> {
        let Self { notifier, .. } = self;
        let began = Instant::now();
        loop {
            let task = self.updater.tasks().get(&id).cloned()?;
            let processes = main_processes(&self.root, &task);
            // The files may have changed again meanwhile, and the program reads the current ones.
            let assigned = self.shown.lock().find(id).cloned()?;
            let how = assigned.on_rotate?;
            if assigned.is_held || !notifier.history.is_outdated(&assigned) {
                return None;
            }
            let query = |unit: &str| systemd::show(&[unit]).ok()?.remove(unit);
            let checked = match notifier.check(&task, how, &processes, query) {
                Err(NotifyError::Starting) if began.elapsed() < START_TIMEOUT => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
                Err(NotifyError::Starting) => Ok(()),
                checked => checked,
            };

            let read = self.reads.wait_for_read(id, notifier.history.pending(&assigned));
            let result = checked.and_then(|()| notifier.notify(&task, &assigned, how, &processes));
            // After a failure, too: the next attempt would fail in the same way.
            notifier.history.record(&assigned, LastReload { how, at: now(), change: None }, &[]);
            if let Err(error) = &result {
                tracing::warn!(
                    task = %id, service = task.service, %how, %error,
                    "cannot notify a program of a new version"
                );
            }
            return (result.is_ok() && !processes.is_empty()).then_some(read);
        }
    }
}
