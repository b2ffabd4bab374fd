//! The table of tasks, with indexes by node and by service. When a secret changes, the tasks that
//! use it must be found quickly.
//!
//! Invariant: the index by node has each task only under its own node. The index by service has
//! each task only under its own service.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use keyhole_domain::{NodeId, ServiceId, TaskId};

use crate::Task;

/// The table of tasks. It can be read like a map by id.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TaskTable {
    by_id: BTreeMap<TaskId, Task>,
    by_node: BTreeMap<NodeId, BTreeSet<TaskId>>,
    // One set for all services, because most services have few tasks. Separate sets would waste
    // memory.
    by_service: BTreeSet<(ServiceId, TaskId)>,
    /// A service may have thousands of running tasks, but each start or exit needs only the few
    /// ended ones.
    ended: BTreeSet<(ServiceId, TaskId)>,
}

impl Deref for TaskTable {
    type Target = BTreeMap<TaskId, Task>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl FromIterator<Task> for TaskTable {
    fn from_iter<I: IntoIterator<Item = Task>>(tasks: I) -> Self {
        let by_id: BTreeMap<TaskId, Task> = tasks.into_iter().map(|task| (task.id, task)).collect();
        let mut by_node: BTreeMap<NodeId, BTreeSet<TaskId>> = BTreeMap::new();
        for task in by_id.values() {
            by_node.entry(task.node).or_default().insert(task.id);
        }
        let by_service = by_id.values().map(|task| (task.service, task.id)).collect();
        let ended = by_id
            .values()
            .filter(|task| task.end.is_some())
            .map(|task| (task.service, task.id))
            .collect();
        Self { by_id, by_node, by_service, ended }
    }
}

impl TaskTable {
    /// Adds a task, or replaces the task with the same id. The replaced task must have the same
    /// node and service.
    pub(crate) fn insert(&mut self, task: Task) {
        self.by_node.entry(task.node).or_default().insert(task.id);
        self.by_service.insert((task.service, task.id));
        if task.end.is_some() {
            self.ended.insert((task.service, task.id));
        } else {
            self.ended.remove(&(task.service, task.id));
        }
        self.by_id.insert(task.id, task);
    }

    /// The caller must not change the task's `id`, `node`, `service` or `end`, which are indexed.
    pub(crate) fn get_mut(&mut self, id: &TaskId) -> Option<&mut Task> {
        self.by_id.get_mut(id)
    }

    pub(crate) fn remove(&mut self, id: &TaskId) -> Option<Task> {
        let task = self.by_id.remove(id)?;
        self.by_service.remove(&(task.service, task.id));
        self.ended.remove(&(task.service, task.id));
        if let Some(tasks) = self.by_node.get_mut(&task.node) {
            tasks.remove(id);
            if tasks.is_empty() {
                self.by_node.remove(&task.node);
            }
        }
        Some(task)
    }

    /// The tasks of a node in the order of their ids, including ended tasks that the state still
    /// remembers.
    pub(crate) fn by_node(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.by_node.get(&node).into_iter().flatten().filter_map(|id| self.by_id.get(id))
    }

    /// The number of a node's tasks, including ended tasks that the state still remembers.
    pub(crate) fn count_by_node(&self, node: NodeId) -> usize {
        self.by_node.get(&node).map_or(0, BTreeSet::len)
    }

    /// The tasks of a service in the order of their ids, including ended tasks that the state still
    /// remembers.
    pub(crate) fn by_service(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        self.listed_in(&self.by_service, service)
    }

    /// The ended tasks of a service that the state still remembers.
    pub(crate) fn ended_by_service(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        self.listed_in(&self.ended, service)
    }

    fn listed_in<'a>(
        &'a self,
        index: &'a BTreeSet<(ServiceId, TaskId)>,
        service: ServiceId,
    ) -> impl Iterator<Item = &'a Task> {
        let first = (service, TaskId::MIN);
        index
            .range(first..)
            .take_while(move |(id, _)| *id == service)
            .filter_map(|(_, id)| self.by_id.get(id))
    }

    pub(crate) fn is_index_consistent(&self) -> bool {
        *self == self.by_id.values().cloned().collect()
    }
}
