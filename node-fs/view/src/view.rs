//! The immutable [`View`]: what each task on this node sees in the mount. Each change produces a
//! new view.
//!
//! The crate `keyhole-node-fs` keeps the current view in one atomic pointer. The crate must follow
//! these rules:
//!
//! - Before it calls [`View::open`] or [`View::opendir`], it counts the new handle as held. If the
//!   call is denied, it takes the handle out of the count.
//! - After [`View::lookup`], it counts the inode as held until the kernel forgets it, and then
//!   checks that the name still leads there.
//! - It publishes each view before it makes the next one.
//! - After it has published a view, it calls [`View::sweep`].
//!
//! These rules ensure that no file disappears between a successful open and the first read. A new
//! view still has all files that were current in the previous view. In later views, a file is
//! dropped only if nobody holds it.
//!
//! Invariants: a file's inode number always stands for the same task, grant, version and
//! incarnation. Each restore of a backup begins a new incarnation of the cluster. A caller reaches
//! only files of its own task. If one file of a task cannot be shown, the task sees nothing.

mod answer;
mod awaited;
mod names;
mod saved;

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod rules_test;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{Assignment, Revision, SecretId, TaskId, Timestamp};

use crate::SharedMap;
pub use answer::{DirectoryEntry, LookupEntry, RESERVED_NAME_PREFIX, SET_DIR_NAME};
use answer::{PLACEHOLDER, TOKEN_DIRS};
pub use awaited::is_setup_process;
pub use names::NameMove;
pub use saved::{SavedFileSet, TaskView, ViewRecord};

use crate::ino::{InodeNumbering, ViewKind};
use crate::tree::{FileSet, TaskTree};
use crate::{AssignedValues, FileState, Ino, MountProperties, ShownFile, ShownValue, TaskRefusal};

/// The files of all tasks on this node. Each caller sees only those of its own task.
#[derive(Debug, Clone)]
pub struct View {
    facts: MountProperties,
    numbering: InodeNumbering,
    revision: Revision,
    current: Arc<Current>,
    past: Past,
    volumes: Arc<Volumes>,
}

/// The tasks whose directories are volumes, each with the uid of its pod if it has one.
pub type VolumeTasks = BTreeMap<TaskId, Option<Arc<str>>>;

#[derive(Debug, Default)]
struct Volumes {
    tasks: VolumeTasks,
    /// The directories that exist without a grant: a volume's placeholder, and the mount point of a
    /// pod's token.
    placeholders: BTreeSet<Ino>,
    /// The directories on the path to a pod's token, keyed by parent.
    token_dirs: BTreeMap<Ino, (&'static str, Ino)>,
}

/// The changes from one view to the next. After the new view is published, the kernel must drop
/// what it cached of the changed files.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ViewChanges {
    /// Files that are now [`FileState::Retired`], because another version has replaced them. Their
    /// link count is now 0, so the kernel must drop their attributes. Open descriptors keep
    /// working.
    pub retired: BTreeSet<Ino>,
    /// Files that are now [`FileState::Revoked`], because their grant or task is gone. The kernel
    /// must drop their attributes and pages, so that every read fails.
    pub revoked: BTreeSet<Ino>,
    /// Names in task directories that now resolve differently.
    pub moves: Vec<NameMove>,
    /// Directories whose cached attributes must be invalidated: those in task directories that may
    /// have changed, and those on which processes must now block.
    pub directories: BTreeSet<Ino>,
}

impl ViewChanges {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Default)]
struct Current {
    trees: SharedMap<TaskId, Arc<TaskTree>>,
    refused: BTreeMap<TaskId, TaskRefusal>,
    /// The owner of each inode in the trees.
    index: SharedMap<Ino, TaskId>,
    /// The task directories of all live tasks. A task that sees nothing has an empty directory.
    directories: SharedMap<Ino, TaskId>,
    /// The live tasks that no assignment has mentioned yet. Their processes block.
    awaited: BTreeSet<TaskId>,
}

