//! The one thread that writes the log. It commits everything in the queue together, and then answers
//! the callers in order.
//!
//! Invariant: a change is acknowledged only when it and all earlier changes are on disk. After a
//! failed write or flush, nothing is written, flushed or acknowledged any more.
use super::generation::PreparedGeneration;
use super::generation_key::LocalSecrets;
use super::log::Log;
use super::log_index::ReadPlan;
use super::log_record::{LogChange, LogProgress};
use super::{OnFatal, OnWritten, SharedStore, StoreError};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The mark is flushed when nothing was written for this long.
const MARK_FLUSH_DELAY: Duration = Duration::from_secs(1);

/// The work for the writer's next step.
#[derive(Default)]
pub(super) struct WriteQueue {
    pub(super) changes: Vec<LogChange>,
    pub(super) local_secrets_changed: bool,
    pub(super) waiting: Vec<OnWritten>,
    pub(super) next_generation: Option<(PreparedGeneration, OnWritten)>,
}

/// The writer of a store. Normally, a thread runs it.
pub struct StoreWriter {
    pub(super) shared: Arc<SharedStore>,
    pub(super) log: Log,
    pub(super) on_fatal: Option<OnFatal>,
    /// The progress as last written to the log.
    pub(super) progress: LogProgress,
    /// When the mark was written, unless it was flushed since.
    pub(super) mark_written_at: Option<Instant>,
}

impl StoreWriter {
    pub(super) fn run(mut self) {
        while self.step() {
            let limit = self
                .mark_written_at
                .map_or(Duration::MAX, |at| MARK_FLUSH_DELAY.saturating_sub(at.elapsed()));
            let is_idle = |memory: &mut super::Memory| {
                memory.queue.waiting.is_empty() && memory.disk.is_some()
            };
            self.shared.wake_writer.wait_while_for(&mut self.shared.lock(), is_idle, limit);
        }
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.shared.lock().queue.waiting.is_empty()
    }

    /// Commits what is in the queue. Returns `false` when the store has stopped or failed.
    pub fn step(&mut self) -> bool {
        let mut waiting = Vec::new();
        let error = match self.try_step(&mut waiting) {
            Ok(is_running) => return is_running,
            Err(error) => error,
        };
        tracing::error!(%error, "the database failed; this manager accepts no more writes");
        // This comes first. Otherwise, a caller's error could be reported as the reason why the
        // manager stops.
        if let Some(on_fatal) = self.on_fatal.take() {
            on_fatal(&error);
        }
        self.shared.lock().failure = Some(error.clone());
        let later = std::mem::take(&mut self.shared.lock().queue);
        let switching = later.next_generation.map(|(_, done)| done);
        for done in waiting.into_iter().chain(later.waiting).chain(switching) {
            done(Err(error.clone()));
        }
        false
    }

    /// Commits the queue, and switches to the next generation if one is ready.
    /// After an error, `waiting` has the callers that got no answer.
    fn try_step(&mut self, waiting: &mut Vec<OnWritten>) -> Result<bool, StoreError> {
        let mut memory = self.shared.lock();
        let is_running = memory.disk.is_some();
        if memory.failure.is_some() {
            return Ok(false);
        }
        if memory.queue.waiting.is_empty() && (is_running || memory.progress == self.progress) {
            drop(memory);
            self.sync_mark_if_due(is_running)?;
            return Ok(is_running);
        }

        // Under this lock, the memory is exactly what the log will say after this step.
        let mut queue = std::mem::take(&mut memory.queue);
        let callers = queue.waiting.len();
        waiting.append(&mut queue.waiting);
        let next = queue.next_generation.map(|(mut next, done)| {
            waiting.push(done);
            next.purged = next.purged.max(memory.log.purged);
            (memory.log.plan_read(next.next_index..u64::MAX, u64::MAX), next)
        });
        let local_secrets = memory.local_secrets.clone();
        self.progress = memory.progress;
        drop(memory);

        if queue.local_secrets_changed {
            queue.changes.push(LogChange::Own(self.log.file.key.seal_secrets(&local_secrets)?));
        }
        self.commit(queue.changes)?;
        waiting.drain(..callers).for_each(|done| done(Ok(())));

        if let Some((entries, mut next)) = next {
            let caught_up = self.catch_up(&mut next, entries, &local_secrets);
            match caught_up {
                Ok(()) => self.switch_to(next)?,
                // This removes its files. The current generation stays in use.
                Err(_) => drop(next),
            }
            waiting.drain(..).for_each(|done| done(caught_up.clone()));
        }
        Ok(true)
    }

    /// Flushes a written mark after [`MARK_FLUSH_DELAY`], or at once if the store is stopping.
    fn sync_mark_if_due(&mut self, is_running: bool) -> Result<(), StoreError> {
        let Some(written_at) = self.mark_written_at else { return Ok(()) };
        if !is_running || written_at.elapsed() >= MARK_FLUSH_DELAY {
            self.mark_written_at = None;
            // Commits wait behind this flush.
            self.shared.disk_latency.begin_commit();
            self.log.mark.0.sync()?;
            self.shared.disk_latency.finish_commit();
        }
        Ok(())
    }

    fn commit(&mut self, mut changes: Vec<LogChange>) -> Result<(), StoreError> {
        let vote = changes.iter().rev().find_map(|change| match change {
            LogChange::Vote(vote) => Some(vote.clone()),
            _ => None,
        });
        changes.push(LogChange::Reached(self.progress));
        self.shared.disk_latency.begin_commit();
        let frames = self.log.commit(changes)?;
        self.shared.commits.observe(self.shared.disk_latency.finish_commit().as_secs_f64());
        self.mark_written_at = Some(Instant::now());
        let memory = &mut *self.shared.lock();
        memory.vote = vote.or(memory.vote.take());
        memory.log_size = self.log.end.offset;
        memory.log.add_frames(frames);
        memory.log.trim_tail(memory.queue.changes.len());
        memory.log.release_purged_frames();
        Ok(())
    }

    /// Gives the new log everything that only the current log has.
    fn catch_up(
        &self,
        next: &mut PreparedGeneration,
        entries: ReadPlan,
        local_secrets: &LocalSecrets,
    ) -> Result<(), StoreError> {
        let mut changes = Vec::from_iter(next.purged.map(LogChange::Purge));
        changes.extend(entries.read()?.into_iter().map(LogChange::Entry));
        changes.extend(self.shared.lock().vote.clone().map(LogChange::Vote));
        changes.push(LogChange::Own(next.log.file.key.seal_secrets(local_secrets)?));
        changes.push(LogChange::Reached(self.progress));
        next.frames.extend(next.log.commit(changes)?);
        next.log.mark.0.sync()
    }

    fn switch_to(&mut self, mut next: PreparedGeneration) -> Result<(), StoreError> {
        // `next.files` keeps other generations from beginning until the memory knows this one.
        next.files.make_current()?;
        self.log = next.log;
        self.mark_written_at = None;
        let mut memory = self.shared.lock();
        memory.log.add_frames(next.frames);
        memory.log_file = self.log.file.clone();
        memory.log_size = self.log.end.offset;
        memory.compacted = next.purged;
        memory.snapshot = Arc::new(next.snapshot);
        Ok(())
    }
}
