//! Records how the main processes of tasks exit after receiving a version. The managers assess the
//! exits.
//!
//! Invariant: a process that a worker has watched is watched by the next one, or is recorded as
//! exited.

mod first_read;
mod legacy;
mod persist;
mod sudden;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use keyhole_domain::{TaskId, Timestamp, ValueKey};
use keyhole_view::readers::{ProcessId, WorkerFailures};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::Notify;

pub use self::legacy::SavedCrashWatches;
pub use self::persist::SavedExits;
pub use self::sudden::ReceivedVersions;
use crate::evidence::workload::Workload;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::process_handle::{ProcessHandle, started_at};
use crate::memory::registry::Task;
use crate::serve::view_updater::UpdaterHandle;

/// A later exit says nothing about a version.
const WATCH_NANOS: u64 = 600 * 1_000_000_000;
const MAX_EXITS: usize = 512;
/// Enough to recognise a crash loop, before and after a change.
const MAX_EXITS_PER_WORKLOAD: usize = 16;

type WatchKey = (TaskId, ProcessId);

/// When a task was last notified, or first read a version.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Receipt {
    /// The incarnation and index of the revision that the node showed.
    pub revision: (u64, u64),
    pub at: Timestamp,
}

/// One run of a task's main process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Run {
    pub task: TaskId,
    /// The name of its service.
    pub service: String,
    pub process: ProcessId,
    /// The name of its program.
    pub program: String,
    pub workload: Workload,
    /// Whether the leader has ordered its restart.
    pub is_ordered: bool,
    /// The revision that the node showed at its first read. A new worker does without it.
    #[serde(skip)]
    pub first_read: Option<(u64, u64)>,
}

/// A run that has exited.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Exit {
    pub run: Run,
    pub started_at: Timestamp,
    /// When the node noticed the exit.
    pub at: Timestamp,
    /// As from wait(2), if the kernel reports it.
    pub status: Option<i32>,
    /// The task's last receipt before the exit.
    pub receipt: Receipt,
    /// The encoded report, once the platform has been asked. The platform forgets the exit at the
    /// next start.
    pub report: Option<Vec<u8>>,
    /// Whether its unit or container has run since.
    pub is_replaced: bool,
    /// Saved apart from the other fields, which are those of format 1.
    #[serde(skip)]
    pub versions: ReceivedVersions,
}

impl Exit {
    pub fn has_recent_receipt(&self) -> bool {
        self.at.0.saturating_sub(self.receipt.at.0) < WATCH_NANOS
    }
}

/// The watched processes of all tasks, and their recent exits.
#[derive(Debug)]
pub struct ExitLog {
    cgroups: Arc<CgroupRoot>,
    updater: UpdaterHandle,
    runtime: Handle,
    table: Mutex<Table>,
    changed: Notify,
    changes: AtomicU64,
    saving: Mutex<()>,
}

#[derive(Debug, Default)]
struct Table {
    receipts: BTreeMap<TaskId, Receipt>,
    versions: BTreeMap<TaskId, ReceivedVersions>,
    /// The tasks whose main process is being searched for.
    searching: BTreeSet<TaskId>,
    /// The workers that are watched, each with its main process.
    workers: BTreeMap<ProcessId, ProcessId>,
    worker_failures: WorkerFailures,
    watched: BTreeMap<WatchKey, (Run, Option<Arc<ProcessHandle>>)>,
    /// The oldest comes first.
    exits: Vec<Exit>,
    /// When the node found that its file was lost.
    lost_at: Option<Timestamp>,
}

