//! Past files and sets, and what a worker saves for the next worker.
//!
//! A past file no longer has its name, but may still be open. A past set is an older `.set`
//! directory that may still be open. Invariant: a revoked file becomes readable again only if a new
//! assignment has the same grant at the same version.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::TaskId;

use super::{Current, Past, TreeDiff, View, ViewChanges};
use crate::tree::{FileSet, TaskTree};
use crate::{FileState, Ino, MountProperties, ShownFile};

/// A set: files that a task saw together in `.set`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedFileSet {
    pub task: TaskId,
    pub files: Vec<Ino>,
}

/// A view, or a part of it, in the form in which a worker saves it for the next worker. The
/// assignment and the open handles are saved separately.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ViewRecord {
    pub files: Vec<(ShownFile, FileState)>,
    pub sets: Vec<SavedFileSet>,
}

/// Everything that one task sees in a view. Two of these values are equal if they share one tree,
/// so a comparison is cheap. A new view shares the trees of all tasks that did not change.
#[derive(Debug, Clone)]
pub struct TaskView(Arc<TaskTree>);

impl PartialEq for TaskView {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for TaskView {}

impl TaskView {
    /// The part of the record that belongs to this task.
    pub fn record(&self) -> ViewRecord {
        let files = self.0.files.values();
        ViewRecord {
            files: files.map(|file| (file.as_ref().clone(), FileState::Current)).collect(),
            sets: self.0.set.iter().map(|set| set.to_record()).collect(),
        }
    }
}

impl View {
    /// Each task that sees files, with what it sees. A worker saves this and [`View::past_record`]
    /// for the next worker. Then no reader notices that the worker was replaced.
    pub fn task_views(&self) -> impl Iterator<Item = (TaskId, TaskView)> {
        self.current.trees.iter().map(|(task, tree)| (*task, TaskView(Arc::clone(tree))))
    }

    /// What one task sees. `None` if it sees nothing.
    pub fn task_view(&self, task: TaskId) -> Option<TaskView> {
        self.current.trees.get(&task).map(|tree| TaskView(Arc::clone(tree)))
    }

    /// The part of the record for past files and sets.
    pub fn past_record(&self) -> ViewRecord {
        let files = self.past.files.values();
        ViewRecord {
            files: files.map(|(file, state)| (file.as_ref().clone(), *state)).collect(),
            sets: self.past.sets().map(|set| set.to_record()).collect(),
        }
    }

    /// Restores a new worker's first view from its predecessor's record.
    ///
    /// Files that were open can be read at once. Names and tasks appear only after [`View::next`],
    /// so call `next` before you serve any request. A file whose inode number does not match its
    /// identity is left out. Sets that contain such a file are left out too.
    pub fn resume(facts: MountProperties, record: ViewRecord) -> Self {
        let mut view = Self::empty(facts);
        for (file, state) in record.files {
            if view.numbering.file(&file.key()) == file.ino {
                view.past.files.insert(file.ino, (Arc::new(file), state));
            }
        }
        for saved in record.sets {
            let files: Option<Vec<_>> = saved
                .files
                .iter()
                .map(|ino| view.past.files.get(ino).map(|(file, _)| Arc::clone(file)))
                .collect();
            let set = files
                .filter(|files| files.iter().all(|file| file.task == saved.task))
                .and_then(|files| FileSet::build(saved.task, files, view.numbering).ok());
            if let Some(set) = set {
                view.past.add_set(&Arc::new(set));
            }
        }
        view
    }

    /// Drops past files and sets that nobody holds any more. Returns `None` if nothing changes.
    ///
    /// If a set is still held, its files stay. Unless such a file is revoked, it is pinned: its
    /// task can still open it.
    ///
    /// Call this function at two moments:
    ///
    /// - after each new view is published, because a set may have been opened while the view was
    ///   made;
    /// - after the last handle of a past file or set is closed, so that unused values are wiped at
    ///   once.
    pub fn sweep(&self, held: impl Fn(Ino) -> bool) -> Option<(Self, ViewChanges)> {
        let mut past = Past::default();
        for set in self.past.sets().filter(|set| set.is_held(&held)) {
            past.add_set(set);
        }
        let pinned = past.members(&held);
        let mut changes = ViewChanges::default();
        for (ino, (file, old_state)) in &self.past.files {
            // A sweep revokes nothing.
            let granted = true;
            let state = past_state(*old_state, granted, pinned.contains(ino));
            changes.record_transition(*ino, *old_state, state);
            if held(*ino) || pinned.contains(ino) {
                past.files.insert(*ino, (Arc::clone(file), state));
            }
        }

        let states = |past: &Past| past.files.values().map(|(_, state)| *state).collect::<Vec<_>>();
        let same = past.set_dirs.len() == self.past.set_dirs.len()
            && past.files.len() == self.past.files.len()
            && states(&past) == states(&self.past);
        if same { None } else { Some((Self { past, ..self.clone() }, changes)) }
    }

