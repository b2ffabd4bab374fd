//! Runs random steps on a node's view. Compares the view with a simple model: **a task sees exactly
//! its grants.**
//!
//! [`Oracle`] is this model. After each step, the test acts as every caller in turn. It lists,
//! looks up, opens and reads through every inode that was ever seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{AssignedTask, GrantId, TaskId, Timestamp, ValueKey, Version};
use proptest::prelude::*;

use super::fixture::{FACTS, assigned, assignment, grant, record, task};
use super::{NameMove, RESERVED_NAME_PREFIX, SET_DIR_NAME, View, ViewChanges};
use crate::ino::ViewKind;
use crate::tree::TaskTree;
use crate::{AssignedValues, Attr, Denial, Ino, InodeKind, ShownValue};

const TASKS: u8 = 3;
/// The target of each grant. `tls` conflicts with `tls/key` and `tls/cert`. The second `a`
/// conflicts with the first.
const TARGETS: [&str; 7] = ["a", "tls/key", "tls/cert", "x/y/z", "x/b", "tls", "a"];
const NAMES: [&str; 10] = ["a", "b", "tls", "key", "cert", "x", "y", "z", ".set", ".hidden"];

#[derive(Debug, Clone)]
struct PlannedTask {
    assigned: bool,
    live: bool,
    rejected: bool,
    versions: Vec<Option<u64>>,
}

#[derive(Debug, Clone)]
enum Step {
    Assign(Vec<PlannedTask>),
    /// A backup is restored. Afterwards the same version numbers stand for other bytes.
    Restore,
    Open(u8, usize),
    Close(usize),
    OpenSet(u8),
    CloseSet(usize),
    Sweep,
    Handover,
}

fn planned() -> impl Strategy<Value = PlannedTask> {
    // Conflicting grants must be rare, because a task with a conflict sees nothing.
    let chance = |id: usize| if id < 5 { 0.6 } else { 0.05 };
    let version = |id| prop::option::weighted(chance(id), 1..4_u64);
    let versions = (0..TARGETS.len()).map(version).collect::<Vec<_>>();
    let mostly = prop::bool::weighted(0.85);
    (mostly, mostly, prop::bool::weighted(0.1), versions).prop_map(
        |(assigned, live, rejected, versions)| PlannedTask { assigned, live, rejected, versions },
    )
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop::collection::vec(planned(), usize::from(TASKS)).prop_map(Step::Assign),
        1 => Just(Step::Restore),
        6 => (0..TASKS, any::<usize>()).prop_map(|(task, index)| Step::Open(task, index)),
        3 => any::<usize>().prop_map(Step::Close),
        3 => (0..TASKS).prop_map(Step::OpenSet),
        1 => any::<usize>().prop_map(Step::CloseSet),
        1 => Just(Step::Sweep),
        1 => Just(Step::Handover),
    ]
}

/// The identity of a file: task, incarnation, grant and version.
type Key = (TaskId, u64, GrantId, Version);

struct Handle {
    ino: Ino,
    key: Key,
    value: ShownValue,
    revoked: bool,
}

/// A file in a held set.
struct SetFile {
    path: String,
    ino: Ino,
    key: Key,
    /// Whether the file was revoked after the set was opened.
    revoked: bool,
}

struct HeldSet {
    root: Ino,
    task: TaskId,
    files: Vec<SetFile>,
    alive: bool,
}

/// The reference model.
#[derive(Default)]
struct Oracle {
    incarnation: u64,
    plan: Vec<PlannedTask>,
    /// For each task and path: the identity of the file there, and its value.
    visible: BTreeMap<TaskId, BTreeMap<String, (Key, ValueKey)>>,
}

impl Oracle {
    fn tasks(&self) -> Vec<AssignedTask> {
        let planned = (0..TASKS).zip(&self.plan).filter(|(_, plan)| plan.assigned);
        planned
            .map(|(n, plan)| {
                let versions = plan.versions.iter().enumerate();
                let grants = versions.filter_map(|(index, version)| {
                    version.map(|v| grant(index as u64 + 1, TARGETS[index], v))
                });
                let mut task = assigned(n, grants.collect());
                if plan.rejected {
                    task.rejected = Some("constraint".to_owned());
                }
                task
            })
            .collect()
    }

    fn live(&self) -> BTreeSet<TaskId> {
        (0..TASKS).zip(&self.plan).filter(|(_, plan)| plan.live).map(|(n, _)| task(n)).collect()
    }

