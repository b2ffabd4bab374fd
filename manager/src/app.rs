//! Starts and stops a manager (`keyhole manager run`). This module puts the manager's parts
//! together, and runs its background work.
//!
//! Invariant: the gRPC services for the cluster start only when the store is open and the manager
//! has a certificate. If the start fails before that, the error is one line. It says what failed
//! and what to do.

mod config;
mod error;
mod folder;
mod force;
mod init;
mod join;
mod kubernetes;
mod locked;
mod restore;

pub use crate::background::next_start::{ServiceUnit, UnitReport};
pub use config::{JoinManager, ManagerConfig};
pub use error::StartError;
pub use restore::{RestoreError, RestoreOptions, RestoreSummary, check, restore};

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use keyhole_secmem::harden;
use keyhole_state::State;
use keyhole_wire::metrics::MetricsServer;
use keyhole_wire::seal::EdgeKeyPair;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use crate::api::PeerApi;
use crate::api::dispatch::DispatchApi;
use crate::api::join::CaApi;
use crate::api::listen::{GrpcServices, OperatorSocket, bind_port, refuse_all};
use crate::api::metrics::{RefusingReport, ServingReport, requests};
use crate::api::operator::OperatorApi;
use crate::audit::AuditLog;
use crate::authz::Authorized;
use crate::background::audit_head::{keep_noted, note};
use crate::background::certificate::keep_renewed;
use crate::background::contact::log_contact;
use crate::background::kubernetes::follow_kubernetes;
use crate::background::kubernetes_problems::survey_kubernetes;
use crate::background::next_start::{StartCheck, watch_next_start};
use crate::background::quorum::watch_quorum;
use crate::background::rollouts::lead_rollouts;
use crate::background::root_ca::keep_ca;
use crate::background::state_digest::watch_states;
use crate::background::store_keys::{KeyPlaces, keep_store_keys};
use crate::background::trust::keep_roots;
use crate::background::value_keys::keep_keyring;
use crate::background::wrapped_key::{TestedWrappedKeys, keep_wrapped_key};
use crate::manager::Manager;
use crate::raft::{RaftHandle, keep_membership, resign_when_stalled};
use crate::store::Store;
use init::{OpenedStore, announce_address, refuse_copy};
use locked::UnlockedStore;

/// A removed manager leaves this file in its data folder, so that systemd does not start it again.
const REMOVED: &str = "removed";
/// How long each step of the shutdown may take. For example, one step waits for running calls.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a removed manager keeps its vote after another manager has told it about the removal.
/// The other managers may need this vote to commit the removal.
const LAST_VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a removed manager keeps running after it has lost its vote. In this time, its last
/// answer has to reach the leader. This takes one write to the disk and one message.
const LAST_ANSWER_DELAY: Duration = Duration::from_millis(250);
/// How often the audit retries lines that could not be written, and syncs its file to the disk.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// Hardens this process, runs a manager in it until SIGTERM or SIGINT, and then stops the manager
/// cleanly.
///
/// If this returns an error, the caller prints it as one line to standard error, and exits with 1.
pub async fn run(config: ManagerConfig) -> Result<(), StartError> {
    harden_process()?;
    raise_descriptor_limit();
    let signals = |kind| signal(kind).map_err(|e| StartError::system("wait for signals", e));
    let mut term = signals(SignalKind::terminate())?;
    let mut int = signals(SignalKind::interrupt())?;
    tokio::spawn(outlive_hangups(signals(SignalKind::hangup())?));
    config.check()?;
    let pages = MetricsServer::start(config.metrics.clone());
    let unlocked = tokio::select! {
        unlocked = locked::unlocked(&config, &pages) => unlocked?,
        _ = term.recv() => return Ok(()),
        _ = int.recv() => return Ok(()),
    };
    let note = config.data_dir.join(REMOVED);
    // An operator starts this manager again, so it may be a member after all.
    let _ = fs::remove_file(&note);
    let metrics = config.metrics.clone();
    let socket = config.socket.clone();
    let signalled = async move {
        tokio::select! {
            _ = term.recv() => tracing::info!("SIGTERM: stopping"),
            _ = int.recv() => tracing::info!("SIGINT: stopping"),
        }
    };
    let signalled = signalled.boxed().shared();
    // In Kubernetes, a manager without a store may wait for ever, and nothing is lost if it ends.
    let may_wait = config.kubernetes.is_some() && !Store::exists(&config.data_dir);
    let started = tokio::select! {
        started = start_unlocked(config, unlocked, pages) => started,
        () = signalled.clone(), if may_wait => return Ok(()),
    };
    let ended = match started {
        Ok(running) => {
            let stop = running.stopper();
            let signalled = signalled.clone();
            let stopping = tokio::spawn(async move {
                signalled.await;
                stop.send_replace(true);
            });
            let ended = running.wait().await;
            stopping.abort();
            ended
        }
        Err(error) => Err(error),
    };
    if let Err(why @ (StartError::Ahead(_) | StartError::Copy { .. })) = ended {
        // After an exit, systemd would start this manager again and again, and operators would only
        // see that nobody answers.
        tracing::error!("{why}");
        let pages = MetricsServer::start(metrics);
        pages.report(RefusingReport(why.to_string()));
        let served = refuse_all(why.to_string(), OperatorSocket::bind(&socket)?, signalled);
        return served.await.map_err(|e| StartError::serve("the operator socket", e));
    }
    if let Err(StartError::Removed { why, .. }) = &ended
        && let Err(error) = fs::write(&note, format!("{why}\n"))
    {
        tracing::warn!(%error, file = %note.display(), "systemd may start this removed manager again");
    }
    ended
}

