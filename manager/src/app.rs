//! Starts and stops a manager (`keyhole manager run`), including its background tasks.
//!
//! Invariant: the gRPC services for the cluster start only when the store is open and the manager
//! has a certificate. If the start fails before that, the error is one line. It says what failed
//! and what to do.

mod config;
mod data_dir;
mod error;
mod force;
mod init;
mod join;
mod kubernetes;
mod locked;
mod restore;

pub use crate::background::next_start::{ServiceUnit, UnitReport};
pub use config::{JoinManager, ManagerConfig};
pub use error::StartError;
pub use restore::{
    AUTOLOCK_OPTIONS, RestoreError, RestoreOptions, RestoreSummary, check_backup, restore,
};

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture};
use keyhole_domain::NEWEST_LEVEL;
use keyhole_secmem::harden;
use keyhole_state::State;
use keyhole_wire::metrics::MetricsServer;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use crate::api::PeerApi;
use crate::api::dispatch::DispatchApi;
use crate::api::join::CaApi;
use crate::api::listen::{GrpcServices, OperatorSocket, bind_port, refuse_all};
use crate::api::metrics::{RefusingReport, ServingReport, new_request_durations};
use crate::audit::AuditLog;
use crate::authz::Authorized;
use crate::background::audit_head::{commit_audit_head, commit_audit_heads};
use crate::background::certificate::maintain_certificate;
use crate::background::kubernetes::reconcile_kubernetes;
use crate::background::kubernetes_problems::survey_kubernetes;
use crate::background::lapses::forget_lapsed;
use crate::background::level::{raise_if_due, raise_when_due, reach_floor};
use crate::background::next_start::{StartCheck, watch_next_start};
use crate::background::node_expiry::expire_nodes;
use crate::background::quorum::watch_quorum;
use crate::background::reachability::log_reachability;
use crate::background::rollouts::lead_rollouts;
use crate::background::root_ca::maintain_root_ca;
use crate::background::state_digest::compare_state_digests;
use crate::background::store_keys::{KeyLocations, maintain_store_keys};
use crate::background::trust::maintain_trusted_roots;
use crate::background::value_keys::maintain_value_keys;
use crate::background::wrapped_key::{TestedWrappedKeys, maintain_wrapped_key};
use crate::manager::Manager;
use crate::raft::{RaftHandle, reconcile_membership, resign_when_stalled};
use crate::seal::InputKey;
use crate::store::Store;
use init::{OpenedStore, announce_address, ensure_not_duplicate};
use locked::UnlockedStore;

/// A removed manager leaves this file in its data directory, so that systemd does not start it again.
const REMOVED_MARKER: &str = "removed";
/// How long each step of the shutdown may take. For example, one step waits for running calls.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a removed manager keeps its vote after another manager has told it about the removal.
/// The other managers may need this vote to commit the removal.
const LAST_VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a removed manager keeps running after it has lost its vote. In this time, its last
/// answer has to reach the leader. This takes one write to the disk and one message.
const LAST_ANSWER_DELAY: Duration = Duration::from_millis(250);
/// How often the audit log retries lines that could not be written, and syncs its file to the disk.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// The body of a public `async fn` is compiled in each crate that awaits it, here with all of Raft and
/// the gRPC services. A box keeps that code in this crate.
pub type StartFuture<T> = LocalBoxFuture<'static, Result<T, StartError>>;

/// Hardens this process, runs a manager in it until SIGTERM or SIGINT, and then stops the manager
/// cleanly.
///
/// If this returns an error, the caller prints it as one line to standard error, and exits with 1.
pub fn run(config: ManagerConfig) -> Result<(), StartError> {
    let runtime =
        Runtime::new().map_err(|e| StartError::system("start the manager's threads", e))?;
    runtime.block_on(run_until_signalled(config))
}

