//! The node's audit. Each time a process opens a secret's file, the audit gets one JSON line. The
//! lines are in the file `audit/opens.jsonl` (mode 0600) in the node's data folder.
//!
//! For each open, a record goes through a queue of limited length to a thread. This thread writes
//! the lines of a few milliseconds together. Invariant: a process that opens a file never waits for
//! the audit. If lines have to be dropped, another line says how many lines were dropped. The value
//! of a secret is never written.
//!
//! Each line has a hash, which depends on the line before it. At its start, every hour and at its end,
//! the node tells a manager the last line, so that nobody can later rewrite the file unnoticed.

mod log;
mod reads;
mod time;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use keyhole_domain::{TaskId, Timestamp};
use keyhole_view::cgroup::{CgroupPath, Runtime, identify};
use keyhole_wire::chain::{ChainHead, hex};
use serde::Serialize;
use tokio::sync::{oneshot, watch};

use log::AuditLog;
pub use log::files;
pub use reads::{DailyReads, UnreportedReads};

use crate::serve::caller::Process;

/// The number of records that can wait in the queue.
const QUEUE: usize = 8192;

/// How long the thread waits after the first record, so that it can write more lines together. To
/// wake the thread for each open would take a third of the open's time. If the worker is killed, the
/// lines of this time are lost.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// How often a manager is told the last line. Until then, somebody with access to the file can rewrite
/// the lines since the last report.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// The audit cannot be written in this data folder.
#[derive(Debug, thiserror::Error)]
#[error("cannot keep the audit in {}: {source}; check the data folder and its disk", .path.display())]
pub struct AuditError {
    path: PathBuf,
    source: io::Error,
}

/// The node that writes the audit.
#[derive(Debug, Clone)]
pub struct AuditWriter {
    /// The cluster's id.
    pub cluster: String,
    pub id: String,
}

/// What the audit's thread has to do.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all orders are the large one, and a box would cost each open"
)]
enum Order {
    Write(OpenAttempt),
    /// Let a manager know the last line, and return this line.
    Report(Option<oneshot::Sender<ChainHead>>),
}

/// An attempt to open a secret's file, allowed or refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenAttempt {
    /// The time of the attempt.
    pub at: Timestamp,
    /// The task that owns the file.
    pub task: TaskId,
    /// The task's service: the name or id that was given when the task was registered.
    pub service: String,
    /// The name of the secret.
    pub secret: String,
    /// The secret's id, which tells it from an earlier one with that name.
    pub secret_id: keyhole_domain::SecretId,
    /// The version of the secret.
    pub version: u64,
    /// The file's path below the mount point.
    pub target: String,
    /// The user id of the thread that opened the file.
    pub uid: u32,
    /// The id of the thread that opened the file.
    pub pid: u32,
    /// The process of this thread. `None` if it is not known.
    pub process: Option<Arc<Process>>,
    /// The cgroup of the task, or of the container that has the task's volume.
    pub cgroup: PathBuf,
    /// `NAMESPACE/NAME`, if the task is a pod.
    pub pod: Option<String>,
    /// Why the open was refused. `None` if the open was allowed.
    pub refused: Option<String>,
}

#[derive(Serialize)]
struct AuditLine<'a> {
    at: String,
    event: &'static str,
    task: &'a str,
    service: &'a str,
    secret: &'a str,
    version: u64,
    target: &'a str,
    uid: u32,
    pid: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    process: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    program: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    workload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pod: Option<&'a str>,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

#[derive(Serialize)]
struct DroppedLines {
    at: String,
    event: &'static str,
    count: u64,
}

/// The first line of each file, and of each worker. The managers' audits have a similar line.
#[derive(Serialize)]
struct FileStart<'a> {
    at: String,
    event: &'static str,
    format: u32,
    cluster: &'a str,
    node: &'a str,
    /// The hash of the previous line.
    follows: String,
}

/// Says that the bytes before this line are only a piece of a line.
#[derive(Serialize)]
struct UnchainedLine {
    at: String,
    event: &'static str,
    bytes: usize,
    sha256: String,
}

/// Says that the lines up to this number are about to be removed with the oldest file.
#[derive(Serialize)]
struct RemovedLines {
    at: String,
    event: &'static str,
    line: u64,
}

