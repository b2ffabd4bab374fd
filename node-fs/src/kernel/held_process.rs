//! Waits for a process that is no child of the node.

use std::os::fd::OwnedFd;

use keyhole_domain::Timestamp;
use keyhole_view::readers::ProcessId;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::clock::now;
use super::processes::{ProcessStat, TICKS_PER_SECOND, tick};
use super::sys::pidfd_exit_status;

/// The precision of [`started_at`].
pub const TICK_NANOS: u64 = 1_000_000_000 / TICKS_PER_SECOND;

/// A process that can be waited for, although it is no child of the node.
#[derive(Debug)]
pub struct HeldProcess {
    /// Stands for this process for ever, also if another process gets its number.
    pub pidfd: OwnedFd,
    /// Names the process.
    pub id: ProcessId,
    /// The name of its program.
    pub program: String,
}

impl HeldProcess {
    /// `None` if the process is gone.
    pub fn hold(id: ProcessId) -> Option<Self> {
        let pidfd =
            pidfd_open(Pid::from_raw(id.pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let stat = ProcessStat::read(id.pid).ok().filter(|stat| stat.start == id.start)?;
        Some(Self { pidfd, id, program: stat.program })
    }

    /// How the process has ended, as from wait(2). Older kernels tell this only until its parent has
    /// waited for it.
    pub fn exit_status(&self) -> Option<i32> {
        let dead = ProcessStat::read(self.id.pid)
            .ok()
            .filter(|it| it.is_dead && it.start == self.id.start);
        dead.and_then(|stat| stat.exit_status).or_else(|| pidfd_exit_status(&self.pidfd))
    }
}

/// When a process started, by the wall clock.
pub fn started_at(process: ProcessId) -> Timestamp {
    let age = tick().saturating_sub(process.start).saturating_mul(TICK_NANOS);
    Timestamp(now().0.saturating_sub(age))
}
