//! The difference between two assignments of a node, so that a manager sends only what changed.
//!
//! Invariant: the delta between two assignments, applied to the first one, gives the second one.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::{AssignedGrant, AssignedTask, Assignment, GrantId, Revision, TaskId, ValueKey};

/// A change of a node's assignment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AssignmentDelta {
    /// The revision of the assignment that this delta changes. `None` if the delta holds a complete
    /// assignment.
    pub applies_to: Option<Revision>,
    /// The revision after the change.
    pub results_in: Revision,
    /// New tasks, and tasks in which more changed than the values of their files.
    pub tasks: Vec<AssignedTask>,
    /// The changed files of all other changed tasks. In these tasks, only values changed.
    pub grants: Vec<(TaskId, Vec<AssignedGrant>)>,
    /// Tasks that were removed.
    pub removed: Vec<TaskId>,
}

/// Why a delta cannot be applied to an assignment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    #[error(
        "an update from the manager applies to revision {applies_to}, but this node has revision \
         {have}: an earlier update is missing"
    )]
    Gap { applies_to: Revision, have: Revision },
    #[error("an update from the manager refers to task {0}, which was never assigned")]
    UnknownTask(TaskId),
    #[error("the manager changed grant {} of task {task}, but that task has no such grant on this node", grant.0)]
    UnknownGrant { task: TaskId, grant: GrantId },
}

impl AssignmentDelta {
    /// The delta from `before` to `after`. Without `before`, the delta holds the whole assignment.
    /// It also holds the whole assignment if the two incarnations differ, for example after a
    /// restore.
    pub fn between(before: Option<&Assignment>, after: &Assignment) -> Self {
        let results_in = after.revision;
        let Some(before) =
            before.filter(|before| before.revision.incarnation == results_in.incarnation)
        else {
            return Self { results_in, tasks: after.tasks.clone(), ..Self::default() };
        };
        let mut delta = Self { applies_to: Some(before.revision), results_in, ..Self::default() };
        // Both lists are sorted by id.
        let mut old_tasks = before.tasks.iter().peekable();
        for task in &after.tasks {
            while let Some(removed) = old_tasks.next_if(|old| old.id < task.id) {
                delta.removed.push(removed.id);
            }
            let old = old_tasks.next_if(|old| old.id == task.id);
            match old.and_then(|old| changed_grants(old, task)) {
                Some(grants) if grants.is_empty() => {}
                Some(grants) => delta.grants.push((task.id, grants)),
                None => delta.tasks.push(task.clone()),
            }
        }
        delta.removed.extend(old_tasks.map(|removed| removed.id));
        delta
    }

    /// Whether the delta changes only the revision.
    pub fn is_empty(&self) -> bool {
        self.applies_to.is_some()
            && self.tasks.is_empty()
            && self.grants.is_empty()
            && self.removed.is_empty()
    }

    /// All grants in the delta, each with its task.
    pub fn grants(&self) -> impl Iterator<Item = (TaskId, &AssignedGrant)> {
        let whole =
            self.tasks.iter().flat_map(|task| task.grants.iter().map(|grant| (task.id, grant)));
        let single =
            self.grants.iter().flat_map(|(task, grants)| grants.iter().map(|grant| (*task, grant)));
        whole.chain(single)
    }

    /// The values that are in the delta but not in `before`, which the manager must send along.
    /// `is_newer` may report that a value was created after `before`, which avoids searching all
    /// its files.
    pub fn missing_values(
        &self,
        before: Option<&Assignment>,
        is_newer: impl Fn(&ValueKey) -> bool,
    ) -> BTreeSet<ValueKey> {
        let referenced = self.grants().map(|(_, grant)| grant.value);
        let (Some(before), Some(_)) = (before, self.applies_to) else {
            return referenced.collect();
        };
        let (mut missing, older): (BTreeSet<_>, _) = referenced.partition(is_newer);
        missing.extend(before.unreferenced_values(older));
        missing
    }