impl<'a> FileStart<'a> {
    fn new(node: &'a AuditWriter, before: &ChainHead) -> Self {
        let cluster = &node.cluster;
        let node = &node.id;
        let follows = hex(&before.hash);
        Self { at: this_moment(), event: "file", format: 1, cluster, node, follows }
    }
}

impl UnchainedLine {
    fn new(bytes: usize, sha256: String) -> Self {
        Self { at: this_moment(), event: "unchained", bytes, sha256 }
    }
}

impl RemovedLines {
    fn new(line: u64) -> Self {
        Self { at: this_moment(), event: "removed", line }
    }
}

fn this_moment() -> String {
    time::rfc3339(crate::kernel::clock::now())
}

/// A handle to the audit. All clones of the handle use the same queue.
#[derive(Debug, Clone)]
pub struct Audit {
    queue: SyncSender<Order>,
    counts: Arc<OpenCounts>,
    last_line: watch::Receiver<ChainHead>,
    reads: Arc<DailyReads>,
}

/// What this worker has counted since it started.
#[derive(Debug, Default)]
pub struct OpenCounts {
    /// Opens that were allowed.
    pub allowed: AtomicU64,
    /// Opens that were refused.
    pub refused: AtomicU64,
    /// Opens without a line in the audit.
    pub dropped: AtomicU64,
}

impl Audit {
    /// Opens the log in the data folder, and starts the thread that writes the log.
    pub fn start(data_dir: &Path, node: AuditWriter) -> Result<Self, AuditError> {
        let folder = data_dir.join("audit");
        let log = AuditLog::open(&folder, &node).map_err(failed(&folder))?;
        Self::write_to(folder, node, Some(log))
    }

    /// Like [`Audit::start`], but starts even if the log cannot be opened. Processes may already be
    /// waiting for this worker, so the worker must not fail here. Until the log can be opened,
    /// lines are dropped and counted.
    pub fn resume(data_dir: &Path, node: AuditWriter) -> Result<Self, AuditError> {
        Self::start(data_dir, node.clone()).or_else(|error| {
            tracing::error!(%error, "opens of files are not audited");
            Self::write_to(data_dir.join("audit"), node, None)
        })
    }