/// How one view differs from the next.
struct TreeDiff<'a> {
    /// The trees that the next view does not have. If a task changed, its old tree is here.
    removed: Vec<&'a Arc<TaskTree>>,
    /// The trees that only the next view has.
    added: Vec<Arc<TaskTree>>,
}

#[derive(Debug, Clone, Default)]
struct Past {
    /// Files that are in no current tree, with their state.
    files: BTreeMap<Ino, (Arc<ShownFile>, FileState)>,
    /// Older `.set` directories, which may still be open. Each is listed under its own inode
    /// number, and under the inode numbers of its subdirectories.
    set_dirs: BTreeMap<Ino, Arc<FileSet>>,
}

impl View {
    /// The view before the first assignment: everybody sees an empty directory.
    pub fn empty(facts: MountProperties) -> Self {
        Self {
            facts,
            numbering: InodeNumbering::SHA256,
            revision: Revision::default(),
            current: Arc::default(),
            past: Past::default(),
            volumes: Arc::default(),
        }
    }

    /// The same view, in which the directories of these tasks are volumes. Every process can list a
    /// volume. Who may open its files is decided by [`task_for_container_mount`](crate::task_for_container_mount).
    pub fn with_volumes(mut self, tasks: VolumeTasks) -> Self {
        if tasks == self.volumes.tasks {
            return self;
        }
        let mut volumes = Volumes::default();
        for (task, pod) in &tasks {
            let number = |path| self.numbering.dir(ViewKind::TaskDirectory, task, path);
            volumes.placeholders.insert(number(PLACEHOLDER));
            if pod.is_some() {
                let mut parent = number("");
                for name in TOKEN_DIRS {
                    // No target begins with a slash, so no other directory has this number.
                    let ino =
                        self.numbering.dir(ViewKind::TaskDirectory, task, &format!("/{name}"));
                    volumes.placeholders.insert(ino);
                    volumes.token_dirs.insert(parent, (name, ino));
                    parent = ino;
                }
            }
        }
        self.volumes = Arc::new(Volumes { tasks, ..volumes });
        self
    }

    /// The uid of the pod whose volume this task is, if it is one.
    pub fn pod_of(&self, task: TaskId) -> Option<&str> {
        self.volumes.tasks.get(&task)?.as_deref()
    }

    /// The task whose volume contains this inode, if any.
    pub fn volume_of(&self, ino: Ino) -> Option<TaskId> {
        if self.volumes.tasks.is_empty() {
            return None;
        }
        self.owner(ino).filter(|task| self.volumes.tasks.contains_key(task))
    }

    /// Builds the view of `assignment`, and returns it with the changes from this view.
    ///
    /// A task sees its files if it is in `assignment` and in `live`, and is not refused. Otherwise
    /// the task sees nothing, and its files are revoked. `live` contains the tasks that run on this
    /// node. Files that were not shown before get the time `now`.
    ///
    /// `held` returns whether an inode has open handles, or lookups that the kernel remembers. The
    /// module's documentation says when they must be counted.
    pub fn next(
        &self,
        assignment: &Assignment,
        live: &BTreeSet<TaskId>,
        now: Timestamp,
        held: impl Fn(Ino) -> bool,
    ) -> (Self, ViewChanges) {
        let all_tasks = self
            .current
            .directories
            .values()
            .chain(live)
            .chain(assignment.tasks.iter().map(|task| &task.id))
            .copied()
            .collect();
        self.next_incremental(&all_tasks, assignment, live, now, held)
    }

    /// The incremental form of [`View::next`]. `touched` must contain every task that has changed
    /// in `assignment` or `live` since this view was built. In a new incarnation, that is every
    /// task.
    pub fn next_incremental(
        &self,
        touched: &BTreeSet<TaskId>,
        assignment: &Assignment,
        live: &BTreeSet<TaskId>,
        now: Timestamp,
        held: impl Fn(Ino) -> bool,
    ) -> (Self, ViewChanges) {
        let (current, diff) = self.next_current(touched, assignment, live, now);
        let mut changes = ViewChanges::default();
        let past = self.next_past(&current, &diff, &held, &mut changes);
        changes.directories.extend(self.newly_awaited(&current));
        let next = Self {
            revision: assignment.revision,
            current: Arc::new(current),
            past,
            volumes: self.volumes.clone(),
            ..*self
        };
        (next, changes)
    }

