//! Picks the main processes among the members of a task.

use std::collections::{BTreeMap, BTreeSet};

use super::members::TaskMembers;
use crate::kernel::mountinfo;
use crate::kernel::processes::{ProcessStat, namespace_pids, read_text};

/// Returns the main process of each container. A process whose parent has the volume is not a
/// separate container, even in a sandbox. Nor is a process that `docker exec` has put into a
/// container's cgroup.
pub fn container_main_processes(members: &TaskMembers) -> Vec<u32> {
    let cgroup = |pid: u32| read_text(pid, "cgroup").ok();
    let init_cgroups: BTreeSet<_> = members
        .roots()
        .filter(|(pid, _)| is_namespace_init(*pid))
        .map(|(pid, _)| cgroup(pid))
        .collect();
    let mut namespaces: BTreeMap<Option<u64>, Vec<(u32, &ProcessStat)>> = BTreeMap::new();
    for (pid, stat) in members.roots() {
        if is_namespace_init(pid) || !init_cgroups.contains(&cgroup(pid)) {
            namespaces.entry(mountinfo::namespace_id(pid)).or_default().push((pid, stat));
        }
    }
    namespaces.into_values().filter_map(main_process).collect()
}

/// The init process of a nested pid namespace, or else the oldest process. `keyhole run` becomes
/// this process. If that has exited, the result is what it left behind, such as a daemon.
pub fn main_process<'a>(roots: impl IntoIterator<Item = (u32, &'a ProcessStat)>) -> Option<u32> {
    roots
        .into_iter()
        .min_by_key(|(pid, stat)| (!is_namespace_init(*pid), stat.start, *pid))
        .map(|(pid, _)| pid)
}

/// Whether the process is pid 1 in a pid namespace below the node's.
pub fn is_namespace_init(pid: u32) -> bool {
    namespace_pids(pid).is_ok_and(|namespace_pids| matches!(namespace_pids[..], [_, .., 1]))
}
