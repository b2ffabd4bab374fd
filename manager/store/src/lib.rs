//! A manager's encrypted store: a snapshot of the replicated state, and a log of everything since
//! (docs/decisions.md#database). The store handles only bytes, and does not know the types of Raft
//! or of the state.
//! [`codec`] converts the state to those bytes, and [`keys`] has the key that opens the store.
//!
//! Invariant: everything that was acknowledged is on disk, complete and authentic. Otherwise the
//! store refuses to open.
mod check;
pub mod codec;
mod disk;
mod error;
mod frames;
mod generation;
mod generation_key;
mod header;
pub mod keys;
mod latency;
mod legacy;
mod log;
mod log_index;
mod log_record;
mod mark;
mod names;
mod open;
mod snapshot;
mod writer;

pub use disk::leave_room;
pub use disk::{Dir, Disk, DiskFile};
pub use error::StoreError;
pub use generation::{DraftGeneration, PreparedGeneration};
pub use header::{FORMAT, SealedFor, SealedStore, StoreIdentity};
pub use log_record::{LogPosition, LogRow};
pub use snapshot::{EncodedRow, RowLoader, Snapshot};
pub use writer::StoreWriter;

use crate::keys::Kek;
use generation_key::{GenerationKey, LocalSecrets, locked_copy};
use keyhole_secmem::SecretBytes;
use keyhole_wire::metrics::{self, Histogram};
use log_record::{LogChange, LogProgress};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Called when a change is on disk, or with the reason why it never will be.
pub type OnWritten = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Returns the callback for a change that nobody waits for.
pub fn ignore_outcome() -> OnWritten {
    Box::new(|_outcome| ())
}

/// Called once, from the writer's thread, when the store has failed for good.
pub type OnFatal = Box<dyn FnOnce(&StoreError) + Send>;

/// The open store. When it is dropped, it commits what is in the queue.
pub struct Store {
    identity: StoreIdentity,
    shared: Arc<SharedStore>,
    /// `None` in a simulation, which has no threads.
    writer: Option<WriterThread>,
}

/// The thread that runs the [`StoreWriter`].
struct WriterThread {
    /// `None` once a caller has joined the thread.
    handle: Mutex<Option<JoinHandle<()>>>,
}

impl WriterThread {
    fn new(handle: JoinHandle<()>) -> Self {
        Self { handle: Mutex::new(Some(handle)) }
    }

    /// Waits for the thread to exit. Later calls return at once.
    fn join(&self) {
        let handle = self.handle.lock().take();
        if let Some(handle) = handle {
            // A panic of the writer has been reported already.
            let _ = handle.join();
        }
    }
}

/// What the writer and the callers share.
struct SharedStore {
    memory: Mutex<Memory>,
    /// Wakes the writer.
    wake_writer: Condvar,
    /// Held while a generation is being written, which also keeps the directory locked.
    generation_lock: Arc<tokio::sync::Mutex<()>>,
    commits: Histogram,
    disk_latency: latency::DiskLatency,
}

/// The store's in-memory state, including queued changes.
struct Memory {
    /// `None` once the store is stopped.
    disk: Option<Arc<dyn Disk>>,
    snapshot: Arc<Snapshot>,
    log: log_index::LogIndex,
    log_file: Arc<frames::FrameFile>,
    log_size: u64,
    /// See [`LogBounds::compacted`].
    compacted: Option<LogPosition>,
    /// Unlike the other fields, only what is on disk.
    vote: Option<Vec<u8>>,
    progress: LogProgress,
    local_secrets: Arc<LocalSecrets>,
    queue: writer::WriteQueue,
    failure: Option<StoreError>,
}

impl SharedStore {
    fn new(memory: Memory) -> Self {
        Self {
            memory: Mutex::new(memory),
            wake_writer: Default::default(),
            generation_lock: Default::default(),
            commits: metrics::duration_histogram(),
            disk_latency: Default::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }
}

impl Memory {
    /// The disk, unless the store has failed or was stopped.
    fn disk(&self) -> Result<Arc<dyn Disk>, StoreError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        self.disk.clone().ok_or(StoreError::Stopped)
    }
}

/// Where the log begins and ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBounds {
    /// The last entry that [`Store::purge`] has hidden from readers. It may still be on disk.
    pub purged: Option<LogPosition>,
    /// The last entry that was not copied to the log file of this generation. Such entries can be
    /// read until they are purged, but not after a restart.
    pub compacted: Option<LogPosition>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogPosition>,
    /// The used part of the log's file, in bytes.
    pub bytes: u64,
}

