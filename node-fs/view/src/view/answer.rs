//! The replies to FUSE requests.
//!
//! `caller` is the task of the requesting process. It is `None` if the process belongs to no task,
//! or if the node cannot determine its task.
//!
//! Invariant: a caller learns only the names of its own task. Only the answers about extended
//! attributes and links allocate memory.

use std::time::Duration;

use keyhole_domain::TaskId;

use super::View;
use crate::ino::ViewKind;
use crate::layout::{Directory, LayoutNode};
use crate::tree::TaskTree;
use crate::xattr;
use crate::{
    Attr, Denial, FileState, INFINITE_TTL, Ino, InodeKind, ShownFile, ShownValue, StatFs,
    XattrAnswer, open_mutates,
};

/// The name of a directory with all files of the caller, as they are at the moment of the lookup.
/// The directory is in the mount's root, but no listing shows it.
pub const SET_DIR_NAME: &str = ".set";

/// The prefix of names that are reserved for the node. Each task has a directory in the mount's
/// root, named with this prefix and the task's id. Only that task and the node's mounter can look it up.
pub const RESERVED_NAME_PREFIX: &str = ".keyhole.";

/// The name of an unlisted link to the caller's task directory, in which inotify reports rotations.
const SELF_LINK_NAME: &str = ".keyhole-self";

/// The name of an empty directory in a volume without files. Docker tries to copy files into an empty
/// volume, and would fail.
pub(super) const PLACEHOLDER: &str = ".keyhole";

/// Kubernetes mounts a pod's token at this path below `/run/secrets`, and cannot create the
/// directories in a read-only volume. A pod's volume therefore has them, hidden from listings.
pub(super) const TOKEN_DIRS: [&str; 2] = ["kubernetes.io", "serviceaccount"];

/// The offsets in a listing after `.` and after `..`. The offsets of other entries are much larger.
const AFTER_DOT: u64 = 1;
const AFTER_DOT_DOT: u64 = 2;
const AFTER_PLACEHOLDER: u64 = 3;

/// The answer to LOOKUP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LookupEntry {
    /// The attributes, with the inode number and the time for which they may be cached.
    pub attr: Attr,
    /// How long the kernel may cache the name. In the caller view it is 0, because for the next
    /// caller the same name may lead to another inode.
    pub name_ttl: Duration,
}

/// One entry of a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryEntry<'a> {
    pub ino: Ino,
    pub kind: InodeKind,
    pub name: &'a str,
    /// The offset at which the listing continues after this entry.
    pub offset: u64,
}

impl View {
    /// Answers LOOKUP: finds a file or directory of the caller's own task.
    ///
    /// Everything else is ENOENT, also a name that exists only for other tasks. The answer must not
    /// be delayed: while a LOOKUP waits, all callers that look up the same name wait too.
    pub fn lookup(
        &self,
        caller: Option<TaskId>,
        parent: Ino,
        name: &[u8],
    ) -> Result<LookupEntry, Denial> {
        if parent == Ino::ROOT
            && let Some(id) = name.strip_prefix(RESERVED_NAME_PREFIX.as_bytes())
        {
            let task = caller.filter(|task| task.as_str().as_bytes() == id);
            return task.and_then(|task| self.task_directory_entry(task)).ok_or(Denial::Reserved);
        }
        let caller = self.volume_of(parent).or(caller);
        if name == SELF_LINK_NAME.as_bytes() {
            return self.self_link(caller, parent).ok_or(Denial::NoEntry);
        }
        if name == PLACEHOLDER.as_bytes()
            && let Some(attr) = self.placeholder(parent)
        {
            return Ok(LookupEntry { attr, name_ttl: Duration::ZERO });
        }
        if let Some((dir_name, ino)) = self.volumes.token_dirs.get(&parent)
            && dir_name.as_bytes() == name
        {
            let attr = Attr::directory(*ino, 0, self.facts.mounted);
            return Ok(LookupEntry { attr, name_ttl: INFINITE_TTL });
        }
        let tree = self.caller_tree(caller).ok_or(Denial::NoEntry)?;
        let root = [ViewKind::CallerView, ViewKind::TaskDirectory]
            .into_iter()
            .find(|view_kind| tree.layouts.get(*view_kind).root() == parent);
        if let Some(view_kind) = root
            && name == SET_DIR_NAME.as_bytes()
        {
            let attr = current_set_attr(tree, view_kind).ok_or(Denial::NoEntry)?;
            return Ok(LookupEntry { attr, name_ttl: Duration::ZERO });
        }
        let directory = self.caller_dir(tree, parent).ok_or(Denial::NoEntry)?;
        let node = directory.find(name).ok_or(Denial::NoEntry)?;
        let attr = self.node_attr(tree, node).ok_or(Denial::NoEntry)?;
        Ok(LookupEntry { attr, name_ttl: directory.name_ttl() })
    }

