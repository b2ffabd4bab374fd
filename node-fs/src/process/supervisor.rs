//! The supervisor: holds what has to outlive a worker, and makes sure that a worker is always
//! running.
//!
//! The supervisor holds the FUSE connection, the mount and the sockets. It also holds the sealed
//! state, the sealed values, and the key for both. The supervisor never maps this key into its own
//! memory. It has one thread with one loop. Invariant: the supervisor reads no secret and looks up
//! no path under the mount. Such a lookup would wait for a worker, which only the supervisor can
//! start. Not even SIGKILL terminates a process that waits for its own mount.
//!
//! Not even SIGKILL terminates a worker that waits in the kernel for an answer of its own. Then the
//! supervisor aborts the FUSE connection, and mounts again.

mod connection;
mod inherited_fds;
mod listener;
mod systemd;
mod throttle;
pub mod upgrade;
mod watchdog;
mod worker;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use keyhole_secmem::harden;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::Signal;

use crate::kernel::mount::{self, FuseControl, MountError, MountPoint};
use crate::kernel::sys;
use crate::process::fd_passing;
use crate::process::inheritance::{self, NamedFds, OutgoingManifest};
use crate::process::report::{self, Report};
use connection::FuseConnection;
use inherited_fds::InheritedFds;
use systemd::StoredFdNames;
pub(super) use throttle::RestartThrottle;
use upgrade::{KEEPER, ReceivedFds, StartCommand};
use worker::Worker;

/// The exit code of a worker that can never serve, for example because its token was refused. The
/// worker has already printed the reason. If no worker has served before, the supervisor exits too.
/// The number is EX_CONFIG of sysexits(3).
pub const EXIT_FATAL: u8 = 78;
/// The exit code of a worker whose FUSE connection was aborted. The supervisor then makes a new
/// mount.
pub const EXIT_CONNECTION_LOST: u8 = 79;

/// The keeper's signal to exit, but to leave the mount and the sockets to the next supervisor.
pub(super) const HAND_OVER: Signal = Signal::USR1;

