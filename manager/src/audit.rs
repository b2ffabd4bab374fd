//! The audit log of a manager, in the files `DATA/audit/audit-NNNNNN.jsonl`. It has one line of
//! JSON for each change and each refusal. If there are too many refusals, some are only counted.
//!
//! Invariant: if the audit log cannot be written, this never prevents a change, and a disk that
//! hangs delays only the first one, by [`DISK_TIMEOUT`]. The new lines wait in memory and are
//! written later. Operators see the problem in `keyhole cluster status`. One thread does all I/O
//! (`writer`).
//!
//! A change is recorded only once, even if it is applied again after a restart. Lines have the names of
//! secrets, but never their values.
//!
//! Each line has a hash, which depends on the line before it ([`keyhole_wire::chain`]). The cluster
//! regularly stores the hash of the last line (`background/audit_head.rs`). With these hashes,
//! [`Verifier`] finds lines that were changed, left out or cut off.

mod file;
mod line;
mod nodes;
mod queue;
mod read;
mod retention;
mod scan;
mod syslog;
mod tail;
#[cfg(test)]
mod tests;
mod verify;
mod writer;

use std::collections::HashMap;
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use keyhole_audit::{Event, EventActor, Read, SecretRef, SecretVersionRef};
use keyhole_domain::NodeId;
use keyhole_state::{Actor, Envelope, State};
use parking_lot::{Mutex, MutexGuard};

use file::AuditFile;
use queue::{AuditQueue, QueueState};
use retention::Retention;
use syslog::Syslog;
use writer::AuditWriter;

use crate::clock;
use crate::store::StoreIdentity;

pub use file::files;
pub use keyhole_wire::chain::ChainHead;
pub use line::Checkpoint;
pub use nodes::node_checkpoints;
pub use read::{MAX_LINE_BYTES, next_line, open};
pub use scan::AuditFiles;
pub(crate) use tail::tail;
pub use verify::{Finding, Verifier, VerifyReport};

/// The default size of an audit file, in bytes. When a file has reached this size, the next line
/// begins a new file.
pub const DEFAULT_FILE_BYTES: u64 = 64 << 20;
/// The smallest file size that can be set, in bytes. In smaller files, the first line, which
/// describes the file, would take too much room.
pub const MIN_FILE_BYTES: u64 = 4 << 10;

/// How many lines are kept in memory while they cannot be written to the disk. Further lines are
/// only counted.
const MAX_PENDING_LINES: usize = 10_000;
/// How long a line waits for a disk that does not answer. After that, no line waits until the disk
/// answers again.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time without an answer from the disk, operators are warned. A busy disk may need some
/// seconds for a sync.
const DISK_WARNING_DELAY: Duration = Duration::from_secs(3);
/// How long a manager that stops waits for a disk that does not answer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A manager that starts waits for the disk forever. After each such period, the log says so.
const START_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// How many refusals in a short time each get a line. Further refusals are only counted, and a
/// later line has their number.
const BURST: u32 = 50;
/// After [`BURST`] refusals, only one refusal gets a line in each period of this length. This limit
/// is for callers on this machine and for callers with a certificate.
const KNOWN_CALLER_INTERVAL: Duration = Duration::from_millis(100);
/// The same as [`KNOWN_CALLER_INTERVAL`], but for all other callers. Anybody who can reach the port
/// can cause such refusals, and must not fill the disk with them. With this limit, their lines take
/// about 2 MB a day. The lines with the number of further refusals take more
/// (docs/spec/audit-log.md).
const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_secs(10);
/// The same as [`KNOWN_CALLER_INTERVAL`], for the lines about a node's audit log. A node reports
/// once an hour, and when it starts or stops.
const NODE_LINE_INTERVAL: Duration = Duration::from_secs(600);