    /// Answers LOOKUP for the node's mounter, which finds the directory of every task, and all names
    /// in it.
    pub fn lookup_for_mounter(&self, parent: Ino, name: &[u8]) -> Result<LookupEntry, Denial> {
        if parent != Ino::ROOT {
            return self.lookup(self.owner(parent), parent, name);
        }
        let id = name
            .strip_prefix(RESERVED_NAME_PREFIX.as_bytes())
            .and_then(|id| std::str::from_utf8(id).ok());
        let task = id.and_then(|id| id.parse().ok());
        task.and_then(|task| self.task_directory_entry(task)).ok_or(Denial::NoEntry)
    }

    /// Answers READLINK. The kernel does not cache the answer.
    pub fn readlink(&self, caller: Option<TaskId>, ino: Ino) -> Result<String, Denial> {
        match (ino, caller) {
            (Ino::ROOT_LINK, Some(task)) => Ok(format!("{RESERVED_NAME_PREFIX}{task}")),
            (Ino::TASK_LINK, _) => Ok(".".to_owned()),
            _ => Err(Denial::NoEntry),
        }
    }

    /// The inode number of a task's own directory.
    pub fn task_dir_ino(&self, task: TaskId) -> Ino {
        self.numbering.dir(ViewKind::TaskDirectory, &task, "")
    }

    /// Answers GETATTR. An unknown inode is ESTALE.
    ///
    /// The kernel does not say reliably which process asks. So every process that has reached the
    /// inode may stat it.
    pub fn attr(&self, ino: Ino) -> Result<Attr, Denial> {
        if ino == Ino::ROOT {
            return Ok(self.root_attr(ino));
        }
        if let Some((file, state)) = self.file(ino) {
            return Ok(file.attr(state));
        }
        if ino == Ino::ROOT_LINK || ino == Ino::TASK_LINK {
            return Ok(Attr::link(ino, &self.facts));
        }
        if let Some(attr) = self.task_directory_attr(ino) {
            return Ok(attr);
        }
        if self.volumes.placeholders.contains(&ino) {
            return Ok(Attr::directory(ino, 0, self.facts.mounted));
        }
        let tree = self.current.index.get(&ino).and_then(|task| self.current.trees.get(task));
        tree.and_then(|tree| tree.dir(ino))
            .or_else(|| self.past.set_dirs.get(&ino)?.layouts.dir(ino))
            .map(Directory::attr)
            .ok_or(Denial::Stale)
    }

    /// Answers OPEN: whether the caller may read the file from now on. `flags` are those of
    /// open(2).
    ///
    /// - A file of another task is EACCES.
    /// - Flags that ask for a change are EROFS.
    /// - A revoked or unknown file is ESTALE. The kernel then looks the name up again.
    ///
    /// A replaced version can still be opened. For an open(2), the kernel sends a LOOKUP and then an
    /// OPEN, and a rotation may come between the two. Also, a task may have bound the file to
    /// another path, where the kernel never looks up the name again. An open(2) by name that begins
    /// after a rotation gets the new version, because its LOOKUP does.
    ///
    /// Owner and mode are not checked here. The kernel checks them (`default_permissions`), because
    /// only the kernel knows the caller's supplementary groups.
    pub fn open(&self, caller: Option<TaskId>, ino: Ino, flags: i32) -> Result<&ShownFile, Denial> {
        let Some((file, state)) = self.file(ino) else {
            return Err(if self.is_dir(ino) { Denial::IsADirectory } else { Denial::Stale });
        };
        if caller != Some(file.task) {
            return Err(Denial::WrongTask);
        }
        if open_mutates(flags) {
            return Err(Denial::ReadOnly);
        }
        match state {
            FileState::Current | FileState::Pinned | FileState::Retired => Ok(file),
            FileState::Revoked => Err(Denial::Stale),
        }
    }

