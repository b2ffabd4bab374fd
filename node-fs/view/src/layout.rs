//! A task's directory tree, built from its files' targets (their paths below the mount point).
//!
//! Invariant: a layout contains the files of one task, the directories for these files, and nothing
//! else.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{Target, Timestamp};

use crate::ino::{ViewKind, cookie};
use crate::{Attr, INFINITE_TTL, Ino, ShownFile};

/// The inode that a name resolves to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LayoutNode {
    File(Ino),
    Dir(Ino),
}

#[derive(Debug, Clone)]
pub(crate) struct LayoutEntry {
    pub(crate) name: Box<str>,
    pub(crate) node: LayoutNode,
}

#[derive(Debug, Clone)]
pub(crate) struct Directory {
    ino: Ino,
    pub(crate) parent: Ino,
    /// The entries, sorted by name so that a binary search finds them.
    entries: Arc<[LayoutEntry]>,
    /// The order of a listing, as pairs of a cookie and an index into `entries`. The pairs are
    /// sorted by cookie. To continue a listing, a process passes the cookie of the last entry that
    /// it got.
    order: Arc<[(u64, usize)]>,
    subdirs: u32,
    newest: Timestamp,
    /// How long the kernel may cache the directory's attributes, and the names in it.
    ttl: Duration,
}

impl Directory {
    /// Finds an entry by its name. Takes O(log n) time and allocates no memory.
    pub(crate) fn find(&self, name: &[u8]) -> Option<LayoutNode> {
        let index = self.entries.binary_search_by(|entry| entry.name.as_bytes().cmp(name)).ok()?;
        self.entries.get(index).map(|entry| entry.node)
    }

    /// The entries whose cookie is greater than `offset`, in the order of the listing.
    pub(crate) fn entries_after(&self, offset: u64) -> impl Iterator<Item = (u64, &LayoutEntry)> {
        let from = self.order.partition_point(|(cookie, _)| *cookie <= offset);
        self.order[from..]
            .iter()
            .filter_map(|(cookie, index)| self.entries.get(*index).map(|entry| (*cookie, entry)))
    }

    pub(crate) fn attr(&self) -> Attr {
        Attr { ttl: self.ttl, ..Attr::directory(self.ino, self.subdirs, self.newest) }
    }

    pub(crate) fn name_ttl(&self) -> Duration {
        self.ttl
    }
}

/// A root directory and all directories below it, by inode number.
#[derive(Debug)]
pub(crate) struct Layout {
    root: Ino,
    /// Sorted by inode number. Most layouts have a single directory, for which a map would take ten
    /// times the memory.
    dirs: Box<[Directory]>,
}

/// Why the files cannot be arranged in one tree.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LayoutError {
    /// Two files have the same path, or a file is where another file needs a directory.
    Conflict(Target),
    /// Two directories, or a directory and a file, have the same inode number.
    Collision(Ino),
}

#[derive(Clone, Copy)]
struct DirInodes {
    ino: Ino,
    parent: Ino,
}

#[derive(Clone, Copy)]
enum Draft<'a> {
    File(Ino),
    Dir(&'a str),
}

struct DraftDir<'a> {
    parent: &'a str,
    newest: Timestamp,
    entries: BTreeMap<&'a str, Draft<'a>>,
}

impl Layout {
    /// Arranges the files in directories. `number` returns the inode number for the path of a
    /// directory. The path of the root is "".
    pub(crate) fn build(
        files: &[Arc<ShownFile>],
        parent_of_root: Ino,
        ttl: Duration,
        number: impl Fn(&str) -> Ino,
    ) -> Result<Self, LayoutError> {
        let drafts = draft_dirs(files)?;
        let numbers: BTreeMap<&str, Ino> =
            drafts.keys().map(|path| (*path, number(path))).collect();
        let ino_of = |path: &str| numbers.get(path).copied().unwrap_or(Ino::ROOT);
        let root = ino_of("");
        let dirs = drafts.iter().map(|(path, draft)| {
            let parent = if path.is_empty() { parent_of_root } else { ino_of(draft.parent) };
            Directory { ttl, ..finish_dir(ino_of(path), parent, draft, ino_of) }
        });
        Self::new(root, dirs.collect(), files)
    }

