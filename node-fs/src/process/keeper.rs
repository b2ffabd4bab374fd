//! The keeper: the first process of a node in Kubernetes. It does what systemd does elsewhere.
//!
//! It keeps a copy of the supervisor's descriptors, and restarts the supervisor after a crash.
//! During a rollout, the next pod starts while this one runs, and its keeper asks for the
//! descriptors. The previous keeper then stands by with its copies, and takes over again if the new
//! pod exits first. A keeper whose pod is evicted or deleted waits for the next one, too
//! (docs/decisions.md#kubernetes).
//!
//! Invariant: as long as one keeper lives, the FUSE connection does, and readers only wait.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use keyhole_wire::private_socket::{ListenerError, listen};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags, Signal};

use super::fd_passing::{OwnedFds, receive, send};
use super::inheritance::{InheritGuard, NamedFds};
use super::supervisor::upgrade::{KEEPER, StartCommand};
use super::supervisor::{HAND_OVER, RestartThrottle};
use super::worker_lock::wait_until_unlocked;
use crate::kernel::{pods, sys};

/// What one keeper asks of another: to hand over, or to be waited for.
const TAKE_OVER: u8 = b'T';
const STAND_BY: u8 = b'S';
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a keeper serves running pods after its signal. The chart's grace period is a little longer.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(110);
/// How often it checks meanwhile whether they still run.
const POD_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a keeper has started this process.
pub fn has_keeper() -> bool {
    std::env::var_os(KEEPER_VARIABLE).is_some()
}

/// Unlike `LISTEN_PID`, this stays the same when the supervisor executes another program.
const KEEPER_VARIABLE: &str = "SUPERVISOR_HAS_KEEPER";

/// Runs this program again as the supervisor, until SIGTERM or SIGINT. Keepers connect to each
/// other at `socket`, and a worker holds `lock`. Returns false if the supervisor has failed and
/// printed the reason.
pub fn run(socket: &Path, lock: &Path, mount_point: &Path) -> io::Result<bool> {
    // The supervisor inherits the mask, so no signal can kill it before it is ready.
    let signals = sys::signal_fd(&[libc::SIGTERM, libc::SIGINT, HAND_OVER.as_raw()])?;
    let start = StartCommand::current()?;
    let mut keeper = Keeper { signals, start, kept: Vec::new(), standing_by: Vec::new() };
    let mut request = TAKE_OVER;
    loop {
        let other = match listen(socket) {
            Ok(listener) => match keeper.supervise(listener, lock, mount_point)? {
                SupervisionOutcome::HandedOver(successor) => {
                    request = STAND_BY;
                    successor
                }
                SupervisionOutcome::Stopped { is_clean } => return Ok(is_clean),
            },
            Err(ListenerError::InUse { .. }) => match send_request(socket, request) {
                Ok(other) => other,
                // The other keeper has just exited.
                Err(_) => continue,
            },
            Err(error) => return Err(io::Error::other(error)),
        };
        // The other keeper sends the descriptors, or closes the connection when it exits.
        if let [true, _] = readable([keeper.signals.as_fd(), other.as_fd()], None)? {
            return Ok(true);
        }
        if let Ok(Some(received)) = receive(&other) {
            tracing::info!("continuing with the mount of the previous pod");
            keeper.kept = received;
            keeper.standing_by.push(other);
        }
    }
}

fn send_request(socket: &Path, request: u8) -> io::Result<UnixStream> {
    let mut other = UnixStream::connect(socket)?;
    other.write_all(&[request])?;
    Ok(other)
}

struct Keeper {
    signals: OwnedFd,
    start: StartCommand,
    kept: OwnedFds,
    /// The keepers that take over if this one exits.
    standing_by: Vec<UnixStream>,
}

enum SupervisionOutcome {
    HandedOver(UnixStream),
    Stopped { is_clean: bool },
}

struct RunningSupervisor {
    child: Child,
    pidfd: OwnedFd,
    /// Carries the supervisor's descriptors whenever they change.
    channel: UnixStream,
}

