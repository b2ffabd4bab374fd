//! Watches whether the main process of a task survives a new version. A *crash watch* starts when
//! the process is signalled, or at the task's first read of the version, and lasts
//! [`WATCH_DURATION`]. It serves canaries and `secret status`. Rollouts use the
//! longer watch of [`ExitLog`], which also starts here.
//!
//! Invariant: an exit is recorded before its crash watch finishes. So whoever sees no watch and
//! then no exit knows that the process has survived.

mod persist;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{SecretId, TaskId, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_view::ShownFile;
use keyhole_view::readers::{Process, ProcessId};
use parking_lot::Mutex;
use tokio::net::unix::pipe::Receiver;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

pub use self::persist::SavedCrashWatches;
use crate::evidence::exits::ExitLog;
use crate::evidence::members::TaskMembers;
use crate::evidence::workload::Workload;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::process_handle::{ProcessHandle, TICK_NANOS, started_at};
use crate::serve::view_updater::UpdaterHandle;

/// An exit within this time is attributed to the new version.
const WATCH_DURATION: Duration = Duration::from_secs(2);
/// How long an exit is reported. Docker restarts a container at least once a minute.
const RETENTION_NANOS: u64 = 600 * 1_000_000_000;
const MAX_EXITS: usize = 256;

/// The crash watches of all tasks, and their recent results.
#[derive(Debug)]
pub struct CrashWatcher {
    /// The longer watch of the same processes.
    pub exits: Arc<ExitLog>,
    cgroups: Arc<CgroupRoot>,
    updater: UpdaterHandle,
    runtime: Handle,
    table: Mutex<Table>,
    changed: Notify,
    saving: Mutex<()>,
}

#[derive(Debug, Default)]
struct Table {
    running: BTreeMap<TaskId, CrashWatch>,
    /// The oldest comes first.
    exits: VecDeque<(v1::ProgramEnd, BTreeMap<SecretId, Version>)>,
    /// When the node found that its file was lost.
    lost_at: Option<Timestamp>,
}

#[derive(Debug)]
struct CrashWatch {
    service: String,
    values: BTreeMap<SecretId, Version>,
    until: Instant,
    /// When the node began to show the newest of the values.
    shown: Timestamp,
    /// Whether the node has sent SIGTERM.
    is_restart: bool,
    /// The number of processes that are watched, or still searched for.
    watchers: usize,
    /// The processes that are watched, with the names of their programs.
    processes: BTreeMap<ProcessId, String>,
}

impl CrashWatch {
    fn ran_before(&self, process: ProcessId) -> bool {
        started_at(process).0 <= self.shown.0 + TICK_NANOS
    }
}

impl CrashWatcher {
    /// The processes are watched on `runtime`.
    pub fn new(cgroups: Arc<CgroupRoot>, updater: UpdaterHandle, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            exits: ExitLog::new(cgroups.clone(), updater.clone(), runtime.clone()),
            cgroups,
            updater,
            runtime,
            table: Mutex::default(),
            changed: Notify::new(),
            saving: Mutex::default(),
        })
    }

    /// Starts or extends a crash watch, while the task's first reader of a file waits for its
    /// reply. `container` is the reader's cgroup, if the file is in a volume.
    pub fn start_on_read(
        self: &Arc<Self>,
        file: &ShownFile,
        reader: &Process,
        container: Option<&str>,
    ) {
        self.exits.record_receipt(file.task);
        let mut table = self.table.lock();
        let watch = self.start_or_extend(&mut table, file.task, [file.value], file.shown);
        if watch.watchers > 0 {
            return;
        }
        watch.watchers += 1;
        drop(table);
        // The main process may be dead before anybody has searched for it. Most likely, it is this
        // one.
        let candidate = ProcessHandle::open(reader.ancestors.last().copied().unwrap_or(reader.id));
        let registered = self.updater.tasks().get(&file.task).cloned();
        let cgroup: Option<PathBuf> = match container {
            Some(path) => Some(self.cgroups.path().join(path.trim_start_matches('/'))),
            None => registered.as_ref().and_then(|task| Some(task.cgroup()?.path.clone())),
        };
        // A unit's cgroup is removed when its program exits, and cannot be identified after that.
        let workload = registered
            .as_ref()
            .map(|task| Workload::identify(&self.cgroups, task, container))
            .filter(|workload| *workload != Workload::Process);
        let container = container.map(str::to_owned);
        let exits = self.exits.clone();
        let crash_watcher = self.clone();
        let task = file.task;
        self.runtime.spawn(async move {
            let search = tokio::task::spawn_blocking(move || {
                let main = find_main_process(cgroup, candidate)?;
                if let Some(task) = registered {
                    let mut run = exits.describe(&task, &main, container.as_deref());
                    run.workload = workload.unwrap_or(run.workload);
                    exits.watch(run, &main);
                }
                Some(main)
            });
            let main = search.await.ok().flatten();
            crash_watcher.watch(task, main).await;
        });
    }

    /// Starts or extends a crash watch, just before the task's programs are notified of these
    /// values.
    pub fn start_on_signal(
        self: &Arc<Self>,
        task: TaskId,
        values: &[ValueKey],
        programs: Vec<ProcessHandle>,
        is_restart: bool,
    ) {
        let view = self.updater.published_view().view();
        let values: BTreeSet<ValueKey> = values.iter().copied().collect();
        let files = view.files(task).filter(|file| values.contains(&file.value));
        let shown = files.map(|file| file.shown).max().unwrap_or_else(now);
        if !is_restart && let Some(registered) = self.updater.tasks().get(&task) {
            self.exits.record_receipt(task);
            for program in &programs {
                self.exits.watch(self.exits.describe(registered, program, None), program);
            }
        }
        for program in programs {
            let mut table = self.table.lock();
            let watch = self.start_or_extend(&mut table, task, values.iter().copied(), shown);
            watch.is_restart = is_restart;
            watch.watchers += 1;
            self.runtime.spawn(self.clone().watch(task, Some(program)));
        }
    }

    /// Whether a task is being watched.
    pub fn state(&self, task: TaskId) -> v1::Trial {
        match self.table.lock().running.get(&task) {
            None => v1::Trial::None,
            Some(watch) if watch.processes.is_empty() => v1::Trial::OfOldProcess,
            Some(watch) if watch.processes.keys().any(|process| watch.ran_before(*process)) => {
                v1::Trial::OfOldProcess
            }
            Some(_) => v1::Trial::OfNewProcess,
        }
    }

    /// Exits before this time may be missing, although they would still be reported.
    pub fn lost_at(&self) -> Option<Timestamp> {
        self.table.lock().lost_at.filter(|at| now().0.saturating_sub(at.0) < RETENTION_NANOS)
    }

    /// The recent exits after a version of this secret. Without a secret, each exit lists one of
    /// its values.
    pub fn recent_exits(&self, secret: Option<SecretId>) -> Vec<v1::ProgramEnd> {
        let table = self.table.lock();
        table
            .exits
            .iter()
            .filter(|(exit, _)| now().0.saturating_sub(exit.at) < RETENTION_NANOS)
            .filter_map(|(exit, values)| {
                let (secret, version) = match secret {
                    Some(secret) => values.get_key_value(&secret)?,
                    None => values.iter().max_by_key(|(_, version)| **version)?,
                };
                Some(v1::ProgramEnd {
                    secret: secret.to_string(),
                    version: version.get(),
                    ..exit.clone()
                })
            })
            .collect()
    }

    fn start_or_extend<'a>(
        &self,
        table: &'a mut Table,
        task: TaskId,
        values: impl IntoIterator<Item = ValueKey>,
        shown: Timestamp,
    ) -> &'a mut CrashWatch {
        let until = Instant::now() + WATCH_DURATION;
        let watch = table.running.entry(task).or_insert_with(|| {
            let service =
                self.updater.assignment().find(task).map(|assigned| assigned.service.to_string());
            CrashWatch {
                service: service.unwrap_or_default(),
                values: BTreeMap::new(),
                until,
                shown,
                is_restart: false,
                watchers: 0,
                processes: BTreeMap::new(),
            }
        });
        watch.shown = watch.shown.max(shown);
        watch.values.extend(values.into_iter().map(|value| (value.secret, value.version)));
        watch.until = until;
        watch
    }

    /// Waits until the process exits or the watch expires. The caller has already counted this
    /// watcher.
    async fn watch(self: Arc<Self>, task: TaskId, process: Option<ProcessHandle>) {
        // Another watcher may have the same process already.
        let process = process.filter(|process| {
            self.table.lock().running.get_mut(&task).is_some_and(|watch| {
                watch.processes.insert(process.id, process.program.clone()).is_none()
            })
        });
        self.changed.notify_one();
        let exit = process.as_ref().and_then(|process| {
            let pidfd = process.pidfd.try_clone().ok()?;
            // A pidfd is not a pipe, but it becomes readable like one when its process exits.
            Receiver::from_owned_fd_unchecked(pidfd).ok()
        });
        let mut has_exited = false;
        loop {
            let until = {
                let mut table = self.table.lock();
                let Some(watch) = table.running.get(&task) else { return };
                if has_exited || exit.is_none() || watch.until <= Instant::now() {
                    self.changed.notify_one();
                    return table.finish(task, process.as_ref(), has_exited);
                }
                watch.until
            };
            if let Some(exit) = &exit {
                has_exited = timeout_at(until, exit.readable()).await.is_ok();
            }
        }
    }
}

