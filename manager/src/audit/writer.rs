//! The writer thread, which does all I/O on the audit log's files.
//!
//! Invariant: this thread never holds the lock of [`QueueState`] while it waits for the disk. So a
//! disk that hangs stops only this thread, and the new lines wait in memory.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use keyhole_wire::chain::ChainHead;

use super::file::AuditFile;
use super::queue::{AuditQueue, KeeperOrders, QueueState};
use super::retention::{ExpiredFiles, OldFiles};
use super::{WAITING, line};
use crate::store::StoreIdentity;

#[derive(Debug)]
pub(super) struct AuditKeeper {
    shared: Arc<AuditQueue>,
    file: AuditFile,
    old: OldFiles,
}

/// What the thread does next.
pub(super) enum KeeperWork {
    /// Somebody waits for this.
    Request(KeeperOrders),
    /// Nobody waits, so there is time for the old files.
    OldFiles,
}

impl AuditKeeper {
    pub(super) fn new(shared: Arc<AuditQueue>, file: AuditFile, old: OldFiles) -> Self {
        Self { shared, file, old }
    }

    /// Works until the [`AuditLog`](super::AuditLog) is dropped.
    pub(super) fn run(mut self) {
        while let Some(work) = self.shared.next_work(self.old.has_work(self.file.number())) {
            match work {
                KeeperWork::Request(orders) => self.serve(&orders),
                KeeperWork::OldFiles => self.maintain_old_files(),
            }
        }
        drop(self.file);
        self.shared.lock().ended = true;
        self.shared.answered.notify_all();
    }

    fn serve(&mut self, orders: &KeeperOrders) {
        if let Some(index) = orders.changes_after {
            self.find_changes_after(index);
        }
        if let Some(checkpoint) = orders.compare {
            self.verify_checkpoint(checkpoint);
        }
        if orders.tend
            && let Err(error) = self.file.stay()
        {
            tracing::error!(%error, "the audit's file is gone, and a new file cannot be created");
        }
        self.flush();
        if orders.tend {
            self.sync();
        }
        let mut inner = self.shared.lock();
        inner.file = self.file.name();
        inner.answered = orders.ticket;
        drop(inner);
        self.shared.last_answer.store(orders.ticket, Ordering::Relaxed);
        self.shared.answered.notify_all();
    }

    fn find_changes_after(&self, index: u64) {
        match self.file.changes_after(index, WAITING) {
            Ok(again) => self.shared.lock().again = again,
            Err(error) => {
                let file = self.file.name();
                tracing::error!(%error, file, "cannot read the audit; its last changes may get a second line");
            }
        }
    }

    /// Compares the files with `checkpoint`, the last line that was reported to the cluster. If this
    /// line has changed, or if lines are missing, a new line says so. The numbers of missing lines
    /// are not used again, so that the gap can still be seen later.
    fn verify_checkpoint(&mut self, checkpoint: ChainHead) {
        let ChainHead { seq, hash } = checkpoint;
        let last = self.file.end().0.seq;
        if last < seq {
            tracing::error!(
                last,
                noted = seq,
                "lines of the audit are missing: its files were cut, or restored from an old copy"
            );
            self.file.skip_to(seq);
            self.shared.lock().waiting.push_front(line::missing(last + 1, seq).into());
            return;
        }
        match self.file.line(seq) {
            Ok(Some(line)) if line.hash != hash => {
                tracing::error!(line = seq, "lines of the audit have been changed");
                self.shared.lock().waiting.push_front(line::rewritten(seq).into());
            }
            Ok(_) => {}
            Err(error) => {
                let file = self.file.name();
                tracing::error!(%error, file, "cannot compare the audit with its last checkpoint in the cluster");
            }
        }
    }

