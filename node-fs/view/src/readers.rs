//! Tracks which processes may hold which version of a secret in memory.
//!
//! The node sees every open, but no forks or exits. This table therefore records who held what
//! during which interval, and a [`ProcessCensus`] supplies the task's process tree.
//!
//! A process is assumed to hold:
//!
//! - **What it has read itself**, until it reads the secret again.
//! - **What the launcher has read** in this process or an ancestor. The launcher puts the value
//!   into an environment variable, so the process holds it until it exits.
//! - **What a child has read**, once that child has exited, as in `PW=$(cat pw)`. This lasts until
//!   the secret is read again by the process, by one of its children, or by a descendant of a child
//!   that started later.
//! - **What its parent held at the fork.** The rules above say how long it keeps each such value.
//! - **Everything held in the task when it started**, if its parent is unknown. This lasts until it
//!   reads the secret itself.
//!
//! Invariant: when in doubt, a process is assumed to hold a version. A version is forgotten only
//! when a complete census finds no possible holder.

mod failures;
mod history;
mod opens;
mod process;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{HoldKind, SecretId, TaskId, Timestamp, Version};
use serde::{Deserialize, Serialize};

pub use failures::{FailureStreak, WorkerFailures, WorkerOutcome, WorkerRead};
use history::{ProcessTree, SecretHistory};
pub use opens::RecentOpens;
pub use process::{KernelMoment, Lineage, Process, ProcessCensus, ProcessId};

/// What a process holds of a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HeldValue {
    Version {
        /// After a restore, the same version may have other bytes.
        incarnation: u64,
        version: Version,
    },
    /// Whatever the process read during a gap in the node's record.
    Unrecorded,
}

/// An allowed open of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    /// The task that owns the file.
    pub task: TaskId,
    pub secret: SecretId,
    /// The file's content.
    pub value: HeldValue,
    /// When the node began to show the file.
    pub shown: Timestamp,
    /// When it was opened.
    pub at: Timestamp,
}

/// The latest read of a secret in a task, even if the reader has exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRead {
    pub value: HeldValue,
    pub at: Timestamp,
    pub program: String,
}

/// A running process that may hold a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    pub process: ProcessId,
    pub value: HeldValue,
    /// How the process obtained the value.
    pub kind: HoldKind,
    /// When the value was read. `None` if there is no record.
    pub read_at: Option<Timestamp>,
}

/// A change to the table. Replaying the same changes in order yields the same table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadersChange {
    /// An open whose reply has not been sent yet.
    Read(Read, Process, KernelMoment),
    /// The record of this task's reads before this moment is lost.
    Lost(TaskId, KernelMoment),
    /// A complete census of a task, for one secret or for all.
    CensusTaken(TaskId, Option<SecretId>, ProcessCensus),
    Ended(TaskId),
}

/// The reads of all tasks on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readers(BTreeMap<TaskId, TaskReads>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TaskReads {
    process_tree: ProcessTree,
    secrets: BTreeMap<SecretId, SecretHistory>,
}

impl Readers {
    /// Returns whether the table has changed.
    pub fn apply(&mut self, change: &ReadersChange) -> bool {
        match change {
            ReadersChange::Read(read, process, moment) => {
                let task = self.0.entry(read.task).or_default();
                task.secrets.entry(read.secret).or_default().record_read(read, process, *moment);
                true
            }
            ReadersChange::Lost(task, moment) => {
                self.0.entry(*task).or_default().process_tree.unrecorded_until = Some(*moment);
                true
            }
            ReadersChange::CensusTaken(task, secret, census) => {
                let Some(TaskReads { process_tree, secrets }) = self.0.get_mut(task) else {
                    return false;
                };
                let mut is_changed = process_tree.update(census);
                for (id, history) in secrets {
                    if secret.is_none_or(|secret| secret == *id) {
                        is_changed |= history.prune(process_tree, census);
                    }
                }
                is_changed
            }
            ReadersChange::Ended(task) => self.0.remove(task).is_some(),
        }
    }

    /// The fast path for a read that repeats a recent one, as most do. If this returns false, the
    /// caller must apply the read as a [`ReadersChange`].
    pub fn try_record_repeat(&mut self, read: &Read, process: &Process) -> bool {
        let history =
            self.0.get_mut(&read.task).and_then(|task| task.secrets.get_mut(&read.secret));
        history.is_some_and(|history| history.repeat(read, process))
    }

    /// Whether this is the task's first read of the secret since the node has shown this file.
    pub fn is_first_read(&self, read: &Read) -> bool {
        self.history(read.task, read.secret).is_none_or(|history| history.newest_shown < read.shown)
    }

    /// Whether processes can hold only the values in `shown`, which makes a census unnecessary.
    pub fn holds_only(&self, task: TaskId, secret: SecretId, shown: &[HeldValue]) -> bool {
        let mut values = self.history(task, secret).into_iter().flat_map(SecretHistory::values);
        !self.has_unrecorded(task) && values.all(|value| shown.contains(&value))
    }

    /// Whether `is_shown` accepts every value that the task may hold, and its last read of each secret.
    pub fn is_up_to_date(
        &self,
        task: TaskId,
        is_shown: impl Fn(SecretId, HeldValue) -> bool,
    ) -> bool {
        let mut secrets = self.0.get(&task).into_iter().flat_map(|task| &task.secrets);
        !self.has_unrecorded(task)
            && secrets.all(|(secret, history)| {
                let last = history.last.as_ref().map(|last| last.value);
                history.values().chain(last).all(|value| is_shown(*secret, value))
            })
    }

    /// Whether processes of the task may have read something that is not in the table.
    pub fn has_unrecorded(&self, task: TaskId) -> bool {
        self.0.get(&task).is_some_and(|task| task.process_tree.unrecorded_until.is_some())
    }

    /// The processes in `census` that may hold the secret. Apply the census first, if it is
    /// complete.
    pub fn holders(&self, task: TaskId, secret: SecretId, census: &ProcessCensus) -> Vec<Holder> {
        let Some(task) = self.0.get(&task) else { return Vec::new() };
        let unread = SecretHistory::default();
        task.secrets.get(&secret).unwrap_or(&unread).holders(&task.process_tree, census)
    }

    /// The newest read of a secret in a task.
    pub fn last_read(&self, task: TaskId, secret: SecretId) -> Option<&LastRead> {
        self.history(task, secret)?.last.as_ref()
    }

    /// The newest read of each secret in a task.
    pub fn last_reads(&self, task: TaskId) -> impl Iterator<Item = (SecretId, &LastRead)> {
        let secrets = self.0.get(&task).into_iter().flat_map(|task| &task.secrets);
        secrets.filter_map(|(secret, history)| Some((*secret, history.last.as_ref()?)))
    }

    /// The tracked processes. A process keeps its memory when it leaves the task's cgroup, so a
    /// census must look for these too.
    pub fn processes(&self, task: TaskId, secret: Option<SecretId>) -> BTreeSet<ProcessId> {
        let Some(task) = self.0.get(&task) else { return BTreeSet::new() };
        let selected =
            task.secrets.iter().filter(|(id, _)| secret.is_none_or(|secret| secret == **id));
        selected
            .flat_map(|(_, history)| history.processes())
            .chain(task.process_tree.processes())
            .collect()
    }

    pub fn tasks(&self) -> Vec<TaskId> {
        self.0.keys().copied().collect()
    }

    fn history(&self, task: TaskId, secret: SecretId) -> Option<&SecretHistory> {
        self.0.get(&task)?.secrets.get(&secret)
    }
}