    fn recompute(&mut self) {
        let live = self.live();
        self.visible.clear();
        for assigned in self.tasks() {
            let grants = &assigned.grants;
            let conflict = grants.iter().enumerate().any(|(index, grant)| {
                grants[..index].iter().any(|other| grant.target.conflicts_with(&other.target))
            });
            if live.contains(&assigned.id) && assigned.rejected.is_none() && !conflict {
                let file = |grant: &keyhole_domain::AssignedGrant| {
                    let key = (assigned.id, self.incarnation, grant.id, grant.value.version);
                    (grant.target.as_str().to_owned(), (key, grant.value))
                };
                self.visible.insert(assigned.id, grants.iter().map(file).collect());
            }
        }
    }

    fn keys(&self, task: TaskId) -> impl Iterator<Item = Key> {
        self.visible.get(&task).into_iter().flat_map(|files| files.values().map(|(key, _)| *key))
    }

    fn is_current(&self, key: Key) -> bool {
        self.keys(key.0).any(|current| current == key)
    }

    fn still_granted(&self, key: Key) -> bool {
        self.keys(key.0).any(|now| now.2 == key.2)
    }

    /// Whether a file is revoked now. `before` says whether it was revoked before this step.
    fn revoked(&self, key: Key, before: bool) -> bool {
        !self.still_granted(key) || (before && !self.is_current(key))
    }
}

struct Node {
    view: View,
    oracle: Oracle,
    handles: Vec<Handle>,
    sets: Vec<HeldSet>,
    /// Every inode number of a file that was ever seen, with the file's identity.
    files: BTreeMap<Ino, Key>,
    inos: BTreeMap<Key, Ino>,
    dirs: BTreeMap<Ino, TaskId>,
    /// Files that were current in the previous view. They are kept until the next sweep, even if
    /// nobody holds them.
    grace: BTreeSet<Ino>,
    /// The live tasks that an assignment has mentioned.
    known: BTreeSet<TaskId>,
    clock: u64,
}

impl Node {
    fn new() -> Self {
        let mut oracle = Oracle { incarnation: 1, ..Oracle::default() };
        oracle.recompute();
        Self {
            view: View::empty(FACTS),
            oracle,
            handles: Vec::new(),
            sets: Vec::new(),
            files: BTreeMap::new(),
            inos: BTreeMap::new(),
            dirs: BTreeMap::new(),
            grace: BTreeSet::new(),
            known: BTreeSet::new(),
            clock: 100,
        }
    }

    fn held(&self) -> BTreeSet<Ino> {
        let handles = self.handles.iter().map(|handle| handle.ino);
        handles.chain(self.sets.iter().map(|set| set.root)).collect()
    }

    fn run(&mut self, step: &Step) {
        match step {
            Step::Assign(plan) => {
                self.oracle.plan = plan.clone();
                self.assign();
            }
            Step::Restore => {
                self.oracle.incarnation += 1;
                self.assign();
            }
            Step::Open(n, index) => self.open(task(*n), *index),
            Step::Close(index) if !self.handles.is_empty() => {
                self.handles.swap_remove(index % self.handles.len());
                self.sweep();
            }
            Step::OpenSet(n) => self.open_set(task(*n)),
            Step::CloseSet(index) if !self.sets.is_empty() => {
                self.sets.swap_remove(index % self.sets.len());
                self.sweep();
            }
            Step::Close(_) | Step::CloseSet(_) => {}
            Step::Sweep => self.sweep(),
            Step::Handover => self.hand_over(),
        }
        self.check();
    }

    fn sweep(&mut self) {
        let held = self.held();
        if let Some((view, changes)) = self.view.sweep(|ino| held.contains(&ino)) {
            assert!(changes.revoked.is_empty() && changes.moves.is_empty());
            self.view = view;
        }
        assert!(self.view.sweep(|ino| held.contains(&ino)).is_none());
        self.grace.clear();
    }

