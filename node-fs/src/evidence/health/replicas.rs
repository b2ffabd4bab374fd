//! Finds the running replicas of services, with their health and their versions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::{AssignedTask, OnRotate, ReadPattern, SecretId, TaskId, Timestamp};
use keyhole_proto::v1::{self, ReplicaHealth};
use keyhole_view::readers::ProcessId;

use super::platforms::{Platforms, RunStatus, WorkloadState};
use super::{HealthSources, run_report};
use crate::evidence::exits::Run;
use crate::evidence::main_processes::{container_main_processes, main_process};
use crate::evidence::members::{MemberSearch, TaskMembers};
use crate::evidence::readers::VersionUse;
use crate::evidence::reload_history::LastReload;
use crate::evidence::workload::Workload;
use crate::kernel::clock::now;
use crate::kernel::process_handle::{ProcessHandle, TICK_NANOS, started_at};
use crate::memory::registry::{Task, TaskKind, cgroup_exists};

/// After this time, a search finds what has caused no event, such as a paused container.
pub(super) const SEARCH_LIFETIME: Duration = Duration::from_secs(150);
/// After this long without a search, it is unknown when a replica's health changed.
const HISTORY_LIFETIME: Duration = SEARCH_LIFETIME.saturating_add(Duration::from_secs(30));

/// A running replica.
#[derive(Debug, Clone)]
pub(super) struct Replica {
    pub(super) task: Arc<Task>,
    pub(super) run: Run,
    /// A pod has one main process for each container, and none between two starts.
    pub(super) processes: Vec<ProcessId>,
    pub(super) status: RunStatus,
    pub(super) report: v1::ReplicaReport,
    /// Its files at the beginning of the survey.
    pub(super) assigned: AssignedTask,
    /// The notification that it waits for, and is ready for.
    pub(super) due_notification: Option<OnRotate>,
    /// Keyhole's last reload, if the unit's last reload has failed.
    pub(super) failed_reload: Option<LastReload>,
}

impl Replica {
    pub(super) fn open_processes(&self) -> Vec<ProcessHandle> {
        self.processes.iter().copied().filter_map(ProcessHandle::open).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct HealthHistory(BTreeMap<(TaskId, ProcessId), Observation>);

#[derive(Debug)]
struct Observation {
    health: ReplicaHealth,
    since: Timestamp,
    last_seen: Instant,
}

impl HealthHistory {
    fn forget_old(&mut self) {
        self.0.retain(|_, observed| observed.last_seen.elapsed() < HISTORY_LIFETIME);
    }

    /// Since when a run has had this health. A run that is healthy when first seen may only just
    /// have become so, and an unhealthy one may never have been healthy.
    fn since(&mut self, run: &Run, health: ReplicaHealth, started_at: Timestamp) -> Timestamp {
        let key = (run.task, run.process);
        let since = match self.0.get(&key) {
            // The clock may have stepped back.
            Some(observed) if observed.health == health => observed.since.min(now()),
            None if health != ReplicaHealth::Healthy || run.workload == Workload::Process => {
                started_at
            }
            _ => now(),
        };
        self.0.insert(key, Observation { health, since, last_seen: Instant::now() });
        since
    }
}

/// The state of one survey's search.
pub(super) struct ReplicaSearch<'a> {
    sources: &'a HealthSources,
    platforms: &'a mut Platforms,
    history: &'a mut HealthHistory,
    members: MemberSearch,
}

impl<'a> ReplicaSearch<'a> {
    pub(super) fn new(
        sources: &'a HealthSources,
        platforms: &'a mut Platforms,
        history: &'a mut HealthHistory,
    ) -> Self {
        Self { sources, platforms, history, members: MemberSearch::default() }
    }

