//! The queue between the writer thread and the callers that log lines.
//!
//! Invariant: the lock of [`QueueState`] is never held during I/O.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keyhole_domain::NodeId;
use keyhole_wire::chain::ChainHead;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::syslog::Syslog;
use super::{
    DISK_TIMEOUT, KNOWN_CALLER_INTERVAL, MAX_PENDING_LINES, TokenBucket, UNAUTHENTICATED_INTERVAL,
    line,
};
use crate::store::StoreIdentity;

/// How long a caller spins before it sleeps. On an idle machine, the writer usually finishes sooner
/// than a sleeping thread wakes up.
const SPIN_TIMEOUT: Duration = Duration::from_micros(80);
/// After an answer that took longer, the next caller sleeps at once. On a slow or busy machine,
/// spinning only keeps the writer from running.
const QUICK_ANSWER_TIMEOUT: Duration = Duration::from_micros(120);

/// What the [`AuditWriter`](super::writer::AuditWriter)'s thread shares with everybody who writes
/// lines.
#[derive(Debug)]
pub(super) struct AuditQueue {
    /// Never locked during I/O.
    pub(super) inner: Mutex<QueueState>,
    /// Wakes the thread.
    pub(super) wake_writer: Condvar,
    /// Wakes those who wait for the thread.
    pub(super) wake_waiters: Condvar,
    /// A copy of `QueueState::completed` that can be read without the lock.
    pub(super) last_completed: AtomicU64,
    pub(super) syslog: Option<Mutex<Syslog>>,
    /// Whether the disk refuses lines. While a test holds the lock, the disk hangs.
    #[cfg(test)]
    pub(super) refusing: Mutex<bool>,
}

#[derive(Debug)]
pub(super) struct QueueState {
    /// `None` until the manager's identity is known. Until then, lines wait in memory.
    pub(super) identity: Option<StoreIdentity>,
    /// The path of the file that is written now.
    pub(super) file: String,
    /// The last line that is known to be on the disk.
    pub(super) synced: ChainHead,
    /// Why the last sync failed. `None` if it worked.
    pub(super) sync_error: Option<io::Error>,
    /// The last line that was reported to the cluster.
    pub(super) checkpoint: ChainHead,
    /// Changes up to this log index get no new line. They have a line already, or they were applied
    /// before this process started.
    pub(super) last_index: u64,
    /// After a crash, the store may be missing changes that already have a line in the audit files.
    /// These are their lines. The changes are applied again, but must not get a second line.
    pub(super) already_logged: VecDeque<Vec<u8>>,
    pub(super) pending: VecDeque<PendingLine>,
    /// The lost lines that the log does not account for yet.
    pub(super) lost: u64,
    /// All lines lost since this process started.
    pub(super) lost_total: u64,
    /// Why lines cannot be written now. `None` if they can.
    pub(super) write_error: Option<io::Error>,
    pub(super) authenticated: TokenBucket,
    pub(super) unauthenticated: TokenBucket,
    /// Limits the lines about each node's audit log.
    pub(super) nodes: HashMap<NodeId, TokenBucket>,
    /// Limits the lines about each node's reads: each one advances this time.
    pub(super) reads_paid_until: HashMap<NodeId, Instant>,
    /// What the thread has to do besides writing the waiting lines.
    pub(super) request: WriterRequest,
    /// The number of requests to the thread, and how many of them it has handled.
    pub(super) submitted: u64,
    pub(super) completed: u64,
    /// Since when the thread waits for the disk. `None` if it has nothing to do.
    pub(super) busy_since: Option<Instant>,
    /// Whether the last caller got its answer within [`QUICK_ANSWER_TIMEOUT`].
    answers_quickly: bool,
    /// [`DISK_TIMEOUT`], except in tests, which must also pass on a slow disk.
    pub(super) disk_timeout: Duration,
    /// Whether the thread must exit, and whether it has.
    pub(super) closing: bool,
    pub(super) exited: bool,
}

/// Work for the thread, besides writing the waiting lines.
#[derive(Debug, Default)]
pub(super) struct WriterRequest {
    /// The value of `QueueState::submitted` that this work answers.
    pub(super) ticket: u64,
    /// Find the changes after this log index, for `QueueState::already_logged`.
    pub(super) changes_after: Option<u64>,
    /// Compare the files with this line, which was reported to the cluster.
    pub(super) verify: Option<ChainHead>,
    /// Check that the file is still there, and sync it.
    pub(super) sync: bool,
}

/// A line that is not in the file yet.
#[derive(Debug)]
pub(super) struct PendingLine {
    pub(super) record: String,
    /// Whether syslog has a copy of this line already.
    pub(super) copied: bool,
}

impl From<String> for PendingLine {
    fn from(record: String) -> Self {
        Self { record, copied: false }
    }
}

