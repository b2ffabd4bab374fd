//! A command that runs as a child of this process: its signals and its exit code.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};

use crate::failure::Failure;

/// Why a child should stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopRequest {
    /// Ctrl-C or Ctrl-\ was typed.
    Interrupt(Signal),
    /// SIGTERM was sent, or the terminal was closed.
    Terminate(Signal),
    /// The child did not exit in time, and has to be killed.
    Kill,
}

impl StopRequest {
    /// The exit code of a process that this signal killed, as a shell reports it.
    pub fn exit_code(self) -> u8 {
        let signal = match self {
            Self::Interrupt(signal) | Self::Terminate(signal) => signal,
            Self::Kill => Signal::KILL,
        };
        u8::try_from(128 + signal.as_raw()).unwrap_or(u8::MAX)
    }
}

/// Handlers for the signals that would otherwise terminate this process at once.
pub struct HandledSignals {
    interrupt: unix::Signal,
    quit: unix::Signal,
    terminate: unix::Signal,
    hangup: unix::Signal,
}

impl HandledSignals {
    pub fn install() -> Result<Self, Failure> {
        let listen = |kind| {
            unix::signal(kind)
                .map_err(|error| Failure::new(format!("cannot install signal handlers: {error}")))
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            quit: listen(SignalKind::quit())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    pub async fn next(&mut self) -> StopRequest {
        tokio::select! {
            _ = self.interrupt.recv() => StopRequest::Interrupt(Signal::INT),
            _ = self.quit.recv() => StopRequest::Interrupt(Signal::QUIT),
            _ = self.terminate.recv() => StopRequest::Terminate(Signal::TERM),
            _ = self.hangup.recv() => StopRequest::Terminate(Signal::HUP),
        }
    }
}

/// Whether this is one of the signals in [`HandledSignals`]. A terminal or a supervisor may send these
/// signals to a whole process group.
pub fn is_group_signal(signal: i32) -> bool {
    [Signal::INT, Signal::QUIT, Signal::TERM, Signal::HUP].map(Signal::as_raw).contains(&signal)
}

/// The exit code as shells report it: 128 plus the signal's number if a signal killed the process.
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Sends a signal to a child. Does nothing if the child was already waited for.
pub fn signal(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // An error means that the process is already dead.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_shells() {
        assert_eq!(StopRequest::Interrupt(Signal::INT).exit_code(), 130);
        assert_eq!(StopRequest::Terminate(Signal::TERM).exit_code(), 143);
        assert_eq!(StopRequest::Kill.exit_code(), 137);
    }
}
