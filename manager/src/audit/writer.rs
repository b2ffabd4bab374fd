//! The writer thread, which does all I/O on the audit log's files.
//!
//! Invariant: this thread never holds the lock of [`QueueState`] while it waits for the disk. So a
//! disk that hangs stops only this thread, and the new lines wait in memory.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use keyhole_wire::chain::ChainHead;

use super::file::{AppendedLines, AuditFile};
use super::queue::{AuditQueue, QueueState, WriterRequest};
use super::retention::{ExpiredFiles, Retention};
use super::{MAX_PENDING_LINES, line};
use crate::store::StoreIdentity;

/// A write takes no further line once it has this many bytes. Free space is checked before each write.
const BATCH_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct AuditWriter {
    shared: Arc<AuditQueue>,
    file: AuditFile,
    retention: Retention,
}

/// What the thread does next.
pub(super) enum WriterWork {
    /// Somebody waits for this.
    Request(WriterRequest),
    /// Nobody waits, so there is time for the old files.
    Retention,
}

impl AuditWriter {
    pub(super) fn new(shared: Arc<AuditQueue>, file: AuditFile, retention: Retention) -> Self {
        Self { shared, file, retention }
    }

    /// Works until the [`AuditLog`](super::AuditLog) is dropped.
    pub(super) fn run(mut self) {
        while let Some(work) = self.shared.next_work(self.retention.has_work(self.file.number())) {
            match work {
                WriterWork::Request(request) => self.serve(&request),
                WriterWork::Retention => self.maintain_old_files(),
            }
        }
        drop(self.file);
        self.shared.lock().exited = true;
        self.shared.wake_waiters.notify_all();
    }

    fn serve(&mut self, request: &WriterRequest) {
        if let Some(index) = request.changes_after {
            self.find_changes_after(index);
        }
        if let Some(checkpoint) = request.verify {
            self.verify_checkpoint(checkpoint);
        }
        if request.sync
            && let Err(error) = self.file.reopen_if_moved()
        {
            tracing::error!(%error, "the audit log file is missing, and a new file cannot be created");
        }
        self.flush();
        if request.sync {
            self.sync();
        }
        let mut inner = self.shared.lock();
        inner.file = self.file.name();
        inner.completed = request.ticket;
        drop(inner);
        self.shared.last_completed.store(request.ticket, Ordering::Relaxed);
        self.shared.wake_waiters.notify_all();
    }

    fn find_changes_after(&self, index: u64) {
        match self.file.changes_after(index, MAX_PENDING_LINES) {
            Ok(already_logged) => self.shared.lock().already_logged = already_logged,
            Err(error) => {
                let file = self.file.name();
                tracing::error!(%error, file, "cannot read the audit log; the latest changes may be logged twice");
            }
        }
    }

    /// Compares the files with `checkpoint`, the last line that was reported to the cluster. If this
    /// line has changed, or if lines are missing, a new line says so. The numbers of missing lines
    /// are not used again, so that the gap can still be seen later.
    fn verify_checkpoint(&mut self, checkpoint: ChainHead) {
        let ChainHead { seq, hash } = checkpoint;
        let (head, _) = self.file.head_and_file();
        let last = head.seq;
        if last < seq {
            tracing::error!(
                last,
                noted = seq,
                "lines of the audit log are missing: its files were truncated, or restored from an \
                 old copy"
            );
            self.file.skip_to(seq);
            self.shared.lock().pending.push_front(line::missing(last + 1, seq).into());
            return;
        }
        match self.file.find_line(seq) {
            Ok(Some(line)) if line.hash != hash => {
                tracing::error!(line = seq, "lines of the audit log have been changed");
                self.shared.lock().pending.push_front(line::rewritten(seq).into());
            }
            Ok(_) => {}
            Err(error) => {
                let file = self.file.name();
                tracing::error!(%error, file, "cannot compare the audit log with its last checkpoint in the cluster");
            }
        }
    }

