//! Reference counts for the values of an assignment, so that the node knows which values it may
//! wipe without scanning every task's files.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use keyhole_domain::{Assignment, TaskId};

use crate::ShownValue;

/// An assignment, and the values that its tasks may read.
#[derive(Debug, Default)]
pub struct AssignedValues {
    assignment: Arc<Assignment>,
    /// The number of files that show each value. Never 0.
    ref_counts: HashMap<ShownValue, u32>,
}

impl AssignedValues {
    /// Counts all values of `assignment`.
    pub fn new(assignment: Arc<Assignment>) -> Self {
        let tasks = assignment.tasks.iter().map(|task| task.id).collect();
        let mut values = Self::default();
        values.update(assignment, &tasks);
        values
    }

    pub fn assignment(&self) -> &Arc<Assignment> {
        &self.assignment
    }

    /// Whether a task of the assignment may read the value.
    pub fn contains(&self, value: &ShownValue) -> bool {
        self.ref_counts.contains_key(value)
    }

    /// Switches to the assignment `next`, and returns the values that are no longer referenced.
    /// `changed` must contain every task that differs; see [`Assignment::changed_tasks`].
    pub fn update(&mut self, next: Arc<Assignment>, changed: &BTreeSet<TaskId>) -> Vec<ShownValue> {
        let previous = std::mem::replace(&mut self.assignment, next);
        let mut released = Vec::new();
        for task in changed {
            let mut before = task_values(&previous, *task);
            // A rotation keeps the order of a task's files, so most pairs are equal.
            for value in task_values(&self.assignment, *task) {
                let replaced = before.next();
                if replaced != Some(value) {
                    *self.ref_counts.entry(value).or_default() += 1;
                    released.extend(replaced);
                }
            }
            released.extend(before);
        }
        released.retain(|value| self.release(*value));
        released
    }

    /// Drops one reference, and returns whether it was the last.
    fn release(&mut self, value: ShownValue) -> bool {
        let Entry::Occupied(mut count) = self.ref_counts.entry(value) else { return false };
        *count.get_mut() -= 1;
        let was_last = *count.get() == 0;
        if was_last {
            count.remove();
        }
        was_last
    }
}

fn task_values(assignment: &Assignment, task: TaskId) -> impl Iterator<Item = ShownValue> {
    let incarnation = assignment.revision.incarnation;
    let grants = assignment.entries(task).iter().flat_map(|task| task.grants.iter());
    grants.map(move |grant| ShownValue { incarnation, key: grant.value })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::view::fixture::{assigned, assignment, grant};

    /// Up to three tasks, whose files show few different values in any order.
    fn any_assignment() -> impl Strategy<Value = Assignment> {
        let file = (1..4_u64, 1..3_u64).prop_map(|(secret, version)| grant(secret, "a", version));
        let tasks = prop::collection::btree_map(0..3_u8, prop::collection::vec(file, 0..4), 0..4);
        (1..3_u64, tasks).prop_map(|(incarnation, tasks)| {
            assignment(
                incarnation,
                tasks.into_iter().map(|(n, files)| assigned(n, files)).collect(),
            )
        })
    }

    fn scan(assignment: &Assignment) -> BTreeSet<ShownValue> {
        let incarnation = assignment.revision.incarnation;
        assignment.values().into_iter().map(|key| ShownValue { incarnation, key }).collect()
    }

    proptest! {
        #[test]
        fn ref_counts_agree_with_a_full_scan(steps in prop::collection::vec(any_assignment(), 1..8)) {
            let mut values = AssignedValues::default();
            for next in steps {
                let had = scan(values.assignment());
                let has = scan(&next);
                let changed = values.assignment().changed_tasks(&next);
                let mut released = values.update(Arc::new(next), &changed);
                released.sort_unstable();
                prop_assert_eq!(released, Vec::from_iter(&had - &has));
                prop_assert_eq!(BTreeSet::from_iter(values.ref_counts.keys().copied()), has);
            }
        }
    }
}
