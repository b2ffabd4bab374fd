//! Finds the processes that have a task's own directory mounted.

use std::collections::BTreeSet;
use std::path::Path;

use super::directory_name;
use crate::kernel::cgroups::processes_below;
use crate::kernel::mountinfo;
use crate::memory::registry::Task;

/// One process of the task for each mount namespace in which the task's own directory is mounted.
pub(super) fn holders(task: &Task) -> Vec<u32> {
    let root = Path::new("/").join(directory_name(task.id));
    let mut namespaces = BTreeSet::new();
    let mut processes =
        task.cgroup().and_then(|cgroup| processes_below(&cgroup.path).ok()).unwrap_or_default();
    processes.retain(|pid| {
        // If the process has exited, both files are gone.
        let is_new =
            mountinfo::namespace_id(pid).is_some_and(|namespace| namespaces.insert(namespace));
        is_new
            && mountinfo::read_for(*pid).unwrap_or_default().iter().any(|entry| entry.root == root)
    });
    processes
}
