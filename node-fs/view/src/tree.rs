//! The part of a view that belongs to one task: its files, its directories and its current set.
//!
//! A set is the immutable directory that the task sees as `.set`. Invariant: a tree has all files
//! of its task. If one of the files cannot be shown, the task gets a [`TaskRefusal`] instead of a tree
//! and sees nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{AssignedTask, GrantId, SecretId, Target, TaskId, Timestamp, Version};
use sha2::{Digest, Sha256};

use crate::ino::{FileKey, InodeNumbering, ViewKind};
use crate::layout::{Directory, LayoutError, LayoutNode, Layouts};
use crate::{Ino, ShownFile};

/// Why a task sees nothing. The node logs the reason, and `keyhole task ls` shows it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TaskRefusal {
    #[error("the manager rejected the task: {reason}")]
    ByManager { reason: String },
    #[error("the assignment lists the task twice; this is a bug in the manager")]
    ListedTwice,
    #[error(
        "the assignment lists grant {} twice for the task; this is a bug in the manager",
        grant.0
    )]
    GrantTwice { grant: GrantId },
    /// The targets of two files conflict. They are equal, or one file is where the other file needs
    /// a directory.
    #[error(
        "target {target} conflicts with another target of the task; change one of the two grants"
    )]
    TargetConflict { target: Target },
    /// A file changed, but its inode number stayed the same. The kernel may still have pages and
    /// attributes of the old file in its cache.
    #[error(
        "the file of grant {} changed, but is still version {version}; remove the grant and grant \
         the secret again",
        grant.0
    )]
    Changed { grant: GrantId, version: Version },
    /// A new file or directory got an inode number that is already in use. Inode numbers are
    /// hashes, so a new grant or a new task gets another number.
    #[error("inode number {ino} is taken by another file; start the task again")]
    Collision { ino: Ino },
}

impl From<LayoutError> for TaskRefusal {
    fn from(error: LayoutError) -> Self {
        match error {
            LayoutError::Conflict(target) => Self::TargetConflict { target },
            LayoutError::Collision(ino) => Self::Collision { ino },
        }
    }
}

/// A `.set` directory: all files that a task had at one moment. It never changes.
#[derive(Debug)]
pub(crate) struct FileSet {
    pub(crate) task: TaskId,
    pub(crate) files: Vec<Arc<ShownFile>>,
    pub(crate) layouts: Layouts,
}

impl FileSet {
    /// The inode numbers depend only on the files, so the same files always yield the same set.
    pub(crate) fn build(
        task: TaskId,
        files: Vec<Arc<ShownFile>>,
        numbering: InodeNumbering,
    ) -> Result<Self, LayoutError> {
        let tree =
            Layouts::for_tree(&files, |view_kind, path| numbering.dir(view_kind, &task, path))?;
        Self::from_tree(&tree, task, files, numbering)
    }

    /// Like [`Self::build`], but reuses the layouts of a tree with the same files.
    fn from_tree(
        tree: &Layouts,
        task: TaskId,
        mut files: Vec<Arc<ShownFile>>,
        numbering: InodeNumbering,
    ) -> Result<Self, LayoutError> {
        files.sort_by(|a, b| a.target.cmp(&b.target));
        let mut hash = Sha256::new_with_prefix(b"keyhole set 1\0");
        for file in &files {
            // A target cannot contain NUL, so this terminator makes the encoding unambiguous.
            hash.update(file.target.as_str());
            hash.update([0]);
            hash.update(file.ino.0.to_be_bytes());
        }
        let contents: [u8; 32] = hash.finalize().into();
        let layouts = tree.for_set(&files, |view_kind, path| {
            numbering.set_dir(view_kind, &task, &contents, path)
        })?;
        Ok(Self { task, files, layouts })
    }

    /// The inode number of `.set` in the caller view. It is different for each set.
    pub(crate) fn id(&self) -> Ino {
        self.layouts.get(ViewKind::CallerView).root()
    }
}

/// The part of a view that belongs to one task.
#[derive(Debug)]
pub(crate) struct TaskTree {
    pub(crate) task: TaskId,
    source: AssignedTask,
    pub(crate) incarnation: u64,
    pub(crate) grants: BTreeSet<GrantId>,
    pub(crate) files: BTreeMap<Ino, Arc<ShownFile>>,
    /// The same files, sorted by secret. A map would need several times the memory.
    by_secret: Vec<Arc<ShownFile>>,
    /// The directories that the task sees, without those in `.set`. In the caller view, their root
    /// is [`Ino::ROOT`].
    pub(crate) layouts: Layouts,
    /// The current `.set` directory of the task, or `None` if the task has no files.
    pub(crate) set: Option<Arc<FileSet>>,
    /// When the task last got a version that it did not have. An edit of a grant brings none.
    pub(crate) delivered: Timestamp,
}