    /// Applies the delta to `before`, and returns the result. `before` itself does not change.
    pub fn apply(self, before: Option<&Assignment>) -> Result<Assignment, DeltaError> {
        // A node may have thousands of tasks, of which usually few change, so the sorted list is
        // edited rather than rebuilt.
        let mut tasks: Vec<AssignedTask> = match (self.applies_to, before) {
            (None, _) => Vec::new(),
            (Some(applies_to), Some(before)) if before.revision == applies_to => {
                before.tasks.clone()
            }
            (Some(applies_to), before) => {
                let have = before.map_or_else(Revision::default, |before| before.revision);
                return Err(DeltaError::Gap { applies_to, have });
            }
        };
        let find = |tasks: &[AssignedTask], id| tasks.binary_search_by_key(&id, |task| task.id);
        for id in self.removed {
            let index = find(&tasks, id).map_err(|_| DeltaError::UnknownTask(id))?;
            tasks.remove(index);
        }
        for task in self.tasks {
            match find(&tasks, task.id) {
                Ok(index) => tasks[index] = task,
                Err(index) => tasks.insert(index, task),
            }
        }
        for (id, grants) in self.grants {
            let index = find(&tasks, id).map_err(|_| DeltaError::UnknownTask(id))?;
            let task_grants = Arc::make_mut(&mut tasks[index].grants);
            for grant in grants {
                let Some(slot) = task_grants.iter_mut().find(|old| old.id == grant.id) else {
                    return Err(DeltaError::UnknownGrant { task: id, grant: grant.id });
                };
                *slot = grant;
            }
        }
        Ok(Assignment { revision: self.results_in, tasks })
    }
}

