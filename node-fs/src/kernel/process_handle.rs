//! A pidfd-based handle to a process that is not a child of the node.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use keyhole_domain::Timestamp;
use keyhole_view::readers::ProcessId;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::net::unix::pipe::Receiver;

use super::clock::now;
use super::processes::{ProcessStat, TICKS_PER_SECOND, tick};
use super::sys::pidfd_exit_status;

/// The precision of [`started_at`].
pub const TICK_NANOS: u64 = 1_000_000_000 / TICKS_PER_SECOND;

/// A process that can be signalled and waited for.
#[derive(Debug)]
pub struct ProcessHandle {
    /// Always refers to this process, even if its pid is reused.
    pub pidfd: OwnedFd,
    pub id: ProcessId,
    /// The name of its program.
    pub program: String,
}

impl ProcessHandle {
    /// `None` if the process is gone.
    pub fn open(id: ProcessId) -> Option<Self> {
        let pidfd =
            pidfd_open(Pid::from_raw(id.pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let stat = ProcessStat::read(id.pid).ok().filter(|stat| stat.start == id.start)?;
        Some(Self { pidfd, id, program: stat.program })
    }

    /// Works even if the process has exited.
    pub fn try_clone(&self) -> std::io::Result<Self> {
        Ok(Self { pidfd: self.pidfd.try_clone()?, id: self.id, program: self.program.clone() })
    }

    /// Waits until the process has exited.
    pub async fn exited(&self) -> std::io::Result<()> {
        // A pidfd is not a pipe, but it becomes readable like one when its process exits.
        Receiver::from_owned_fd_unchecked(self.pidfd.try_clone()?)?.readable().await
    }

    /// Blocks until the process has exited, for this time at most.
    pub fn exits_within(&self, limit: Duration) -> bool {
        let began = Instant::now();
        loop {
            let remaining = Timespec::try_from(limit.saturating_sub(began.elapsed())).ok();
            match poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], remaining.as_ref()) {
                Err(rustix::io::Errno::INTR) => continue,
                ready => return ready == Ok(1),
            }
        }
    }

    /// The status as from wait(2). Older kernels report it only until the parent has reaped the
    /// process.
    pub fn exit_status(&self) -> Option<i32> {
        let dead = ProcessStat::read(self.id.pid)
            .ok()
            .filter(|stat| stat.is_dead && stat.start == self.id.start);
        dead.and_then(|stat| stat.exit_status).or_else(|| pidfd_exit_status(&self.pidfd))
    }
}

/// When a process started, by the wall clock.
pub fn started_at(process: ProcessId) -> Timestamp {
    let age = tick().saturating_sub(process.start).saturating_mul(TICK_NANOS);
    Timestamp(now().0.saturating_sub(age))
}