impl TaskTree {
    /// `previous` is the task's present tree. `prior` returns the existing file with a given inode
    /// number, if any.
    pub(crate) fn build<'a>(
        source: &AssignedTask,
        incarnation: u64,
        now: Timestamp,
        numbering: InodeNumbering,
        previous: Option<&Self>,
        prior: impl Fn(Ino) -> Option<&'a ShownFile>,
    ) -> Result<Self, TaskRefusal> {
        if let Some(reason) = &source.rejected {
            return Err(TaskRefusal::ByManager { reason: reason.clone() });
        }

        let task = source.id;
        let mut grants = BTreeSet::new();
        let mut files = BTreeMap::new();
        for grant in source.grants.iter() {
            if !grants.insert(grant.id) {
                return Err(TaskRefusal::GrantTwice { grant: grant.id });
            }
            let version = grant.value.version;
            let key = FileKey { task, incarnation, grant: grant.id, version };
            let ino = numbering.file(&key);
            let mut file = ShownFile::new(key, ino, grant, now);
            match prior(ino) {
                None => {}
                Some(before) if before.is_same(&file) => file.shown = before.shown,
                Some(before) if before.key() == key => {
                    return Err(TaskRefusal::Changed { grant: grant.id, version });
                }
                Some(_) => return Err(TaskRefusal::Collision { ino }),
            }
            if files.insert(ino, Arc::new(file)).is_some() {
                return Err(TaskRefusal::Collision { ino });
            }
        }

        let delivered = match previous {
            Some(previous) if files.values().all(|file| previous.has_value_of(file)) => {
                previous.delivered
            }
            Some(_) => now,
            None => files.values().map(|file| file.shown).max().unwrap_or(now),
        };
        let file_list: Vec<Arc<ShownFile>> = files.values().cloned().collect();
        let mut by_secret = file_list.clone();
        by_secret.sort_by_key(|file| file.value.secret);
        let layouts =
            Layouts::for_tree(&file_list, |view_kind, path| numbering.dir(view_kind, &task, path))?;
        let set = if file_list.is_empty() {
            None
        } else {
            Some(Arc::new(FileSet::from_tree(&layouts, task, file_list, numbering)?))
        };
        Ok(Self {
            task,
            source: source.clone(),
            incarnation,
            grants,
            files,
            by_secret,
            layouts,
            set,
            delivered,
        })
    }

    fn has_value_of(&self, file: &ShownFile) -> bool {
        self.files_of_secret(file.value.secret).any(|own| own.shown_value() == file.shown_value())
    }

    /// If true, the next view can reuse this tree.
    pub(crate) fn is_built_from(&self, source: &AssignedTask, incarnation: u64) -> bool {
        self.incarnation == incarnation && self.source == *source
    }

    /// All inode numbers in this tree except the root's.
    pub(crate) fn inos(&self) -> impl Iterator<Item = Ino> {
        let set = self.set.iter().flat_map(|set| set.layouts.inos());
        let files = self.files.keys().copied();
        files.chain(self.layouts.inos()).chain(set).filter(|ino| *ino != Ino::ROOT)
    }

    /// Finds a directory of the task, in either view or in the current `.set`.
    pub(crate) fn dir(&self, ino: Ino) -> Option<&Directory> {
        self.layouts.dir(ino).or_else(|| self.set.as_ref()?.layouts.dir(ino))
    }

    pub(crate) fn files_of_secret(&self, secret: SecretId) -> impl Iterator<Item = &ShownFile> {
        let start = self.by_secret.partition_point(|file| file.value.secret < secret);
        let rest = self.by_secret.iter().skip(start).map(Arc::as_ref);
        rest.take_while(move |file| file.value.secret == secret)
    }

    /// Finds a file by its path.
    pub(crate) fn find(&self, target: &Target) -> Option<Ino> {
        let layout = self.layouts.get(ViewKind::CallerView);
        let mut node = LayoutNode::Dir(layout.root());
        for name in target.as_str().split('/') {
            let LayoutNode::Dir(directory) = node else { return None };
            node = layout.dir(directory)?.find(name.as_bytes())?;
        }
        match node {
            LayoutNode::File(ino) => Some(ino),
            LayoutNode::Dir(_) => None,
        }
    }
}
