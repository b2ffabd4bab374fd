//! A worker process as the supervisor sees it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags, Signal};

use super::watchdog::{StuckReason, Watchdog};
use crate::process::report::{Report, ReportReader};

/// A running worker.
#[derive(Debug)]
pub(super) struct Worker {
    child: Child,
    pidfd: OwnedFd,
    reports: ReportReader,
    watchdog: Watchdog,
    killed: Option<Instant>,
}

impl Worker {
    /// Starts a worker. The worker inherits every descriptor that is inheritable at this moment.
    pub(super) fn start(mut command: Command, reports: ReportReader) -> io::Result<Self> {
        let mut child = command
            .stdin(Stdio::null())
            // Ctrl-C on a terminal must reach only the supervisor, which detaches the mount before
            // it stops the worker.
            .process_group(0)
            .spawn()?;
        let pidfd = rustix::process::pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
        let pidfd = pidfd.inspect_err(|_| {
            let _dead = child.kill();
            let _status = child.wait();
        })?;
        let watchdog = Watchdog::new(Instant::now());
        Ok(Self { child, pidfd, reports, watchdog, killed: None })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The descriptors that become readable during shutdown or sends a report.
    pub(super) fn sources(&self) -> [BorrowedFd<'_>; 2] {
        [self.pidfd.as_fd(), self.reports.as_fd()]
    }

    pub(super) fn read_reports(&mut self) -> Vec<Report> {
        let reports = self.reports.read();
        for report in &reports {
            if let Report::Alive(reading) = report {
                self.watchdog.on_heartbeat(*reading, Instant::now());
            }
        }
        reports
    }

    pub(super) fn check(&mut self, waiting: u64) -> Option<StuckReason> {
        self.watchdog.check(waiting, Instant::now())
    }

    /// The exit status, if the worker has exited.
    pub(super) fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Kills the worker. Returns how long ago it was killed before, if it was.
    ///
    /// A killed worker cannot exit while one of its threads waits in the kernel for an answer that
    /// this worker should have given. Only [`FuseConnection::abort`](super::FuseConnection::abort)
    /// helps then.
    pub(super) fn kill(&mut self) -> Option<Duration> {
        // This fails only if the worker is already dead.
        let _dead = self.child.kill();
        let before = self.killed.map(|at| at.elapsed());
        self.killed.get_or_insert_with(Instant::now);
        before
    }

    /// Asks the worker to exit: with SIGTERM if another worker follows, with SIGINT if the node is
    /// stopping. Returns whether it exited within `limit`.
    pub(super) fn stop_within(&mut self, limit: Duration, signal: Signal) -> bool {
        let _dead = rustix::process::pidfd_send_signal(&self.pidfd, signal);
        self.exits_within(limit)
    }

    /// Kills the worker. Returns whether it exited within `limit`.
    pub(super) fn kill_within(&mut self, limit: Duration) -> bool {
        tracing::warn!(pid = self.pid(), "the worker did not exit in time: killing it");
        self.kill();
        self.exits_within(limit)
    }

    fn exits_within(&self, limit: Duration) -> bool {
        let timeout = Timespec {
            tv_sec: limit.as_secs().cast_signed(),
            tv_nsec: limit.subsec_nanos().into(),
        };
        let mut fds = [PollFd::new(&self.pidfd, PollFlags::IN)];
        matches!(rustix::event::poll(&mut fds, Some(&timeout)), Ok(1))
    }

    /// Waits until the worker has exited.
    pub(super) fn wait(mut self) {
        if let Err(error) = self.child.wait() {
            tracing::warn!(%error, "cannot wait for the worker");
        }
    }
}
