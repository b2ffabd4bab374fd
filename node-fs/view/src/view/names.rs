//! The names that resolve differently in the next view.
//!
//! In the caller view, the kernel looks a name up on every use, but in a task directory it caches
//! names. There the node has to rename files, like a program that replaces an ordinary file. The
//! kernel then picks up the new file, and notifies all watchers.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::TaskId;

use super::{Current, View, ViewChanges};
use crate::ino::ViewKind;
use crate::tree::TaskTree;
use crate::{Ino, ShownFile};

/// A name in a task directory that now resolves differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameMove {
    /// The task that the directory belongs to.
    pub task: TaskId,
    /// The path below the task directory.
    pub path: Box<str>,
    /// The directory that contains the name.
    pub directory: Ino,
    /// The inode that the name resolved to before.
    pub old: Option<Ino>,
    /// The file that it resolves to now.
    pub new: Option<Ino>,
    /// Whether the name belonged to a directory that has become empty.
    pub was_directory: bool,
}

impl NameMove {
    /// The last part of the path.
    pub fn name(&self) -> &str {
        split(&self.path).1
    }
}

/// Splits a path into the path of the directory and the name in it.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

impl View {
    /// Adds the name changes in the directories of live tasks to `changes`. `replaced` holds the
    /// files that lose their names, and `added` the new trees.
    pub(super) fn record_name_changes(
        &self,
        next: &Current,
        replaced: &[Arc<ShownFile>],
        added: &[Arc<TaskTree>],
        changes: &mut ViewChanges,
    ) {
        let mut emptied = BTreeSet::new();
        for file in replaced {
            let task = file.task;
            if !next.directories.contains_key(&self.task_dir_ino(task)) {
                continue;
            }
            let path = file.target.as_str();
            let tree = next.trees.get(&task);
            let new = tree.and_then(|tree| tree.find(&file.target));
            changes.moves.push(self.name_move(task, path, Some(file.ino), new));
            let (mut dir, _) = split(path);
            let ino = |path: &str| self.numbering.dir(ViewKind::TaskDirectory, &task, path);
            while !dir.is_empty() && tree.is_none_or(|tree| tree.dir(ino(dir)).is_none()) {
                emptied.insert((task, dir));
                dir = split(dir).0;
            }
        }
        // Reverse order puts children before their parents.
        for (task, path) in emptied.into_iter().rev() {
            let old = self.numbering.dir(ViewKind::TaskDirectory, &task, path);
            let gone = self.name_move(task, path, Some(old), None);
            changes.moves.push(NameMove { was_directory: true, ..gone });
        }
        for tree in added {
            changes.directories.extend(tree.layouts.get(ViewKind::TaskDirectory).subdirectories());
            let Some(before) = self.current.trees.get(&tree.task) else { continue };
            for file in tree.files.values().filter(|file| before.find(&file.target).is_none()) {
                let path = file.target.as_str();
                changes.moves.push(self.name_move(tree.task, path, None, Some(file.ino)));
            }
        }
    }

    fn name_move(&self, task: TaskId, path: &str, old: Option<Ino>, new: Option<Ino>) -> NameMove {
        let directory = self.numbering.dir(ViewKind::TaskDirectory, &task, split(path).0);
        NameMove { task, path: path.into(), directory, old, new, was_directory: false }
    }
}
