//! Finds the processes of tasks: those in a task's cgroup, or those that have its volume.
//!
//! A process may fork and end between the list and the look at it. Invariant: a search is complete only
//! if each process of its last list was seen alive. All later processes then descend from these.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use keyhole_domain::TaskId;
use keyhole_view::readers::{Lineage, ProcessCensus, ProcessId};
use keyhole_view::{CallersMount, mounted_for, pod_of_cgroup};

use crate::kernel::cgroups::processes_below;
use crate::kernel::mountinfo;
use crate::kernel::processes::{self, ProcessStat, is_gone};
use crate::memory::registry::Task;

/// How often a list is made again because one of its new processes has ended.
const ROUNDS: usize = 8;

/// The processes of one task.
#[derive(Debug, Clone, Default)]
pub struct TaskMembers {
    /// The clock tick at which the search began.
    began: u64,
    /// The processes by their numbers.
    pub processes: BTreeMap<u32, ProcessStat>,
    /// Whether no process can be missing.
    pub is_complete: bool,
    is_volume: bool,
}

/// Finds the members of several tasks. It searches the whole machine once, for all volumes together.
#[derive(Debug, Default)]
pub struct MemberSearch {
    volumes: Option<VolumeSearch>,
}

/// All processes of the machine, and which of them have which volume mounted.
#[derive(Debug)]
struct VolumeSearch {
    machine: TaskMembers,
    children: BTreeMap<u32, Vec<u32>>,
    holders: BTreeMap<TaskId, Vec<u32>>,
    /// The pod of each holder. The machine's own processes have the volumes of all pods.
    pods: BTreeMap<u32, Option<String>>,
}

impl MemberSearch {
    /// The members of a task.
    pub fn of(&mut self, task: &Task) -> TaskMembers {
        if let Some(cgroup) = task.cgroup() {
            return TaskMembers::of_cgroup(&cgroup.path);
        }
        self.volumes.get_or_insert_with(search_volumes).members(task)
    }

    /// Calls `look` for each member, and adds those that are started meanwhile. A process may hand a
    /// descriptor to a new child, and end before it is looked at.
    pub fn visit(
        &mut self,
        task: &Task,
        members: &mut TaskMembers,
        mut look: impl FnMut(ProcessId) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut new = members.processes.clone();
        for _ in 0..ROUNDS {
            let mut has_one_ended = false;
            for (pid, stat) in &new {
                look(stat.id(*pid))?;
                has_one_ended |= task.volume().is_some() && ProcessStat::of_living(*pid)?.is_none();
            }
            // The search for a volume's members is too long to be repeated without a reason.
            if task.volume().is_some() && !has_one_ended {
                return Ok(());
            }
            self.volumes = self.volumes.take().filter(|_| task.volume().is_none());
            let again = self.of(task);
            new = again.processes;
            new.retain(|pid, _| !members.processes.contains_key(pid));
            if new.is_empty() && again.is_complete {
                return Ok(());
            }
            members.processes.extend(new.clone());
        }
        members.is_complete = false;
        Ok(())
    }
}

impl TaskMembers {
    /// The processes in a cgroup and below it.
    pub fn of_cgroup(cgroup: &Path) -> Self {
        Self::search(|| processes_below(cgroup), |_| Ok(true))
    }

    /// `look` returns whether the process is still there.
    fn search(
        list: impl Fn() -> io::Result<Vec<u32>>,
        mut look: impl FnMut(u32) -> io::Result<bool>,
    ) -> Self {
        let mut members = Self { began: processes::tick(), ..Self::default() };
        let mut ended = BTreeSet::new();
        let mut round = || -> io::Result<bool> {
            let before = ended.len();
            for pid in list()? {
                if members.processes.contains_key(&pid) || ended.contains(&pid) {
                    continue;
                }
                match ProcessStat::of_living(pid)? {
                    Some(stat) if look(pid)? => drop(members.processes.insert(pid, stat)),
                    _ => drop(ended.insert(pid)),
                }
            }
            Ok(ended.len() == before)
        };
        let outcome = (0..ROUNDS).map(|_| round()).find(|outcome| !matches!(outcome, Ok(false)));
        if let Some(Err(error)) = &outcome {
            tracing::warn!(%error, "cannot find all processes of a task");
        }
        members.is_complete = matches!(outcome, Some(Ok(true)));
        members
    }

    /// Adds those of these processes that still live, although they may have left the task.
    pub fn add_living(&mut self, known: BTreeSet<ProcessId>) {
        for process in known {
            if self.processes.contains_key(&process.pid) {
                continue;
            }
            match ProcessStat::of_living(process.pid) {
                Ok(stat) => {
                    let same = stat.filter(|stat| stat.start == process.start);
                    self.processes.extend(same.map(|stat| (process.pid, stat)));
                }
                Err(_) => self.is_complete = false,
            }
        }
    }

