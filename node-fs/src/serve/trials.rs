//! Watches whether the main process of a task survives a new version. Its *trial* begins with its signal,
//! or with the task's first read of the version, and lasts [`TRIAL_TIMEOUT`]. Rollouts use the longer watch
//! of [`Exits`], which begins here, too. This one serves managers and CLIs that know no rollouts.
//!
//! Invariant: the end of a process is noted before its trial is over. So whoever sees no trial and then no
//! end knows that the process has survived.

mod file;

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

pub use self::file::SavedTrials;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::held_process::{HeldProcess, TICK_NANOS, started_at};
use crate::serve::exits::Exits;
use crate::serve::members::TaskMembers;
use crate::serve::view_updater::UpdaterHandle;

/// A process that ends within this time is taken to have died of the version.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an end is reported, in nanoseconds. Docker restarts a container at least once a minute.
const KEPT_NANOS: u64 = 600 * 1_000_000_000;
/// How many ends are kept.
const KEPT_ENDS: usize = 256;

/// The trials of all tasks, and their recent results.
#[derive(Debug)]
pub struct Trials {
    /// The longer watch of the same processes.
    pub exits: Arc<Exits>,
    cgroups: Arc<CgroupRoot>,
    updater: UpdaterHandle,
    runtime: Handle,
    table: Mutex<Table>,
    changed: Notify,
    saving: Mutex<()>,
}

#[derive(Debug, Default)]
struct Table {
    running: BTreeMap<TaskId, Trial>,
    /// The oldest comes first.
    ends: VecDeque<(v1::ProgramEnd, BTreeMap<SecretId, Version>)>,
    /// When the node found that its file was lost.
    lost_at: Option<Timestamp>,
}

#[derive(Debug)]
struct Trial {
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

impl Trial {
    fn ran_before(&self, process: ProcessId) -> bool {
        started_at(process).0 <= self.shown.0 + TICK_NANOS
    }
}

impl Trials {
    /// The processes are watched on `runtime`.
    pub fn new(cgroups: Arc<CgroupRoot>, updater: UpdaterHandle, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            exits: Exits::new(cgroups.clone(), updater.clone(), runtime.clone()),
            cgroups,
            updater,
            runtime,
            table: Mutex::default(),
            changed: Notify::new(),
            saving: Mutex::default(),
        })
    }

    /// Begins or prolongs a trial while the task's first reader of a file waits for its answer.
    /// `container` is the reader's cgroup, if the file is in a volume.
    pub fn begin_at_read(
        self: &Arc<Self>,
        file: &ShownFile,
        reader: &Process,
        container: Option<&str>,
    ) {
        self.exits.note_receipt(file.task);
        let mut table = self.table.lock();
        let trial = self.prolong(&mut table, file.task, [file.value], file.shown);
        if trial.watchers > 0 {
            return;
        }
        trial.watchers += 1;
        drop(table);
        // The main process may be dead before anybody has searched for it. Most likely, it is this one.
        let top = HeldProcess::hold(reader.ancestors.last().copied().unwrap_or(reader.id));
        let registered = self.updater.tasks().get(&file.task).cloned();
        let cgroup: Option<PathBuf> = match container {
            Some(path) => Some(self.cgroups.path().join(path.trim_start_matches('/'))),
            None => registered.as_ref().and_then(|task| Some(task.cgroup()?.path.clone())),
        };
        let container = container.map(str::to_owned);
        let exits = self.exits.clone();
        let trials = self.clone();
        let task = file.task;
        self.runtime.spawn(async move {
            let search = move || {
                let members = cgroup.map(|path| TaskMembers::of_cgroup(&path)).unwrap_or_default();
                let oldest = members
                    .tops()
                    .map(|(pid, stat)| stat.id(pid))
                    .min_by_key(|id| id.birth_order());
                let is_older = |id: &ProcessId| {
                    top.as_ref().is_none_or(|top| id.birth_order() < top.id.birth_order())
                };
                let main = oldest.filter(is_older).and_then(HeldProcess::hold).or(top)?;
                if let Some(task) = registered {
                    exits.watch(exits.describe(&task, &main, container.as_deref()), &main);
                }
                Some(main)
            };
            let main = tokio::task::spawn_blocking(search).await.ok().flatten();
            trials.watch(task, main).await;
        });
    }

    /// Begins or prolongs a trial just before the task's programs are told of these values.
    pub fn begin_at_signal(
        self: &Arc<Self>,
        task: TaskId,
        values: &[ValueKey],
        programs: Vec<HeldProcess>,
        is_restart: bool,
    ) {
        let view = self.updater.published_view().view();
        let values: BTreeSet<ValueKey> = values.iter().copied().collect();
        let files = view.files(task).filter(|file| values.contains(&file.value));
        let shown = files.map(|file| file.shown).max().unwrap_or_else(now);
        if let (Some(registered), false) = (self.updater.tasks().get(&task), is_restart) {
            self.exits.note_receipt(task);
            for program in &programs {
                self.exits.watch(self.exits.describe(registered, program, None), program);
            }
        }
        for program in programs {
            let mut table = self.table.lock();
            let trial = self.prolong(&mut table, task, values.iter().copied(), shown);
            trial.is_restart = is_restart;
            trial.watchers += 1;
            self.runtime.spawn(self.clone().watch(task, Some(program)));
        }
    }

    /// Whether a task is on trial.
    pub fn of(&self, task: TaskId) -> v1::Trial {
        match self.table.lock().running.get(&task) {
            None => v1::Trial::None,
            Some(trial) if trial.processes.is_empty() => v1::Trial::OfOldProcess,
            Some(trial) if trial.processes.keys().any(|it| trial.ran_before(*it)) => {
                v1::Trial::OfOldProcess
            }
            Some(_) => v1::Trial::OfNewProcess,
        }
    }

    /// Ends before this time may be missing, although they would still be reported.
    pub fn lost_at(&self) -> Option<Timestamp> {
        self.table.lock().lost_at.filter(|at| now().0.saturating_sub(at.0) < KEPT_NANOS)
    }

    /// The recent ends after a version of this secret. Without a secret, each end names one of its values.
    pub fn ends(&self, secret: Option<SecretId>) -> Vec<v1::ProgramEnd> {
        let table = self.table.lock();
        let recent =
            table.ends.iter().filter(|(end, _)| now().0.saturating_sub(end.at) < KEPT_NANOS);
        let named = recent.filter_map(|(end, values)| {
            let (secret, version) = match secret {
                Some(secret) => values.get_key_value(&secret)?,
                None => values.iter().max_by_key(|(_, version)| **version)?,
            };
            Some(v1::ProgramEnd {
                secret: secret.to_string(),
                version: version.get(),
                ..end.clone()
            })
        });
        named.collect()
    }

    fn prolong<'a>(
        &self,
        table: &'a mut Table,
        task: TaskId,
        values: impl IntoIterator<Item = ValueKey>,
        shown: Timestamp,
    ) -> &'a mut Trial {
        let until = Instant::now() + TRIAL_TIMEOUT;
        let trial = table.running.entry(task).or_insert_with(|| {
            let service = self.updater.assignment().find(task).map(|it| it.service.to_string());
            Trial {
                service: service.unwrap_or_default(),
                values: BTreeMap::new(),
                until,
                shown,
                is_restart: false,
                watchers: 0,
                processes: BTreeMap::new(),
            }
        });
        trial.shown = trial.shown.max(shown);
        trial.values.extend(values.into_iter().map(|value| (value.secret, value.version)));
        trial.until = until;
        trial
    }

    /// Waits until the process has ended or the trial's time is over. The caller has counted this watcher.
    async fn watch(self: Arc<Self>, task: TaskId, process: Option<HeldProcess>) {
        let is_new = |process: &HeldProcess| {
            self.table.lock().running.get_mut(&task).is_some_and(|it| {
                it.processes.insert(process.id, process.program.clone()).is_none()
            })
        };
        let process = process.filter(is_new);
        self.changed.notify_one();
        let end = process.as_ref().and_then(|process| {
            let pidfd = process.pidfd.try_clone().ok()?;
            // A pidfd is no pipe, but it becomes readable like one, when its process ends.
            Receiver::from_owned_fd_unchecked(pidfd).ok()
        });
        let mut has_ended = false;
        loop {
            let until = {
                let mut table = self.table.lock();
                let Some(trial) = table.running.get(&task) else { return };
                if has_ended || end.is_none() || trial.until <= Instant::now() {
                    self.changed.notify_one();
                    return table.finish(task, process.as_ref(), has_ended);
                }
                trial.until
            };
            if let Some(end) = &end {
                has_ended = timeout_at(until, end.readable()).await.is_ok();
            }
        }
    }
}