/// Ignores SIGHUP, which would otherwise end the process. A process gets this signal when its
/// terminal is closed, after logs were rotated, or from `systemctl reload`.
async fn outlive_hangups(mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        tracing::info!("SIGHUP: nothing to reload; the manager goes on");
    }
}

/// Forbids memory dumps and core files. After this call, a panic prints only its place in the code.
/// The panic's message is left out, because it may contain a secret.
pub fn harden_process() -> Result<(), StartError> {
    harden::install_panic_hook();
    harden::forbid_dumps().map_err(|e| StartError::system("harden this process", e))?;
    harden::forbid_cores().map_err(|e| StartError::system("harden this process", e))
}

/// Raises the limit of open files to the highest allowed value. Each connected node or operator
/// needs an open file, so the usual limit may be too low.
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Starts a manager: opens or creates its store, and begins to serve requests. If the store is
/// locked, the manager first waits for the unlock key.
pub async fn start(config: ManagerConfig) -> Result<RunningManager, StartError> {
    config.check()?;
    let pages = MetricsServer::start(config.metrics.clone());
    let unlocked = locked::unlocked(&config, &pages).await?;
    start_unlocked(config, unlocked, pages).await
}

/// Makes the data of a new manager without serving anybody, so that it can start later without
/// `--init` or `--join`.
pub async fn prepare(config: ManagerConfig) -> Result<(), StartError> {
    config.check()?;
    let (_listener, address) = bind_port(&config.listen).await?;
    let OpenedStore { replica, audit, .. } = init::open(&config, address, None).await?;
    replica.shutdown().await?;
    Ok(audit.close()?)
}

