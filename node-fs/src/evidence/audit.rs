//! The node's audit log: one JSON line for each open of a secret's file, in `audit/opens.jsonl`
//! (mode 0600) in the data directory.
//!
//! Each open goes through a bounded queue to a writer thread, which batches a few milliseconds of
//! lines. Invariant: a process that opens a file never waits for the audit log. If lines have to be
//! dropped, a later line records how many. A secret's value is never written.
//!
//! The lines form a hash chain. The node reports the chain's head to a manager at startup, every
//! hour and at shutdown, so that nobody can rewrite the file unnoticed.

mod daily_reads;
mod log;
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

pub use daily_reads::{DailyReads, UnreportedReads};
use log::AuditLog;
pub use log::files;

use crate::serve::caller::Process;

const QUEUE_CAPACITY: usize = 8192;

/// How long the writer waits after the first record, to batch more lines. Waking it for each open
/// would cost a third of the open's time. If the worker is killed, the pending batch is lost.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// How often the chain's head is reported to a manager. Lines after the last report can be
/// rewritten by anybody with access to the file.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// The audit log cannot be written in this data directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot write the audit log in {}: {source}; check the data directory and its disk",
    .path.display()
)]
pub struct AuditError {
    path: PathBuf,
    source: io::Error,
}

/// The node that the audit log belongs to.
#[derive(Debug, Clone)]
pub struct AuditedNode {
    pub cluster: String,
    pub id: String,
}

/// A message to the writer thread.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every message is an open")]
enum Command {
    Write(OpenAttempt),
    /// Replies whether the line is on the disk.
    WriteNow(String, oneshot::Sender<bool>),
    /// Publishes the chain's head for a manager, and replies with it.
    Report(Option<oneshot::Sender<ChainHead>>),
}

/// An attempt to open a secret's file, allowed or refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenAttempt {
    pub at: Timestamp,
    /// The task that owns the file.
    pub task: TaskId,
    /// The task's service: the name or id that was given when the task was registered.
    pub service: String,
    pub secret: String,
    /// Distinguishes the secret from an earlier one with the same name.
    pub secret_id: keyhole_domain::SecretId,
    pub version: u64,
    /// The file's path below the mount point.
    pub target: String,
    /// The user id of the thread that opened the file.
    pub uid: u32,
    /// The user who has started the task with `keyhole run`.
    pub login_uid: Option<u32>,
    /// The id of the thread that opened the file.
    pub pid: u32,
    /// The process of this thread. `None` if it is unknown.
    pub process: Option<Arc<Process>>,
    /// The cgroup of the task, or of the container that has the task's volume.
    pub cgroup: PathBuf,
    /// `NAMESPACE/NAME`, if the task is a pod.
    pub pod: Option<String>,
    /// Why the open was refused. `None` if the open was allowed.
    pub refused: Option<String>,
}

/// Root has asked to open a task's windows.
#[derive(Debug, Serialize)]
pub struct WindowRequest {
    pub task: String,
    pub service: String,
    pub pid: u32,
    /// The user who has logged in, and then used `sudo`.
    pub login_uid: Option<u32>,
}