/// The grants of the task that show a new value. `None` if anything else in the task changed.
fn changed_grants(old: &AssignedTask, new: &AssignedTask) -> Option<Vec<AssignedGrant>> {
    if old == new {
        return Some(Vec::new());
    }
    let old_ids = old.grants.iter().map(|grant| grant.id);
    let new_ids = new.grants.iter().map(|grant| grant.id);
    let same_task = old.service == new.service
        && old.rejected == new.rejected
        && old.on_rotate == new.on_rotate
        && old.is_canary == new.is_canary;
    if !same_task || !old_ids.eq(new_ids) {
        return None;
    }
    let pairs = old.grants.iter().zip(new.grants.iter());
    Some(pairs.filter(|(old, new)| old != new).map(|(_, new)| new.clone()).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::{FileMode, SecretId, Version};

    fn id(n: u8) -> TaskId {
        TaskId::from_entropy([n; 16])
    }

    fn grant(id: u8, version: u64) -> AssignedGrant {
        AssignedGrant {
            id: GrantId(id.into()),
            value: ValueKey {
                secret: SecretId::from_entropy([id % 3; 16]),
                version: Version::new(version).unwrap(),
            },
            size: 1,
            is_written: false,
            name: "pw".parse().unwrap(),
            target: format!("pw{id}").parse().unwrap(),
            uid: 0,
            gid: 0,
            mode: FileMode::DEFAULT,
            window: None,
        }
    }

    /// A task's number, its grants with their versions, and whether the task is rejected.
    type TaskFacts = (u8, Vec<(u8, u64)>, bool);

    fn assignment(revision: u64, tasks: &[TaskFacts]) -> Assignment {
        let task = |(n, grants, rejected): &TaskFacts| AssignedTask {
            id: id(*n),
            service: "web".parse().unwrap(),
            grants: grants.iter().map(|(id, version)| grant(*id, *version)).collect(),
            rejected: rejected.then(|| "no".to_owned()),
            on_rotate: None,
            is_canary: false,
        };
        let tasks: BTreeMap<TaskId, AssignedTask> =
            tasks.iter().map(task).map(|task| (task.id, task)).collect();
        let revision = Revision { incarnation: 1, index: revision };
        Assignment { revision, tasks: tasks.into_values().collect() }
    }

    fn any_assignment(revision: u64) -> impl Strategy<Value = Assignment> {
        let grants = proptest::collection::btree_map(0..5_u8, 1..4_u64, 0..4);
        let task = (0..5_u8, grants, any::<bool>())
            .prop_map(|(n, grants, rejected)| (n, grants.into_iter().collect(), rejected));
        proptest::collection::vec(task, 0..5).prop_map(move |tasks| assignment(revision, &tasks))
    }

    proptest! {
        #[test]
        fn applying_a_delta_yields_the_new_assignment(
            before in any_assignment(3),
            after in any_assignment(4),
        ) {
            for before in [None, Some(&before)] {
                let delta = AssignmentDelta::between(before, &after);
                let had = before.map(Assignment::values).unwrap_or_default();
                prop_assert!(delta.missing_values(before, |_| false).is_disjoint(&had));
                let mut has = had;
                has.extend(delta.missing_values(before, |_| false));
                prop_assert!(after.values().is_subset(&has));
                prop_assert_eq!(delta.is_empty(), before.is_some_and(|b| b.tasks == after.tasks));
                prop_assert_eq!(delta.apply(before), Ok(after.clone()));
            }
        }

        #[test]
        fn only_a_changed_tasks_values_can_lose_their_last_reader(
            before in any_assignment(3),
            after in any_assignment(4),
        ) {
            let lost: BTreeSet<ValueKey> =
                before.values().difference(&after.values()).copied().collect();
            prop_assert_eq!(&after.unreferenced_values(before.values()), &lost);
            let changed = before.changed_tasks(&after);
            let changed = changed.iter().flat_map(|task| before.entries(*task));
            let values = changed.flat_map(|task| task.grants.iter()).map(|grant| grant.value);
            prop_assert!(lost.is_subset(&values.collect()), "who lost a value has changed");
            let shared = after.clone().share_grants_with(&before);
            prop_assert_eq!(&shared, &after);
            let delta = AssignmentDelta::between(Some(&before), &shared);
            let changed = delta.tasks.len() + delta.grants.len();
            let had = |task: &&AssignedTask| {
                before.tasks.iter().any(|had| Arc::ptr_eq(&had.grants, &task.grants))
            };
            prop_assert_eq!(shared.tasks.iter().filter(had).count(), after.tasks.len() - changed);
        }
    }

    #[test]
    fn a_rotation_is_one_grant_and_one_value() {
        let grants = |version| (0..5).map(|id| (id, if id == 2 { version } else { 1 })).collect();
        let before = assignment(3, &[(1, grants(1), false), (2, Vec::new(), true)]);
        let after = assignment(9, &[(1, grants(2), false), (2, Vec::new(), true)]);
        let delta = AssignmentDelta::between(Some(&before), &after);
        assert_eq!((delta.tasks.len(), delta.removed.len()), (0, 0));
        assert_eq!(delta.grants, [(id(1), vec![grant(2, 2)])]);
        assert_eq!(delta.missing_values(Some(&before), |_| false), [grant(2, 2).value].into());
    }

    #[test]
    fn a_changed_on_rotate_reaches_the_node() {
        let before = assignment(3, &[(1, vec![(1, 1)], false)]);
        let mut after = assignment(4, &[(1, vec![(1, 1)], false)]);
        after.tasks[0].on_rotate = "signal:HUP".parse().ok();
        let delta = AssignmentDelta::between(Some(&before), &after);
        assert!(delta.missing_values(Some(&before), |_| false).is_empty());
        assert_eq!(delta.apply(Some(&before)), Ok(after));
    }

    #[test]
    fn a_new_incarnation_sends_the_full_assignment() {
        let before = assignment(3, &[(1, vec![(1, 1)], false)]);
        let mut after = before.clone();
        after.revision = Revision { incarnation: 2, index: 1 };
        let delta = AssignmentDelta::between(Some(&before), &after);
        assert_eq!(
            (delta.applies_to, delta.missing_values(Some(&before), |_| false).len()),
            (None, 1)
        );
    }

    #[test]
    fn a_delta_for_a_different_base_is_rejected() {
        let base = assignment(3, &[(1, vec![(1, 1)], false)]);
        let delta = || AssignmentDelta { applies_to: Some(base.revision), ..Default::default() };
        let gap = AssignmentDelta { applies_to: Some(assignment(2, &[]).revision), ..delta() };
        assert!(matches!(gap.clone().apply(Some(&base)), Err(DeltaError::Gap { .. })));
        assert!(matches!(gap.apply(None), Err(DeltaError::Gap { .. })));
        let gone = AssignmentDelta { removed: vec![id(2)], ..delta() };
        assert_eq!(gone.apply(Some(&base)), Err(DeltaError::UnknownTask(id(2))));
        let task = AssignmentDelta { grants: vec![(id(2), vec![grant(1, 1)])], ..delta() };
        assert_eq!(task.apply(Some(&base)), Err(DeltaError::UnknownTask(id(2))));
        let other = AssignmentDelta { grants: vec![(id(1), vec![grant(2, 1)])], ..delta() };
        assert!(matches!(other.apply(Some(&base)), Err(DeltaError::UnknownGrant { .. })));
    }
}