async fn run_until_signalled(config: ManagerConfig) -> Result<(), StartError> {
    harden_process()?;
    raise_descriptor_limit();
    let listen_for = |kind| signal(kind).map_err(|e| StartError::system("wait for signals", e));
    let mut term = listen_for(SignalKind::terminate())?;
    let mut int = listen_for(SignalKind::interrupt())?;
    tokio::spawn(ignore_sighup(listen_for(SignalKind::hangup())?));
    config.check()?;

    let metrics_server = MetricsServer::start(config.metrics.clone());
    let unlocked = tokio::select! {
            unlocked = locked::wait_for_unlock(&config, &metrics_server) => unlocked?,
            _ = term.recv() => return Ok(()),
            _ = int.recv() => return Ok(()),
    };

    let marker = config.data_dir.join(REMOVED_MARKER);
    // An operator starts this manager again, so it may be a member after all.
    let _ = fs::remove_file(&marker);
    let metrics = config.metrics.clone();
    let socket = config.socket.clone();
    let signalled = async move {
        tokio::select! {
            _ = term.recv() => tracing::info!("SIGTERM: stopping"),
            _ = int.recv() => tracing::info!("SIGINT: stopping"),
        }
    };
    let signalled = signalled.boxed().shared();
    // In Kubernetes, a manager without a store may wait forever, and nothing is lost if it exits.
    let may_wait = config.kubernetes.is_some() && !Store::exists(&config.data_dir);
    let started = tokio::select! {
            started = start_unlocked(config, unlocked, metrics_server) => started,
            () = signalled.clone(), if may_wait => return Ok(()),
    };
    let result = match started {
        Ok(running) => serve_until(running, signalled.clone()).await,
        Err(error) => Err(error),
    };

    if let Err(reason @ (StartError::AheadOfCluster(_) | StartError::Duplicate { .. })) = result {
        // After an exit, systemd would start this manager again and again, and operators would only
        // see that nobody answers.
        tracing::error!("{reason}");
        let metrics_server = MetricsServer::start(metrics);
        metrics_server.set_report(RefusingReport(reason.to_string()));
        let served = refuse_all(reason.to_string(), OperatorSocket::bind(&socket)?, signalled);
        return served.await.map_err(|e| StartError::serve("the operator socket", e));
    }
    if let Err(StartError::Removed { reason, .. }) = &result
        && let Err(error) = fs::write(&marker, format!("{reason}\n"))
    {
        tracing::warn!(%error, file = %marker.display(), "cannot write the removal marker, so systemd may restart this removed manager");
    }
    result
}

/// Waits until the manager has stopped, and stops it when `signalled` completes.
async fn serve_until(
    running: RunningManager,
    signalled: impl Future<Output = ()> + Send + 'static,
) -> Result<(), StartError> {
    let stop = running.stopper();
    let stopping = tokio::spawn(async move {
        signalled.await;
        stop.send_replace(true);
    });
    let result = running.wait().await;
    stopping.abort();
    result
}

/// Ignores SIGHUP, which would otherwise terminate the process. A process gets this signal when its
/// terminal is closed, after logs were rotated, or from `systemctl reload`.
async fn ignore_sighup(mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        tracing::info!("SIGHUP: nothing to reload; the manager keeps running");
    }
}

