//! Picks the main processes among the members of a task.

use std::collections::{BTreeMap, BTreeSet};

use super::members::TaskMembers;
use crate::kernel::mountinfo;
use crate::kernel::processes::{ProcessStat, numbers, read_text};

/// A process whose parent has the volume is no container of its own, also if it is in a sandbox. Nor is
/// one that `docker exec` has put into a container's cgroup.
pub fn first_of_each_container(members: &TaskMembers) -> Vec<u32> {
    let cgroup = |pid: u32| read_text(pid, "cgroup").ok();
    let of_number_one: BTreeSet<_> =
        members.tops().filter(|(pid, _)| is_number_one(*pid)).map(|(pid, _)| cgroup(pid)).collect();
    let mut namespaces: BTreeMap<Option<u64>, Vec<(u32, &ProcessStat)>> = BTreeMap::new();
    for (pid, stat) in members.tops() {
        if is_number_one(pid) || !of_number_one.contains(&cgroup(pid)) {
            namespaces.entry(mountinfo::number_of(pid)).or_default().push((pid, stat));
        }
    }
    namespaces.into_values().filter_map(first).collect()
}

/// Number 1 in a pid namespace of their own, or else the oldest. `keyhole run` becomes this process. If it
/// has ended, it is what it has left, such as a daemon.
pub fn first<'a>(tops: impl IntoIterator<Item = (u32, &'a ProcessStat)>) -> Option<u32> {
    let first = tops.into_iter().min_by_key(|(pid, stat)| (!is_number_one(*pid), stat.start, *pid));
    first.map(|(pid, _)| pid)
}

/// Whether it is the first process of a pid namespace below that of the node.
fn is_number_one(pid: u32) -> bool {
    numbers(pid).is_ok_and(|numbers| matches!(numbers[..], [_, .., 1]))
}