impl Keeper {
    fn supervise(
        &mut self,
        listener: UnixListener,
        lock: &Path,
        mount_point: &Path,
    ) -> io::Result<SupervisionOutcome> {
        let mut throttle = RestartThrottle::default();
        let mut supervisor = self.start_supervisor(lock)?;
        let mut signalled_at: Option<Instant> = None;
        loop {
            let [channel, connections, exit] =
                [supervisor.channel.as_fd(), listener.as_fd(), supervisor.pidfd.as_fd()];
            // The signal stays pending, so that `run` ends after a handover.
            let [is_signalled, ..] =
                readable([self.signals.as_fd(), channel, connections, exit], None)?;
            let [has_fds, has_connection, has_exited] =
                readable([channel, connections, exit], Some(POD_CHECK_INTERVAL))?;

            if is_signalled && !has_connection {
                let waited = signalled_at.map(|at| at.elapsed()).unwrap_or_default();
                if let Some(signal) = self.stop_signal(mount_point, waited) {
                    let is_clean = self.stop(supervisor, signal)?;
                    return Ok(SupervisionOutcome::Stopped { is_clean });
                }
                if signalled_at.is_none() {
                    tracing::info!("running pods need their files; waiting for a successor");
                    signalled_at = Some(Instant::now());
                }
            }

            let is_closed = has_fds && !self.receive_fds(&supervisor.channel);
            if has_exited || is_closed {
                let status = supervisor.child.wait()?;
                // It has printed why it cannot run. Kubernetes shows that, and retries later.
                if status.code().is_some_and(|code| code <= 1) {
                    return Ok(SupervisionOutcome::Stopped { is_clean: status.success() });
                }
                tracing::warn!(%status, "the supervisor died; starting another");
                std::thread::sleep(throttle.after_death(Instant::now()));
                supervisor = self.start_supervisor(lock)?;
            } else if has_connection {
                match accept(&listener) {
                    Ok((TAKE_OVER, successor)) => {
                        tracing::info!("handing the mount over to the next pod");
                        self.stop(supervisor, HAND_OVER)?;
                        drop(listener);
                        // If the successor has exited meanwhile, this keeper notices and takes over
                        // again.
                        let _exited = send(&successor, &self.named_fds());
                        return Ok(SupervisionOutcome::HandedOver(successor));
                    }
                    Ok((_, other)) => self.standing_by.push(other),
                    // Somebody only probed whether a keeper is listening.
                    Err(_) => {}
                }
            }
        }
    }

    /// How to stop the supervisor, or `None` to wait for a successor.
    fn stop_signal(&self, mount_point: &Path, waited: Duration) -> Option<Signal> {
        let is_waiting = |other: &UnixStream| {
            matches!(readable([other.as_fd()], Some(Duration::ZERO)), Ok([false]))
        };
        if self.standing_by.iter().any(is_waiting) {
            Some(HAND_OVER)
        } else if matches!(pods::any_uses(mount_point), Ok(false)) {
            Some(Signal::TERM)
        } else if waited >= SUCCESSOR_TIMEOUT {
            tracing::warn!(
                "no successor has started, so running pods have no files until one does"
            );
            Some(Signal::TERM)
        } else {
            None
        }
    }

    fn named_fds(&self) -> NamedFds<'_> {
        self.kept.iter().map(|(name, fd)| (name.clone(), fd.as_fd())).collect()
    }

    fn start_supervisor(&self, lock: &Path) -> io::Result<RunningSupervisor> {
        wait_until_unlocked(lock);
        let (channel, theirs) = UnixStream::pair()?;
        let mut fds = self.named_fds();
        fds.push((KEEPER.to_owned(), theirs.as_fd()));
        let _inheritable = InheritGuard::set(fds.clone())?;
        let child = self.start.command(&fds, KEEPER).env(KEEPER_VARIABLE, "1").spawn()?;
        let pidfd = rustix::process::pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        Ok(RunningSupervisor { child, pidfd, channel })
    }

    /// Returns false if the supervisor has closed the channel, which it does only on exit.
    fn receive_fds(&mut self, channel: &UnixStream) -> bool {
        let Ok(Some(fds)) = receive(channel) else { return false };
        self.kept = fds;
        true
    }

    fn stop(&mut self, mut supervisor: RunningSupervisor, signal: Signal) -> io::Result<bool> {
        // It may have exited already.
        let _exited = rustix::process::pidfd_send_signal(&supervisor.pidfd, signal);
        let status = supervisor.child.wait()?;
        supervisor.channel.set_nonblocking(true)?;
        while self.receive_fds(&supervisor.channel) {}
        Ok(status.success())
    }
}

fn accept(listener: &UnixListener) -> io::Result<(u8, UnixStream)> {
    let (mut other, _) = listener.accept()?;
    other.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut request = [0];
    other.read_exact(&mut request)?;
    Ok((request[0], other))
}

/// Waits until one of the descriptors can be read, or is closed, and says which.
fn readable<const N: usize>(
    fds: [BorrowedFd<'_>; N],
    timeout: Option<Duration>,
) -> io::Result<[bool; N]> {
    let mut polled = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    let timeout = timeout.and_then(|time| Timespec::try_from(time).ok());
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, timeout.as_ref()))?;
    Ok(polled.map(|fd| !fd.revents().is_empty()))
}
