//! Processes that wait for the files of their task.
//!
//! When a machine boots before a manager answers, the node lets a task begin without its files. The
//! task's first access to its directory then waits here until the files are there. Which access that is,
//! and who waits, is decided in the crate `keyhole-view`.
//!
//! The kernel does not tell the node about signals (see [`handover`](crate::kernel::handover)), and a process
//! cannot end before it has its answer. So the node looks at the signals of the waiting threads itself.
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

use crate::kernel::processes::read_text;
use crate::kernel::shortage::ok_unless_shortage;
use crate::serve::answers::{attributes, errno};
use crate::serve::view_updater::{UpdaterGone, UpdaterHandle};

/// The time between two looks at the signals of the waiting threads.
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
    /// Sends the answer.
    pub reply: ReplyAttr,
}

impl HeldRequest {
    fn answer(self, view: &View) {
        // The managers may have refused the task, or it was removed.
        let attr = if view.shows(self.task) { view.attr(self.ino) } else { Err(Denial::NotYours) };
        match attr {
            Ok(attr) => self.reply.attr(&attr.ttl, &attributes(&attr)),
            Err(denied) => self.reply.error(errno(denied)),
        }
    }
}

/// All requests that wait for files.
#[derive(Debug, Default)]
pub struct WaitingRequests {
    held: Mutex<Vec<HeldRequest>>,
    news: Notify,
}

impl WaitingRequests {
    /// Answers the request when the files of its task are there.
    pub fn hold(&self, request: HeldRequest) {
        self.held.lock().push(request);
        self.news.notify_one();
    }

    /// The number of waiting requests.
    pub fn count(&self) -> usize {
        self.held.lock().len()
    }

    /// Answers the requests, each at its time. Returns when this worker ends. `why` says for the log why
    /// files are missing.
    pub async fn run(
        self: Arc<Self>,
        updater: UpdaterHandle,
        why: impl Fn() -> String,
    ) -> Result<(), UpdaterGone> {
        let mut changes = updater.changes();
        let mut told = BTreeSet::new();
        loop {
            if self.count() == 0 {
                self.news.notified().await;
            }
            let view = updater.published_view().view().clone();
            told.retain(|task| view.is_awaited(*task));
            self.answer(&view);
            for task in self.held.lock().iter().map(|request| request.task) {
                if told.insert(task) {
                    tracing::warn!(%task, why = why(), "processes wait for the files of their task");
                }
            }
            if let Ok(changed) = timeout(SIGNAL_CHECK_INTERVAL, changes.next()).await {
                changed?;
            }
        }
    }

    fn answer(&self, view: &View) {
        let is_due = |request: &mut HeldRequest| !view.is_awaited(request.task);
        let due: Vec<HeldRequest> = self.held.lock().extract_if(.., is_due).collect();
        due.into_iter().for_each(|request| request.answer(view));
        let interrupted: Vec<HeldRequest> =
            self.held.lock().extract_if(.., |request| is_interrupted(request.tid)).collect();
        interrupted.into_iter().for_each(|request| request.reply.error(Errno::EINTR));
    }

    /// Lets the kernel repeat all requests. Call this when this worker takes no requests any more, and
    /// only on kernels that do not repeat them by themselves.
    pub fn give_back(&self) {
        // After ESTALE, the kernel looks up the whole path once more.
        let all = std::mem::take(&mut *self.held.lock());
        all.into_iter().for_each(|request| request.reply.error(errno(Denial::Stale)));
    }
}

/// Whether a signal has to end or interrupt a waiting thread. If this process lacks descriptors, look
/// again later.
fn is_interrupted(tid: u32) -> bool {
    match ok_unless_shortage(read_text(tid, "status")) {
        Ok(Some(status)) => ends_the_wait(&status),
        // Without the file, the thread is dead.
        Ok(None) => true,
        Err(_shortage) => false,
    }
}

/// Whether one of the pending signals in `/proc/TID/status` ends the wait. These are SIGKILL, and those
/// that ask a program to end, unless it ignores or blocks them. If such a signal has no handler, the
/// kernel turns it into SIGKILL.
///
/// All other signals, also SIGSTOP and those of a debugger, do not: the application would get an EINTR
/// that it does not expect.
fn ends_the_wait(status: &str) -> bool {
    let signals = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        u64::from_str_radix(line.trim(), 16).unwrap_or_default()
    };
    let bit = |signal: i32| 1_u64 << (signal - 1);
    let asks = bit(libc::SIGTERM) | bit(libc::SIGINT) | bit(libc::SIGQUIT);
    let pending = signals("SigPnd:") | signals("ShdPnd:");
    let heard = asks & !signals("SigBlk:") & !signals("SigIgn:");
    pending & (bit(libc::SIGKILL) | heard) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signals_that_end_a_program_end_its_wait() {
        let status = |own: u64, shared: u64, blocked: u64, ignored: u64| {
            format!(
                "Name:\tapp\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\n"
            )
        };
        let term = 1 << 14;
        let kill = 1 << 8;
        let child = 1 << 16;
        assert!(ends_the_wait(&status(0, term, 0, 0)));
        assert!(ends_the_wait(&status(kill, 0, term, term)));
        for quiet in [
            status(0, 0, 0, 0),
            status(child, child, 0, 0),
            status(0, term, term, 0),
            status(0, term, 0, term),
        ] {
            assert!(!ends_the_wait(&quiet), "{quiet}");
        }
    }
}