    /// A copy with different directory inodes. A task has four such layouts, which share the memory
    /// for their names.
    fn renumbered(
        &self,
        files: &[Arc<ShownFile>],
        root: DirInodes,
        ttl: Duration,
        number: impl Fn(&str) -> Ino,
    ) -> Result<Self, LayoutError> {
        let mut dirs = Vec::with_capacity(self.dirs.len());
        let mut stack = vec![(String::new(), self.root, root)];
        while let Some((path, old, DirInodes { ino, parent })) = stack.pop() {
            let Some(original) = self.dir(old) else { continue };
            let mut directory = Directory { ino, parent, ttl, ..original.clone() };
            if directory.subdirs > 0 {
                for entry in Arc::make_mut(&mut directory.entries) {
                    let LayoutNode::Dir(old) = entry.node else { continue };
                    let path = if path.is_empty() {
                        entry.name.to_string()
                    } else {
                        format!("{path}/{}", entry.name)
                    };
                    let numbers = DirInodes { ino: number(&path), parent: ino };
                    entry.node = LayoutNode::Dir(numbers.ino);
                    stack.push((path, old, numbers));
                }
            }
            dirs.push(directory);
        }
        Self::new(root.ino, dirs, files)
    }

    fn new(
        root: Ino,
        mut dirs: Vec<Directory>,
        files: &[Arc<ShownFile>],
    ) -> Result<Self, LayoutError> {
        dirs.sort_unstable_by_key(|directory| directory.ino);
        if let Some([dir, _]) = dirs.array_windows().find(|[dir, next]| dir.ino == next.ino) {
            return Err(LayoutError::Collision(dir.ino));
        }
        let layout = Self { root, dirs: dirs.into() };
        if let Some(file) = files.iter().find(|file| layout.dir(file.ino).is_some()) {
            return Err(LayoutError::Collision(file.ino));
        }
        Ok(layout)
    }

    pub(crate) fn root(&self) -> Ino {
        self.root
    }

    pub(crate) fn dir(&self, ino: Ino) -> Option<&Directory> {
        self.dirs.get(self.dirs.binary_search_by_key(&ino, |directory| directory.ino).ok()?)
    }

    fn inos(&self) -> impl Iterator<Item = Ino> {
        self.dirs.iter().map(|directory| directory.ino)
    }

    /// The inode numbers of all directories below the root.
    pub(crate) fn subdirectories(&self) -> impl Iterator<Item = Ino> {
        self.inos().filter(|ino| *ino != self.root)
    }
}

/// The same files for both [`ViewKind`]s. Only the directories' inode numbers differ.
#[derive(Debug)]
pub(crate) struct Layouts {
    caller_view: Layout,
    task_directory: Layout,
}

impl Layouts {
    /// Lays out a task's current tree. The kernel may cache the names in the task directory,
    /// because they resolve to the same file for every caller.
    pub(crate) fn for_tree(
        files: &[Arc<ShownFile>],
        number: impl Fn(ViewKind, &str) -> Ino,
    ) -> Result<Self, LayoutError> {
        let caller_ino = |path: &str| number(ViewKind::CallerView, path);
        let caller_view = Layout::build(files, caller_ino(""), Duration::ZERO, caller_ino)?;
        let task_ino = |path: &str| number(ViewKind::TaskDirectory, path);
        let ino = task_ino("");
        let root = DirInodes { ino, parent: ino };
        let task_directory = caller_view.renumbered(files, root, INFINITE_TTL, task_ino)?;
        Ok(Self { caller_view, task_directory })
    }

