//! Enters each new task into the reload history, so that a survey can tell whether it awaits a
//! notification. Only the leader decides when it gets one (`evidence::health`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use keyhole_domain::Assignment;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::Notifier;
use super::program::START_TIMEOUT;
use crate::memory::registry::LiveTasks;
use crate::serve::view_updater::UpdaterHandle;

impl Notifier {
    /// Starts a thread. Call this before the agent starts, so that the first assignment is that of
    /// the previous worker. After a stop of the node, no program can read its files before `readable`.
    pub fn follow_assignments(
        self: Arc<Self>,
        updater: UpdaterHandle,
        readable: JoinHandle<()>,
    ) -> io::Result<()> {
        let assignments = updater.subscribe();
        let runtime = Handle::current();
        std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
            // If this takes longer, something hangs. The other programs need not wait for it.
            let _timed_out = runtime.block_on(async { timeout(START_TIMEOUT, readable).await });
            self.are_files_readable.store(true, Ordering::Release);
            let mut before = Arc::default();
            for next in assignments {
                self.update_history(&before, &next, &updater.tasks());
                before = next;
            }
        })?;
        Ok(())
    }

    fn update_history(&self, before: &Assignment, next: &Assignment, live: &LiveTasks) {
        for task in before.changed_tasks(next).into_iter().filter_map(|id| next.find(id)) {
            if task.on_rotate.is_some() && live.contains_key(&task.id) {
                self.history.note_new_files(task);
            }
        }
        // If somebody sets `--on-rotate` again later, only changes from then on count.
        let is_set = |id| next.find(id).is_none_or(|task| task.on_rotate.is_some());
        self.history.retain(|id| live.contains_key(&id) && is_set(id));
    }
}