    pub(super) fn next_past(
        &self,
        current: &Current,
        diff: &TreeDiff<'_>,
        held: &impl Fn(Ino) -> bool,
        changes: &mut ViewChanges,
    ) -> Past {
        let mut past = Past::default();
        let mut replaced = Vec::new();
        let was_current = diff.removed.iter().filter_map(|tree| tree.set.as_ref());
        let still_held = self.past.sets().filter(|set| set.is_held(held));
        for set in was_current.chain(still_held).filter(|set| current.should_retain(set)) {
            past.add_set(set);
        }
        let members = past.members(&|_| true);
        let pinned = past.members(held);
        let removed = diff
            .removed
            .iter()
            .flat_map(|tree| tree.files.values())
            .map(|file| (file, FileState::Current));
        let before = self.past.files.values().map(|(file, state)| (file, *state));
        for (file, old_state) in removed.chain(before).filter(|(file, _)| !current.has_file(file)) {
            let ino = file.ino;
            let state = past_state(old_state, current.still_grants(file), pinned.contains(&ino));
            changes.record_transition(ino, old_state, state);
            if old_state == FileState::Current {
                replaced.push(Arc::clone(file));
            }
            if old_state == FileState::Current || members.contains(&ino) || held(ino) {
                past.files.insert(ino, (Arc::clone(file), state));
            }
        }
        self.record_name_changes(current, &replaced, &diff.added, changes);
        past
    }
}

/// The state of a file that is no longer in its task's current tree.
fn past_state(old_state: FileState, granted: bool, pinned: bool) -> FileState {
    if old_state == FileState::Revoked || !granted {
        FileState::Revoked
    } else if pinned {
        FileState::Pinned
    } else {
        FileState::Retired
    }
}

impl ViewChanges {
    fn record_transition(&mut self, ino: Ino, old_state: FileState, new_state: FileState) {
        match (old_state, new_state) {
            (FileState::Current | FileState::Pinned, FileState::Retired) => {
                self.retired.insert(ino);
            }
            (FileState::Revoked, _) => {}
            (_, FileState::Revoked) => {
                self.revoked.insert(ino);
            }
            _ => {}
        }
    }
}

impl FileSet {
    fn to_record(&self) -> SavedFileSet {
        SavedFileSet { task: self.task, files: self.files.iter().map(|file| file.ino).collect() }
    }

    /// Whether any directory of the set is open or known to the kernel.
    fn is_held(&self, held: &impl Fn(Ino) -> bool) -> bool {
        self.layouts.inos().any(held)
    }
}

impl Current {
    /// Whether the file's task still has the grant that the file came from.
    fn still_grants(&self, file: &ShownFile) -> bool {
        self.trees.get(&file.task).is_some_and(|tree| {
            tree.grants.contains(&file.grant)
                && (tree.incarnation == file.incarnation
                    || tree.files.values().any(|now| now.has_same_grant(file)))
        })
    }

    /// Whether a set of the previous view becomes a past set: it is no longer current, and the task
    /// still has one of its grants.
    fn should_retain(&self, set: &FileSet) -> bool {
        let is_current = self
            .trees
            .get(&set.task)
            .is_some_and(|tree| tree.set.as_ref().is_some_and(|current| current.id() == set.id()));
        !is_current && set.files.iter().any(|file| self.still_grants(file))
    }
}

impl Past {
    fn add_set(&mut self, set: &Arc<FileSet>) {
        self.set_dirs.extend(set.layouts.inos().map(|ino| (ino, Arc::clone(set))));
    }

    /// Returns each set once. `set_dirs` lists a set under each of its directories.
    fn sets(&self) -> impl Iterator<Item = &Arc<FileSet>> {
        self.set_dirs.iter().filter(|(ino, set)| **ino == set.id()).map(|(_, set)| set)
    }

    /// The files of all held sets, including revoked ones. A set's inode numbers are derived from
    /// all of its files, so the next worker needs them all.
    fn members(&self, held: &impl Fn(Ino) -> bool) -> BTreeSet<Ino> {
        let sets = self.sets().filter(|set| set.is_held(held));
        sets.flat_map(|set| &set.files).map(|file| file.ino).collect()
    }
}