impl Store {
    /// The cluster and the manager that this store belongs to.
    #[must_use]
    pub fn identity(&self) -> &StoreIdentity {
        &self.identity
    }

    /// What can be read of this store without its key.
    #[must_use]
    pub fn as_sealed(&self) -> SealedStore {
        self.snapshot().file.key.header.clone()
    }

    /// The key that opens this store, and the key request that it belongs to.
    pub fn keys(&self) -> (SealedFor, Kek) {
        let current = &self.snapshot().file.key;
        (current.header.sealed_for(), current.kek.clone())
    }

    /// The snapshot of the current generation.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.shared.lock().snapshot.clone()
    }

    /// How long each commit has taken since the store was opened, in seconds.
    #[must_use]
    pub fn commit_durations(&self) -> Histogram {
        self.shared.commits.clone()
    }

    /// How long a write takes, if the disk is too slow.
    #[must_use]
    pub fn slow_disk(&self) -> Option<Duration> {
        self.shared.disk_latency.excessive_latency()
    }

    /// Fails if the store has failed or was stopped.
    pub fn check_running(&self) -> Result<(), StoreError> {
        self.shared.lock().disk().map(drop)
    }

    /// Appends log entries. They can be read as soon as this function returns.
    pub fn append(&self, rows: Vec<LogRow>, done: OnWritten) {
        self.enqueue(done, |memory| {
            for row in rows {
                memory.log.append(&row)?;
                memory.queue.changes.push(LogChange::Entry(row));
            }
            Ok(())
        });
    }

    /// Saves the vote. The vote and changes of the log reach the disk in their order.
    pub fn save_vote(&self, vote: Vec<u8>, done: OnWritten) {
        self.enqueue_change(LogChange::Vote(vote), done, |_| ());
    }

    /// The last vote that is on disk.
    #[must_use]
    pub fn vote(&self) -> Option<Vec<u8>> {
        self.shared.lock().vote.clone()
    }

    /// Records how far the cluster has committed the log. This is written with the next change.
    pub fn save_committed(&self, position: Option<LogPosition>) {
        self.shared.lock().progress.committed = position;
    }

    /// The position up to which the log is known to be committed.
    #[must_use]
    pub fn committed(&self) -> Option<LogPosition> {
        self.shared.lock().progress.committed
    }

    /// Records the index of the last applied entry. This is written with the next change.
    pub fn save_applied(&self, index: u64) {
        self.shared.lock().progress.applied = Some(index);
    }

    /// The index that [`Self::save_applied`] got last. The snapshot may be at a later one.
    #[must_use]
    pub fn applied(&self) -> Option<u64> {
        self.shared.lock().progress.applied
    }

    /// Removes the entries after `last`, or all entries. Readers no longer see them when this
    /// function returns.
    pub fn truncate_after(&self, last: Option<u64>, done: OnWritten) {
        let from = last.map_or(0, |index| index + 1);
        self.enqueue_change(LogChange::Truncate(from), done, |memory| memory.log.truncate(from));
    }

    /// Hides the entries up to `upto`, inclusive. They leave the disk with the next generation.
    pub fn purge(&self, upto: LogPosition) {
        self.enqueue_change(LogChange::Purge(upto), ignore_outcome(), |memory| {
            memory.log.purge(upto)
        });
    }

    /// The bounds of the log, with the changes that are still in the queue.
    #[must_use]
    pub fn log_bounds(&self) -> LogBounds {
        let Memory { log, compacted, log_size, .. } = &*self.shared.lock();
        LogBounds { purged: log.purged, compacted: *compacted, last: log.last(), bytes: *log_size }
    }

    /// Reads the entries of `range` that the log has: at most `limit` bytes, but at least one entry.
    pub fn read_log(&self, range: Range<u64>, limit: u64) -> Result<Vec<LogRow>, StoreError> {
        let plan = self.shared.lock().log.plan_read(range, limit);
        plan.read()
    }

    /// Commits everything in the queue.
    pub fn flush(&self, done: OnWritten) {
        self.enqueue(done, |_| Ok(()));
    }

    /// Stores a secret that only this manager has, or removes it.
    pub fn local_put(&self, name: &str, secret: Option<SecretBytes>, done: OnWritten) {
        self.enqueue(done, |memory| {
            let local_secrets = Arc::make_mut(&mut memory.local_secrets);
            match secret {
                Some(secret) => local_secrets.insert(name.to_owned(), Arc::new(secret)),
                None => local_secrets.remove(name),
            };
            memory.queue.local_secrets_changed = true;
            Ok(())
        });
    }

    /// A secret that was stored with [`Self::local_put`].
    pub fn local_get(&self, name: &str) -> Result<Option<SecretBytes>, StoreError> {
        let local_secrets = self.shared.lock().local_secrets.clone();
        local_secrets.get(name).map(|secret| locked_copy(&[secret.as_slice()])).transpose()
    }

    /// Begins the next generation, under the current key unless `keys` is given. Blocks. Fails if
    /// another generation is in progress.
    pub fn begin_generation(
        &self,
        keys: Option<(Kek, SealedFor)>,
    ) -> Result<DraftGeneration, StoreError> {
        let generation_guard =
            self.shared.generation_lock.clone().try_lock_owned().map_err(|_| {
                StoreError::keys("rewrite the database", "a rewrite is already running")
            })?;
        let disk = self.shared.lock().disk()?;
        let current = &self.snapshot().file.key;
        let (kek, sealed_for) =
            keys.unwrap_or_else(|| (current.kek.clone(), current.header.sealed_for()));
        let number = current.header.generation + 1;
        let key = GenerationKey::new(self.identity.clone(), number, &kek, sealed_for)?;
        DraftGeneration::new(disk, key, Some(generation_guard))
    }

    /// Finishes the snapshot of `draft`, which covers all entries up to `at`. The new log retains only
    /// those among the last `keep_bytes` of the log. Blocks.
    pub fn prepare_generation(
        &self,
        draft: DraftGeneration,
        applied: Vec<u8>,
        at: Option<LogPosition>,
        keep_bytes: u64,
    ) -> Result<PreparedGeneration, StoreError> {
        let next_index =
            |position: Option<LogPosition>| position.map_or(0, |position| position.index + 1);
        let memory = self.shared.lock();
        let log = &memory.log;
        // A snapshot from another manager is ahead of the log, or contradicts it.
        let in_log = log.position_before(next_index(at)) == at;
        let purged =
            if in_log { at.min(log.position_before(log.suffix_start(keep_bytes))) } else { at };
        let purged = purged.max(memory.compacted);
        // Applied entries never change. So they are copied now, while no change has to wait.
        let entries = log.plan_read(next_index(purged)..next_index(at), u64::MAX);
        let local_secrets = memory.local_secrets.clone();
        drop(memory);
        let entries = entries.read()?.into_iter().map(LogChange::Entry).collect();
        Ok(PreparedGeneration {
            purged,
            next_index: next_index(at),
            ..draft.complete(Some(applied), &local_secrets, entries)?
        })
    }

    /// Makes `next` the store, and deletes the current generation. If `next` cannot be written, the
    /// store is unchanged.
    pub fn switch_generation(&self, next: PreparedGeneration, done: OnWritten) {
        let mut unqueued = Some((next, done));
        self.enqueue(ignore_outcome(), |memory| {
            memory.queue.next_generation = unqueued.take();
            Ok(())
        });
        // The closure has not run if the store has failed or was stopped.
        if let Some((_, done)) = unqueued {
            done(self.check_running());
        }
    }

    /// Runs work that blocks, on another thread. A simulation only lets some time pass.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        if self.writer.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            return work();
        }
        tokio::task::spawn_blocking(work).await.unwrap_or(Err(StoreError::Stopped))
    }

    /// Commits everything in the queue, and unlocks the directory. Later changes fail.
    pub fn stop(&self) {
        let _dir_lock = self.shared.lock().disk.take();
        self.shared.wake_writer.notify_one();
        if let Some(writer) = &self.writer {
            writer.join();
        }
    }

    /// Waits until no generation is in progress.
    pub async fn wait_idle(&self) {
        drop(self.shared.generation_lock.lock().await);
    }

    /// Applies `change` to the memory with `in_memory`, and queues it for the log.
    fn enqueue_change(
        &self,
        change: LogChange,
        done: OnWritten,
        in_memory: impl FnOnce(&mut Memory),
    ) {
        self.enqueue(done, |memory| {
            in_memory(memory);
            memory.queue.changes.push(change);
            Ok(())
        });
    }

    /// Runs `work` under the lock, and wakes the writer, which calls `done` after its next commit.
    /// If the store is not running or `work` fails, `done` gets the error at once.
    fn enqueue(&self, done: OnWritten, work: impl FnOnce(&mut Memory) -> Result<(), StoreError>) {
        let mut memory = self.shared.lock();
        let queued = memory.disk().and_then(|_| work(&mut memory));
        if let Err(error) = queued {
            drop(memory);
            return done(Err(error));
        }
        memory.queue.waiting.push(done);
        drop(memory);
        self.shared.wake_writer.notify_one();
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop();
    }
}