/// How long systemd may wait for the node when it starts other units. If the node takes longer, it
/// waits for a manager, and so do the units that need secrets. The others must start.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two checks of the worker's health.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a worker may take to exit before it is killed. It first answers the requests that it
/// has begun, which takes up to 4.2 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a killed worker may take to exit. A busy machine needs some time to free its memory.
/// After this time, the FUSE connection is aborted, and all open files with it.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the supervisor exited.
#[derive(Debug, thiserror::Error)]
pub enum SupervisorError {
    /// The mount could not be created or attached.
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error("{source}; check that the policy knows the label {label} of --selinux-context")]
    Label { label: String, source: MountError },
    /// The control socket could not be created.
    #[error(transparent)]
    Listener(#[from] keyhole_wire::private_socket::ListenerError),
    /// The key for the sealed state and values could not be created.
    #[error(transparent)]
    Key(#[from] keyhole_secmem::SecretFdError),
    #[error("cannot start a worker: {0}")]
    Start(io::Error),
    #[error("the node could not start; the reason is above")]
    WorkerFatal,
    #[error("cannot {doing}: {source}")]
    System { doing: &'static str, source: io::Error },
}

fn system_error(doing: &'static str) -> impl FnOnce(io::Error) -> SupervisorError {
    move |source| SupervisorError::System { doing, source }
}

/// Builds the command that starts a worker. The argument is the number of the descriptor from which
/// the worker reads its settings.
pub type WorkerCommand = Box<dyn Fn(RawFd) -> Command>;

/// The settings of a supervisor.
pub struct SupervisorConfig {
    pub mount_point: PathBuf,
    /// The control socket, for `keyhole run` and `keyhole task`.
    pub control_socket: PathBuf,
    /// The socket for container engines. `None` if there is none, except from systemd.
    pub volume_plugin: Option<PathBuf>,
    /// Whether all tasks run in the same namespaces as the node. Then the machine need not see the
    /// mount.
    pub own_namespaces: bool,
    /// The SELinux label of all files. `None` for the default, if the policy has that.
    pub selinux_context: Option<String>,
    /// Builds the command that starts a worker: `keyhole node worker --config-fd N`.
    pub worker: WorkerCommand,
    /// The settings forevery worker. All paths in them must be absolute. The settings must not
    /// contain a secret.
    pub app: serde_json::Value,
}

/// Runs a node until SIGTERM or SIGINT. SIGHUP replaces the whole node by the program that is now
/// at the path of this one. Must be called on the main thread of a process that has no other
/// threads.
pub fn run(config: SupervisorConfig) -> Result<(), SupervisorError> {
    // Block the signals first. Otherwise, one could kill this process and leave a mount behind.
    let signals = sys::signal_fd(&[libc::SIGTERM, libc::SIGINT, libc::SIGHUP, HAND_OVER.as_raw()])
        .map_err(system_error("block signals"))?;
    harden()?;

    let started = Instant::now();
    let mut inherited = ReceivedFds::receive();
    let keeper = inherited.take(KEEPER);
    if keeper.is_some() {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
            .map_err(|error| system_error("set the parent-death signal")(error.into()))?;
    }
    let fd_store = StoredFdNames::new(inherited.names());
    let start = StartCommand::current().map_err(system_error("find the working directory"))?;

    let mount_point = mount::resolve(&config.mount_point)?;
    let socket = std::path::absolute(&config.control_socket)
        .map_err(system_error("resolve --control-socket"))?;
    warn_of_lost_fds(&inherited.names());
    let (mount_point, connection) =
        FuseConnection::open(&mut inherited, &mount_point, config.selinux_context.as_deref())?;
    let inherited_fds =
        InheritedFds::open(&mut inherited, &socket, config.volume_plugin.as_deref())?;
    drop(inherited);
    // A filesystem cannot be unmounted while a process has its working directory there.
    std::env::set_current_dir("/").map_err(system_error("leave the working directory"))?;

    let mut supervisor = Supervisor {
        control: FuseControl::open().map_err(system_error("open the FUSE control filesystem"))?,
        connection,
        mount_point,
        inherited_fds,
        config,
        start,
        signals,
        worker: None,
        throttle: RestartThrottle::default(),
        restart_at: None,
        has_served: false,
        fd_store,
        keeper,
        is_handing_over: false,
        starting: Some(started),
    };
    let result = supervisor.serve();
    supervisor.shut_down(result)
}

/// systemd drops a descriptor that SELinux does not let it receive, and tells nobody.
fn warn_of_lost_fds(received: &BTreeSet<String>) {
    use inheritance::{CONTROL, HANDLES, INIT, KEY, READERS, RESEND_COUNTS, STATE, VALUES};

    let of_mount = [connection::DEVICE_PREFIX, connection::LOCK, INIT, RESEND_COUNTS, HANDLES];
    let stored = of_mount.into_iter().chain([STATE, VALUES, KEY, READERS, CONTROL]);
    let (kept, lost): (Vec<_>, Vec<_>) =
        stored.partition(|prefix| received.iter().any(|name| name.starts_with(prefix)));
    if !kept.is_empty() && !lost.is_empty() {
        tracing::warn!(
            lost = lost.join(", "),
            "descriptors of the previous node are missing, so open files or cached secrets may be \
             lost; if SELinux is enforcing, look for a denial with 'ausearch -m avc'"
        );
    }
}

/// Forbids core dumps and debuggers for this process. The supervisor has no secret in plaintext,
/// but it holds the sealed values and their key.
fn harden() -> Result<(), SupervisorError> {
    harden::set_non_dumpable()
        .map_err(io::Error::other)
        .and_then(|()| harden::disable_core_dumps().map_err(io::Error::other))
        .map_err(system_error("harden this process"))
}

struct Supervisor {
    config: SupervisorConfig,
    signals: OwnedFd,
    control: FuseControl,
    connection: FuseConnection,
    mount_point: MountPoint,
    inherited_fds: InheritedFds,
    start: StartCommand,
    worker: Option<Worker>,
    throttle: RestartThrottle,
    restart_at: Option<Instant>,
    /// Whether any worker has ever served.
    has_served: bool,
    fd_store: StoredFdNames,
    /// The connection to the [keeper](super::keeper), if there is one.
    keeper: Option<OwnedFd>,
    /// Whether the keeper has asked to leave the mount.
    is_handing_over: bool,
    /// When this process started. `None` once systemd has been notified of readiness.
    starting: Option<Instant>,
}

impl Supervisor {
    /// Runs the supervisor's loop. Returns after SIGTERM or SIGINT, or after an error that the
    /// supervisor cannot handle.
    fn serve(&mut self) -> Result<(), SupervisorError> {
        self.start_worker().map_err(SupervisorError::Start)?;
        loop {
            self.wait()?;
            while let Some(signal) =
                sys::read_signal(&self.signals).map_err(system_error("read signals"))?
            {
                if signal != libc::SIGHUP {
                    self.is_handing_over = signal == HAND_OVER.as_raw() && self.keeper.is_some();
                    tracing::info!(signal, "ending");
                    return Ok(());
                }
                self.upgrade();
            }
            self.read_reports()?;
            self.reap_worker()?;
            self.check_health();
            self.restart_when_due();
            self.notify_systemd_when_due();
        }
    }

    /// Waits for a signal, for a report or the exit of the worker, or for the next check.
    fn wait(&self) -> Result<(), SupervisorError> {
        let now = Instant::now();
        let timeout = match self.restart_at {
            Some(at) => at.saturating_duration_since(now).min(CHECK_INTERVAL),
            None => CHECK_INTERVAL,
        };
        let mut fds = vec![PollFd::new(&self.signals, PollFlags::IN)];
        if let Some(worker) = &self.worker {
            fds.extend(worker.sources().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        }
        let timeout = Timespec {
            tv_sec: timeout.as_secs().cast_signed(),
            tv_nsec: timeout.subsec_nanos().into(),
        };
        match rustix::event::poll(&mut fds, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(system_error("wait for events")(error.into())),
        }
    }

    fn start_worker(&mut self) -> io::Result<()> {
        let (reports, reporter) = report::channel()?;
        let descriptors = self.descriptors(reporter.as_fd());
        let outgoing = OutgoingManifest::prepare(
            descriptors,
            self.mount_point.path().to_owned(),
            self.config.app.clone(),
        )?;
        let worker = Worker::start((self.config.worker)(outgoing.number()), reports)?;
        drop(outgoing);
        tracing::info!(pid = worker.pid(), "worker started");
        self.worker = Some(worker);
        self.restart_at = None;
        Ok(())
    }

    /// What a worker inherits.
    fn descriptors<'a>(&'a self, report: BorrowedFd<'a>) -> NamedFds<'a> {
        let Self { connection, inherited_fds, .. } = self;
        let others = [
            (inheritance::DEVICE, connection.device.as_fd()),
            (inheritance::MOUNT, connection.shared_mount.as_fd()),
            (inheritance::INIT, connection.init.as_fd()),
            (inheritance::RESEND_COUNTS, connection.resend_counts.as_fd()),
            (inheritance::HANDLES, connection.handles.as_fd()),
            (inheritance::REPORT, report),
            (inheritance::LIFE, inherited_fds.life.as_fd()),
        ];
        let others = others.map(|(name, fd)| (name.to_owned(), fd));
        inherited_fds.named().into_iter().chain(others).collect()
    }

    fn read_reports(&mut self) -> Result<(), SupervisorError> {
        let reports = self.worker.as_mut().map(Worker::read_reports).unwrap_or_default();
        if reports.contains(&Report::Ready) {
            self.on_worker_ready()?;
        }
        Ok(())
    }

    /// Attaches the mount, now that a worker is ready. If the mount were attached earlier, callers
    /// could wait for a worker that cannot start.
    fn on_worker_ready(&mut self) -> Result<(), SupervisorError> {
        if self.connection.attach(&self.mount_point)? || !self.has_served {
            let mut fd_store = std::mem::take(&mut self.fd_store);
            fd_store.replace(&self.named_fds());
            self.fd_store = fd_store;
            if let Some(keeper) = &self.keeper {
                let mut fds = self.named_fds();
                fds.retain(|(name, _)| name != KEEPER);
                fd_passing::send(keeper, &fds)
                    .map_err(system_error("pass the mount to the keeper process"))?;
            }
        }
        if !self.has_served {
            if !self.config.own_namespaces {
                self.connection.check_visible()?;
            }
            self.has_served = true;
            eprintln!("ready: serving {}", self.mount_point.path().display());
        }
        Ok(())
    }

    fn notify_systemd_when_due(&mut self) {
        if self.starting.is_some_and(|at| self.has_served || at.elapsed() >= START_TIMEOUT) {
            systemd::notify_ready();
            self.starting = None;
        }
    }

    /// The descriptors that the next supervisor needs, with their names. The next supervisor may be
    /// of another version. So if the content behind a descriptor changes its meaning, change the
    /// name too.
    fn named_fds(&self) -> NamedFds<'_> {
        let mut fds = self.inherited_fds.named();
        fds.extend(self.keeper.iter().map(|fd| (KEEPER.to_owned(), fd.as_fd())));
        if let Some(connection) = self.connection.named_fds() {
            fds.extend(connection);
            fds.push((connection::LOCK.to_owned(), self.mount_point.as_fd()));
        }
        fds
    }

    /// If the worker has exited, schedules the next one.
    fn reap_worker(&mut self) -> Result<(), SupervisorError> {
        let Some(status) = self.worker.as_mut().and_then(Worker::try_wait) else {
            return Ok(());
        };
        let pid = self.worker.take().map(|worker| worker.pid());
        let code = status.code();
        if code == Some(EXIT_FATAL.into()) && !self.has_served {
            return Err(SupervisorError::WorkerFatal);
        }
        if code == Some(EXIT_CONNECTION_LOST.into()) || self.connection.is_aborted() {
            tracing::error!("the FUSE connection was aborted: mounting again");
            self.remount()?;
        }
        let now = Instant::now();
        let pause = self.throttle.after_death(now);
        tracing::warn!(pid, %status, pause_ms = pause.as_millis(), "worker died; starting another");
        self.restart_at = Some(now + pause);
        Ok(())
    }

    fn remount(&mut self) -> Result<(), SupervisorError> {
        self.connection.detach()?;
        self.connection =
            FuseConnection::create(&self.mount_point, self.config.selinux_context.as_deref())?;
        Ok(())
    }

    fn check_health(&mut self) {
        let waiting = self.connection.waiting(&self.control);
        let Some(worker) = self.worker.as_mut() else {
            return;
        };
        let Some(stuck) = worker.check(waiting) else { return };
        match worker.kill() {
            None => tracing::error!(pid = worker.pid(), %stuck, "killing the worker"),
            Some(ago) if ago >= KILL_TIMEOUT => self.connection.abort(&self.control),
            Some(_) => {}
        }
    }

    /// Stops the worker, if there is one, and waits until it is gone. `signal` is as for
    /// [`Worker::stop_within`].
    fn stop_worker(&mut self, signal: Signal) {
        let Some(mut worker) = self.worker.take() else { return };
        if !worker.stop_within(STOP_TIMEOUT, signal) && !worker.kill_within(KILL_TIMEOUT) {
            self.connection.abort(&self.control);
        }
        worker.wait();
    }

    fn restart_when_due(&mut self) {
        let due = self.restart_at.is_some_and(|at| at <= Instant::now());
        if !due || self.worker.is_some() {
            return;
        }
        if let Err(error) = self.start_worker() {
            // The machine may be out of descriptors, memory or processes for a while. Readers then
            // wait until a later attempt works.
            let pause = self.throttle.after_death(Instant::now()).max(CHECK_INTERVAL);
            tracing::error!(%error, "cannot start a worker; retrying");
            self.restart_at = Some(Instant::now() + pause);
        }
    }

    /// Executes the program that is now at this one's path. The new program takes over everything
    /// that this process holds. If it cannot, the old one keeps running.
    fn upgrade(&mut self) {
        if let Err(error) = self.start.dry_run(&self.named_fds()) {
            tracing::error!(%error, "reload failed; the node keeps running the old binary");
            return;
        }
        tracing::info!(program = %self.start.program().display(), "reloading the node's binary");
        self.stop_worker(Signal::TERM);
        let error = self.start.execute(&self.named_fds());
        tracing::error!(%error, "reload failed; the node keeps running the old binary");
        self.restart_at = Some(Instant::now());
    }

    /// Removes the mount and stops the worker. `result` says why the node is stopping. Returns the
    /// first error. The control socket's file is removed when `self` is dropped.
    ///
    /// If systemd will start this service again at once, it keeps the descriptors for the next
    /// process. So the mount and the sockets stay.
    fn shut_down(mut self, result: Result<(), SupervisorError>) -> Result<(), SupervisorError> {
        // Even after a failure, the keeper of the previous pod may continue with what it has handed
        // over.
        let is_kept = self.is_handing_over || (self.keeper.is_some() && result.is_err());
        if is_kept || (result.is_ok() && self.has_served && systemd::is_restarting()) {
            tracing::info!("leaving the mount in place for the next node process");
            self.stop_worker(Signal::TERM);
            self.inherited_fds.keep_files();
            return result;
        }
        // Detach the mount first. From then on, no new caller can enter the mount. The worker still
        // answers the callers that are already inside.
        let detached = self.connection.detach();
        self.stop_worker(Signal::INT);
        if let Err(error) = self.inherited_fds.key.erase() {
            tracing::warn!(
                %error,
                "cannot erase the node's memory encryption key; it may remain in freed memory"
            );
        }
        result.and(detached.map_err(Into::into))
    }
}