    /// Writes the lines that wait now. Lines that come meanwhile are written in the next round.
    fn flush(&mut self) {
        let (identity, pending) = {
            let inner = self.shared.lock();
            let Some(identity) = inner.writer.clone() else { return };
            (identity, inner.waiting.len())
        };
        for _ in 0..pending {
            let record = self.shared.lock().waiting.front().map(|line| line.record.clone());
            let Some(record) = record else { break };
            match self.append(&identity, &record) {
                Ok(mut lines) => {
                    let mut inner = self.shared.lock();
                    inner.record_progress();
                    let copied = inner.waiting.pop_front().is_some_and(|line| line.copied);
                    drop(inner);
                    if copied {
                        lines.pop();
                    }
                    self.shared.copy(&lines);
                }
                Err(error) => return self.record_failure(error),
            }
        }
        let (lost, failed) = {
            let mut inner = self.shared.lock();
            let lost = std::mem::take(&mut inner.lost);
            if lost > 0 {
                inner.waiting.push_back(line::lost(lost).into());
            }
            (lost, inner.failing.take().is_some())
        };
        if failed {
            tracing::warn!(lost, "the audit can be written again");
        }
        if lost > 0 {
            self.flush();
        }
    }

    fn append(&mut self, identity: &StoreIdentity, record: &str) -> io::Result<Vec<String>> {
        #[cfg(test)]
        if *self.shared.refusing() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.append(identity, record)
    }

    fn record_failure(&self, error: io::Error) {
        if self.shared.lock().failing.is_none() {
            let file = self.file.name();
            tracing::error!(%error, file, "cannot write the audit; its lines wait in memory");
        }
        let mut inner = self.shared.lock();
        inner.failing = Some(error);
        self.shared.copy_waiting(inner);
    }

    fn sync(&self) {
        let (head, file) = self.file.end();
        if head == self.shared.lock().synced {
            return;
        }
        let synced = file.sync_data();
        if let Err(error) = &synced {
            let file = self.file.name();
            tracing::error!(%error, file, "cannot sync the audit");
        }
        let mut inner = self.shared.lock();
        if synced.is_ok() {
            inner.synced = head;
        }
        inner.unsynced = synced.err();
    }

    fn maintain_old_files(&mut self) {
        let done = match self.old.step(&self.file) {
            Ok(Some(expired)) => self.remove(&expired),
            other => other.map(drop),
        };
        if let Err(error) = done {
            let folder = self.file.folder().display();
            tracing::warn!(%error, %folder, "cannot compress or remove old files of the audit; trying again in a minute");
        }
    }

    /// Removes files that are too old. Before that, a line says so. Otherwise it would look as if
    /// somebody else had removed them.
    fn remove(&mut self, expired: &ExpiredFiles) -> io::Result<()> {
        let Some(identity) = self.shared.lock().writer.clone() else { return Ok(()) };
        let lines = self.append(&identity, &line::removed(expired.last_line))?;
        self.shared.copy(&lines);
        self.file.end().1.sync_data()?;
        for file in &expired.files {
            fs::remove_file(file)?;
        }
        File::open(self.file.folder())?.sync_all()?;
        let files = expired.files.len();
        let line = expired.last_line;
        tracing::info!(
            files,
            line,
            "removed old files of the audit, up to this line (--audit-keep)"
        );
        Ok(())
    }
}

impl AuditQueue {
    /// Waits until there is something to do. `None` when the audit log is dropped and all lines
    /// were handled.
    fn next_work(&self, old_files: bool) -> Option<KeeperWork> {
        let mut inner = self.lock();
        loop {
            if inner.answered < inner.asked {
                inner.record_progress();
                let ticket = inner.asked;
                return Some(KeeperWork::Request(KeeperOrders {
                    ticket,
                    ..std::mem::take(&mut inner.orders)
                }));
            }
            if inner.closing {
                return None;
            }
            // Removing files needs a line, which only a known manager can write.
            if old_files && inner.writer.is_some() {
                inner.record_progress();
                return Some(KeeperWork::OldFiles);
            }
            inner.busy_since = None;
            inner = self.wait(&self.asked, inner, None);
        }
    }
}

impl QueueState {
    /// Records that the disk has just answered.
    fn record_progress(&mut self) {
        self.busy_since = Some(std::time::Instant::now());
    }
}