    /// The replicas of each of these services.
    pub(super) fn replicas(
        mut self,
        requests: &BTreeMap<&str, &v1::HealthQuestion>,
    ) -> BTreeMap<String, Vec<Replica>> {
        self.history.forget_old();
        let live = self.sources.updater.tasks();
        let assignment = self.sources.updater.assignment();
        let mut tasks = Vec::new();
        for assigned in assignment.tasks.iter().filter(|task| task.rejected.is_none()) {
            if let (Some(request), Some(task)) =
                (requests.get(assigned.service.as_str()), live.get(&assigned.id))
            {
                tasks.push((
                    request,
                    assigned,
                    task,
                    Workload::identify(&self.sources.cgroups, task, None),
                ));
            }
        }
        let units = tasks.iter().filter_map(|(.., workload)| match workload {
            Workload::Unit(name) => Some(name.as_str()),
            _ => None,
        });
        self.platforms.load_units(&Vec::from_iter(units));
        let mut replicas: BTreeMap<String, Vec<Replica>> = BTreeMap::new();
        for (request, assigned, task, workload) in tasks {
            let (members, usage) = self.sources.readers.version_use(
                task,
                &read_patterns(request),
                &self.sources.updater,
                &mut self.members,
            );
            // A unit that has restarted meanwhile has a new cgroup at the same path, so these
            // processes would be those of the next task.
            if !cgroup_exists(&self.sources.cgroups, task) {
                continue;
            }
            for pids in self.main_processes(task, &workload, &members) {
                let replica = self.replica(request, assigned, task, &pids, &members, &usage);
                replicas.entry(request.service.clone()).or_default().extend(replica);
            }
        }
        replicas
    }

    /// The main processes of each replica in a task. Podman's containers share one volume, and so
    /// one task.
    fn main_processes(
        &mut self,
        task: &Task,
        workload: &Workload,
        members: &TaskMembers,
    ) -> Vec<Vec<u32>> {
        match task.kind {
            TaskKind::Pod(..) => vec![container_main_processes(members)],
            TaskKind::Volume(_) => {
                container_main_processes(members).into_iter().map(|pid| vec![pid]).collect()
            }
            TaskKind::Cgroup(_) => {
                let unit_main = match self.platforms.query(workload) {
                    WorkloadState::Unit(unit) => u32::try_from(unit.number("MainPID")).ok(),
                    _ => None,
                };
                let main = unit_main
                    .filter(|pid| members.processes.contains_key(pid))
                    .or_else(|| main_process(members.roots()));
                main.into_iter().map(|pid| vec![pid]).collect()
            }
        }
    }

    fn replica(
        &mut self,
        request: &v1::HealthQuestion,
        assigned: &AssignedTask,
        task: &Arc<Task>,
        pids: &[u32],
        members: &TaskMembers,
        usage: &VersionUse,
    ) -> Option<Replica> {
        let exits = &self.sources.exits;
        let mut handles: Vec<ProcessHandle> = pids
            .iter()
            .filter_map(|pid| ProcessHandle::open(members.processes.get(pid)?.id(*pid)))
            .collect();
        handles.sort_by_key(|process| process.id.start_order());
        let (mut run, mut status) = match handles.first() {
            Some(main) => self.describe(task, main)?,
            None => idle_pod(task)?,
        };

        let container = match task.kind {
            TaskKind::Volume(_) => {
                self.sources.cgroups.process_cgroup(&run.process.pid.to_string()).ok()
            }
            TaskKind::Cgroup(_) | TaskKind::Pod(..) => None,
        };
        let has_read = usage.has_read(container.as_ref());
        // A killed worker may have lost the receipt.
        if has_read && exits.receipt(task.id).is_none() {
            exits.record_receipt(task.id);
        }
        for process in &handles {
            exits.watch(Run { process: process.id, ..run.clone() }, process);
        }

        run.first_read = exits.first_read(&run);
        let started_at = handles.last().map_or(task.since, |newest| started_at(newest.id));
        let receipt = exits.receipt(task.id).unwrap_or_default();
        let failed_reload = self.judge_unit(request, assigned, &run, &mut status);
        let health_since = self.history.since(&run, status.health, started_at).max(started_at);
        let earliest_start = Timestamp(started_at.0.saturating_sub(2 * TICK_NANOS));
        let first_read = usage.first_read_since(earliest_start);
        let processes: Vec<_> = handles.iter().map(|process| process.id).collect();
        let report = v1::ReplicaReport {
            run: Some(run_report(&run, &status, started_at, receipt)),
            health: status.health.into(),
            // No survey may have seen the unit between two failed reloads.
            health_since: failed_reload.map_or(health_since, |last| last.at.max(health_since)).0,
            detail: status.detail.clone(),
            is_outdated: usage.is_outdated(container.as_ref(), &self.sources.cgroups),
            has_read,
            is_checked: status.is_checked,
            first_read_after: first_read.map(|at| at.0.saturating_sub(started_at.0)),
            worker_failures: exits.worker_failures(&processes, receipt),
            ..Default::default()
        };
        let mut replica = Replica {
            task: task.clone(),
            run,
            processes,
            status,
            report,
            assigned: assigned.clone(),
            due_notification: None,
            failed_reload,
        };
        // The history knows neither of a failed reload, nor of a version that a program has read by itself.
        let last_change = self.sources.notifier.history.last(task.id).and_then(|last| last.change);
        let needs_repair = failed_reload.is_some() || usage.holds_withdrawn;
        replica.add_notification(
            needs_repair && last_change != Some(request.change),
            self.platforms,
            self.sources,
        );
        Some(replica)
    }

