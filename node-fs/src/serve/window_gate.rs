//! Finds out whether a caller's unit or container has started or reloaded recently enough for a window.
//!
//! A run is as old as its oldest process. So no process can make it younger, except by ending it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{TaskId, Timestamp};
use keyhole_view::cgroup::{Runtime, identify};
use keyhole_view::window::container_cgroup;

use crate::kernel::cgroups::{CgroupRoot, processes_below};
use crate::kernel::exhaustion::retry_if_exhausted;
use crate::kernel::process_handle::started_at;
use crate::kernel::processes::{ProcessStat, since_boot, tick};
use crate::kernel::unit_reloads;
use crate::serve::view_updater::UpdaterHandle;

#[derive(Debug)]
pub struct WindowGate {
    cgroups: Arc<CgroupRoot>,
    updater: UpdaterHandle,
    node_cgroup: String,
}

impl WindowGate {
    pub fn new(cgroups: Arc<CgroupRoot>, updater: UpdaterHandle) -> Self {
        let node_cgroup =
            cgroups.process_cgroup("self").map(|path| path.to_string()).unwrap_or_default();
        Self { cgroups, updater, node_cgroup }
    }

    /// `container` is the caller's cgroup, if the task is a volume.
    pub(super) fn has_started_after(
        &self,
        task: TaskId,
        container: Option<&str>,
        limit: Duration,
    ) -> io::Result<bool> {
        let cgroup = self.run_cgroup(task, container);
        cgroup.map_or(Ok(false), |cgroup| retry_if_exhausted(|| all_started_after(&cgroup, limit)))
    }

    /// `None` if the unit or container has no process.
    pub(crate) fn run_start(&self, task: TaskId, container: Option<&str>) -> Option<Timestamp> {
        let Some(cgroup) = self.run_cgroup(task, container) else {
            return Some(self.updater.tasks().get(&task)?.since);
        };
        let pids = processes_below(&cgroup).ok()?.into_iter();
        pids.filter_map(|pid| Some(started_at(ProcessStat::read(pid).ok()?.id(pid)))).min()
    }

    /// `None` for `keyhole run`, which makes a task for each run. Its window opens with its first files.
    fn run_cgroup(&self, task: TaskId, container: Option<&str>) -> Option<PathBuf> {
        if let Some(caller) = container {
            let cgroup = container_cgroup(caller, &self.node_cgroup).trim_start_matches('/');
            return Some(self.cgroups.path().join(cgroup));
        }
        let tasks = self.updater.tasks();
        let cgroup = tasks.get(&task)?.cgroup()?;
        (!cgroup.own).then(|| cgroup.path.clone())
    }

    /// The system service whose cgroup contains the task.
    pub(super) fn unit(&self, task: TaskId) -> Option<String> {
        let path = self.cgroups.cgroup_of(&self.updater.tasks().get(&task)?.cgroup()?.path).ok()?;
        match identify(&path) {
            Ok(Some(Runtime::Unit { name })) if name.ends_with(".service") => Some(name),
            _ => None,
        }
    }

    /// Opens the windows of these tasks, as of their last reloads.
    pub(super) async fn open_reloaded(&self, tasks: BTreeSet<TaskId>) {
        let ages = self.reload_ages(tasks).await;
        let now = since_boot(tick());
        for (task, age) in ages {
            self.updater.published_view().windows().open_since(task, now.saturating_sub(age));
        }
    }

    /// How long ago systemd has last reloaded these tasks, as far as it says.
    pub(crate) async fn reload_ages(&self, tasks: BTreeSet<TaskId>) -> BTreeMap<TaskId, Duration> {
        let units =
            Vec::from_iter(tasks.iter().filter_map(|task| Some((*task, self.unit(*task)?))));
        let names = Vec::from_iter(units.iter().map(|(_, unit)| unit.as_str()));
        let reloads = unit_reloads::last_reloads(&names).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot ask systemd about reloads, so they open no window");
            BTreeMap::new()
        });
        let ages = units.iter().filter_map(|(task, unit)| {
            let reload = reloads.get(unit)?;
            self.is_program(*task, unit, reload.main_pid).then_some((*task, reload.age))
        });
        ages.collect()
    }

    /// A reload of `ssh.service` is none of a `keyhole run` in its shell.
    fn is_program(&self, task: TaskId, unit: &str, main_pid: u64) -> bool {
        let tasks = self.updater.tasks();
        let Some(cgroup) = tasks.get(&task).and_then(|task| task.cgroup()) else { return false };
        let main = self.cgroups.process_cgroup(&main_pid.to_string());
        cgroup.path.ends_with(unit)
            || main.is_ok_and(|main| self.cgroups.directory_of(&main).starts_with(&cgroup.path))
    }
}

fn all_started_after(cgroup: &Path, limit: Duration) -> io::Result<bool> {
    let mut has_process = false;
    for pid in processes_below(cgroup)? {
        match ProcessStat::read_if_alive(pid)? {
            Some(process) if since_boot(process.start) <= limit => return Ok(false),
            Some(_) => has_process = true,
            None => {}
        }
    }
    Ok(has_process)
}