impl AuditQueue {
    /// `file` names the audit log in messages until its thread has opened a file.
    pub(super) fn new(file: String, syslog: Option<Syslog>) -> Self {
        let now = Instant::now();
        Self {
            inner: Mutex::new(QueueState {
                identity: None,
                file,
                synced: ChainHead::default(),
                sync_error: None,
                checkpoint: ChainHead::default(),
                last_index: 0,
                already_logged: VecDeque::new(),
                pending: VecDeque::new(),
                lost: 0,
                lost_total: 0,
                write_error: None,
                authenticated: TokenBucket::new(now, KNOWN_CALLER_INTERVAL),
                unauthenticated: TokenBucket::new(now, UNAUTHENTICATED_INTERVAL),
                nodes: HashMap::new(),
                reads_paid_until: HashMap::new(),
                request: WriterRequest::default(),
                submitted: 0,
                completed: 0,
                busy_since: None,
                answers_quickly: false,
                disk_timeout: DISK_TIMEOUT,
                closing: false,
                exited: false,
            }),
            wake_writer: Condvar::new(),
            wake_waiters: Condvar::new(),
            last_completed: AtomicU64::new(0),
            syslog: syslog.map(Mutex::new),
            #[cfg(test)]
            refusing: Mutex::new(false),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.inner.lock()
    }

    #[cfg(test)]
    pub(super) fn refusing(&self) -> MutexGuard<'_, bool> {
        self.refusing.lock()
    }

    /// Releases the lock until `event`, or for `limit` at most.
    pub(super) fn wait<'a>(
        &self,
        event: &Condvar,
        mut inner: MutexGuard<'a, QueueState>,
        limit: Option<Duration>,
    ) -> MutexGuard<'a, QueueState> {
        match limit {
            None => event.wait(&mut inner),
            Some(limit) => {
                event.wait_for(&mut inner, limit);
            }
        }
        inner
    }

    /// Asks the thread to write the waiting lines and to do `QueueState::request`, and waits for it.
    /// While the disk does not answer, nobody waits.
    pub(super) fn submit<'a>(
        &'a self,
        inner: MutexGuard<'a, QueueState>,
    ) -> MutexGuard<'a, QueueState> {
        let limit = inner.disk_timeout;
        self.submit_with_timeout(inner, limit)
    }

    pub(super) fn submit_with_timeout<'a>(
        &'a self,
        mut inner: MutexGuard<'a, QueueState>,
        limit: Duration,
    ) -> MutexGuard<'a, QueueState> {
        inner.submitted += 1;
        let ticket = inner.submitted;
        let began = *inner.busy_since.get_or_insert_with(Instant::now);
        let should_spin = inner.answers_quickly;
        drop(inner);
        self.wake_writer.notify_one();
        while should_spin
            && self.last_completed.load(Ordering::Relaxed) < ticket
            && began.elapsed() < SPIN_TIMEOUT
        {
            std::hint::spin_loop();
        }
        let mut inner = self.lock();
        while inner.completed < ticket
            && let Some(left) = limit.checked_sub(inner.blocked_for())
        {
            inner = self.wait(&self.wake_waiters, inner, Some(left));
        }
        inner.answers_quickly = began.elapsed() < QUICK_ANSWER_TIMEOUT;
        inner
    }

    /// Writes lines. They are in the file when this returns, so that a killed manager has a line for
    /// each change in its store. Only if the disk fails or hangs, the lines wait in memory.
    pub(super) fn write<'a>(
        &'a self,
        mut inner: MutexGuard<'a, QueueState>,
        lines: impl Into<Vec<String>>,
    ) {
        let mut lines = lines.into();
        let room = MAX_PENDING_LINES.saturating_sub(inner.pending.len());
        let lost = lines.split_off(room.min(lines.len()));
        inner.lost += lost.len() as u64;
        inner.lost_total += lost.len() as u64;
        if !lines.is_empty() {
            inner.pending.extend(lines.into_iter().map(PendingLine::from));
            inner = self.submit(inner);
        }
        if inner.is_idle() {
            drop(inner)
        } else {
            self.send_pending_to_syslog(inner)
        }
        self.send_to_syslog(&lost);
    }

    /// Sends lines to syslog.
    pub(super) fn send_to_syslog(&self, lines: &[String]) {
        if let Some(syslog) = &self.syslog {
            let mut syslog = syslog.lock();
            for line in lines {
                syslog.send(line);
            }
        }
    }

    /// Sends the waiting lines to syslog, which need not wait for the disk. These copies have no
    /// number and no hash, because the lines are not in the chain yet.
    pub(super) fn send_pending_to_syslog(&self, mut inner: MutexGuard<'_, QueueState>) {
        if self.syslog.is_none() {
            return;
        }
        let mut lines = Vec::new();
        for new in inner.pending.iter_mut().filter(|waiting| !waiting.copied) {
            lines.push(new.record.clone());
            new.copied = true;
        }
        drop(inner);
        self.send_to_syslog(&lines);
    }
}

impl QueueState {
    /// How long the disk has not answered. Zero if nothing waits for it.
    pub(super) fn blocked_for(&self) -> Duration {
        self.busy_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether the thread has handled everything that it was asked for.
    pub(super) fn is_idle(&self) -> bool {
        self.completed == self.submitted
    }

    /// Asks the writer to compare the files with `checkpoint`, unless this was done already.
    pub(super) fn request_verification(&mut self, checkpoint: ChainHead) -> bool {
        let is_new = std::mem::replace(&mut self.checkpoint, checkpoint) != checkpoint;
        if is_new {
            self.request.verify = Some(checkpoint);
        }
        is_new
    }

    /// Adds a line with the number of refusals that have no line. Usually, the line of the next
    /// refusal has this number. But after a flood of refusals, there may be no next refusal.
    pub(super) fn count_refusals(&mut self) {
        let refusals = std::mem::take(&mut self.authenticated.suppressed)
            + std::mem::take(&mut self.unauthenticated.suppressed);
        if refusals > 0 {
            self.pending.push_back(line::suppressed(refusals).into());
        }
    }
}