/// Forbids memory dumps and core files. After this call, a panic prints only its source location.
/// The panic's message is left out, because it may contain a secret.
pub fn harden_process() -> Result<(), StartError> {
    harden::install_panic_hook();
    harden::set_non_dumpable().map_err(|e| StartError::system("harden this process", e))?;
    harden::disable_core_dumps().map_err(|e| StartError::system("harden this process", e))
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
pub fn start(config: ManagerConfig) -> StartFuture<RunningManager> {
    Box::pin(async move {
        config.check()?;
        let metrics_server = MetricsServer::start(config.metrics.clone());
        let unlocked = locked::wait_for_unlock(&config, &metrics_server).await?;
        start_unlocked(config, unlocked, metrics_server).await
    })
}

/// Initialises a new manager without serving anybody, so that it can start later without
/// `--init` or `--join`.
pub fn prepare(config: ManagerConfig) -> StartFuture<()> {
    Box::pin(async move {
        config.check()?;
        let (_listener, address) = bind_port(&config.listen).await?;
        let OpenedStore { replica, audit, .. } = init::open(&config, address, None).await?;
        replica.shutdown().await?;
        Ok(audit.close()?)
    })
}

async fn start_unlocked(
    config: ManagerConfig,
    unlocked: Option<UnlockedStore>,
    metrics_server: MetricsServer,
) -> Result<RunningManager, StartError> {
    let (listener, address) = bind_port(&config.listen).await?;
    let auto_unlock_number = unlocked.as_ref().and_then(|store| store.auto_unlock_number);
    let unlocked_by_operator = unlocked.is_some() && auto_unlock_number.is_none();
    let opened =
        init::open(&config, address, unlocked.map(|store| (store.kek, store.audit))).await?;
    if let Err(duplicate) = ensure_not_duplicate(&opened).await {
        opened.replica.shutdown().await?;
        opened.audit.close()?;
        return Err(duplicate);
    }

    let socket = OperatorSocket::bind(&config.socket)?;
    let replica = opened.replica.clone();
    let stop_reason = opened.stop_reason.clone();
    let manager = assemble(opened)?;
    // A single manager with old data would otherwise refuse its first requests.
    if manager.other_managers().is_empty() {
        raise_if_due(&manager, &Authorized::for_own_work(manager.own.member)).await;
    }
    let services = GrpcServices {
        ca: CaApi(manager.clone()),
        dispatch: DispatchApi(manager.clone()),
        manager: manager.clone(),
        peer: PeerApi::new(manager.clone()),
        requests: new_request_durations(),
    };
    metrics_server.set_report(ServingReport::new(manager.clone(), services.requests.clone()));

    let (stop, stopped) = watch::channel(false);
    let tasks = spawn_background_tasks(
        &manager,
        &replica,
        &config,
        auto_unlock_number,
        unlocked_by_operator,
    );
    let (close_socket, socket_closing) = watch::channel(false);
    let (close_port, port_closing) = watch::channel(false);
    let port = services.clone().serve_port(listener, wait_for_stop(port_closing));
    let mut listeners = JoinSet::new();
    listeners.spawn(async move { port.await.map_err(|e| StartError::serve("the port", e)) });
    listeners.spawn(async move {
        services
            .serve_socket(socket, wait_for_stop(socket_closing).boxed().shared())
            .await
            .map_err(|e| StartError::serve("the operator socket", e))
    });

    tracing::info!(%address, socket = %config.socket.display(), cluster = %manager.own.cluster,
        manager = %manager.own.manager, "ready");
    let components = Components {
        manager,
        metrics_server,
        listeners,
        close_socket,
        close_port,
        tasks,
        stopped,
        replica,
        stop_reason,
    };
    Ok(RunningManager {
        address,
        socket: config.socket,
        stop: Arc::new(stop),
        task: tokio::spawn(components.run()),
    })
}

/// `auto_unlock_number` is the number of the key that auto-unlock has supplied at this start.
/// `unlocked_by_operator` means that an operator supplied the key instead.
fn spawn_background_tasks(
    manager: &Arc<Manager>,
    replica: &RaftHandle,
    config: &ManagerConfig,
    auto_unlock_number: Option<u64>,
    unlocked_by_operator: bool,
) -> JoinSet<()> {
    let by = || Authorized::for_own_work(manager.own.member);
    let from_floor = |work: BoxFuture<'static, ()>| {
        let manager = manager.clone();
        let by = by();
        async move {
            reach_floor(&manager, &by).await;
            work.await;
        }
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(manager.clone().follow_changes());
    tasks.spawn(maintain_certificate(manager.clone(), by()));
    tasks.spawn(maintain_trusted_roots(manager.clone(), by()));
    tasks.spawn(from_floor(maintain_root_ca(manager.clone(), by()).boxed()));
    tasks.spawn(raise_when_due(manager.clone(), by()));
    tasks.spawn(maintain_audit_log(manager.audit.clone()));
    tasks.spawn(watch_quorum(manager.clone(), by()));
    tasks.spawn(compare_state_digests(manager.clone(), by()));
    tasks.spawn(log_reachability(manager.clone(), by()));
    tasks.spawn(from_floor(maintain_value_keys(manager.clone(), by()).boxed()));

    let wrapped = config
        .wrapped_keys()
        .map(|keys| Arc::new(TestedWrappedKeys::new(keys, auto_unlock_number).into()));
    let locations = KeyLocations { file: config.kek(), dir: config.data_dir.clone(), wrapped };
    if let Some(wrapped) = locations.wrapped.clone() {
        manager.has_unlock_program.store(true, Ordering::Relaxed);
        let untested = "may stay locked after a restart, because its auto-unlock program has not responded \
             yet";
        *manager.unlock_error.lock() = unlocked_by_operator.then(|| untested.to_owned());
        tasks.spawn(maintain_wrapped_key(manager.clone(), by(), wrapped));
    }
    tasks.spawn(from_floor(maintain_store_keys(manager.clone(), by(), locations).boxed()));

    if !config.is_temporary {
        let check = StartCheck::new(replica.store(), config.kek(), config.unit.clone());
        tasks.spawn(watch_next_start(manager.clone(), by(), check));
    }
    tasks.spawn(commit_audit_heads(manager.clone(), by()));
    tasks.spawn(from_floor(survey_kubernetes(manager.clone(), by()).boxed()));
    tasks.spawn(from_floor(reconcile_kubernetes(manager.clone(), by()).boxed()));
    tasks.spawn(from_floor(expire_nodes(manager.clone(), by()).boxed()));
    tasks.spawn(from_floor(forget_lapsed(manager.clone(), by()).boxed()));
    tasks.spawn(from_floor(lead_rollouts(manager.clone(), by()).boxed()));
    tasks.spawn(reconcile_membership(replica.clone()));
    tasks.spawn(resign_when_stalled(replica.clone()));
    tasks.spawn(announce_address(replica.clone(), manager.own.clone()));
    tasks
}

fn assemble(opened: OpenedStore) -> Result<Arc<Manager>, StartError> {
    let input =
        InputKey::generate().map_err(|e| StartError::system("generate the input key", e))?;
    let OpenedStore { replica, keyring, own, audit, tls, kubernetes, .. } = opened;
    Ok(Arc::new(Manager::new(own, replica, audit, keyring, input, tls, kubernetes)))
}

async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    // An error means that the sender was dropped. This counts as a request to stop, too.
    let _ = stopped.wait_for(|stop| *stop).await;
}