    fn assign(&mut self) {
        let previous: BTreeSet<Ino> = (0..TASKS)
            .flat_map(|n| self.oracle.keys(task(n)).collect::<Vec<_>>())
            .map(|key| self.inos[&key])
            .collect();
        let held = self.held();
        self.oracle.recompute();
        self.clock += 1;
        let assignment = assignment(self.oracle.incarnation, self.oracle.tasks());
        let (next, changes) =
            self.view.next(&assignment, &self.oracle.live(), Timestamp(self.clock), |ino| {
                held.contains(&ino)
            });
        self.check_changes(&next, &changes, &previous);
        let live = self.oracle.live();
        self.known.extend(assignment.tasks.iter().map(|task| task.id));
        self.known.retain(|task| live.contains(task));
        for task in (0..TASKS).map(task) {
            let is_late = live.contains(&task) && !self.known.contains(&task);
            assert_eq!(next.is_awaited(task), is_late, "{task}");
        }
        self.view = next;
        self.grace = previous;
        for handle in &mut self.handles {
            handle.revoked = self.oracle.revoked(handle.key, handle.revoked);
        }
        for set in &mut self.sets {
            for SetFile { key, revoked, .. } in &mut set.files {
                *revoked = self.oracle.revoked(*key, *revoked);
            }
            let keys: BTreeSet<Key> = set.files.iter().map(|file| file.key).collect();
            let is_current = keys == self.oracle.keys(set.task).collect();
            let any = keys.iter().any(|key| self.oracle.still_granted(*key));
            set.alive = is_current || (set.alive && any);
        }
    }

    /// Checks that `changes` lists all differences between the current view and `next`.
    fn check_changes(&self, next: &View, changes: &ViewChanges, previous: &BTreeSet<Ino>) {
        for ino in previous {
            let key = self.files[ino];
            let current = self.oracle.is_current(key);
            let granted = self.oracle.still_granted(key);
            assert_eq!(changes.revoked.contains(ino), !granted, "revoked {key:?}");
            let nlink = next.attr(*ino).unwrap().nlink;
            assert_eq!(nlink, u32::from(granted && !changes.retired.contains(ino)), "{key:?}");
            assert!(!current || nlink == 1);
        }
        for n in 0..TASKS {
            let dirs = [Ino::ROOT].into_iter().chain(self.dirs.keys().copied());
            for (dir, name) in dirs.flat_map(|dir| NAMES.map(|name| (dir, name))) {
                let ino = |view: &View| {
                    let entry = view.lookup(Some(task(n)), dir, name.as_bytes());
                    entry.ok().map(|entry| entry.attr.ino)
                };
                let before = ino(&self.view);
                let own = |tree: &Arc<TaskTree>| {
                    tree.layouts.get(ViewKind::TaskDirectory).dir(dir).is_some()
                };
                let is_live = next.current.directories.iter().any(|(_, owner)| *owner == task(n));
                let is_remembered = is_live
                    && name != SET_DIR_NAME
                    && self.view.current.trees.get(&task(n)).is_some_and(own);
                if is_remembered && before.is_some() && before != ino(next) {
                    let moved =
                        |change: &NameMove| (change.directory, change.name()) == (dir, name);
                    assert!(changes.moves.iter().any(moved), "{dir} {name}");
                }
            }
        }
    }

    fn open(&mut self, task: TaskId, index: usize) {
        let Some(files) = self.oracle.visible.get(&task).filter(|files| !files.is_empty()) else {
            return;
        };
        let (path, (key, value)) = files.iter().nth(index % files.len()).unwrap();
        let ino = resolve(&self.view, task, Ino::ROOT, path).unwrap();
        assert_eq!(self.view.open(Some(task), ino, 0).unwrap().value, *value);
        let value = ShownValue { incarnation: key.1, key: *value };
        self.handles.push(Handle { ino, key: *key, value, revoked: false });
    }

    fn open_set(&mut self, task: TaskId) {
        let entry = self.view.lookup(Some(task), Ino::ROOT, SET_DIR_NAME.as_bytes());
        let files = self.oracle.visible.get(&task).filter(|files| !files.is_empty());
        let Some(files) = files else {
            assert_eq!(entry, Err(Denial::NoEntry));
            return;
        };
        let root = entry.unwrap().attr.ino;
        assert_eq!(self.view.opendir(Some(task), root), Ok(()));
        let files = files.iter().map(|(path, (key, _))| SetFile {
            path: path.clone(),
            ino: self.inos[key],
            key: *key,
            revoked: false,
        });
        self.sets.push(HeldSet { root, task, files: files.collect(), alive: true });
    }

