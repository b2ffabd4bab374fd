//! The assignment of a node: what the managers tell the node about its tasks. An assignment lists
//! the files of each task. For each file, it names one version of one secret.
//!
//! An assignment has no secret values, only a [`ValueKey`] for each. The managers send the values
//! separately, encrypted for the node.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::{
    FileMode, GrantId, OnRotate, Revision, SecretId, SecretName, ServiceName, Target, TaskId,
    Version,
};

/// One version of one secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValueKey {
    /// The secret's id.
    pub secret: SecretId,
    /// The number of the secret's version.
    pub version: Version,
}

/// A file that one task sees. The file shows one version of one secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignedGrant {
    /// The grant that this file comes from. The grant belongs to the task's service.
    pub id: GrantId,
    /// The value that the file shows.
    pub value: ValueKey,
    /// The value's length in bytes: the file's size.
    pub size: u32,
    /// The secret's name, for the file's attribute `user.keyhole.secret` and for the audit.
    pub name: SecretName,
    /// Where the file appears.
    pub target: Target,
    /// The file's owner.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: FileMode,
}

/// One task and its files.
#[derive(Debug, Clone, Eq)]
pub struct AssignedTask {
    pub id: TaskId,
    /// The service of the task.
    pub service: ServiceName,
    /// The task's files. Their targets do not conflict ([`Target::conflicts_with`]). Clones of this
    /// `AssignedTask` share one list in memory.
    pub grants: Arc<[AssignedGrant]>,
    /// The reason if this node gets no files for the task, and else `None`. With a reason, `grants`
    /// is empty.
    pub rejected: Option<String>,
    /// What the node does when the task has new versions of its files.
    pub on_rotate: Option<OnRotate>,
    /// Whether it sees a version on trial. Then no other task may get its files.
    pub is_canary: bool,
    /// Whether `on_rotate` has to wait, because a certificate among the files does not match its key.
    pub is_held: bool,
}

/// First checks whether both tasks share one list of grants in memory, which is fast. Most tasks
/// have not changed since the previous assignment, and share the list of grants with it.
impl PartialEq for AssignedTask {
    fn eq(&self, other: &Self) -> bool {
        let Self { id, service, grants, rejected, on_rotate, is_canary, is_held } = self;
        (id, service, rejected, on_rotate, is_canary)
            == (&other.id, &other.service, &other.rejected, &other.on_rotate, &other.is_canary)
            && *is_held == other.is_held
            && (Arc::ptr_eq(grants, &other.grants) || *grants == other.grants)
    }
}

/// All tasks of one node at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Assignment {
    /// The revision of the replicated state from which this assignment was computed.
    pub revision: Revision,
    /// The node's tasks, in the order of their ids.
    pub tasks: Vec<AssignedTask>,
}

impl Assignment {
    /// The keys of all values that tasks of this node may read.
    pub fn values(&self) -> BTreeSet<ValueKey> {
        self.grants().map(|grant| grant.value).collect()
    }

    /// Gives each unchanged task the list of grants that it has in `earlier`. Both assignments then
    /// share this memory, and the next comparison is fast.
    pub fn sharing(mut self, earlier: &Self) -> Self {
        for task in &mut self.tasks {
            if let Some(same) = earlier.find(task.id).filter(|before| *before == task) {
                task.grants = Arc::clone(&same.grants);
            }
        }
        self
    }

    /// Those of `values` that no task of this node may read.
    pub fn without_readers(&self, mut values: BTreeSet<ValueKey>) -> BTreeSet<ValueKey> {
        for grant in self.grants() {
            if values.is_empty() {
                break;
            }
            values.remove(&grant.value);
        }
        values
    }

    /// The tasks that only one of the assignments has, or that differ. In another incarnation, these are
    /// all tasks: after a restore, the same version of the same secret may have another value.
    pub fn changed_tasks(&self, next: &Self) -> BTreeSet<TaskId> {
        let same_incarnation = self.revision.incarnation == next.revision.incarnation;
        let mut changed = BTreeSet::new();
        // When a task starts or ends, the node first shows the assignment that it has already.
        if std::ptr::eq(self, next) {
            return changed;
        }
        let mut after = next.tasks.iter().peekable();
        for task in &self.tasks {
            while let Some(new) = after.next_if(|new| new.id < task.id) {
                changed.insert(new.id);
            }
            let same = after.next_if(|after| after.id == task.id);
            if !same_incarnation || same != Some(task) {
                changed.insert(task.id);
            }
        }
        changed.extend(after.map(|new| new.id));
        changed
    }

    /// The task with this id.
    pub fn find(&self, id: TaskId) -> Option<&AssignedTask> {
        self.entries(id).first()
    }

    /// All entries with this id. There are several only if a manager has a bug.
    pub fn entries(&self, id: TaskId) -> &[AssignedTask] {
        let from = self.tasks.partition_point(|task| task.id < id);
        let rest = self.tasks.get(from..).unwrap_or_default();
        let count = rest.iter().take_while(|task| task.id == id).count();
        rest.get(..count).unwrap_or_default()
    }

    fn grants(&self) -> impl Iterator<Item = &AssignedGrant> {
        self.tasks.iter().flat_map(|task| task.grants.iter())
    }
}