async fn start_unlocked(
    config: ManagerConfig,
    unlocked: Option<UnlockedStore>,
    pages: MetricsServer,
) -> Result<RunningManager, StartError> {
    let (listener, address) = bind_port(&config.listen).await?;
    let by_program = unlocked.as_ref().and_then(|it| it.by_program);
    let is_untested = unlocked.is_some() && by_program.is_none();
    let opened = init::open(&config, address, unlocked.map(|it| (it.kek, it.audit))).await?;
    if let Err(copy) = refuse_copy(&opened).await {
        opened.replica.shutdown().await?;
        opened.audit.close()?;
        return Err(copy);
    }
    let socket = OperatorSocket::bind(&config.socket)?;
    let replica = opened.replica.clone();
    let failed = opened.failed.clone();
    let manager = assemble(opened)?;
    let services = GrpcServices {
        ca: CaApi(manager.clone()),
        dispatch: DispatchApi(manager.clone()),
        operator: OperatorApi(manager.clone()),
        peer: PeerApi::new(manager.clone()),
        requests: requests(),
    };
    pages.report(ServingReport::new(manager.clone(), services.requests.clone()));
    let (stop, stopped) = watch::channel(false);
    let mut tasks = JoinSet::new();
    tasks.spawn(manager.clone().follow_changes());
    tasks.spawn(keep_renewed(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(keep_roots(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(keep_ca(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(tend_audit(manager.audit.clone()));
    tasks.spawn(watch_quorum(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(watch_states(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(log_contact(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(keep_keyring(manager.clone(), Authorized::of_member(manager.own.member)));
    let by = Authorized::of_member(manager.own.member);
    let wrapped =
        config.wrapped_keys().map(|keys| Arc::new(TestedWrappedKeys::new(keys, by_program).into()));
    let place = KeyPlaces { file: config.kek(), folder: config.data_dir.clone(), wrapped };
    if let Some(wrapped) = place.wrapped.clone() {
        manager.has_unlock_program.store(true, Ordering::Relaxed);
        let untested =
            "may stay locked after a restart, because its unlock program has not answered yet";
        *manager.unlock_trouble.lock() = is_untested.then(|| untested.to_owned());
        let by = Authorized::of_member(manager.own.member);
        tasks.spawn(keep_wrapped_key(manager.clone(), by, wrapped));
    }
    tasks.spawn(keep_store_keys(manager.clone(), by, place));
    let check = StartCheck::new(replica.store(), config.kek(), config.unit.clone());
    tasks.spawn(watch_next_start(
        manager.clone(),
        Authorized::of_member(manager.own.member),
        check,
    ));
    tasks.spawn(keep_noted(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(survey_kubernetes(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(follow_kubernetes(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(lead_rollouts(manager.clone(), Authorized::of_member(manager.own.member)));
    tasks.spawn(keep_membership(replica.clone()));
    tasks.spawn(resign_when_stalled(replica.clone()));
    tasks.spawn(announce_address(replica.clone(), manager.own.clone()));
    let (close_socket, socket_closing) = watch::channel(false);
    let (close_port, port_closing) = watch::channel(false);
    let port = services.clone().serve_port(listener, until(port_closing));
    let mut doors = JoinSet::new();
    doors.spawn(async move { port.await.map_err(|e| StartError::serve("the port", e)) });
    doors.spawn(async move {
        let served = services.serve_socket(socket, until(socket_closing).shared()).await;
        served.map_err(|e| StartError::serve("the operator socket", e))
    });
    tracing::info!(%address, socket = %config.socket.display(), cluster = %manager.own.cluster,
        manager = %manager.own.manager, "ready");
    let close = [close_socket, close_port];
    let life = Life { manager, pages, doors, close, tasks, stopped, replica, failed };
    Ok(RunningManager {
        address,
        socket: config.socket,
        stop: Arc::new(stop),
        ended: tokio::spawn(life.run()),
    })
}

/// Makes the [`Manager`], which all gRPC services share.
fn assemble(opened: OpenedStore) -> Result<Arc<Manager>, StartError> {
    let input = EdgeKeyPair::generate().map_err(|e| StartError::system("make the input key", e))?;
    let OpenedStore { replica, keyring, own, audit, tls, kubernetes, .. } = opened;
    Ok(Arc::new(Manager::new(own, replica, audit, keyring, input, tls, kubernetes)))
}

async fn until(mut stopped: watch::Receiver<bool>) {
    // An error means that the sender was dropped. This counts as a request to stop, too.
    let _ = stopped.wait_for(|stop| *stop).await;
}

async fn tend_audit(audit: Arc<AuditLog>) {
    loop {
        tokio::time::sleep(AUDIT_INTERVAL).await;
        let audit = audit.clone();
        if tokio::task::spawn_blocking(move || audit.tend()).await.is_err() {
            return;
        }
    }
}

/// The tokio tasks of a running manager, and the channels that stop them.
struct Life {
    manager: Arc<Manager>,
    pages: MetricsServer,
    doors: JoinSet<Result<(), StartError>>,
    /// The first sender closes the operator socket, and the second closes the port. The port closes
    /// last, because running calls of operators may need other managers. These managers may call
    /// this manager back on its port.
    close: [watch::Sender<bool>; 2],
    tasks: JoinSet<()>,
    stopped: watch::Receiver<bool>,
    replica: RaftHandle,
    failed: watch::Receiver<Option<String>>,
}

impl Life {
    async fn run(mut self) -> Result<(), StartError> {
        let ended = tokio::select! {
            () = until(self.stopped.clone()) => Ok(()),
            why = word(&mut self.failed) => Err(if self.replica.is_ahead() {
                StartError::Ahead(why)
            } else {
                StartError::Failed(why)
            }),
            why = removal(self.manager.own.member, self.replica.clone()) => Err(StartError::Removed {
                manager: self.manager.own.manager.to_string(),
                why,
            }),
            door = self.doors.join_next() => match door {
                Some(Ok(Err(error))) => Err(error),
                _ => Err(StartError::Failed("a listener stopped unexpectedly".to_owned())),
            },
        };
        // From now on, health checks send requests to other managers.
        drop(self.pages);
        if ended.is_ok() {
            // Report the last line of the audit to the cluster. Otherwise, somebody could change
            // the newest lines while this manager is off, and nobody would notice.
            let by = Authorized::of_member(self.manager.own.member);
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, note(&self.manager, &by)).await;
            // Transfer leadership, so that the other managers need not wait for an election
            // timeout. This fails if this manager does not lead, or if no other manager can lead.
            match self.replica.hand_over(None).await {
                Ok(to) => tracing::info!(to, "transferred leadership"),
                Err(why) => tracing::debug!(why, "did not transfer leadership"),
            }
        }
        for (door, close) in self.close.iter().enumerate() {
            close.send_replace(true);
            if door == 1 {
                // The streams to nodes never end by themselves, so close their connections.
                self.manager.connections.close_all();
            }
            // Calls that take longer than `SHUTDOWN_TIMEOUT` are cut off.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.doors.join_next()).await;
        }
        self.doors.shutdown().await;
        self.tasks.shutdown().await;
        let replica = self.replica.shutdown().await;
        let audit = self.manager.audit.close();
        match ended.and(replica.map_err(StartError::Store)) {
            Ok(()) => Ok(audit?),
            Err(reason) => {
                if let Err(error) = audit {
                    tracing::error!("stopped: {error}");
                }
                Err(reason)
            }
        }
    }
}

/// Waits until this manager was removed from the cluster, and returns the reason. The manager
/// learns of its removal from its own copy of the replicated state, or from another manager.
///
/// Also waits until this manager has lost its vote. Until then, the other managers may need this
/// vote to commit the removal. But after a report from another manager, this takes at most
/// [`LAST_VOTE_TIMEOUT`]. The reason is that a removed manager may get no more log entries. Then it never
/// sees that it has lost its vote.
async fn removal(member: u64, replica: RaftHandle) -> String {
    let mut told = replica.peers().removed();
    let told = async {
        let why = word(&mut told).await;
        let _ = timeout(LAST_VOTE_TIMEOUT, replica.until_without_vote(|_| true)).await;
        why
    };
    let gone = async {
        replica.until_without_vote(|state| removed(state, member)).await;
        "an operator removed it".to_owned()
    };
    let why = tokio::select! {
        why = told => why,
        why = gone => why,
    };
    // The leader waits for this manager's last answer, or until this manager counts as unreachable.
    // This manager cannot see whether its answer has arrived, so it runs a moment longer.
    tokio::time::sleep(LAST_ANSWER_DELAY).await;
    why
}

fn removed(state: &State, member: u64) -> bool {
    let known = state.cluster().is_some_and(|cluster| cluster.next_member > member);
    known && !state.members().contains_key(&member)
}

/// Waits for a reason to stop, and returns it.
async fn word(reason: &mut watch::Receiver<Option<String>>) -> String {
    let why = reason.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    match why {
        Some(why) => why,
        // The sender is gone, so there will never be a reason.
        None => std::future::pending().await,
    }
}

/// A running manager. It stops when this handle and all its [stoppers](Self::stopper) are dropped.
#[derive(Debug)]
pub struct RunningManager {
    address: SocketAddr,
    socket: PathBuf,
    stop: Arc<watch::Sender<bool>>,
    ended: JoinHandle<Result<(), StartError>>,
}

impl RunningManager {
    /// The address and port where the manager listens. If port 0 was configured, the kernel has
    /// chosen the port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The path of the operator socket.
    #[must_use]
    pub fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    /// A sender for stopping the manager: send `true`.
    #[must_use]
    pub fn stopper(&self) -> Arc<watch::Sender<bool>> {
        self.stop.clone()
    }

    /// Waits until the manager was stopped or has failed.
    pub async fn wait(self) -> Result<(), StartError> {
        match self.ended.await {
            Ok(ended) => ended,
            Err(error) => Err(StartError::system("run the manager", error)),
        }
    }

    /// Stops the manager and waits until its store is closed.
    pub async fn shutdown(self) -> Result<(), StartError> {
        self.stop.send_replace(true);
        self.wait().await
    }
}