    /// The processes whose parents are not in the task.
    pub fn tops(&self) -> impl Iterator<Item = (u32, &ProcessStat)> {
        let all = self.processes.iter().map(|(pid, stat)| (*pid, stat));
        all.filter(|(_, stat)| !self.processes.contains_key(&stat.parent))
    }

    /// The parent of each member, and whether the member may be an orphan.
    pub fn census(&self) -> ProcessCensus {
        let all = self.processes.iter();
        let living = all.map(|(pid, stat)| (stat.id(*pid), self.lineage(*pid, stat)));
        ProcessCensus { began: self.began, living: living.collect() }
    }

    fn lineage(&self, pid: u32, stat: &ProcessStat) -> Lineage {
        let Some(parent) = self.processes.get(&stat.parent).filter(|it| it.start <= stat.start)
        else {
            return Lineage { parent: None, may_be_orphan: !self.is_started_by_engine(pid, stat) };
        };
        // The first process of a container adopts its orphans, but not into its own session.
        let is_first = |numbers: Vec<u32>| numbers.last() == Some(&1);
        let may_be_orphan = parent.session != stat.session
            && processes::numbers(stat.parent).map_or(true, is_first);
        Lineage { parent: Some(parent.id(stat.parent)), may_be_orphan }
    }

    /// An orphan stays in its pid namespace. So a process in a container whose parent is outside was put
    /// there from outside, as by `docker exec`.
    fn is_started_by_engine(&self, pid: u32, stat: &ProcessStat) -> bool {
        let own = processes::numbers(pid).unwrap_or_default();
        // In a task that is no volume, the first process of a namespace may come from `unshare --fork`.
        own.len() > 1
            && (self.is_volume || own.last() != Some(&1))
            && processes::numbers(stat.parent).is_ok_and(|parents| parents.len() < own.len())
    }
}

/// The volumes that a process has. It is an error if that cannot be told.
pub fn volumes_of(pid: u32) -> io::Result<BTreeSet<TaskId>> {
    let entries = mountinfo::of_process(pid)?;
    let mounts = entries.iter().map(|it| CallersMount { root: &it.root, at: &it.mount_point });
    Ok(mounts.filter_map(mounted_for).collect())
}

/// The uid of the pod that a process is in. It is an error if that cannot be told.
pub fn pod_of(pid: u32) -> io::Result<Option<String>> {
    let table = processes::read_text(pid, "cgroup")?;
    Ok(table.lines().find_map(|line| line.strip_prefix("0::")).and_then(pod_of_cgroup))
}

impl VolumeSearch {
    /// A descendant is a member even if it has left the volume behind, as in a sandbox.
    fn members(&self, task: &Task) -> TaskMembers {
        let mut members =
            TaskMembers { processes: BTreeMap::new(), is_volume: true, ..self.machine };
        let mut next = self.holders.get(&task.id).cloned().unwrap_or_default();
        if let Some(pod) = task.pod() {
            next.retain(|pid| self.pods.get(pid).is_some_and(|it| it.as_ref() == Some(&pod.uid)));
        }
        while let Some(pid) = next.pop() {
            if let Some(stat) = self.machine.processes.get(&pid)
                && members.processes.insert(pid, stat.clone()).is_none()
            {
                next.extend(self.children.get(&pid).into_iter().flatten());
            }
        }
        members
    }
}

fn search_volumes() -> VolumeSearch {
    let own = mountinfo::number_of("self");
    let mut of_namespace: BTreeMap<u64, BTreeSet<TaskId>> = BTreeMap::new();
    let mut holders: BTreeMap<TaskId, Vec<u32>> = BTreeMap::new();
    let mut pods = BTreeMap::new();
    let look = |pid: u32| {
        // A process that has just ended has no namespace, and one that the node may not look at has no
        // volume either.
        let Some(namespace) = mountinfo::number_of(pid).filter(|number| Some(*number) != own)
        else {
            return Ok(ProcessStat::of_living(pid)?.is_some());
        };
        if let Entry::Vacant(entry) = of_namespace.entry(namespace) {
            match volumes_of(pid) {
                Ok(volumes) => _ = entry.insert(volumes),
                Err(error) if is_gone(&error) || error.kind() == io::ErrorKind::InvalidInput => {
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        let volumes = of_namespace.get(&namespace).into_iter().flatten();
        if volumes.clone().next().is_some() {
            match pod_of(pid) {
                Ok(pod) => drop(pods.insert(pid, pod)),
                Err(error) if is_gone(&error) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        volumes.for_each(|task| holders.entry(*task).or_default().push(pid));
        Ok(true)
    };
    let machine = TaskMembers::search(processes::all, look);
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for (pid, stat) in &machine.processes {
        children.entry(stat.parent).or_default().push(*pid);
    }
    VolumeSearch { machine, children, holders, pods }
}