#[derive(Serialize)]
struct WindowLine {
    at: String,
    event: &'static str,
    #[serde(flatten)]
    request: WindowRequest,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    login_uid: Option<u32>,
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

/// The first line of each file, and of each worker. The managers' audit logs have a similar line.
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

/// Records that the preceding bytes are a truncated line.
#[derive(Serialize)]
struct UnchainedLine {
    at: String,
    event: &'static str,
    bytes: usize,
    sha256: String,
}

/// Records that the lines up to this number are about to be removed with the oldest file.
#[derive(Serialize)]
struct RemovedLines {
    at: String,
    event: &'static str,
    line: u64,
}

impl<'a> FileStart<'a> {
    fn new(node: &'a AuditedNode, before: &ChainHead) -> Self {
        Self {
            at: now_rfc3339(),
            event: "file",
            format: 1,
            cluster: &node.cluster,
            node: &node.id,
            follows: hex(&before.hash),
        }
    }
}

impl UnchainedLine {
    fn new(bytes: usize, sha256: String) -> Self {
        Self { at: now_rfc3339(), event: "unchained", bytes, sha256 }
    }
}

impl RemovedLines {
    fn new(line: u64) -> Self {
        Self { at: now_rfc3339(), event: "removed", line }
    }
}

fn now_rfc3339() -> String {
    time::rfc3339(crate::kernel::clock::now())
}

/// A handle to the audit log. Clones share one queue.
#[derive(Debug, Clone)]
pub struct Audit {
    queue: SyncSender<Command>,
    counts: Arc<OpenCounts>,
    head: watch::Receiver<ChainHead>,
    reads: Arc<DailyReads>,
}

/// What this worker has counted since it started.
#[derive(Debug, Default)]
pub struct OpenCounts {
    /// Opens that were allowed.
    pub allowed: AtomicU64,
    /// Opens that were refused.
    pub refused: AtomicU64,
    /// Opens without a line in the audit log.
    pub dropped: AtomicU64,
}

impl Audit {
    /// Opens the log in the data directory, and starts the thread that writes the log.
    pub fn start(data_dir: &Path, node: AuditedNode) -> Result<Self, AuditError> {
        let dir = data_dir.join("audit");
        let log = AuditLog::open(&dir, &node).map_err(io_error(&dir))?;
        Self::write_to(dir, node, Some(log))
    }

    /// Like [`Audit::start`], but starts even if the log cannot be opened. Processes may already be
    /// waiting for this worker, so the worker must not fail here. Until the log can be opened,
    /// lines are dropped and counted.
    pub fn resume(data_dir: &Path, node: AuditedNode) -> Result<Self, AuditError> {
        Self::start(data_dir, node.clone()).or_else(|error| {
            tracing::error!(
                %error,
                "cannot start the audit log; reads of secrets are not recorded"
            );
            Self::write_to(data_dir.join("audit"), node, None)
        })
    }

    fn write_to(
        dir: PathBuf,
        node: AuditedNode,
        log: Option<AuditLog>,
    ) -> Result<Self, AuditError> {
        let (queue, commands) = sync_channel(QUEUE_CAPACITY);
        let (report, head) = watch::channel(ChainHead::default());
        let counts = Arc::new(OpenCounts::default());
        let reads = Arc::new(DailyReads::open(dir.parent().unwrap_or(&dir)));
        let io_error = io_error(&dir);
        let writer = Writer { dir, node, log, counts: counts.clone(), logged_drops: 0, report };
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(&commands))
            .map_err(io_error)?;
        Ok(Self { queue, counts, head, reads })
    }

    /// The head to report to a manager. It is updated at startup, every hour, and by
    /// [`Self::report`].
    pub fn head(&self) -> watch::Receiver<ChainHead> {
        self.head.clone()
    }

    /// Updates [`Self::head`] and returns its new value. `None` if the disk or the queue is
    /// full.
    pub async fn report(&self) -> Option<ChainHead> {
        let (reply, last) = oneshot::channel();
        self.queue.try_send(Command::Report(Some(reply))).ok()?;
        last.await.ok()
    }

    /// Returns whether the log has the line.
    pub async fn record_window_request(&self, request: WindowRequest) -> bool {
        let line = encode(&WindowLine { at: now_rfc3339(), event: "open-window", request });
        let (reply, is_written) = oneshot::channel();
        self.queue.try_send(Command::WriteNow(line, reply)).is_ok() && is_written.await == Ok(true)
    }

