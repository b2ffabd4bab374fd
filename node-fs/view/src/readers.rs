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
//! If a task has several files of one secret, these rules apply to each file separately.
//!
//! Invariant: when in doubt, a process is assumed to hold a version. A version is forgotten only
//! when a complete census finds no possible holder.

mod failures;
mod grants;
mod history;
mod opens;
mod process;
mod rereads;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{GrantId, HoldKind, SecretId, TaskId, Timestamp, Version};
use serde::{Deserialize, Serialize};

pub use failures::{FailureStreak, WorkerFailures, WorkerOutcome, WorkerRead};
use grants::GrantHistories;
pub use grants::{GrantedValues, ReadSource};
use history::{ProcessTree, SecretHistory};
pub use opens::RecentOpens;
pub use process::{KernelMoment, Lineage, Process, ProcessCensus, ProcessId};
pub use rereads::{Reopens, Rereads};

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
    /// The file that had the value, if that is known.
    pub grant: Option<GrantId>,
    /// How the process obtained the value.
    pub kind: HoldKind,
    /// When the value was read. `None` if there is no record.
    pub read_at: Option<Timestamp>,
}

/// A change to the table. Replaying the same changes in order yields the same table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadersChange {
    /// A read in a journal of format 1.
    ReadWithoutGrant(Read, Process, KernelMoment),
    /// The record of this task's reads before this moment is lost.
    Lost(TaskId, KernelMoment),
    /// A complete census of a task, for one secret or for all.
    CensusTaken(TaskId, Option<SecretId>, ProcessCensus),
    Ended(TaskId),
    /// An open whose reply has not been sent yet.
    Read(ReadSource, Read, Process, KernelMoment),
}

/// The reads of all tasks on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readers(BTreeMap<TaskId, TaskReads>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TaskReads {
    process_tree: ProcessTree,
    secrets: BTreeMap<SecretId, GrantHistories>,
}

/// The table of releases before 0.6, which has one history for each secret.
#[derive(Debug, Deserialize)]
pub struct ReadersFormat1(BTreeMap<TaskId, (ProcessTree, BTreeMap<SecretId, SecretHistory>)>);

impl From<ReadersFormat1> for Readers {
    fn from(old: ReadersFormat1) -> Self {
        let tasks = old.0.into_iter().map(|(task, (process_tree, secrets))| {
            let secrets = secrets
                .into_iter()
                .map(|(id, history)| (id, GrantHistories(vec![(None, history)])));
            (task, TaskReads { process_tree, secrets: secrets.collect() })
        });
        Self(tasks.collect())
    }
}

impl Readers {
    /// Returns whether the table has changed.
    pub fn apply(&mut self, change: &ReadersChange) -> bool {
        match change {
            ReadersChange::ReadWithoutGrant(read, process, moment) => self.apply(
                &ReadersChange::Read(ReadSource::default(), *read, process.clone(), *moment),
            ),
            ReadersChange::Read(source, read, process, moment) => {
                let task = self.0.entry(read.task).or_default();
                task.secrets
                    .entry(read.secret)
                    .or_default()
                    .record_read(source, read, process, *moment);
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
                for (id, histories) in secrets {
                    if secret.is_none_or(|secret| secret == *id) {
                        for (_, history) in &mut histories.0 {
                            is_changed |= history.prune(process_tree, census);
                        }
                    }
                }
                is_changed
            }
            ReadersChange::Ended(task) => self.0.remove(task).is_some(),
        }
    }

    /// The fast path for a read that repeats a recent one, as most do. If this returns false, the
    /// caller must apply the read as a [`ReadersChange`].
    pub fn try_record_repeat(&mut self, grant: GrantId, read: &Read, process: &Process) -> bool {
        let history = self
            .0
            .get_mut(&read.task)
            .and_then(|task| task.secrets.get_mut(&read.secret)?.get_mut(Some(grant)));
        history.is_some_and(|history| history.repeat(read, process))
    }

    /// Whether this is the task's first read of the secret since the node has shown this file.
    pub fn is_first_read(&self, read: &Read) -> bool {
        let histories = self.histories(read.task, read.secret);
        histories.0.iter().all(|(_, history)| history.newest_shown < read.shown)
    }

    /// Whether processes can hold only the values in `shown`, which makes a census unnecessary.
    pub fn holds_only(&self, task: TaskId, secret: SecretId, shown: &GrantedValues) -> bool {
        !self.has_unrecorded(task) && self.histories(task, secret).holds_only(shown)
    }

    /// Whether the task's files have every value that it may hold, and that of each last read.
    pub fn is_up_to_date(&self, task: TaskId, files: impl Fn(SecretId) -> GrantedValues) -> bool {
        let mut secrets = self.0.get(&task).into_iter().flat_map(|task| &task.secrets);
        !self.has_unrecorded(task)
            && secrets.all(|(secret, histories)| {
                let shown = files(*secret);
                histories.holds_only(&shown)
                    && histories
                        .last_reads()
                        .all(|(grant, last)| shown.is_current(grant, last.value))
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
        let Some(histories) = task.secrets.get(&secret) else {
            return SecretHistory::default().holders(&task.process_tree, census);
        };
        let mut holders = Vec::new();
        for &(grant, ref history) in &histories.0 {
            let found = history.holders(&task.process_tree, census);
            holders.extend(found.into_iter().map(|holder| Holder { grant, ..holder }));
        }
        holders
    }

    /// The newest read of a secret in a task.
    pub fn last_read(&self, task: TaskId, secret: SecretId) -> Option<&LastRead> {
        self.histories(task, secret).last_read()
    }

    /// The newest read of each of a task's files of a secret.
    pub fn last_reads_by_grant(
        &self,
        task: TaskId,
        secret: SecretId,
    ) -> impl Iterator<Item = (Option<GrantId>, &LastRead)> {
        self.histories(task, secret).last_reads()
    }

    /// The newest read of each secret in a task.
    pub fn last_reads(&self, task: TaskId) -> impl Iterator<Item = (SecretId, &LastRead)> {
        let secrets = self.0.get(&task).into_iter().flat_map(|task| &task.secrets);
        secrets.filter_map(|(secret, histories)| Some((*secret, histories.last_read()?)))
    }

    /// The tracked processes. A process keeps its memory when it leaves the task's cgroup, so a
    /// census must look for these too.
    pub fn processes(&self, task: TaskId, secret: Option<SecretId>) -> BTreeSet<ProcessId> {
        let Some(task) = self.0.get(&task) else { return BTreeSet::new() };
        let selected =
            task.secrets.iter().filter(|(id, _)| secret.is_none_or(|secret| secret == **id));
        selected
            .flat_map(|(_, histories)| &histories.0)
            .flat_map(|(_, history)| history.processes())
            .chain(task.process_tree.processes())
            .collect()
    }

    pub fn tasks(&self) -> Vec<TaskId> {
        self.0.keys().copied().collect()
    }

    fn histories(&self, task: TaskId, secret: SecretId) -> &GrantHistories {
        static UNREAD: GrantHistories = GrantHistories(Vec::new());
        self.0.get(&task).and_then(|task| task.secrets.get(&secret)).unwrap_or(&UNREAD)
    }
}