    fn hand_over(&mut self) {
        let held = self.held();
        let resumed = View::resume(FACTS, record(&self.view));
        for handle in &self.handles {
            assert_eq!(resumed.value_for_read(handle.ino), self.view.value_for_read(handle.ino));
        }
        let assignment = assignment(self.oracle.incarnation, self.oracle.tasks());
        let (next, changes) =
            resumed.next(&assignment, &self.oracle.live(), Timestamp(9_999), |ino| {
                held.contains(&ino)
            });
        assert!(changes.revoked.is_empty(), "a change of worker revokes nothing");
        for ino in self.files.keys() {
            let now = |view: &View| view.file(*ino).map(|(file, state)| (file.clone(), state));
            if let Some(after) = now(&next) {
                assert_eq!(Some(after), now(&self.view), "also its time and state stay");
            }
        }
        self.view = next;
        self.grace.clear();
        // The next worker knows only what the managers say now.
        self.known.retain(|task| assignment.find(*task).is_some());
    }

    fn check(&mut self) {
        let callers: Vec<Option<TaskId>> = (0..TASKS + 1).map(|n| Some(task(n))).collect();
        for caller in callers.into_iter().chain([None]) {
            self.check_names(caller, Ino::ROOT);
            if let Some(directory) = caller.and_then(|task| self.directory(task)) {
                self.check_names(caller, directory);
            }
            self.check_inodes(caller);
        }
        self.check_handles();
        self.check_sets();
        let root = self.view.attr(Ino::ROOT).unwrap();
        let usual = View::empty(FACTS).attr(Ino::ROOT).unwrap();
        assert_eq!(Attr { ttl: usual.ttl, ..root }, usual, "the root tells nothing");
    }

    /// The directory of a task, as the mounter finds it. Only live tasks have one.
    fn directory(&self, task: TaskId) -> Option<Ino> {
        let name = format!("{RESERVED_NAME_PREFIX}{task}");
        let found = self.view.lookup_for_mounter(Ino::ROOT, name.as_bytes());
        for caller in self.view.tasks().map(Some).chain([Some(task), None]) {
            let own = if caller == Some(task) { found.ok() } else { None };
            let seen = self.view.lookup(caller, Ino::ROOT, name.as_bytes());
            assert_eq!(seen, own.ok_or(Denial::Reserved));
        }
        let link = self.view.lookup(Some(task), Ino::ROOT, b".keyhole-self");
        let target = link.and_then(|link| self.view.readlink(Some(task), link.attr.ino));
        assert_eq!(target, found.map(|_| name));
        assert_eq!(
            found.is_ok(),
            self.view.current.directories.iter().any(|(_, owner)| *owner == task)
        );
        found.ok().map(|entry| entry.attr.ino)
    }

    /// Checks all listings and lookups of a caller, from `root` down.
    fn check_names(&mut self, caller: Option<TaskId>, root: Ino) {
        let mut found = BTreeMap::new();
        let mut dirs = vec![(String::new(), root)];
        while let Some((path, dir)) = dirs.pop() {
            let listed: BTreeMap<&str, (Ino, InodeKind)> = self
                .view
                .readdir(caller, dir, 2)
                .map(|entry| (entry.name, (entry.ino, entry.kind)))
                .collect();
            for name in NAMES.iter().filter(|name| **name != SET_DIR_NAME) {
                let lookup = self.view.lookup(caller, dir, name.as_bytes());
                let lookup = lookup.ok().map(|entry| (entry.attr.ino, entry.attr.kind));
                assert_eq!(lookup, listed.get(name).copied(), "listing is lookups: {path}{name}");
            }
            for (name, (ino, kind)) in listed {
                assert_eq!(self.view.attr(ino).unwrap().kind, kind);
                let path = format!("{path}{name}");
                match kind {
                    InodeKind::Link => panic!("the link is listed"),
                    InodeKind::File => {
                        assert!(found.insert(path, ino).is_none());
                    }
                    InodeKind::Directory => {
                        let owner = *self.dirs.entry(ino).or_insert(caller.unwrap());
                        assert_eq!(Some(owner), caller, "a directory is of one task");
                        dirs.push((format!("{path}/"), ino));
                    }
                }
            }
        }
        let visible = caller.and_then(|task| self.oracle.visible.get(&task));
        let expected: Vec<&String> = visible.into_iter().flat_map(BTreeMap::keys).collect();
        assert_eq!(found.keys().collect::<Vec<_>>(), expected, "a task sees exactly its grants");
        for (path, ino) in found {
            let (key, value) = visible.unwrap()[&path];
            assert_eq!(*self.files.entry(ino).or_insert(key), key, "one inode, one file");
            assert_eq!(*self.inos.entry(key).or_insert(ino), ino, "one file, one inode");
            assert_eq!(
                self.view.value_for_read(ino),
                Ok(ShownValue { incarnation: key.1, key: value })
            );
        }
    }