async fn maintain_audit_log(audit: Arc<AuditLog>) {
    loop {
        tokio::time::sleep(AUDIT_INTERVAL).await;
        let audit = audit.clone();
        if tokio::task::spawn_blocking(move || audit.flush()).await.is_err() {
            return;
        }
    }
}

/// The tokio tasks of a running manager, and the channels that stop them.
struct Components {
    manager: Arc<Manager>,
    metrics_server: MetricsServer,
    listeners: JoinSet<Result<(), StartError>>,
    close_socket: watch::Sender<bool>,
    close_port: watch::Sender<bool>,
    tasks: JoinSet<()>,
    stopped: watch::Receiver<bool>,
    replica: RaftHandle,
    stop_reason: watch::Receiver<Option<String>>,
}

impl Components {
    async fn run(mut self) -> Result<(), StartError> {
        let result = tokio::select! {
                    () = wait_for_stop(self.stopped.clone()) => Ok(()),
                    reason = wait_for_reason(&mut self.stop_reason) => Err(if self.replica.is_ahead() {
                        StartError::AheadOfCluster(reason)
                    } else {
                        StartError::Failed(reason)
                    }),
                    reason = wait_for_removal(self.manager.own.member, self.replica.clone()) => Err(StartError::Removed {
                        manager: self.manager.own.manager.to_string(),
                        reason,
                    }),
                    listener = self.listeners.join_next() => match listener {
                        Some(Ok(Err(error))) => Err(error),
                        _ => Err(StartError::Failed("a listener stopped unexpectedly".to_owned())),
                    },
        };

        // From now on, health checks send requests to other managers.
        drop(self.metrics_server);
        if result.is_ok() {
            // Report the last line of the audit log to the cluster. Otherwise, somebody could
            // change the newest lines while this manager is off, and nobody would notice.
            let by = Authorized::for_own_work(self.manager.own.member);
            let _ =
                tokio::time::timeout(SHUTDOWN_TIMEOUT, commit_audit_head(&self.manager, &by)).await;
            // Transfer leadership, so that the other managers need not wait for an election
            // timeout. This fails if this manager does not lead, or if no other manager can lead.
            match self.replica.transfer_leadership(None).await {
                Ok(to) => tracing::info!(to, "transferred leadership"),
                Err(reason) => tracing::debug!(why = reason, "did not transfer leadership"),
            }
        }

        // The port closes last: operators' calls in flight may need other managers, which may call
        // back on the port. Calls that outlast the timeout are aborted.
        self.close_socket.send_replace(true);
        let _ = timeout(SHUTDOWN_TIMEOUT, self.listeners.join_next()).await;
        self.close_port.send_replace(true);
        // Node streams never finish on their own.
        self.manager.connections.close_all();
        let _ = timeout(SHUTDOWN_TIMEOUT, self.listeners.join_next()).await;
        self.listeners.shutdown().await;
        self.tasks.shutdown().await;
        if result.is_ok() {
            prepare_downgrade(&self.replica).await;
        }

        let replica = self.replica.shutdown().await;
        let audit = self.manager.audit.close();
        match result.and(replica.map_err(StartError::Store)) {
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

/// Writes a snapshot if the previous release may start next. That release would apply the log again,
/// and report each audit line with another wording than its own as forged.
async fn prepare_downgrade(replica: &RaftHandle) {
    if replica.read(|state| state.cluster().is_some() && state.level() < NEWEST_LEVEL)
        && let Err(error) = replica.renew_store(None, false, |_, _| ()).await
    {
        tracing::warn!(%error, "cannot write a snapshot; start and stop this manager again before a downgrade");
    }
}

/// Waits until this manager was removed from the cluster, and returns the reason. The manager
/// learns of its removal from its own copy of the replicated state, or from another manager.
///
/// Also waits until this manager has lost its vote. Until then, the other managers may need this
/// vote to commit the removal. After a report from another manager, the wait is limited to
/// [`LAST_VOTE_TIMEOUT`], because a removed manager may never receive the entry that removes its vote.
async fn wait_for_removal(member: u64, replica: RaftHandle) -> String {
    let mut reported = replica.peers().removed();
    let reported = async {
        let reason = wait_for_reason(&mut reported).await;
        let _ = timeout(LAST_VOTE_TIMEOUT, replica.until_non_voter(|_| true)).await;
        reason
    };
    let applied = async {
        replica.until_non_voter(|state| is_removed(state, member)).await;
        "an operator removed it".to_owned()
    };
    let reason = tokio::select! {
        reason = reported => reason,
        reason = applied => reason,
    };
    // The leader waits for this manager's last answer, or until this manager counts as unreachable.
    // This manager cannot see whether its answer has arrived, so it runs a moment longer.
    tokio::time::sleep(LAST_ANSWER_DELAY).await;
    reason
}

fn is_removed(state: &State, member: u64) -> bool {
    let has_joined = state.cluster().is_some_and(|cluster| cluster.next_member > member);
    has_joined && !state.members().contains_key(&member)
}

async fn wait_for_reason(receiver: &mut watch::Receiver<Option<String>>) -> String {
    let reason = receiver.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
    match reason {
        Some(reason) => reason,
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
    task: JoinHandle<Result<(), StartError>>,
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
        match self.task.await {
            Ok(result) => result,
            Err(error) => Err(StartError::system("run the manager", error)),
        }
    }

    /// Stops the manager and waits until its store is closed.
    pub async fn shutdown(self) -> Result<(), StartError> {
        self.stop.send_replace(true);
        self.wait().await
    }
}