/// The number of names and versions that fit into one line.
const VALUES_PER_LINE: usize = 4_000;
/// How many reads of one node are logged in a burst.
const READ_BURST: u32 = 100_000;
/// After a burst, one read is logged per interval, which is about 30 MB a day.
const READ_LINE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct AuditConfig {
    /// The audit log starts a new file when the current one has this many bytes.
    pub file_bytes: u64,
    /// How long a complete file is kept after its last line. `None`: forever.
    pub retention: Option<Duration>,
    /// The socket of the machine's syslog, which gets a copy of each line.
    pub syslog: Option<PathBuf>,
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self { file_bytes: DEFAULT_FILE_BYTES, retention: None, syslog: None }
    }
}

/// Why the last lines of an audit log may be missing on the disk.
#[derive(Debug, thiserror::Error)]
pub enum AuditCloseError {
    #[error(
        "the last lines of the audit log ({lines}) could not be written to {file}: {reason}; free \
         up space, or repair the disk"
    )]
    Lines { lines: u64, file: String, reason: io::Error },
    #[error(
        "the last lines of the audit log may not be on the disk, because {file} could not be \
         synced: {reason}; check the disk"
    )]
    Sync { file: String, reason: io::Error },
}

/// The audit log of one manager.
#[derive(Debug)]
pub struct AuditLog {
    shared: Arc<AuditQueue>,
    refused: AtomicU64,
    dir: PathBuf,
    /// The names of the operators who have called since the start.
    operators: Mutex<HashMap<NodeId, String>>,
}

