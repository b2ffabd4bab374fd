//! Finds the running replicas of services, with their health and their versions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::{ReadPattern, SecretId, TaskId, Timestamp};
use keyhole_proto::v1::{self, ReplicaHealth};
use keyhole_view::readers::ProcessId;

use super::platforms::{Platforms, RunStatus, WorkloadState};
use super::{HealthSources, run_report};
use crate::evidence::exits::Run;
use crate::evidence::main_processes::{container_main_processes, main_process};
use crate::evidence::members::{MemberSearch, TaskMembers};
use crate::evidence::readers::VersionUse;
use crate::evidence::workload::Workload;
use crate::kernel::clock::now;
use crate::kernel::process_handle::{ProcessHandle, started_at};
use crate::memory::registry::{Task, TaskKind};

/// After this long without a survey, it is unknown when a replica's health changed.
const HISTORY_LIFETIME: Duration = Duration::from_secs(180);

/// A running replica.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) task: Arc<Task>,
    pub(super) run: Run,
    /// A pod has one main process for each container, and none between two starts.
    pub(super) processes: Vec<ProcessId>,
    pub(super) status: RunStatus,
    pub(super) report: v1::ReplicaReport,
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
    pub(super) fn forget_old(&mut self) {
        self.0.retain(|_, observed| observed.last_seen.elapsed() < HISTORY_LIFETIME);
    }

    /// Since when a run has had this health. A run that is healthy when first seen may only just
    /// have become so, and an unhealthy one may never have been healthy.
    fn since(&mut self, run: &Run, health: ReplicaHealth, started_at: Timestamp) -> Timestamp {
        let key = (run.task, run.process);
        let since = match self.0.get(&key) {
            Some(observed) if observed.health == health => observed.since,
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
        requests: &BTreeMap<String, v1::HealthQuestion>,
    ) -> BTreeMap<String, Vec<Replica>> {
        let live = self.sources.updater.tasks();
        let mut tasks = Vec::new();
        for assigned in
            self.sources.updater.assignment().tasks.iter().filter(|task| task.rejected.is_none())
        {
            if let (Some(request), Some(task)) =
                (requests.get(assigned.service.as_str()), live.get(&assigned.id))
            {
                tasks.push((request, task, Workload::identify(&self.sources.cgroups, task, None)));
            }
        }
        let units = tasks.iter().filter_map(|(.., workload)| match workload {
            Workload::Unit(name) => Some(name.as_str()),
            _ => None,
        });
        self.platforms.load_units(&Vec::from_iter(units));
        let mut replicas: BTreeMap<String, Vec<Replica>> = BTreeMap::new();
        for (request, task, workload) in tasks {
            let (members, usage) = self.sources.readers.version_use(
                task,
                &read_patterns(request),
                &self.sources.updater,
                &mut self.members,
            );
            for pids in self.main_processes(task, &workload, &members) {
                let replica = self.replica(task, &pids, &members, &usage);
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
        task: &Arc<Task>,
        pids: &[u32],
        members: &TaskMembers,
        usage: &VersionUse,
    ) -> Option<Replica> {
        let exits = &self.sources.crash_watcher.exits;
        let mut handles: Vec<ProcessHandle> = pids
            .iter()
            .filter_map(|pid| ProcessHandle::open(members.processes.get(pid)?.id(*pid)))
            .collect();
        handles.sort_by_key(|process| process.id.start_order());
        let (run, status) = match handles.first() {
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

        let started_at = handles.last().map_or(task.since, |newest| started_at(newest.id));
        let receipt = exits.receipt(task.id).unwrap_or_default();
        let report = v1::ReplicaReport {
            run: Some(run_report(task.id, run.process, &status, started_at, receipt)),
            health: status.health.into(),
            health_since: self.history.since(&run, status.health, started_at).max(started_at).0,
            detail: status.detail.clone(),
            is_outdated: usage.is_outdated(container.as_ref(), &self.sources.cgroups),
            has_read,
        };
        Some(Replica {
            task: task.clone(),
            run,
            processes: handles.iter().map(|process| process.id).collect(),
            status,
            report,
        })
    }

    /// Returns the run of a main process and its status, or `None` if the process is only a helper
    /// of its container, or a leftover.
    fn describe(&mut self, task: &Task, main: &ProcessHandle) -> Option<(Run, RunStatus)> {
        let mut run = self.sources.crash_watcher.exits.describe(task, main, None);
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
        if let Some(unit) =
            self.platforms.unit_of_container(&self.sources.cgroups, &run, &status.name)
        {
            run.workload = unit;
            let unit_status = self.platforms.query(&run.workload).status(&run);
            status = match unit_status.health {
                ReplicaHealth::Healthy => {
                    RunStatus { health: status.health, detail: status.detail, ..unit_status }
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