    /// Answers READ: which value the file has. A replaced file keeps its old value. A revoked file
    /// is EKEYREVOKED. An unknown file is ESTALE.
    ///
    /// The caller is not checked, because it may have exited before a buffered READ arrives. The
    /// open descriptor confers the right to read.
    pub fn value_for_read(&self, ino: Ino) -> Result<ShownValue, Denial> {
        match self.file(ino) {
            Some((_, FileState::Revoked)) => Err(Denial::Revoked),
            Some((file, _)) => Ok(file.shown_value()),
            None if self.is_dir(ino) => Err(Denial::IsADirectory),
            None => Err(Denial::Stale),
        }
    }

    /// Answers OPENDIR. Anyone may open the root and the task directories. Any other directory is
    /// EACCES, except for its own task. A directory that no longer exists is ESTALE.
    pub fn opendir(&self, caller: Option<TaskId>, ino: Ino) -> Result<(), Denial> {
        let caller = self.volume_of(ino).or(caller);
        if ino == Ino::ROOT
            || self.current.directories.contains_key(&ino)
            || self.volumes.placeholders.contains(&ino)
        {
            return Ok(());
        }
        if self.caller_tree(caller).is_some_and(|tree| self.caller_dir(tree, ino).is_some()) {
            return Ok(());
        }
        match (self.owner(ino), self.file(ino)) {
            (None, _) => Err(Denial::Stale),
            (Some(task), _) if caller != Some(task) => Err(Denial::WrongTask),
            (Some(_), Some(_)) => Err(Denial::NotADirectory),
            (Some(_), None) => Err(Denial::Stale),
        }
    }

