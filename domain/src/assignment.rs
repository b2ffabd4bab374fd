//! A node's assignment: its tasks, their files, and the secret version in each file.
//!
//! An assignment has no secret values, only a [`ValueKey`] for each. The managers send the values
//! separately, encrypted for the node.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::{
    AssignedWindow, FileMode, GrantId, OnRotate, Revision, SecretId, SecretName, ServiceName,
    Target, TaskId, Version,
};

/// One version of one secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValueKey {
    pub secret: SecretId,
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
    /// Whether the value is known not to come from a template, for the `user.keyhole.written` attribute.
    pub is_written: bool,
    /// The secret's name, for the `user.keyhole.secret` attribute and the audit log.
    pub name: SecretName,
    /// Where the file appears.
    pub target: Target,
    /// The file's owner.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: FileMode,
    /// Boxed, because few grants have one.
    pub window: Option<Box<AssignedWindow>>,
}

/// One task and its files.
#[derive(Debug, Clone, Eq)]
pub struct AssignedTask {
    pub id: TaskId,
    pub service: ServiceName,
    /// The task's files. Their targets do not conflict ([`Target::conflicts_with`]). Clones of this
    /// `AssignedTask` share one list in memory.
    pub grants: Arc<[AssignedGrant]>,
    /// Why the task gets no files on this node. If set, `grants` is empty.
    pub rejected: Option<String>,
    /// What the node does when the task has new versions of its files.
    pub on_rotate: Option<OnRotate>,
    /// Whether the task sees a canary version. If so, no other task may be given its files.
    pub is_canary: bool,
}

/// Compares the grant lists by pointer first, because most tasks are unchanged and share their list
/// with the previous assignment.
impl PartialEq for AssignedTask {
    fn eq(&self, other: &Self) -> bool {
        let Self { id, service, grants, rejected, on_rotate, is_canary } = self;
        (id, service, rejected, on_rotate, is_canary)
            == (&other.id, &other.service, &other.rejected, &other.on_rotate, &other.is_canary)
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

    /// Makes each unchanged task share its grant list with `earlier`, which saves memory and speeds
    /// up the next comparison.
    pub fn share_grants_with(mut self, earlier: &Self) -> Self {
        for task in &mut self.tasks {
            if let Some(same) = earlier.find(task.id).filter(|before| *before == task) {
                task.grants = Arc::clone(&same.grants);
            }
        }
        self
    }

    /// The subset of `values` that no task on this node may read.
    pub fn unreferenced_values(&self, mut values: BTreeSet<ValueKey>) -> BTreeSet<ValueKey> {
        for grant in self.grants() {
            if values.is_empty() {
                break;
            }
            values.remove(&grant.value);
        }
        values
    }

    /// The tasks that were added, removed or changed. If the incarnation differs, that is every
    /// task: after a restore, the same version of a secret may have a different value.
    pub fn changed_tasks(&self, next: &Self) -> BTreeSet<TaskId> {
        let same_incarnation = self.revision.incarnation == next.revision.incarnation;
        let mut changed = BTreeSet::new();
        // When a task starts or exits, the node first republishes its current assignment.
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