/// The oldest process in `cgroup`, or `candidate` if no older one is alive.
fn find_main_process(
    cgroup: Option<PathBuf>,
    candidate: Option<ProcessHandle>,
) -> Option<ProcessHandle> {
    let members = cgroup.map(|path| TaskMembers::in_cgroup(&path)).unwrap_or_default();
    members
        .roots()
        .map(|(pid, stat)| stat.id(pid))
        .min_by_key(|id| id.start_order())
        .filter(|oldest| {
            candidate.as_ref().is_none_or(|other| oldest.start_order() < other.id.start_order())
        })
        .and_then(ProcessHandle::open)
        .or(candidate)
}

impl Table {
    /// Stops watching one process. The task's crash watch finishes with the last one.
    fn finish(&mut self, task: TaskId, process: Option<&ProcessHandle>, has_exited: bool) {
        if has_exited && let Some(process) = process {
            self.record_exit(task, process.id, process.program.clone(), process.exit_status());
        }
        let Some(watch) = self.running.get_mut(&task) else { return };
        if let Some(process) = process {
            watch.processes.remove(&process.id);
        }
        self.release_watcher(task);
    }

    /// Counts one watcher less, and finishes the task's crash watch if that was the last.
    fn release_watcher(&mut self, task: TaskId) {
        let Some(watch) = self.running.get_mut(&task) else { return };
        watch.watchers -= 1;
        if watch.watchers == 0 {
            self.running.remove(&task);
        }
    }

