//! Notices when a task reads a new version.
//!
//! Invariant: while nobody waits for a read, an open costs only an atomic load.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use keyhole_domain::{TaskId, ValueKey};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The reads that somebody waits for.
#[derive(Debug, Default)]
pub struct AwaitedReads {
    count: AtomicUsize,
    awaited: Mutex<HashMap<TaskId, AwaitedRead>>,
}

#[derive(Debug)]
struct AwaitedRead {
    values: Vec<ValueKey>,
    reader: oneshot::Sender<()>,
}

impl AwaitedReads {
    /// Notifies whoever waits for this read. Call this when a process of the task has opened a file
    /// with this value.
    pub fn on_open(&self, task: TaskId, value: ValueKey) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut awaited = self.awaited.lock();
        if awaited.get(&task).is_some_and(|read| read.values.contains(&value))
            && let Some(AwaitedRead { reader, .. }) = awaited.remove(&task)
        {
            // The receiver may have given up.
            let _receiver_gone = reader.send(());
        }
        self.count.store(awaited.len(), Ordering::Relaxed);
    }

    /// Waits until the task opens a file with one of these values, from now on.
    pub(super) fn wait_for_read(
        &self,
        task: TaskId,
        values: Vec<ValueKey>,
    ) -> impl Future<Output = ()> + use<> {
        let (reader, read) = oneshot::channel();
        let mut awaited = self.awaited.lock();
        awaited.retain(|_, read| !read.reader.is_closed());
        awaited.insert(task, AwaitedRead { values, reader });
        self.count.store(awaited.len(), Ordering::Relaxed);
        async move {
            let _read = read.await;
        }
    }
}