    /// Checks what this caller can do with every inode that was ever seen.
    fn check_inodes(&self, caller: Option<TaskId>) {
        let pinned: BTreeSet<Ino> = self
            .sets
            .iter()
            .filter(|set| set.alive)
            .flat_map(|set| set.files.iter().filter(|file| !file.revoked).map(|file| file.ino))
            .collect();
        let held = self.held();
        for (ino, key) in &self.files {
            let opened = self.view.open(caller, *ino, 0);
            let xattr = self.view.getxattr(caller, *ino, b"user.keyhole.secret", 0);
            if caller != Some(key.0) {
                assert!(opened.is_err() && xattr.is_err(), "another task's file");
                let names = self.view.listxattr(caller, *ino, 0);
                assert_eq!(names, Ok(crate::XattrAnswer::Size(0)));
                continue;
            }
            let current = self.oracle.is_current(*key);
            assert_eq!(
                opened.is_ok(),
                self.view.value_for_read(*ino).is_ok(),
                "{key:?} {opened:?}"
            );
            if current || pinned.contains(ino) {
                assert!(opened.is_ok(), "{key:?} {opened:?}");
            } else {
                let kept = held.contains(ino) || self.grace.contains(ino);
                assert!(kept || self.view.value_for_read(*ino).is_err() || self.in_held_set(*ino));
            }
            if !self.oracle.still_granted(*key) {
                assert!(self.view.value_for_read(*ino).is_err(), "after revoking nothing");
                assert!(xattr.is_err());
            }
        }
        for (dir, owner) in &self.dirs {
            if caller != Some(*owner) {
                assert!(self.view.opendir(caller, *dir).is_err());
                assert_eq!(self.view.readdir(caller, *dir, 2).count(), 0);
                for name in NAMES {
                    let lookup = self.view.lookup(caller, *dir, name.as_bytes());
                    assert_eq!(lookup, Err(Denial::NoEntry));
                }
            }
        }
    }

    fn in_held_set(&self, ino: Ino) -> bool {
        self.sets.iter().any(|set| set.files.iter().any(|file| file.ino == ino))
    }

    fn check_handles(&self) {
        let assignment = assignment(self.oracle.incarnation, self.oracle.tasks());
        let assigned = AssignedValues::new(assignment.into());
        for handle in &self.handles {
            let expected = if handle.revoked { Err(Denial::Revoked) } else { Ok(handle.value) };
            assert_eq!(self.view.value_for_read(handle.ino), expected, "{:?}", handle.key);
            let unread = self.view.unreferenced_values(&assigned, &[handle.value].into());
            assert!(handle.revoked || unread.is_empty(), "{:?} has a reader", handle.key);
        }
    }

    fn check_sets(&self) {
        for set in &self.sets {
            let visible = self.oracle.visible.contains_key(&set.task);
            let caller = Some(set.task);
            assert_eq!(self.view.opendir(caller, set.root).is_ok(), visible && set.alive);
            for SetFile { path, ino, key, revoked } in &set.files {
                let expected = (visible && set.alive && !revoked).then_some(*ino);
                assert_eq!(resolve(&self.view, set.task, set.root, path), expected, "{key:?}");
                for n in (0..TASKS).filter(|n| task(*n) != set.task) {
                    assert_eq!(resolve(&self.view, task(n), set.root, path), None);
                    assert_eq!(self.view.readdir(Some(task(n)), set.root, 2).count(), 0);
                }
            }
        }
    }
}

fn resolve(view: &View, task: TaskId, root: Ino, path: &str) -> Option<Ino> {
    path.split('/').try_fold(root, |dir, name| {
        view.lookup(Some(task), dir, name.as_bytes()).ok().map(|entry| entry.attr.ino)
    })
}

proptest! {
    #[test]
    fn a_task_sees_exactly_its_grants(steps in prop::collection::vec(step(), 1..20)) {
        let mut node = Node::new();
        for step in &steps {
            node.run(step);
        }
    }
}