    /// The layouts of a `.set` directory with the files of this tree. `number` is for the directories in it.
    pub(crate) fn for_set(
        &self,
        files: &[Arc<ShownFile>],
        number: impl Fn(ViewKind, &str) -> Ino,
    ) -> Result<Self, LayoutError> {
        let build = |view_kind| {
            let root = DirInodes { ino: number(view_kind, ""), parent: self.get(view_kind).root };
            self.caller_view.renumbered(files, root, Duration::ZERO, |path| number(view_kind, path))
        };
        Ok(Self {
            caller_view: build(ViewKind::CallerView)?,
            task_directory: build(ViewKind::TaskDirectory)?,
        })
    }

    pub(crate) fn get(&self, view_kind: ViewKind) -> &Layout {
        match view_kind {
            ViewKind::CallerView => &self.caller_view,
            ViewKind::TaskDirectory => &self.task_directory,
        }
    }

    /// Finds a directory in either view.
    pub(crate) fn dir(&self, ino: Ino) -> Option<&Directory> {
        self.caller_view.dir(ino).or_else(|| self.task_directory.dir(ino))
    }

    /// The inode numbers of all directories in both views.
    pub(crate) fn inos(&self) -> impl Iterator<Item = Ino> {
        self.caller_view.inos().chain(self.task_directory.inos())
    }
}

fn draft_dirs(files: &[Arc<ShownFile>]) -> Result<BTreeMap<&str, DraftDir<'_>>, LayoutError> {
    let empty = |parent| DraftDir { parent, newest: Timestamp(0), entries: BTreeMap::new() };
    let mut dirs = BTreeMap::from([("", empty(""))]);
    for file in files {
        let path = file.target.as_str();
        let mut parent = "";
        let mut start = 0;
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        for end in ends {
            let is_file = end == path.len();
            let dir = dirs.entry(parent).or_insert_with(|| empty(""));
            dir.newest = dir.newest.max(file.shown);
            let draft = if is_file { Draft::File(file.ino) } else { Draft::Dir(&path[..end]) };
            match (dir.entries.entry(&path[start..end]), draft) {
                (Entry::Vacant(slot), draft) => {
                    slot.insert(draft);
                }
                (Entry::Occupied(slot), Draft::Dir(_)) if matches!(slot.get(), Draft::Dir(_)) => {}
                (Entry::Occupied(_), _) => return Err(LayoutError::Conflict(file.target.clone())),
            }
            if !is_file {
                dirs.entry(&path[..end]).or_insert_with(|| empty(parent));
                parent = &path[..end];
                start = end + 1;
            }
        }
    }
    Ok(dirs)
}

fn finish_dir(
    ino: Ino,
    parent: Ino,
    draft: &DraftDir<'_>,
    ino_of: impl Fn(&str) -> Ino,
) -> Directory {
    // `Directory::find` needs entries that are sorted by the bytes of their names. This `BTreeMap`
    // already has them in this order.
    let entries: Arc<[LayoutEntry]> = draft
        .entries
        .iter()
        .map(|(name, draft)| LayoutEntry {
            name: (*name).into(),
            node: match draft {
                Draft::File(ino) => LayoutNode::File(*ino),
                Draft::Dir(path) => LayoutNode::Dir(ino_of(path)),
            },
        })
        .collect();
    let mut order: Vec<(u64, usize)> =
        entries.iter().enumerate().map(|(index, entry)| (cookie(&entry.name), index)).collect();
    order.sort_unstable();
    // Two entries must not have the same cookie. Otherwise a listing that pauses between them would
    // skip the second entry.
    let mut last = 0;
    for (cookie, _) in &mut order {
        *cookie = (*cookie).max(last + 1);
        last = *cookie;
    }
    let subdirs = entries.iter().filter(|entry| matches!(entry.node, LayoutNode::Dir(_))).count();
    Directory {
        ino,
        parent,
        order: order.into(),
        // A directory has at most one subdirectory for each grant of the task. This is much less
        // than `u32::MAX`.
        subdirs: u32::try_from(subdirs).unwrap_or(u32::MAX - 2),
        newest: draft.newest,
        ttl: Duration::ZERO,
        entries,
    }
}
