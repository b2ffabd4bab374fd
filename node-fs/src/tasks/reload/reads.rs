//! Notices when a task reads a new version.
//!
//! Invariant: while nobody waits for a read, an open costs only two atomic loads.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};

use keyhole_domain::{SecretId, TaskId, ValueKey};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

/// The reads that somebody waits for.
#[derive(Debug, Default)]
pub struct AwaitedReads {
    count: AtomicUsize,
    awaited: Mutex<HashMap<TaskId, AwaitedRead>>,
    /// Subscribers to each open of some secrets.
    watchers: Mutex<Vec<(BTreeSet<SecretId>, UnboundedSender<TaskId>)>>,
    watcher_count: AtomicUsize,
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
        if self.watcher_count.load(Ordering::Relaxed) != 0 {
            let mut watchers = self.watchers.lock();
            watchers.retain(|(secrets, sender)| {
                if secrets.contains(&value.secret) {
                    sender.send(task).is_ok()
                } else {
                    !sender.is_closed()
                }
            });
            self.watcher_count.store(watchers.len(), Ordering::Relaxed);
        }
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

    /// The tasks that open one of these secrets from now on, once for each open.
    pub(super) fn subscribe(&self, secrets: BTreeSet<SecretId>) -> UnboundedReceiver<TaskId> {
        let (sender, receiver) = unbounded_channel();
        let mut watchers = self.watchers.lock();
        watchers.push((secrets, sender));
        self.watcher_count.store(watchers.len(), Ordering::Relaxed);
        receiver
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