    /// A successful exit is ignored, unless the process was meant to restart.
    fn record_exit(
        &mut self,
        task: TaskId,
        process: ProcessId,
        program: String,
        status: Option<i32>,
    ) {
        let Some(watch) = self.running.get(&task) else { return };
        if status == Some(0) && !watch.is_restart {
            return;
        }
        // A watcher that starts late can find a process whose exit another watcher has already
        // noted.
        let task_id = task.to_string();
        if self.exits.iter().any(|(exit, _)| exit.pid == process.pid && exit.task == task_id) {
            return;
        }
        let exit = v1::ProgramEnd {
            task: task_id,
            service: watch.service.clone(),
            program,
            pid: process.pid,
            started_at: started_at(process).0,
            at: now().0,
            status,
            ran_before: watch.ran_before(process),
            restart: watch.is_restart,
            ..v1::ProgramEnd::default()
        };
        // A crash loop must not evict the restart that began it.
        if self.exits.len() >= MAX_EXITS {
            let oldest = self
                .exits
                .iter()
                .position(|(other, _)| other.service == exit.service && !other.restart);
            self.exits.remove(oldest.unwrap_or(0));
        }
        self.exits.push_back((exit, watch.values.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `--wait=read` expects one successor for each exit, so a second record would make it fail.
    #[test]
    fn an_exit_that_two_watchers_see_is_recorded_once() {
        let task = TaskId::from_entropy([1; 16]);
        let watch = CrashWatch {
            service: "web".to_owned(),
            values: BTreeMap::new(),
            until: Instant::now(),
            shown: now(),
            is_restart: true,
            watchers: 3,
            processes: BTreeMap::new(),
        };
        let mut table = Table { running: [(task, watch)].into(), ..Table::default() };
        for pid in [7, 7, 8] {
            table.record_exit(task, ProcessId { pid, start: 1 }, "sh".to_owned(), Some(0));
        }
        let pids: Vec<u32> = table.exits.iter().map(|(exit, _)| exit.pid).collect();
        assert_eq!(pids, [7, 8]);
    }
}