impl AuditLog {
    /// Opens the audit log in `dir`, and creates this directory if it is missing. New lines follow
    /// the last line there. If the disk does not answer, this waits for it and says so in the log.
    pub fn open(dir: &Path, config: &AuditConfig) -> io::Result<Self> {
        let syslog = config.syslog.as_deref().map(Syslog::new).transpose()?;
        let shared = Arc::new(AuditQueue::new(dir.display().to_string(), syslog));
        let (sender, opened) = mpsc::channel();
        let queue = shared.clone();
        let owned_dir = dir.to_owned();
        let limit = config.file_bytes;
        let retention = Retention::new(config.retention);
        let work = move || match AuditFile::open(&owned_dir, limit) {
            Ok(file) => {
                queue.lock().file = file.name();
                let _ = sender.send(Ok(()));
                AuditWriter::new(queue, file, retention).run();
            }
            Err(error) => {
                let _ = sender.send(Err(error));
            }
        };
        std::thread::Builder::new().name("audit".to_owned()).spawn(work)?;
        loop {
            match opened.recv_timeout(START_WARNING_INTERVAL) {
                Ok(result) => {
                    result?;
                    return Ok(Self {
                        shared,
                        refused: AtomicU64::new(0),
                        dir: dir.to_owned(),
                        operators: Mutex::default(),
                    });
                }
                Err(RecvTimeoutError::Timeout) => warn_disk_unresponsive(&dir.display()),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other(
                        "the audit log's writer thread exited unexpectedly",
                    ));
                }
            }
        }
    }

    /// Starts to write lines. Before this call, lines wait in memory, because the manager's
    /// identity is unknown yet. `checkpoint` is the last line that was reported to the cluster.
    pub fn begin(&self, identity: StoreIdentity, checkpoint: ChainHead) {
        let mut inner = self.lock();
        inner.identity = Some(identity);
        inner.request_verification(checkpoint);
        drop(self.shared.submit(inner));
    }

    /// Called when the store was opened. `index` is the log index of the last change in the store.
    /// Later changes are applied again, and may already have lines from before the restart.
    pub fn resume_after(&self, index: u64) {
        let mut inner = self.lock();
        inner.last_index = inner.last_index.max(index);
        inner.request.changes_after = Some(inner.last_index);
        let mut inner = self.shared.submit(inner);
        while !inner.is_idle() {
            inner =
                self.shared.wait(&self.shared.wake_waiters, inner, Some(START_WARNING_INTERVAL));
            if inner.blocked_for() >= START_WARNING_INTERVAL {
                let file = inner.file.clone();
                drop(inner);
                warn_disk_unresponsive(&file);
                inner = self.lock();
            }
        }
    }

    /// Writes a line for each applied command that has no line yet, and waits for the disk only once.
    pub fn record_applied<'r>(&self, records: impl IntoIterator<Item = &'r Event>) {
        let mut inner = self.lock();
        let mut lines = Vec::new();
        for record in records {
            if record.index <= inner.last_index {
                continue;
            }
            inner.last_index = record.index;
            if let Some(missing) = record.missing_lines(&mut inner.already_logged) {
                lines.extend(missing);
                continue;
            }
            // The old lines must have the same changes in the same order. If one differs, it and all
            // old lines after it are not trusted, and all changes from here on get new lines.
            let index = inner
                .already_logged
                .front()
                .and_then(|other| line::index(other))
                .unwrap_or_default();
            inner.already_logged.clear();
            tracing::error!(index, "the audit log records a change that is not in the database");
            lines.push(line::unknown(index));
            lines.extend(record.lines());
        }
        self.shared.write(inner, lines);
    }

    /// Called when a snapshot has replaced the changes with the log indexes `from` to `to`. These
    /// changes get no lines of their own. Instead, one line says that a snapshot has replaced them.
    pub(crate) fn record_skipped(&self, from: u64, to: u64) {
        let mut inner = self.lock();
        // Leave out the changes that have a line already. No change from before the snapshot is
        // applied again, so `already_logged` is no longer needed.
        let from = from.max(inner.last_index.saturating_add(1));
        inner.already_logged.clear();
        if from <= to {
            self.shared.write(inner, [line::snapshot(from, to)]);
        }
    }

    /// Counts a refusal and writes a line about it. If there were too many refusals just now, it is
    /// only counted.
    pub(crate) fn record_refusal(&self, actor: &Actor, action: &'static str, reason: &str) {
        self.record_attempt(actor, action, reason, Vec::new());
    }

    /// As [`Self::record_refusal`], for a request that has named these secrets.
    pub(crate) fn record_attempt(
        &self,
        actor: &Actor,
        action: &'static str,
        reason: &str,
        secrets: Vec<SecretRef>,
    ) {
        self.refuse(actor, None, action, reason, secrets);
    }

    /// As [`Self::record_refusal`], for a command that another manager forwarded.
    pub(crate) fn record_forwarded_refusal(
        &self,
        envelope: &Envelope,
        action: &'static str,
        reason: &str,
    ) {
        self.refuse(&envelope.actor, NonZero::new(envelope.via), action, reason, Vec::new());
    }

    fn refuse(
        &self,
        actor: &Actor,
        via: Option<NonZero<u64>>,
        action: &'static str,
        reason: &str,
        secrets: Vec<SecretRef>,
    ) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let mut inner = self.lock();
        let bucket = match actor {
            Actor::Joiner { .. } => &mut inner.unauthenticated,
            _ => &mut inner.authenticated,
        };
        if let Some(suppressed) = bucket.take(Instant::now()) {
            self.shared.write(
                inner,
                [line::refusal(self.event_actor(actor), via, action, reason, secrets, suppressed)],
            );
        }
    }

    /// Writes a line about the operator or the program that has unlocked this manager.
    pub(crate) fn record_unlock(&self, by: &Actor, program: Option<&str>) {
        self.shared.write(self.lock(), [line::unlocked(self.event_actor(by), program)]);
    }

    pub(crate) fn record_login(&self, by: &Actor, address: &str) {
        self.shared.write(self.lock(), [line::login(self.event_actor(by), address)]);
    }

    /// Writes a line about an operator who sent the values that these secrets already have. So the
    /// operator now knows these values.
    pub(crate) fn record_same_values(
        &self,
        by: &Actor,
        action: &'static str,
        values: &[SecretVersionRef],
    ) {
        for values in values.chunks(VALUES_PER_LINE) {
            let line = line::same_values(self.event_actor(by), action, values);
            self.shared.write(self.lock(), [line]);
        }
    }

    /// Writes a line about an operator who has learned that these secrets do not have the sent values.
    pub(crate) fn record_other_values(
        &self,
        by: &Actor,
        action: &'static str,
        secrets: &[SecretRef],
    ) {
        for secrets in secrets.chunks(VALUES_PER_LINE) {
            let line = line::other_values(self.event_actor(by), action, secrets);
            self.shared.write(self.lock(), [line]);
        }
    }

    /// Writes the last line of a node's audit log, so that nobody can later rewrite the node's file
    /// unnoticed. A node that reports too often gets no line, because it must not fill the disk.
    pub(crate) fn record_node_head(&self, node: NodeId, last: &ChainHead) {
        let mut inner = self.lock();
        let now = Instant::now();
        let bucket =
            inner.nodes.entry(node).or_insert_with(|| TokenBucket::new(now, NODE_LINE_INTERVAL));
        if bucket.take(now).is_some() {
            self.shared.write(inner, [line::node_audit(node.as_str(), last)]);
        }
    }

    /// Drops the rate limits of a removed node.
    pub(crate) fn forget_node(&self, node: NodeId) {
        let mut inner = self.lock();
        inner.nodes.remove(&node);
        inner.reads_paid_until.remove(&node);
    }

    /// Logs the reads that a node reports, and returns whether they were accepted. They must neither
    /// displace the lines of changes nor fill the disk. The node keeps refused reads.
    pub(crate) fn try_record_reads(&self, node: NodeId, reads: &[Read], lost: u64) -> bool {
        let mut lines: Vec<String> = reads.iter().map(line::read).collect();
        if lost > 0 {
            lines.push(line::lost_reads(node.as_str(), lost));
        }
        let mut inner = self.lock();
        if inner.write_error.is_some() || inner.pending.len() + lines.len() > MAX_PENDING_LINES / 2
        {
            return false;
        }
        let now = Instant::now();
        let paid_until = inner.reads_paid_until.entry(node).or_insert(now);
        let next = now.max(*paid_until) + READ_LINE_INTERVAL * lines.len() as u32;
        if next > now + READ_LINE_INTERVAL * READ_BURST {
            return false;
        }
        *paid_until = next;
        self.shared.write(inner, lines);
        true
    }

    /// Logs a node that has reconnected without needing a command.
    pub(crate) fn record_reconnect(&self, node: NodeId, address: &str) {
        self.shared.write(self.lock(), [line::returned(node.as_str(), address)]);
    }

    /// Writes that a node was removed before it could report its last reads.
    pub(crate) fn record_lost_reads(&self, node: NodeId) {
        self.shared.write(self.lock(), [line::lost_reads(node.as_str(), 0)]);
    }

    /// Remembers an operator's name for later lines.
    pub(crate) fn set_operator_name(&self, id: NodeId, name: String) {
        self.operators.lock().insert(id, name);
    }

    fn event_actor(&self, actor: &Actor) -> EventActor {
        let operators = self.operators.lock();
        let name = if let Actor::Operator { id, .. } = actor { operators.get(id) } else { None };
        EventActor::new(actor, name.map(String::as_str))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes a line about a backup before its first byte is sent. The audit logs of the other
    /// managers get a line only when the client has stored the backup.
    pub(crate) fn record_backup_start(&self, by: &Actor, recipients: &[String]) {
        self.shared.write(self.lock(), [line::backup(self.event_actor(by), recipients)]);
    }

    /// Why lines cannot be written now. `None` if they can.
    pub(crate) fn write_error(&self) -> Option<String> {
        let inner = self.lock();
        let silent = inner.blocked_for();
        if silent < DISK_WARNING_DELAY {
            return inner.write_error.as_ref().map(ToString::to_string);
        }
        let since = clock::rfc3339_ago(silent);
        Some(format!("the disk of {} has not responded since {since}", inner.file))
    }

    /// How many requests were refused since this process started.
    pub fn refusals(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Retries lines that could not be written, writes how many refusals have no line, and syncs
    /// the file. Called regularly.
    pub fn flush(&self) {
        let inner = self.shared.submit(self.request_sync());
        if !inner.is_idle() {
            self.shared.send_pending_to_syslog(inner);
        }
        if let Some(syslog) = &self.shared.syslog {
            syslog.lock().report();
        }
    }

    /// As [`Self::flush`], for the last time. Lines that cannot be written now are lost. If the disk
    /// does not answer, this gives up after [`CLOSE_TIMEOUT`].
    pub(crate) fn close(&self) -> Result<(), AuditCloseError> {
        let mut inner = self.shared.submit_with_timeout(self.request_sync(), CLOSE_TIMEOUT);
        let file = inner.file.clone();
        let lines = inner.pending.len() as u64 + inner.lost;
        let write_error = inner.write_error.take();
        let sync_error = inner.sync_error.take();
        if !inner.is_idle() {
            let reason = io::Error::new(io::ErrorKind::TimedOut, "the disk is not responding");
            return Err(match lines {
                0 => AuditCloseError::Sync { file, reason },
                _ => AuditCloseError::Lines { lines, file, reason },
            });
        }
        match (write_error, sync_error) {
            (Some(reason), _) => Err(AuditCloseError::Lines { lines, file, reason }),
            (None, Some(reason)) => Err(AuditCloseError::Sync { file, reason }),
            (None, None) => Ok(()),
        }
    }

    fn request_sync(&self) -> MutexGuard<'_, QueueState> {
        let mut inner = self.lock();
        inner.count_refusals();
        inner.request.sync = true;
        inner
    }

    /// The last line that is known to be on the disk.
    pub(crate) fn synced(&self) -> ChainHead {
        self.lock().synced
    }

    /// Compares the files with `checkpoint`, the last line that was reported to the cluster.
    /// [`Self::begin`] does this too.
    pub(crate) fn verify_checkpoint(&self, checkpoint: ChainHead) {
        let mut inner = self.lock();
        let is_new = inner.request_verification(checkpoint);
        if is_new {
            drop(self.shared.submit(inner));
        }
    }

    /// Called when the line `head` was reported to the cluster.
    pub(crate) fn set_checkpoint(&self, head: ChainHead) {
        self.lock().checkpoint = head;
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.shared.lock()
    }

    /// How many lines wait in memory, because they cannot be written now.
    pub(crate) fn pending_lines(&self) -> usize {
        self.lock().pending.len()
    }

    /// How many lines were lost since this process started.
    pub(crate) fn lost_lines(&self) -> u64 {
        self.lock().lost_total
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        let mut inner = self.lock();
        inner.closing = true;
        inner.busy_since.get_or_insert_with(Instant::now);
        self.shared.wake_writer.notify_one();
        while !inner.exited && inner.blocked_for() < inner.disk_timeout {
            inner = self.shared.wait(&self.shared.wake_waiters, inner, Some(DISK_TIMEOUT));
        }
    }
}