    fn write_to(
        folder: PathBuf,
        node: AuditWriter,
        log: Option<AuditLog>,
    ) -> Result<Self, AuditError> {
        let (queue, orders) = sync_channel(QUEUE);
        let (report, last_line) = watch::channel(ChainHead::default());
        let counts = Arc::new(OpenCounts::default());
        let reads = Arc::new(DailyReads::open(folder.parent().unwrap_or(&folder)));
        let failed = failed(&folder);
        let shared = counts.clone();
        let noted = 0;
        let writer = Writer { folder, node, log, counts: shared, noted, report };
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(&orders))
            .map_err(failed)?;
        Ok(Self { queue, counts, last_line, reads })
    }

    /// The last line, as a manager has to know it. It changes at the start, every hour, and after
    /// [`Self::report`].
    pub fn last_line(&self) -> watch::Receiver<ChainHead> {
        self.last_line.clone()
    }

    /// Changes [`Self::last_line`] to the present last line, and returns it. `None` if the disk or the
    /// queue is full.
    pub async fn report(&self) -> Option<ChainHead> {
        let (reply, last) = oneshot::channel();
        self.queue.try_send(Order::Report(Some(reply))).ok()?;
        last.await.ok()
    }

    /// The reads that a manager has to know.
    pub fn reads(&self) -> Arc<DailyReads> {
        self.reads.clone()
    }

    /// The numbers of opens so far.
    pub fn counts(&self) -> Arc<OpenCounts> {
        self.counts.clone()
    }

    /// Puts the record of an open into the queue, and never blocks. If the queue is full, the open
    /// is only counted as dropped.
    pub fn record(&self, open: OpenAttempt) {
        let outcome = match open.refused {
            None => &self.counts.allowed,
            Some(_) => &self.counts.refused,
        };
        outcome.fetch_add(1, Ordering::Relaxed);
        self.reads.note(&open);
        if let Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) =
            self.queue.try_send(Order::Write(open))
        {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn failed(folder: &Path) -> impl FnOnce(io::Error) -> AuditError + use<> {
    let path = folder.to_owned();
    move |source| AuditError { path, source }
}

/// The state of the audit's thread.
struct Writer {
    folder: PathBuf,
    node: AuditWriter,
    /// `None` until the log could be opened.
    log: Option<AuditLog>,
    counts: Arc<OpenCounts>,
    /// How many of the dropped lines were counted in a line.
    noted: u64,
    report: watch::Sender<ChainHead>,
}

impl Writer {
    /// Works until all handles to the audit are gone.
    fn run(mut self, orders: &Receiver<Order>) {
        if let Some(log) = &mut self.log {
            log.begin();
        }
        let mut report_at = Instant::now();
        loop {
            let next = if report_at <= Instant::now() {
                Some(Order::Report(None))
            } else {
                orders.try_recv().ok().or_else(|| {
                    self.flush();
                    wait(orders, report_at)
                })
            };
            match next {
                Some(Order::Write(open)) => self.write(&open),
                Some(Order::Report(reply)) => {
                    self.tell_last_line(reply);
                    report_at = Instant::now() + REPORT_INTERVAL;
                }
                None => return,
            }
        }
    }

    fn write(&mut self, open: &OpenAttempt) {
        if self.log.is_none() {
            self.log = AuditLog::open(&self.folder, &self.node).ok();
        }
        self.note_dropped();
        if !self.log.as_mut().is_some_and(|log| log.write(&line(open))) {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Writes how many lines were dropped since the last such line.
    fn note_dropped(&mut self) {
        let all = self.counts.dropped.load(Ordering::Relaxed);
        let count = all - self.noted;
        let Some(log) = self.log.as_mut().filter(|_| count > 0) else { return };
        if log.write(&encode(&DroppedLines { at: this_moment(), event: "dropped", count })) {
            self.noted = all;
        }
    }

    fn flush(&mut self) {
        self.note_dropped();
        if let Some(log) = &mut self.log {
            log.flush();
        }
    }

    fn tell_last_line(&mut self, reply: Option<oneshot::Sender<ChainHead>>) {
        self.note_dropped();
        let Some(last) = self.log.as_mut().and_then(AuditLog::sync) else { return };
        self.report.send_if_modified(|told| std::mem::replace(told, last) != last);
        if let Some(reply) = reply {
            let _left = reply.send(last);
        }
    }
}

/// Waits for the next order, or until the last line has to be reported. `None` if there will be no order.
fn wait(orders: &Receiver<Order>, report_at: Instant) -> Option<Order> {
    match orders.recv_timeout(report_at.saturating_duration_since(Instant::now())) {
        Ok(order) => {
            std::thread::sleep(BATCH_DELAY);
            Some(order)
        }
        Err(RecvTimeoutError::Timeout) => Some(Order::Report(None)),
        Err(RecvTimeoutError::Disconnected) => None,
    }
}

/// The id of the container, or the name of the unit, that a cgroup belongs to.
fn workload(cgroup: &Path) -> Option<String> {
    // The cgroup may be given as a directory or as a path in the hierarchy. Both end alike.
    let parts: Vec<&str> = cgroup.to_str()?.split('/').collect();
    let path = |from: usize| CgroupPath::new(&format!("/{}", parts.get(from..)?.join("/"))).ok();
    (1..parts.len()).find_map(|from| match identify(&path(from)?) {
        Ok(Some(
            Runtime::Docker { container }
            | Runtime::Podman { container, .. }
            | Runtime::Pod { container, .. },
        )) => Some(container),
        Ok(Some(Runtime::Unit { name })) => Some(name),
        _ => None,
    })
}

fn line(open: &OpenAttempt) -> String {
    let workload = workload(&open.cgroup);
    let process = open.process.as_deref();
    encode(&AuditLine {
        at: time::rfc3339(open.at),
        event: "open",
        task: open.task.as_str(),
        service: &open.service,
        secret: &open.secret,
        version: open.version,
        target: &open.target,
        uid: open.uid,
        pid: open.pid,
        process: process.map(|it| it.id.pid),
        parent: process.and_then(|it| it.ancestors.first()).map(|parent| parent.pid),
        program: process.map(|it| it.program.as_str()),
        workload: workload.as_deref(),
        pod: open.pod.as_deref(),
        outcome: if open.refused.is_none() { "allowed" } else { "refused" },
        reason: open.refused.as_deref(),
    })
}

fn encode(line: &impl Serialize) -> String {
    // The encoding cannot fail, because the fields are only strings and numbers.
    serde_json::to_string(line).unwrap_or_default()
}

#[cfg(test)]
mod tests;
