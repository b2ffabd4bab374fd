//! Tasks whose files have not arrived yet, and which processes block on them.
//!
//! When a process enters or lists a directory, the kernel sends GETATTR unless it has cached the
//! attributes. While files are awaited, caching is off, so the node can delay that reply.
//! Invariant: only the task's own processes block, and never in LOOKUP, which would also block
//! every process that looks up the same name.

use std::collections::BTreeSet;

use keyhole_domain::TaskId;

use super::{Current, View};
use crate::Ino;

impl View {
    /// Whether a live task has no files yet because no assignment has mentioned it.
    pub fn is_awaited(&self, task: TaskId) -> bool {
        self.current.awaited.contains(&task)
    }

    /// Whether some processes have to wait before they enter this directory.
    pub fn may_block_on(&self, directory: Ino) -> bool {
        match directory {
            Ino::ROOT => !self.current.awaited.is_empty(),
            _ => {
                let task = self.current.directories.get(&directory);
                task.is_some_and(|task| self.is_awaited(*task))
            }
        }
    }

    /// The directories where processes have to wait in the next view, but not in this one.
    pub(super) fn newly_awaited(&self, next: &Current) -> BTreeSet<Ino> {
        let tasks = next.awaited.difference(&self.current.awaited);
        let mut dirs: BTreeSet<_> = tasks.map(|task| self.task_dir_ino(*task)).collect();
        if self.current.awaited.is_empty() && !next.awaited.is_empty() {
            dirs.insert(Ino::ROOT);
        }
        dirs
    }
}

/// Whether a process sets up a task instead of belonging to the application. `name` is its
/// `/proc/PID/comm`. Such a process must never block, because that would stall the container engine
/// or systemd.
///
/// - runc, crun and youki set up a container from inside, under names such as `runc:[2:INIT]`.
/// - An engine enters a container for `docker cp`.
/// - The child of systemd that becomes the application is called `(app)` until then, and before that
///   like systemd itself.
pub fn is_setup_process(name: &str) -> bool {
    const PROGRAMS: [&str; 8] =
        ["runc", "crun", "youki", "dockerd", "containerd", "podman", "conmon", "systemd"];
    name.starts_with('(') || PROGRAMS.iter().any(|program| name.starts_with(program))
}