    /// The reads to report to a manager.
    pub fn reads(&self) -> Arc<DailyReads> {
        self.reads.clone()
    }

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
        self.reads.record(&open);
        if let Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) =
            self.queue.try_send(Command::Write(open))
        {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn io_error(dir: &Path) -> impl FnOnce(io::Error) -> AuditError + use<> {
    let path = dir.to_owned();
    move |source| AuditError { path, source }
}

struct Writer {
    dir: PathBuf,
    node: AuditedNode,
    /// `None` until the log could be opened.
    log: Option<AuditLog>,
    counts: Arc<OpenCounts>,
    /// How many dropped lines the log already accounts for.
    logged_drops: u64,
    report: watch::Sender<ChainHead>,
}

impl Writer {
    /// Runs until all [`Audit`] handles are dropped.
    fn run(mut self, commands: &Receiver<Command>) {
        if let Some(log) = &mut self.log {
            log.begin();
        }
        let mut report_at = Instant::now();
        loop {
            let next = if report_at <= Instant::now() {
                Some(Command::Report(None))
            } else {
                commands.try_recv().ok().or_else(|| {
                    self.flush();
                    next_command(commands, report_at)
                })
            };
            match next {
                Some(Command::Write(open)) => {
                    self.write(&encode_open(&open));
                }
                Some(Command::WriteNow(line, reply)) => {
                    let is_written =
                        self.write(&line) && self.log.as_mut().and_then(AuditLog::sync).is_some();
                    let _receiver_gone = reply.send(is_written);
                }
                Some(Command::Report(reply)) => {
                    self.publish_head(reply);
                    report_at = Instant::now() + REPORT_INTERVAL;
                }
                None => return,
            }
        }
    }

    fn write(&mut self, line: &str) -> bool {
        if self.log.is_none() {
            self.log = AuditLog::open(&self.dir, &self.node).ok();
        }
        self.log_drops();
        let is_written = self.log.as_mut().is_some_and(|log| log.write(line));
        if !is_written {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
        is_written
    }

    /// Writes how many lines were dropped since the last such line.
    fn log_drops(&mut self) {
        let total_drops = self.counts.dropped.load(Ordering::Relaxed);
        let count = total_drops - self.logged_drops;
        if count == 0 {
            return;
        }
        let Some(log) = &mut self.log else { return };
        let line = encode(&DroppedLines { at: now_rfc3339(), event: "dropped", count });
        let is_written = log.write(&line);
        if is_written {
            self.logged_drops = total_drops;
        }
    }

    fn flush(&mut self) {
        self.log_drops();
        if let Some(log) = &mut self.log {
            log.flush();
        }
    }

    fn publish_head(&mut self, reply: Option<oneshot::Sender<ChainHead>>) {
        self.log_drops();
        let Some(last) = self.log.as_mut().and_then(AuditLog::sync) else { return };
        self.report.send_if_modified(|published| std::mem::replace(published, last) != last);
        if let Some(reply) = reply {
            let _receiver_gone = reply.send(last);
        }
    }
}

/// Waits for the next command, or until a report is due. `None` if all senders are gone.
fn next_command(commands: &Receiver<Command>, report_at: Instant) -> Option<Command> {
    match commands.recv_timeout(report_at.saturating_duration_since(Instant::now())) {
        Ok(command) => {
            std::thread::sleep(BATCH_DELAY);
            Some(command)
        }
        Err(RecvTimeoutError::Timeout) => Some(Command::Report(None)),
        Err(RecvTimeoutError::Disconnected) => None,
    }
}

/// The id of the container, or the name of the unit, that a cgroup belongs to.
fn workload(cgroup: &Path) -> Option<String> {
    // The cgroup may be a directory or a path in the hierarchy; both have the same suffix.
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

fn encode_open(open: &OpenAttempt) -> String {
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
        login_uid: open.login_uid,
        pid: open.pid,
        process: process.map(|process| process.id.pid),
        parent: process.and_then(|process| process.ancestors.first()).map(|parent| parent.pid),
        program: process.map(|process| process.program.as_str()),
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