    /// The revision of the assignment that this view shows.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The tasks that see their files, in the order of their ids.
    pub fn tasks(&self) -> impl Iterator<Item = TaskId> {
        self.current.trees.iter().map(|(task, _)| *task)
    }

    /// Whether a task sees its files.
    pub fn shows(&self, task: TaskId) -> bool {
        self.current.trees.contains_key(&task)
    }

    /// The current files of a task. A task that sees nothing has none.
    pub fn files(&self, task: TaskId) -> impl Iterator<Item = &ShownFile> {
        let tree = self.current.trees.get(&task);
        tree.into_iter().flat_map(|tree| tree.files.values()).map(Arc::as_ref)
    }

    /// When a task last got a version that it did not have. `None` if it sees nothing.
    pub fn last_delivery(&self, task: TaskId) -> Option<Timestamp> {
        self.current.trees.get(&task).map(|tree| tree.delivered)
    }

    /// The current files in which a task sees one secret. Finding them takes logarithmic time.
    pub fn files_of_secret(
        &self,
        task: TaskId,
        secret: SecretId,
    ) -> impl Iterator<Item = &ShownFile> {
        self.current.trees.get(&task).into_iter().flat_map(move |tree| tree.files_of_secret(secret))
    }

    /// The tasks that see nothing although they are assigned and live, with the reasons.
    pub fn refusals(&self) -> &BTreeMap<TaskId, TaskRefusal> {
        &self.current.refused
    }

    /// The replaced files that can still be read, because the kernel refers to them.
    pub fn past_files(&self) -> impl Iterator<Item = (&ShownFile, FileState)> {
        let files = self.past.files.values().map(|(file, state)| (file.as_ref(), *state));
        files.filter(|(_, state)| *state != FileState::Revoked)
    }

    /// The values of replaced files that can still be read.
    pub fn past_values(&self) -> BTreeSet<ShownValue> {
        self.past_files().map(|(file, _)| file.shown_value()).collect()
    }

    /// Returns those of `values` that no task can read any more, so their memory can be wiped.
    ///
    /// `assigned` must belong to this view's assignment. Its values are never returned, even if
    /// their tasks do not run on this node yet.
    pub fn unreferenced_values(
        &self,
        assigned: &AssignedValues,
        values: &BTreeSet<ShownValue>,
    ) -> BTreeSet<ShownValue> {
        let past = self.past_values();
        values.difference(&past).filter(|value| !assigned.contains(value)).copied().collect()
    }

    /// Finds a file and its state by the inode number.
    pub fn file(&self, ino: Ino) -> Option<(&ShownFile, FileState)> {
        let tree = self.current.index.get(&ino).and_then(|task| self.current.trees.get(task));
        match tree.and_then(|tree| tree.files.get(&ino)) {
            Some(file) => Some((file, FileState::Current)),
            None => self.past.files.get(&ino).map(|(file, state)| (file.as_ref(), *state)),
        }
    }

