//! Decides when a file with `window=` can be opened.
//!
//! All times are since the machine's boot, so the wall clock has no effect. Invariant: only a new run
//! of the program, [`Windows::open`], an operator's request or a delivery opens a window.

mod late_opens;
#[cfg(test)]
mod model_test;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use keyhole_domain::{AssignedTask, Assignment, SecretId, Target, TaskId, Window};
use serde::{Deserialize, Serialize};

pub use late_opens::{LateOpen, LateOpenLog};

/// Forgetting an older outage can only close a window.
const MAX_OUTAGES: usize = 16;

/// The windows of a node's tasks. Tasks without one have no entry once they have their files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Windows {
    tasks: BTreeMap<TaskId, TaskWindows>,
    /// Since when each task has been waiting for its files.
    waiting: BTreeMap<TaskId, Duration>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct TaskWindows {
    /// By target, which a file's earlier versions share. Each worker gets these from its assignment.
    #[serde(skip)]
    lengths: BTreeMap<Target, Window>,
    /// When the windows last opened for all processes of the task.
    opened: Option<Duration>,
    /// The periods in which the task had no files. They do not count.
    outages: Vec<Range<Duration>>,
    requests: u64,
    versions: BTreeSet<DeliveredVersion>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct DeliveredVersion {
    incarnation: u64,
    secret: SecretId,
    number: u64,
}

/// Who can open a file now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    WholeTask,
    /// Only a unit or container whose processes have all started after this time.
    RunsAfter(Duration),
}

impl Windows {
    pub fn has_none(&self) -> bool {
        self.tasks.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.waiting.is_empty()
    }

    pub fn has_window(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task)
    }

    /// Records a new task. Its windows open when its files arrive.
    pub fn register(&mut self, task: TaskId) {
        self.waiting.insert(task, Duration::ZERO);
    }

    /// Opens all windows of a task, because a program that reloads reads all its files.
    pub fn open(&mut self, task: TaskId, at: Duration) {
        if let Some(windows) = self.tasks.get_mut(&task) {
            windows.opened = windows.opened.max(Some(at));
        }
    }

    /// Records that the node has served nothing since then.
    pub fn suspend(&mut self, since: Duration) {
        for task in self.tasks.keys() {
            self.waiting.entry(*task).or_insert(since);
        }
    }

    /// Call this before the task sees `next`. It lifts no restriction.
    pub fn prepare(
        &mut self,
        id: TaskId,
        shown: Option<&Assignment>,
        next: &Assignment,
        now: Duration,
    ) {
        let Some(task) = admitted(next, id) else {
            if self.has_window(id) {
                self.waiting.entry(id).or_insert(now);
            }
            return;
        };
        let waiting_since = self.waiting.remove(&id);
        let Some(window) = task.grants.iter().find_map(|grant| grant.window.as_deref()) else {
            return;
        };

        let versions = versions_of(next, id).unwrap_or_default();
        // A task without a record has just got a window, or the record is lost. Neither opens one.
        let windows = self.tasks.entry(id).or_insert_with(|| TaskWindows {
            requests: window.requests,
            versions: shown
                .and_then(|shown| versions_of(shown, id))
                .unwrap_or_else(|| versions.clone()),
            ..TaskWindows::default()
        });
        let has_new_version = !versions.is_subset(&windows.versions);
        if window.requests > windows.requests || (has_new_version && window.opens_on_delivery) {
            windows.opened = Some(now);
        }
        windows.requests = window.requests;
        windows.versions = versions;
        windows.lengths.extend(lengths_of(task));
        windows.outages.extend(waiting_since.map(|since| since.min(now)..now));
        if windows.outages.len() > MAX_OUTAGES {
            windows.outages.remove(0);
        }
    }

    /// Call this once the task sees `shown`, so that its revoked files need no window any more.
    pub fn commit(&mut self, id: TaskId, shown: &Assignment) {
        if let Some(windows) = self.tasks.get_mut(&id)
            && let Some(task) = admitted(shown, id)
        {
            windows.lengths = lengths_of(task).collect();
            if windows.lengths.is_empty() {
                self.tasks.remove(&id);
            }
        }
    }

    /// Forgets the tasks that have ended.
    pub fn retain(&mut self, live: &BTreeSet<TaskId>) {
        self.tasks.retain(|task, _| live.contains(task));
        self.waiting.retain(|task, _| live.contains(task));
    }

    pub fn access(&self, task: TaskId, target: &Target, now: Duration) -> Access {
        let Some(windows) = self.tasks.get(&task) else { return Access::WholeTask };
        let Some(length) = windows.lengths.get(target) else { return Access::WholeTask };

        // Go back by the window's length, and skip the outages on the way.
        let mut left = length.duration();
        let mut until = now;
        for outage in windows.outages.iter().rev() {
            let served = until.saturating_sub(outage.end);
            if served >= left {
                break;
            }
            left -= served;
            until = outage.start;
        }
        // Only the wait of a new task for its files begins at zero.
        let is_first_window = until.is_zero();
        let limit = until.saturating_sub(left);
        if is_first_window || windows.opened.is_some_and(|opened| opened > limit) {
            Access::WholeTask
        } else {
            Access::RunsAfter(limit)
        }
    }
}

fn admitted(assignment: &Assignment, id: TaskId) -> Option<&AssignedTask> {
    assignment.find(id).filter(|task| task.rejected.is_none())
}

fn lengths_of(task: &AssignedTask) -> impl Iterator<Item = (Target, Window)> {
    task.grants
        .iter()
        .filter_map(|grant| Some((grant.target.clone(), grant.window.as_ref()?.length)))
}

fn versions_of(assignment: &Assignment, id: TaskId) -> Option<BTreeSet<DeliveredVersion>> {
    let versions = admitted(assignment, id)?.grants.iter().map(|grant| DeliveredVersion {
        incarnation: assignment.revision.incarnation,
        secret: grant.value.secret,
        number: grant.value.version.get(),
    });
    Some(versions.collect())
}

/// The cgroup of the whole container, given that of one of its processes. A container may create
/// cgroups of its own, and may run in another container together with the node.
pub fn container_cgroup<'a>(caller: &'a str, node: &str) -> &'a str {
    let pod = crate::pod_of_cgroup(caller);
    let is_container = |path: &&str| {
        let name = path.rsplit('/').next().unwrap_or_default();
        let has_id = name.split(|c: char| !c.is_ascii_hexdigit()).any(|digits| digits.len() == 64);
        has_id && !node.starts_with(path) && crate::pod_of_cgroup(path) == pod
    };
    caller.match_indices('/').map(|(end, _)| &caller[..end]).find(is_container).unwrap_or(caller)
}