    /// Corrects the status of a unit that gets new versions without a restart. Returns Keyhole's last
    /// reload, if the unit's last reload has failed.
    fn judge_unit(
        &mut self,
        request: &v1::HealthQuestion,
        assigned: &AssignedTask,
        run: &Run,
        status: &mut RunStatus,
    ) -> Option<LastReload> {
        let WorkloadState::Unit(unit) = self.platforms.query(&run.workload) else { return None };
        if assigned.on_rotate != Some(OnRotate::Reload) {
            // A probe runs at the start, and not after a signal.
            status.is_checked |= !request.never_stops && unit.has_start_probe();
            return None;
        }
        status.is_checked = unit.has_reload_probe();
        let last = self.sources.notifier.history.last(run.task)?;
        if unit.is_reloading() {
            status.health = ReplicaHealth::Starting;
            status.detail = Some("it is reloading".to_owned());
        } else if status.health == ReplicaHealth::Healthy && unit.has_failed_reload() {
            status.health = ReplicaHealth::Unhealthy;
            status.detail = Some(format!("its reload has failed: {}", unit.text("ReloadResult")));
            return Some(last);
        }
        None
    }

    /// Returns the run of a main process and its status, or `None` if the process is only a helper
    /// of its container, or a leftover.
    fn describe(&mut self, task: &Task, main: &ProcessHandle) -> Option<(Run, RunStatus)> {
        let mut run = self.sources.exits.describe(task, main, None);
        let is_own_cgroup = task.cgroup().is_some_and(|cgroup| cgroup.own);
        match self.platforms.query(&run.workload) {
            WorkloadState::Container(container) if container.state.pid != main.id.pid => {
                return None;
            }
            // As with `ExecStartPost=keyhole run`.
            WorkloadState::Unit(unit)
                if is_own_cgroup && ![0, main.id.pid.into()].contains(&unit.number("MainPID")) =>
            {
                run.workload = Workload::Process
            }
            WorkloadState::Unit(unit) if unit.is_down() => return None,
            WorkloadState::Removed if main.exits_within(Duration::ZERO) => return None,
            _ => {}
        }
        let mut status = self.platforms.query(&run.workload).status(&run);
        if let Some(unit) = self.platforms.unit_of_container(&self.sources.cgroups, &run) {
            run.workload = unit;
            let unit_status = self.platforms.query(&run.workload).status(&run);
            status = match unit_status.health {
                ReplicaHealth::Healthy => {
                    RunStatus { name: unit_status.name, platform: unit_status.platform, ..status }
                }
                _ => unit_status,
            };
        }
        Some((run, status))
    }
}

/// Describes a pod with no running container, which still counts as a replica. Returns `None` for
/// any other kind of task.
fn idle_pod(task: &Task) -> Option<(Run, RunStatus)> {
    let run = Run {
        task: task.id,
        service: task.service.clone(),
        process: ProcessId::UNKNOWN,
        program: String::new(),
        workload: Workload::Pod(task.pod()?.to_string()),
        is_ordered: false,
        first_read: None,
    };
    let detail = Some("none of its containers that mount the volume is running".to_owned());
    let status = RunStatus {
        health: ReplicaHealth::Starting,
        detail,
        ..WorkloadState::NoPlatform.status(&run)
    };
    Some((run, status))
}

fn read_patterns(request: &v1::HealthQuestion) -> BTreeMap<SecretId, ReadPattern> {
    request
        .secrets
        .iter()
        .filter_map(|(id, reads)| {
            Some((id.parse().ok()?, ReadPattern::from_record(reads).unwrap_or_default()))
        })
        .collect()
}