impl Table {
    /// Ends the watch of one process, and the trial with the last one.
    fn finish(&mut self, task: TaskId, process: Option<&HeldProcess>, has_ended: bool) {
        if let Some(process) = process.filter(|_| has_ended) {
            self.note_end(task, process.id, process.program.clone(), process.exit_status());
        }
        let Some(trial) = self.running.get_mut(&task) else { return };
        if let Some(process) = process {
            trial.processes.remove(&process.id);
        }
        trial.watchers -= 1;
        if trial.watchers == 0 {
            self.running.remove(&task);
        }
    }

    /// A job that has finished well is no end, unless it was meant to start again.
    fn note_end(&mut self, task: TaskId, process: ProcessId, program: String, status: Option<i32>) {
        let trial = self.running.get(&task).filter(|trial| status != Some(0) || trial.is_restart);
        let Some(trial) = trial else { return };
        // A watcher that starts late can find a process whose exit another watcher has already noted.
        let task_id = task.to_string();
        if self.ends.iter().any(|(end, _)| end.pid == process.pid && end.task == task_id) {
            return;
        }
        let end = v1::ProgramEnd {
            task: task_id,
            service: trial.service.clone(),
            program,
            pid: process.pid,
            started_at: started_at(process).0,
            at: now().0,
            status,
            ran_before: trial.ran_before(process),
            restart: trial.is_restart,
            ..v1::ProgramEnd::default()
        };
        // A crash loop must not push out the end with which it began, if that was a restart.
        if self.ends.len() >= KEPT_ENDS {
            let oldest =
                self.ends.iter().position(|(it, _)| it.service == end.service && !it.restart);
            self.ends.remove(oldest.unwrap_or(0));
        }
        self.ends.push_back((end, trial.values.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `--wait=read` expects one successor for each exit, so a second record would make it fail.
    #[test]
    fn an_exit_that_two_watchers_see_is_noted_once() {
        let task = TaskId::from_entropy([1; 16]);
        let trial = Trial {
            service: "web".to_owned(),
            values: BTreeMap::new(),
            until: Instant::now(),
            shown: now(),
            is_restart: true,
            watchers: 3,
            processes: BTreeMap::new(),
        };
        let mut table = Table { running: [(task, trial)].into(), ..Table::default() };
        for pid in [7, 7, 8] {
            table.note_end(task, ProcessId { pid, start: 1 }, "sh".to_owned(), Some(0));
        }
        let pids: Vec<u32> = table.ends.iter().map(|(end, _)| end.pid).collect();
        assert_eq!(pids, [7, 8]);
    }
}
