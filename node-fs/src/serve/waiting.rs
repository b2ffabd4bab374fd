//! Processes that wait for the files of their task.
//!
//! When a machine boots before a manager answers, the node lets a task begin without its files. The
//! task's first access to its directory then waits here until the files are there. Which access
//! that is, and who waits, is decided in the crate `keyhole-view`.
//!
//! The kernel does not report signals to the node (see [`handover`](crate::kernel::handover)), and
//! a process cannot exit before it has its reply. So the node polls the signals of the waiting
//! threads.
//!
//! Invariant: a waiting request occupies no thread of this worker.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, ReplyAttr};
use keyhole_domain::TaskId;
use keyhole_view::{Denial, Ino, View};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::kernel::exhaustion::ok_unless_exhausted;
use crate::kernel::processes::read_text;
use crate::serve::convert::{attributes, errno};
use crate::serve::held_opens::HeldOpens;
use crate::serve::view_updater::{UpdaterGone, UpdaterHandle};

const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A request for the attributes of a directory, which is not answered yet.
#[derive(Debug)]
pub struct HeldRequest {
    /// The task whose files the thread waits for.
    pub task: TaskId,
    /// The directory.
    pub ino: Ino,
    /// The thread that waits.
    pub tid: u32,
    pub reply: ReplyAttr,
}

impl HeldRequest {
    fn answer(self, view: &View) {
        // The managers may have refused the task, or it was removed.
        let attr = if view.shows(self.task) { view.attr(self.ino) } else { Err(Denial::WrongTask) };
        match attr {
            Ok(attr) => self.reply.attr(&attr.ttl, &attributes(&attr)),
            Err(denied) => self.reply.error(errno(denied)),
        }
    }
}

/// All requests that wait for files, or for systemd.
#[derive(Debug, Default)]
pub struct WaitingRequests {
    pub opens: Arc<HeldOpens>,
    held: Mutex<Vec<HeldRequest>>,
    added: Notify,
}

impl WaitingRequests {
    /// Answers the request when the files of its task are there.
    pub fn hold(&self, request: HeldRequest) {
        self.held.lock().push(request);
        self.added.notify_one();
    }

    /// The number of waiting requests.
    pub fn count(&self) -> usize {
        self.held.lock().len() + self.opens.count()
    }

    /// Answers each request once its files have arrived. Returns at shutdown. `pending_reason`
    /// explains for the log why files are missing.
    pub async fn run(
        self: Arc<Self>,
        updater: UpdaterHandle,
        pending_reason: impl Fn() -> String,
    ) -> Result<(), UpdaterGone> {
        let mut changes = updater.changes();
        let mut logged = BTreeSet::new();
        loop {
            if self.held.lock().is_empty() {
                self.added.notified().await;
            }
            let view = updater.published_view().view().clone();
            logged.retain(|task| view.is_awaited(*task));
            self.answer(&view);
            for task in self.held.lock().iter().map(|request| request.task) {
                if logged.insert(task) {
                    tracing::warn!(
                        %task, why = pending_reason(),
                        "processes are waiting for their task's secrets"
                    );
                }
            }
            if let Ok(changed) = timeout(SIGNAL_CHECK_INTERVAL, changes.next()).await {
                changed?;
            }
        }
    }

    fn answer(&self, view: &View) {
        let due: Vec<HeldRequest> =
            self.held.lock().extract_if(.., |request| !view.is_awaited(request.task)).collect();
        for request in due {
            request.answer(view);
        }
        let interrupted: Vec<HeldRequest> =
            self.held.lock().extract_if(.., |request| is_interrupted(request.tid)).collect();
        for request in interrupted {
            request.reply.error(Errno::EINTR);
        }
    }

    /// Makes the kernel retry all requests. Call this once the worker has stopped reading requests,
    /// and only on kernels that do not resend them.
    pub fn requeue_in_kernel(&self) {
        self.opens.requeue_in_kernel();
        // After ESTALE, the kernel looks up the whole path once more.
        let requests = std::mem::take(&mut *self.held.lock());
        for request in requests {
            request.reply.error(errno(Denial::Stale));
        }
    }
}

/// Whether a signal has to interrupt a waiting thread. If this process is out of descriptors, a
/// later check decides.
fn is_interrupted(tid: u32) -> bool {
    match ok_unless_exhausted(read_text(tid, "status")) {
        Ok(Some(status)) => has_termination_signal(&status),
        // Without the file, the thread is dead.
        Ok(None) => true,
        Err(_exhausted) => false,
    }
}

/// Whether a pending signal in `/proc/TID/status` interrupts the wait: SIGKILL, or a termination
/// signal that is neither ignored nor blocked. If such a signal has no handler, the kernel turns it
/// into SIGKILL.
///
/// Other signals, including SIGSTOP and a debugger's, do not: the application would get an
/// unexpected EINTR.
fn has_termination_signal(status: &str) -> bool {
    let signals = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        u64::from_str_radix(line.trim(), 16).unwrap_or_default()
    };
    let bit = |signal: i32| 1_u64 << (signal - 1);
    let termination = bit(libc::SIGTERM) | bit(libc::SIGINT) | bit(libc::SIGQUIT);
    let pending = signals("SigPnd:") | signals("ShdPnd:");
    let deliverable = termination & !signals("SigBlk:") & !signals("SigIgn:");
    pending & (bit(libc::SIGKILL) | deliverable) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_termination_signals_interrupt_a_wait() {
        let status = |own: u64, shared: u64, blocked: u64, ignored: u64| {
            format!(
                "Name:\tapp\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\n"
            )
        };
        let term = 1 << 14;
        let kill = 1 << 8;
        let child = 1 << 16;
        assert!(has_termination_signal(&status(0, term, 0, 0)));
        assert!(has_termination_signal(&status(kill, 0, term, term)));
        for quiet in [
            status(0, 0, 0, 0),
            status(child, child, 0, 0),
            status(0, term, term, 0),
            status(0, term, 0, term),
        ] {
            assert!(!has_termination_signal(&quiet), "{quiet}");
        }
    }
}
