//! Begins to watch a task's main process when the task first reads a version.
//!
//! Invariant: whatever a crash would destroy is gathered while the reader still waits for its reply.

use std::path::PathBuf;
use std::sync::Arc;

use keyhole_view::ShownFile;
use keyhole_view::readers::Process;

use super::ExitLog;
use crate::evidence::members::TaskMembers;
use crate::evidence::workload::Workload;
use crate::kernel::clock::now;
use crate::kernel::process_handle::ProcessHandle;

impl ExitLog {
    /// `container` is the reader's cgroup, if the file is in a volume.
    pub fn record_first_read(
        self: &Arc<Self>,
        file: &ShownFile,
        reader: &Process,
        container: Option<&str>,
    ) {
        self.record_receipt(file.task);
        let Some(task) = self.updater.tasks().get(&file.task).cloned() else { return };
        let mut table = self.table.lock();
        // A task may read a thousand files in a row, which needs only one search.
        let is_watched =
            table.has_new_version(task.id) && table.watched_processes(task.id).next().is_some();
        table.versions.entry(task.id).or_default().add(file.value, file.shown, now());
        if is_watched || !table.searching.insert(task.id) {
            return;
        }
        drop(table);

        // The main process may be dead before the search begins. Most likely, it is this one.
        let candidate = ProcessHandle::open(reader.ancestors.last().copied().unwrap_or(reader.id));
        let cgroup = match container {
            Some(path) => Some(self.cgroups.path().join(path.trim_start_matches('/'))),
            None => task.cgroup().map(|cgroup| cgroup.path.clone()),
        };
        // A unit's cgroup is removed when its program exits, and cannot be identified after that.
        let workload = Workload::identify(&self.cgroups, &task, container);
        let container = container.map(str::to_owned);
        let first_read = Some(self.revision());
        let exits = self.clone();
        self.runtime.spawn_blocking(move || {
            if let Some(main) = find_main_process(cgroup, candidate) {
                let mut run = exits.describe(&task, &main, container.as_deref());
                run.first_read = first_read;
                if workload != Workload::Process {
                    run.workload = workload;
                }
                exits.watch(run, &main);
            }
            exits.table.lock().searching.remove(&task.id);
        });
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