    fn next_current(
        &self,
        touched: &BTreeSet<TaskId>,
        assignment: &Assignment,
        live: &BTreeSet<TaskId>,
        now: Timestamp,
    ) -> (Current, TreeDiff<'_>) {
        let incarnation = assignment.revision.incarnation;
        let mut current = Current {
            trees: self.current.trees.clone(),
            refused: BTreeMap::new(),
            index: self.current.index.clone(),
            directories: self.current.directories.clone(),
            awaited: self.current.awaited.clone(),
        };

        // Decide which trees to remove, and which to build.
        let mut removed = Vec::new();
        let mut to_build = Vec::new();
        // Retry refused tasks, because the inode that they collided with may be gone.
        let refused = self.current.refused.keys();
        for id in touched.iter().chain(refused.filter(|id| !touched.contains(id))) {
            let is_live = live.contains(id);
            // Once an assignment has mentioned a task, its processes never block again.
            let is_known = self.current.directories.contains_key(&self.task_dir_ino(*id))
                && !self.current.awaited.contains(id);
            if is_live {
                current.directories.insert(self.task_dir_ino(*id), *id);
            } else {
                current.directories.remove(&self.task_dir_ino(*id));
            }
            let tree = self.current.trees.get(id);
            current.awaited.remove(id);
            let entries = if is_live { assignment.entries(*id) } else { &[] };
            match entries {
                [] if is_live && !is_known => {
                    current.awaited.insert(*id);
                }
                [] => {}
                [source] if tree.is_some_and(|tree| tree.is_built_from(source, incarnation)) => {
                    continue;
                }
                [source] => to_build.push(source),
                _ => {
                    current.refused.insert(*id, TaskRefusal::ListedTwice);
                }
            }
            removed.extend(tree);
        }
        for tree in &removed {
            current.trees.remove(&tree.task);
        }

        // Build the new trees while the removed ones still reserve their inode numbers.
        let mut added = Vec::new();
        for source in to_build {
            let prior = |ino| self.file(ino).map(|(file, _)| file);
            let previous = self.current.trees.get(&source.id).map(Arc::as_ref);
            let tree = TaskTree::build(source, incarnation, now, self.numbering, previous, prior);
            match tree.and_then(|tree| self.check_collisions(&current.index, tree)) {
                Ok(tree) => {
                    current.add(Arc::clone(&tree));
                    added.push(tree);
                }
                Err(refusal) => {
                    current.refused.insert(source.id, refusal);
                }
            }
        }

        for tree in &removed {
            current.release_inos(tree);
        }
        (current, TreeDiff { removed, added })
    }

    /// Rejects a new tree if one of its inode numbers is in use; the older inode keeps the number.
    /// `inode_owners` holds the numbers of this view's trees, plus those added to the next view so far.
    fn check_collisions(
        &self,
        inode_owners: &SharedMap<Ino, TaskId>,
        tree: TaskTree,
    ) -> Result<Arc<TaskTree>, TaskRefusal> {
        let mut seen = BTreeSet::new();
        for ino in tree.inos() {
            let is_other_inode = self.owner(ino).is_some_and(|task| {
                task != tree.task || self.file(ino).is_some() != tree.files.contains_key(&ino)
            });
            let is_taken = inode_owners.get(&ino).is_some_and(|task| *task != tree.task);
            if !seen.insert(ino) || is_other_inode || is_taken {
                return Err(TaskRefusal::Collision { ino });
            }
        }
        Ok(Arc::new(tree))
    }

    /// The task that an inode number belongs to, if there is one.
    fn owner(&self, ino: Ino) -> Option<TaskId> {
        self.current
            .index
            .get(&ino)
            .or_else(|| self.current.directories.get(&ino))
            .copied()
            .or_else(|| self.past.files.get(&ino).map(|(file, _)| file.task))
            .or_else(|| self.past.set_dirs.get(&ino).map(|set| set.task))
    }
}

impl Current {
    fn add(&mut self, tree: Arc<TaskTree>) {
        for ino in tree.inos() {
            // After a rotation, nearly all numbers are already present. Reinserting them would copy
            // most shards.
            if !self.index.contains_key(&ino) {
                self.index.insert(ino, tree.task);
            }
        }
        self.trees.insert(tree.task, tree);
    }

    /// Drops a removed tree's inodes from the index, unless the task's new tree also has them.
    fn release_inos(&mut self, removed: &TaskTree) {
        let next = self.trees.get(&removed.task);
        for ino in removed.inos() {
            if next.is_none_or(|next| !next.files.contains_key(&ino) && next.dir(ino).is_none()) {
                self.index.remove(&ino);
            }
        }
    }

    fn has_file(&self, file: &ShownFile) -> bool {
        self.trees.get(&file.task).is_some_and(|tree| tree.files.contains_key(&file.ino))
    }
}