impl ExitLog {
    /// The processes are watched on `runtime`.
    pub fn new(cgroups: Arc<CgroupRoot>, updater: UpdaterHandle, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            cgroups,
            updater,
            runtime,
            table: Mutex::default(),
            changed: Notify::new(),
            changes: AtomicU64::default(),
            saving: Mutex::default(),
        })
    }

    /// Records that a task receives a version now.
    pub fn record_receipt(&self, task: TaskId) {
        self.raise_receipt(task, self.revision());
    }

    /// Records that the leader tests the change with this log index on a task. A retry changes no file,
    /// so the node never shows its revision.
    pub fn record_order(&self, task: TaskId, change: u64) {
        let (incarnation, _) = self.revision();
        if self.receipt(task).is_none_or(|receipt| receipt.revision < (incarnation, change)) {
            self.raise_receipt(task, (incarnation, change));
        }
    }

    fn raise_receipt(&self, task: TaskId, revision: (u64, u64)) {
        let mut table = self.table.lock();
        let receipt = table.receipts.entry(task).or_default();
        *receipt = Receipt { revision: revision.max(receipt.revision), at: now() };
        self.note_change();
    }

    /// Records the values for which a task is about to be notified or restarted.
    pub fn record_versions(&self, task: TaskId, values: BTreeSet<ValueKey>) {
        let view = self.updater.published_view().view();
        let mut table = self.table.lock();
        for file in view.files(task).filter(|file| values.contains(&file.value)) {
            table.versions.entry(task).or_default().add(file.value, file.shown, now());
        }
    }

    /// Whether the node has shown another revision since the task's last receipt.
    pub fn has_older_receipt(&self, task: TaskId) -> bool {
        self.receipt(task).is_none_or(|receipt| receipt.revision < self.revision())
    }

    pub fn receipt(&self, task: TaskId) -> Option<Receipt> {
        let mut table = self.table.lock();
        let receipt = table.receipts.get_mut(&task)?;
        // After the clock has stepped back, a monitor period would otherwise last until it has caught up.
        receipt.at = receipt.at.min(now());
        Some(*receipt)
    }

    /// Describes a process of a task. `container` is its cgroup, in case the process is gone
    /// already.
    pub fn describe(&self, task: &Task, process: &ProcessHandle, container: Option<&str>) -> Run {
        let cgroup = self.cgroups.process_cgroup(&process.id.pid.to_string()).ok();
        let cgroup = container.or(cgroup.as_ref().map(|path| path.as_str()));
        let service =
            self.updater.assignment().find(task.id).map(|assigned| assigned.service.to_string());
        Run {
            task: task.id,
            service: service.unwrap_or_else(|| task.service.clone()),
            process: process.id,
            program: process.program.clone(),
            workload: Workload::identify(&self.cgroups, task, cgroup),
            is_ordered: false,
            first_read: None,
        }
    }

    /// Watches a run until it exits. If it is already watched, only its description is updated.
    pub fn watch(self: &Arc<Self>, run: Run, process: &ProcessHandle) {
        let key = (run.task, run.process);
        let mut table = self.table.lock();
        if let Some((known, _)) = table.watched.get_mut(&key) {
            let first_read = known.first_read.or(run.first_read);
            *known = Run { is_ordered: known.is_ordered, first_read, ..run };
        } else if table.exit_mut(key).is_none()
            && let Ok(process) = process.try_clone()
        {
            let process = Arc::new(process);
            table.watched.insert(key, (run, Some(process.clone())));
            self.runtime.spawn(self.clone().wait_for(key, process));
            self.note_change();
        }
    }

    pub fn first_read(&self, run: &Run) -> Option<(u64, u64)> {
        self.table.lock().watched.get(&(run.task, run.process))?.0.first_read
    }

    /// Records that the node is stopping these processes, in every task that they belong to.
    pub fn mark_restart_ordered(&self, processes: &[ProcessId]) {
        for (run, _) in self.table.lock().watched.values_mut() {
            run.is_ordered |= processes.contains(&run.process);
        }
        self.note_change();
    }

    /// The exits of the wanted services, including every watched process that exited before this
    /// call.
    pub fn recent(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Exit> {
        self.collect_exits(|_, run| is_wanted(&run.service));
        let table = self.table.lock();
        table.exits.iter().filter(|exit| is_wanted(&exit.run.service)).cloned().collect()
    }

    /// Records the exits of these runs that their watches have not noticed yet.
    fn collect_exits(&self, is_wanted: impl Fn(&Table, &Run) -> bool) {
        let table = self.table.lock();
        let watched: Vec<_> = table
            .watched
            .iter()
            .filter(|(_, (run, _))| is_wanted(&table, run))
            .filter_map(|(key, (_, process))| Some((*key, process.clone()?)))
            .collect();
        drop(table);
        for (key, process) in watched {
            if process.exits_within(Duration::ZERO) {
                self.record(key, process.exit_status());
            }
        }
    }

    /// Stores what the platform has reported about an exit.
    pub fn update(&self, exit: &Exit) {
        if let Some(stored) = self.table.lock().exit_mut((exit.run.task, exit.run.process))
            && (stored.is_replaced, &stored.report) != (exit.is_replaced, &exit.report)
        {
            stored.clone_from(exit);
            self.note_change();
        }
    }

    /// Exits before this time may be missing, although they would still count.
    pub fn lost_at(&self) -> Option<Timestamp> {
        self.table.lock().lost_at.filter(|at| now().0.saturating_sub(at.0) < WATCH_NANOS)
    }

    /// How many times a receipt, a run or an exit has been recorded.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::Release);
        self.changed.notify_one();
    }

    fn revision(&self) -> (u64, u64) {
        let revision = self.updater.published_view().view().revision();
        (revision.incarnation, revision.index)
    }

    async fn wait_for(self: Arc<Self>, key: WatchKey, process: Arc<ProcessHandle>) {
        // After an error, `recent` still finds the exit.
        if process.exited().await.is_ok() {
            self.record(key, process.exit_status());
        }
    }

    fn record(&self, key: WatchKey, status: Option<i32>) {
        let mut table = self.table.lock();
        let Some((run, _)) = table.watched.remove(&key) else { return };
        let receipt = table.receipts.get(&run.task).copied().unwrap_or_default();
        let at = now();
        let started_at = started_at(run.process);
        // Somebody may stop a run before its first read, and then no order may start it again.
        if run.is_ordered || at.0.saturating_sub(receipt.at.max(started_at).0) < WATCH_NANOS {
            let versions = table.versions.get(&run.task).cloned().unwrap_or_default();
            let mut exit = Exit {
                run,
                started_at,
                at,
                status,
                receipt,
                report: None,
                is_replaced: false,
                versions,
            };
            if !exit.is_sudden() {
                exit.versions.forget_if_many();
            }
            table.push(exit);
        }
        self.note_change();
    }
}

