//! Holds a unit's opens outside its window, until systemd has said whether it was reloaded
//! (docs/decisions.md#windows).
//!
//! Invariant: a held open occupies no thread, and is judged by a question that began after it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyhole_view::Denial;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::serve::convert::errno;
use crate::serve::open::{FileOpener, OpenRequest};
use crate::serve::window_gate::WindowGate;

/// However many opens there are, systemd gets this pause between two questions.
const QUESTION_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct HeldOpens {
    /// Oldest first.
    held: Mutex<Vec<OpenRequest>>,
    added: Notify,
}

impl HeldOpens {
    pub(super) fn hold(&self, request: OpenRequest) {
        self.held.lock().push(request);
        self.added.notify_one();
    }

    pub(super) fn count(&self) -> usize {
        self.held.lock().len()
    }

    pub async fn run(self: Arc<Self>, gate: Arc<WindowGate>, opener: Arc<FileOpener>) {
        loop {
            self.added.notified().await;
            let count = self.count();
            let tasks: BTreeSet<_> = self.held.lock().iter().filter_map(|open| open.task).collect();
            gate.open_reloaded(tasks).await;
            let (due, opener) = (self.take_oldest(count), opener.clone());
            let answer = move || due.into_iter().for_each(|request| opener.answer(request));
            tokio::task::spawn_blocking(answer);
            tokio::time::sleep(QUESTION_INTERVAL).await;
        }
    }

    /// After ESTALE, the kernel repeats an open.
    pub(super) fn requeue_in_kernel(&self) {
        for request in self.take_oldest(usize::MAX) {
            request.reply.error(errno(Denial::Stale));
        }
    }

    fn take_oldest(&self, limit: usize) -> Vec<OpenRequest> {
        let mut held = self.held.lock();
        let count = limit.min(held.len());
        held.drain(..count).collect()
    }
}
