//! The rules of the mount: what each caller sees under `/run/secrets`.
//!
//! This crate is pure: it uses no files, clock, randomness or threads. It computes its answers from
//! the node's assignment, which the managers send. An assignment lists the tasks of one node and
//! their files.
//!
//! `keyhole-node-fs` receives the FUSE requests. For each, it finds the caller's task with the
//! rules in [`cgroup`], queries a [`View`], and replies with the result or with [`Denial::errno`].
//!
//! Invariant: **a caller can list, look up and open only the files of its own task.** A caller that
//! belongs to no task sees an empty directory.

pub mod cgroup;
pub mod readers;

mod assigned_values;
mod attr;
mod denial;
mod file;
mod ino;
mod layout;
mod offline;
mod open_flags;
mod shared;
mod tree;
mod view;
mod volume;
mod xattr;

pub use assigned_values::AssignedValues;
pub use attr::{
    Attr, BLOCK_BYTES, ENDLESS_CACHE_TIMEOUT, InodeKind, MountFacts, NAME_BYTES, StatFs,
};
pub use denial::Denial;
pub use file::{FileState, ShownFile, ShownValue};
pub use ino::{GENERATION, Ino};
pub use offline::{OfflineTasks, TaskEnd};
pub use open_flags::open_mutates;
pub use shared::{Shard, SharedMap};
pub use tree::TaskRefusal;
pub use view::{
    DirectoryEntry, HIDDEN, KeptSet, LookupEntry, NameMove, SET, TaskView, View, ViewChanges,
    ViewRecord, VolumeTasks, prepares_a_task,
};
pub use volume::{CallersMount, mounted_for, pod_of_cgroup};
pub use xattr::{XATTR_SECRET, XATTR_VERSION, XattrAnswer};