impl Table {
    fn watched_processes(&self, task: TaskId) -> impl Iterator<Item = ProcessId> {
        let keys = self.watched.range((task, ProcessId::UNKNOWN)..).map(|(key, _)| *key);
        keys.take_while(move |(owner, _)| *owner == task).map(|(_, process)| process)
    }

    fn exit_mut(&mut self, key: WatchKey) -> Option<&mut Exit> {
        self.exits.iter_mut().find(|exit| (exit.run.task, exit.run.process) == key)
    }

    /// Adds an exit, and evicts another if a limit is reached. Finished jobs must not evict a
    /// crash, and a crash loop must not evict the restart that began it. A unit may stay active after
    /// its exit, so it outlasts the countless containers.
    fn push(&mut self, new: Exit) {
        let is_same_workload = |exit: &Exit| {
            (&exit.run.service, &exit.run.workload, exit.run.is_ordered)
                == (&new.run.service, &new.run.workload, new.run.is_ordered)
        };
        let is_workload_full = self.exits.iter().filter(|exit| is_same_workload(exit)).count()
            >= MAX_EXITS_PER_WORKLOAD;
        if is_workload_full || self.exits.len() >= MAX_EXITS {
            let candidates = self
                .exits
                .iter()
                .enumerate()
                .filter(|(_, exit)| !is_workload_full || is_same_workload(exit));
            let least_important = candidates.min_by_key(|(_, exit)| {
                let is_unit = matches!(exit.run.workload, Workload::Unit(_));
                let is_crash = exit.status != Some(0) && exit.has_recent_receipt();
                (exit.run.is_ordered || is_crash, is_unit)
            });
            if let Some((position, _)) = least_important {
                self.exits.remove(position);
            }
        }
        self.exits.push(new);
    }
}