    /// Answers READDIR: the caller's own entries after `offset`. Offset 0 gives all entries.
    /// Entries keep their order when other entries appear or disappear.
    ///
    /// The caller is checked at each call, because a descriptor can be passed to another task.
    /// Through the descriptor of a directory below the root, the other task sees only `.` and `..`.
    /// The names `.set` and `.keyhole-self` are never listed.
    pub fn readdir(
        &self,
        caller: Option<TaskId>,
        ino: Ino,
        offset: u64,
    ) -> impl Iterator<Item = DirectoryEntry<'_>> {
        let tree = self.caller_tree(self.volume_of(ino).or(caller));
        let dir = tree.and_then(|tree| self.caller_dir(tree, ino));
        let placeholder = match self.placeholder(ino) {
            Some(Attr { ino, kind, .. }) if offset <= AFTER_DOT_DOT => {
                Some(DirectoryEntry { ino, kind, name: PLACEHOLDER, offset: AFTER_PLACEHOLDER })
            }
            _ => None,
        };
        let parent = dir.map_or(Ino::ROOT, |dir| dir.parent);
        let dots = [(".", ino, AFTER_DOT), ("..", parent, AFTER_DOT_DOT)]
            .into_iter()
            .filter(move |(_, _, after)| *after > offset)
            .map(|(name, ino, offset)| DirectoryEntry {
                ino,
                kind: InodeKind::Directory,
                name,
                offset,
            });
        let entries = dir.into_iter().flat_map(move |dir| dir.entries_after(offset));
        dots.chain(placeholder).chain(entries.filter_map(move |(offset, entry)| {
            let (ino, kind) = match entry.node {
                LayoutNode::Dir(ino) => (ino, InodeKind::Directory),
                LayoutNode::File(ino) if self.is_linked(ino) => (ino, InodeKind::File),
                LayoutNode::File(_) => return None,
            };
            Some(DirectoryEntry { ino, kind, name: &entry.name, offset })
        }))
    }

    /// Answers GETXATTR for a buffer of `size` bytes. Size 0 asks for the length of the value. The
    /// caller's own files have `user.keyhole.version` and `user.keyhole.secret`. Any other
    /// attribute or file is ENODATA. A buffer that is too small is ERANGE.
    pub fn getxattr(
        &self,
        caller: Option<TaskId>,
        ino: Ino,
        name: &[u8],
        size: u32,
    ) -> Result<XattrAnswer, Denial> {
        let file = self.caller_file(caller, ino).ok_or(Denial::NoAttribute)?;
        let data = xattr::value(file, name).ok_or(Denial::NoAttribute)?;
        XattrAnswer::new(data, size)
    }

    /// Answers LISTXATTR for a buffer of `size` bytes. The caller's own files have two names.
    /// Everything else has an empty list.
    pub fn listxattr(
        &self,
        caller: Option<TaskId>,
        ino: Ino,
        size: u32,
    ) -> Result<XattrAnswer, Denial> {
        let names = self.caller_file(caller, ino).map(xattr::names).unwrap_or_default();
        XattrAnswer::new(names, size)
    }

    /// Answers STATFS. The answer is constant.
    pub fn statfs(&self) -> StatFs {
        StatFs::CONSTANT
    }

    fn caller_tree(&self, caller: Option<TaskId>) -> Option<&TaskTree> {
        caller.and_then(|task| self.current.trees.get(&task)).map(AsRef::as_ref)
    }

    /// Finds a directory of the task that `tree` belongs to. This includes older `.set` directories
    /// that are still open.
    fn caller_dir<'a>(&'a self, tree: &'a TaskTree, ino: Ino) -> Option<&'a Directory> {
        tree.dir(ino).or_else(|| {
            let past_set = self.past.set_dirs.get(&ino).filter(|set| set.task == tree.task)?;
            past_set.layouts.dir(ino)
        })
    }

    /// Finds a file of the caller's task, unless its grant was revoked.
    fn caller_file(&self, caller: Option<TaskId>, ino: Ino) -> Option<&ShownFile> {
        let (file, state) = self.file(ino)?;
        (caller == Some(file.task) && state != FileState::Revoked).then_some(file)
    }

    /// The placeholder in this directory, if the directory is a volume without files.
    fn placeholder(&self, directory: Ino) -> Option<Attr> {
        let task =
            self.volume_of(directory).filter(|task| self.task_dir_ino(*task) == directory)?;
        let is_empty = self.caller_tree(Some(task)).is_none_or(|tree| tree.files.is_empty());
        let ino = self.numbering.dir(ViewKind::TaskDirectory, &task, PLACEHOLDER);
        is_empty.then(|| Attr::directory(ino, 0, self.facts.mounted))
    }

    /// The link exists as soon as the task does, because systemd follows it before the files arrive.
    fn self_link(&self, caller: Option<TaskId>, parent: Ino) -> Option<LookupEntry> {
        let directory = self.task_directory_entry(caller?)?.attr.ino;
        let (ino, name_ttl) = match parent {
            Ino::ROOT => (Ino::ROOT_LINK, Duration::ZERO),
            _ if parent == directory => (Ino::TASK_LINK, INFINITE_TTL),
            _ => return None,
        };
        Some(LookupEntry { attr: Attr::link(ino, &self.facts), name_ttl })
    }

    fn task_directory_entry(&self, task: TaskId) -> Option<LookupEntry> {
        let attr = self.task_directory_attr(self.task_dir_ino(task))?;
        // The name is not cached, so that everybody else who uses it gets an error each time.
        Some(LookupEntry { attr, name_ttl: Duration::ZERO })
    }

    /// The attributes of a task's own directory, if the inode is one. They are those of the mount's
    /// root, so they never change.
    fn task_directory_attr(&self, ino: Ino) -> Option<Attr> {
        self.current.directories.contains_key(&ino).then(|| self.root_attr(ino))
    }

    /// The attributes of the mount's root or of a task's own directory.
    fn root_attr(&self, ino: Ino) -> Attr {
        let root = Attr { ino, ..Attr::root(&self.facts) };
        if self.may_block_on(ino) { Attr { ttl: Duration::ZERO, ..root } } else { root }
    }

    fn node_attr(&self, tree: &TaskTree, node: LayoutNode) -> Option<Attr> {
        match node {
            LayoutNode::Dir(ino) => self.caller_dir(tree, ino).map(Directory::attr),
            LayoutNode::File(ino) if self.is_linked(ino) => {
                self.file(ino).map(|(file, state)| file.attr(state))
            }
            LayoutNode::File(_) => None,
        }
    }

    fn is_linked(&self, ino: Ino) -> bool {
        matches!(self.file(ino), Some((_, FileState::Current | FileState::Pinned)))
    }

    fn is_dir(&self, ino: Ino) -> bool {
        ino == Ino::ROOT || (self.owner(ino).is_some() && self.file(ino).is_none())
    }
}

fn current_set_attr(tree: &TaskTree, view_kind: ViewKind) -> Option<Attr> {
    let layout = tree.set.as_ref()?.layouts.get(view_kind);
    layout.dir(layout.root()).map(Directory::attr)
}