/// The last line of a manager's audit log that was reported to the cluster.
pub(crate) fn last_checkpoint(state: &State, member: u64) -> ChainHead {
    let last = state.audit_heads(member).last();
    last.map_or_else(ChainHead::default, |head| ChainHead { seq: head.seq, hash: head.hash })
}

fn warn_disk_unresponsive(path: &impl std::fmt::Display) {
    tracing::warn!(place = %path, "the audit log's disk is not responding; the manager will start when it responds");
}

/// Limits how many refusals get a line. This is a token bucket: each line takes a token, and new
/// tokens come slowly.
#[derive(Debug)]
struct TokenBucket {
    tokens: u32,
    /// After this time there is one more token.
    step: Duration,
    refilled_at: Instant,
    suppressed: u64,
}

impl TokenBucket {
    fn new(now: Instant, step: Duration) -> Self {
        Self { tokens: BURST, step, refilled_at: now, suppressed: 0 }
    }

    /// Decides whether the next refusal gets a line. If it does, returns how many refusals before
    /// it have no line. If it does not, returns `None`.
    fn take(&mut self, now: Instant) -> Option<u64> {
        let steps = now.duration_since(self.refilled_at).as_nanos() / self.step.as_nanos();
        let steps = u32::try_from(steps).unwrap_or(BURST).min(BURST);
        if steps > 0 {
            self.tokens = self.tokens.saturating_add(steps).min(BURST);
            self.refilled_at = now;
        }
        match self.tokens.checked_sub(1) {
            Some(left) => {
                self.tokens = left;
                Some(std::mem::take(&mut self.suppressed))
            }
            None => {
                self.suppressed += 1;
                None
            }
        }
    }
}