    /// Writes the lines that wait now. Lines that come meanwhile are written in the next round.
    fn flush(&mut self) {
        let (identity, mut remaining) = {
            let inner = self.shared.lock();
            let Some(identity) = inner.identity.clone() else { return };
            (identity, inner.pending.len())
        };
        while remaining > 0 {
            let batch = self.shared.lock().next_batch(remaining);
            let AppendedLines { notes: mut for_syslog, records } =
                match self.append(&identity, &batch) {
                    Ok(appended) => appended,
                    Err(error) => return self.record_failure(error),
                };
            remaining -= records.len();
            let mut inner = self.shared.lock();
            inner.record_progress();
            for (waiting, line) in inner.pending.drain(..records.len()).zip(records) {
                if !waiting.copied {
                    for_syslog.push(line);
                }
            }
            drop(inner);
            self.shared.send_to_syslog(&for_syslog);
        }

        let (lost, had_failed) = {
            let mut inner = self.shared.lock();
            let lost = std::mem::take(&mut inner.lost);
            if lost > 0 {
                inner.pending.push_back(line::lost(lost).into());
            }
            (lost, inner.write_error.take().is_some())
        };
        if had_failed {
            tracing::warn!(lost, "the audit log is writable again");
        }
        if lost > 0 {
            self.flush();
        }
    }

    fn append(
        &mut self,
        identity: &StoreIdentity,
        records: &[String],
    ) -> io::Result<AppendedLines> {
        #[cfg(test)]
        if *self.shared.refusing() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.append(identity, records)
    }

    fn record_failure(&self, error: io::Error) {
        if self.shared.lock().write_error.is_none() {
            let file = self.file.name();
            tracing::error!(%error, file, "cannot write the audit log; buffering events in memory");
        }
        let mut inner = self.shared.lock();
        inner.write_error = Some(error);
        self.shared.send_pending_to_syslog(inner);
    }

    fn sync(&self) {
        let (head, file) = self.file.head_and_file();
        if head == self.shared.lock().synced {
            return;
        }
        let synced = file.sync_data();
        if let Err(error) = &synced {
            let file = self.file.name();
            tracing::error!(%error, file, "cannot sync the audit log");
        }
        let mut inner = self.shared.lock();
        if synced.is_ok() {
            inner.synced = head;
        }
        inner.sync_error = synced.err();
    }

    fn maintain_old_files(&mut self) {
        let done = match self.retention.step(&self.file) {
            Ok(Some(expired)) => self.remove(&expired),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = done {
            let dir = self.file.dir().display();
            tracing::warn!(%error, folder = %dir, "cannot compress or remove old audit log files; retrying in a minute");
        }
    }

    /// Removes files that are too old. Before that, a line says so. Otherwise it would look as if
    /// somebody else had removed them.
    fn remove(&mut self, expired: &ExpiredFiles) -> io::Result<()> {
        let Some(identity) = self.shared.lock().identity.clone() else { return Ok(()) };
        let appended = self.append(&identity, &[line::removed(expired.last_line)])?;
        self.shared.send_to_syslog(&appended.notes);
        self.shared.send_to_syslog(&appended.records);
        if appended.records.is_empty() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        let (_, current) = self.file.head_and_file();
        current.sync_data()?;
        for file in &expired.files {
            fs::remove_file(file)?;
        }
        File::open(self.file.dir())?.sync_all()?;
        let files = expired.files.len();
        let line = expired.last_line;
        tracing::info!(files, line, "removed old audit log files up to this line (--audit-keep)");
        Ok(())
    }
}

impl AuditQueue {
    /// Waits until there is something to do. `None` when the audit log is dropped and all lines
    /// were handled.
    fn next_work(&self, has_retention_work: bool) -> Option<WriterWork> {
        let mut inner = self.lock();
        loop {
            if inner.completed < inner.submitted {
                inner.record_progress();
                let ticket = inner.submitted;
                return Some(WriterWork::Request(WriterRequest {
                    ticket,
                    ..std::mem::take(&mut inner.request)
                }));
            }
            if inner.closing {
                return None;
            }
            // Removing files needs a line, which only a known manager can write.
            if has_retention_work && inner.identity.is_some() {
                inner.record_progress();
                return Some(WriterWork::Retention);
            }
            inner.busy_since = None;
            inner = self.wait(&self.wake_writer, inner, None);
        }
    }
}

impl QueueState {
    /// Copies the first waiting lines, `limit` at most.
    fn next_batch(&self, limit: usize) -> Vec<String> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for line in self.pending.iter().take(limit) {
            batch.push(line.record.clone());
            bytes += line.record.len();
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        batch
    }

    /// Records that the disk has just answered.
    fn record_progress(&mut self) {
        self.busy_since = Some(std::time::Instant::now());
    }
}
