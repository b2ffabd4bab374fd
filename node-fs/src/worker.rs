//! The worker: starts all components that serve the filesystem. A worker can be killed at any
//! moment. Then the next worker continues.
//!
//! Invariant: before a worker serves, it knows every file that earlier workers showed. The only
//! exception is a saved state that cannot be read.

mod components;
mod kubernetes;
mod membership;
mod read_tracking;
mod resume;
mod shutdown;

use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Instant;

use hkdf::Hkdf;
use keyhole_domain::MAX_SECRET_BYTES;
use keyhole_secmem::{MappedKey, harden};
use keyhole_wire::metrics::MetricsServer;
use sha2::Sha256;

use self::components::{AsyncComponents, ListeningSockets};
use self::read_tracking::ReadTracking;
use self::resume::InheritedMemory;
use self::shutdown::Cleanup;
use crate::cluster::agent::{self, AgentHandle};
use crate::cluster::join::{CertificateRenewal, JoinError, Membership, StoreError};
use crate::cluster::manager_file;
use crate::config::NodeConfig;
use crate::evidence::audit::{self, Audit, AuditError};
use crate::evidence::health::HealthMonitor;
use crate::kernel::cgroups::{AdoptError, CgroupError, CgroupRoot, TaskCgroups};
use crate::kernel::cpu_weight;
use crate::kernel::handover::{self, HandoverError};
use crate::memory::registry::RegistryError;
use crate::memory::state_memfd::{StateError, StateMemory};
use crate::memory::values::ValuesError;
use crate::metrics::WorkerReport;
use crate::process::inheritance::{InheritanceError, WorkerInheritance};
use crate::process::meter::RequestMeter;
use crate::process::report::Reporter;
use crate::process::supervisor::{EXIT_CONNECTION_LOST, EXIT_FATAL};
use crate::serve::caller::CallerResolver;
use crate::serve::containers::VolumeUsers;
use crate::serve::fuse::SecretsFilesystem;
use crate::serve::mounter::{Mounter, MounterCommand};
use crate::serve::open::FileOpener;
use crate::serve::waiting::WaitingRequests;
use crate::serve::window_gate::WindowGate;
use crate::tasks::control::{NodeInfo, TaskControl};

const _: () = assert!(MAX_SECRET_BYTES <= u32::MAX as usize);

/// Why a worker cannot serve.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// Something that the worker inherited from the supervisor cannot be used.
    #[error(transparent)]
    Inheritance(#[from] InheritanceError),
    #[error("the supervisor's settings cannot be read: {0}")]
    Settings(#[from] serde_json::Error),
    #[error("cannot protect this process's memory: {0}")]
    Harden(String),
    #[error(
        "another node uses the data directory {}: stop that node, or choose another --data-dir", .path.display()
    )]
    InUse { path: std::path::PathBuf },
    /// The node is not a member of a cluster, and cannot join one.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The identity in the data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cgroup hierarchy cannot be used.
    #[error(transparent)]
    Cgroups(#[from] CgroupError),
    #[error("--cgroup-parent: {0}")]
    Parent(#[from] AdoptError),
    /// The list of tasks cannot be restored.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The audit log cannot be written.
    #[error(transparent)]
    Audit(#[from] AuditError),
    /// The values of the secrets cannot be kept in memory.
    #[error(transparent)]
    Values(#[from] ValuesError),
    /// The memory for the saved state cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// The key for the sealed state and values cannot be used.
    #[error(transparent)]
    Key(#[from] keyhole_secmem::SecretFdError),
    /// The connection to the kernel cannot be taken over, or was lost.
    #[error(transparent)]
    Handover(#[from] HandoverError),
    #[error("cannot {doing}: {source}")]
    System { doing: &'static str, source: std::io::Error },
}

fn system_error(doing: &'static str) -> impl FnOnce(std::io::Error) -> WorkerError {
    move |source| WorkerError::System { doing, source }
}

impl WorkerError {
    /// The exit code for the supervisor. The code is [`EXIT_FATAL`] if another worker would fail
    /// in the same way.
    fn exit_code(&self) -> u8 {
        match self {
            Self::System { .. } | Self::State(_) | Self::Handover(_) => 1,
            _ => EXIT_FATAL,
        }
    }
}

/// Runs a worker. This is the hidden command `keyhole node worker --config-fd N`. Call this
/// function before anything else, in a process without other threads. Returns the exit code of the
/// process. An error is printed as one line on standard error.
pub fn run(config_fd: RawFd, mounter: MounterCommand) -> u8 {
    harden::install_panic_hook();
    match serve(config_fd, mounter) {
        Ok(()) => EXIT_CONNECTION_LOST,
        Err(error) => {
            eprintln!("keyhole: {}", crate::kernel::security_policy::explain(&error));
            error.exit_code()
        }
    }
}

/// Whether this is the first worker since the node started. When a later worker starts, processes
/// may already wait for answers from the mount. So a later worker serves even if it cannot reach a
/// manager or write to the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartKind {
    NodeStart,
    WorkerRestart,
}

/// Starts all components, then answers the kernel until the FUSE connection ends. Locals such as
/// the lock and the runtime must live until then.
fn serve(config_fd: RawFd, mounter: MounterCommand) -> Result<(), WorkerError> {
    // Take over from the supervisor and the previous worker.
    let inherited = WorkerInheritance::receive(config_fd)?;
    harden_process()?;
    let config: NodeConfig = serde_json::from_value(inherited.app)?;
    let (state, loaded) = StateMemory::open(inherited.state, inherited.key.map()?)?;
    let run = run_number(&inherited.key.map()?);
    let start_kind =
        if matches!(loaded, Ok(None)) { StartKind::NodeStart } else { StartKind::WorkerRestart };

    // Load the node's identity, or join the cluster.
    let store = membership::open_store(&config.data_dir, start_kind)?;
    let _lock = membership::lock(&config.data_dir)?;
    let (runtime, metrics) = start_runtime(&config)?;
    let joining =
        membership::load_or_join(&config, &store, &inherited.plugins, &inherited.reporter);
    let membership = runtime.block_on(joining)?;
    let is_machines_own =
        config.data_dir == NodeConfig::default().data_dir && config.kubernetes.is_none();
    manager_file::share_membership(&config.control_socket, &membership, is_machines_own);

    // Restore the view and the record of reads.
    let root = Arc::new(CgroupRoot::find()?);
    if let Some(weight) = config.min_cpu_weight {
        runtime.spawn(cpu_weight::keep_at_least(weight, root.clone()));
    }
    let cgroups =
        TaskCgroups::open(root.clone(), &config.cgroup_parent, config.allow_delegated_parent)?;
    let callers = Arc::new(CallerResolver::new(root.clone(), config.identity));
    runtime.spawn(callers.clone().expire_cache_periodically());
    let audit = start_audit(&config, &membership, start_kind)?;
    let WorkerInheritance { values, readers, handles, key, .. } = inherited;
    let memory = InheritedMemory { state, loaded, values, readers, handles, key };
    let view = resume::view(memory, &config, &membership, start_kind, &root, callers.clone())?;
    let tracking = ReadTracking::start(
        view.readers,
        view.older_than_mount,
        &config,
        &root,
        &view.handle,
        runtime.handle(),
    );

    // Adopt the FUSE connection, and start updating the view.
    let meter = Arc::new(RequestMeter::default());
    let containers = Arc::new(VolumeUsers::new(callers.clone(), root.clone()));
    let mounter = Mounter::new(mounter, inherited.mount);
    let waiting = Arc::new(WaitingRequests::default());
    let gate = Arc::new(WindowGate::new(root.clone(), view.handle.clone()));
    let on_open = tracking.on_open(audit.clone(), callers.clone());
    let opener = FileOpener::new(view.published.clone(), callers, on_open, Some(gate.clone()));
    runtime.spawn(waiting.opens.clone().run(gate, opener.clone()));
    let secrets = SecretsFilesystem::new(
        view.published.clone(),
        containers.clone(),
        mounter.clone(),
        meter.clone(),
        inherited.resend_counts,
        waiting.clone(),
        opener,
    );
    let session = handover::adopt(secrets, inherited.device, &inherited.init, service_threads())?;
    view.published
        .connect(session.notifier(), mounter.clone())
        .map_err(system_error("start the sweeper"))?;
    view.updater.start().map_err(system_error("start the view updater"))?;

    // Set up the components that talk to the managers.
    let (health_monitor, health) =
        HealthMonitor::new(tracking.health_sources(root.clone(), &config));
    let (agent, agent_handle) = agent::agent(
        membership.clone(),
        config.hostname(),
        run,
        view.handle.clone(),
        tracking.readers.clone(),
        health,
        &audit,
    );
    start_health_monitor(health_monitor, agent_handle.clone())?;
    runtime.spawn(audit.reads().save_on_change());
    runtime.spawn(manager_file::keep_current(
        keyhole_domain::manager_file::path(&config.control_socket),
        membership.cluster,
        agent_handle.watch_status(),
    ));
    if let Some(paths) = config.kubernetes.clone() {
        let identity = store.path().to_owned();
        runtime.spawn(kubernetes::rejoin_when_due(
            paths,
            membership.clone(),
            agent_handle.clone(),
            identity,
        ));
    }
    let renewal = CertificateRenewal::new(
        membership.clone(),
        store,
        agent_handle.managers(),
        agent_handle.ca(),
        config.control_socket.with_file_name("manager.sock"),
    );

    // Assemble task control, metrics and the cleanup at shutdown.
    let pinger = (!session.resends()).then(|| mounter.clone());
    let notifier = tracking.notifier.clone();
    let updater = view.handle.clone();
    let tasks = TaskControl::new(root, cgroups, view.handle, agent_handle, mounter, containers);
    let worker_starts = view.worker_starts;
    let report = WorkerReport {
        tasks: tasks.clone(),
        waiting: waiting.clone(),
        opens: audit.counts(),
        tls: membership.tls.clone(),
        worker_starts,
        since: Instant::now(),
    };
    let cleanup = Cleanup {
        audit,
        readers: tracking.readers,
        exits: tracking.exits,
        node: membership.node,
        meter: meter.clone(),
        waiting: waiting.clone(),
        mounter: pinger,
    };

    // Start the agent and the socket servers.
    let info = NodeInfo { membership, mount: config.mount.clone(), worker_starts };
    let WorkerInheritance { listener: control, credentials, plugins, .. } = inherited;
    let sockets = ListeningSockets { control, credentials, plugins };
    let components = AsyncComponents {
        agent,
        renewal,
        tasks,
        notifier,
        updater,
        info,
        sockets,
        config,
        cleanup,
    };
    runtime
        .block_on(async { components.start() })
        .map_err(system_error("start the thread for reloads"))?;

    // Serve the filesystem.
    report_ready(inherited.reporter, meter, waiting)?;
    metrics.set_report(report);
    tracing::info!(worker_starts, "serving");
    Ok(session.run()?)
}

fn start_health_monitor(
    health_monitor: HealthMonitor,
    agent: AgentHandle,
) -> Result<(), WorkerError> {
    health_monitor
        .start(Arc::new(move |task| agent.set_restarting(task.clone())))
        .map_err(system_error("start the thread for health reports"))
}

/// Starts the tokio runtime and the metrics server, which reports "starting" while the node joins.
fn start_runtime(
    config: &NodeConfig,
) -> Result<(tokio::runtime::Runtime, MetricsServer), WorkerError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("agent")
        .enable_all()
        .build()
        .map_err(system_error("start the runtime"))?;
    let metrics = {
        let _entered = runtime.enter();
        MetricsServer::start(config.metrics.clone())
    };
    Ok((runtime, metrics))
}

fn start_audit(
    config: &NodeConfig,
    membership: &Membership,
    start_kind: StartKind,
) -> Result<Audit, AuditError> {
    let node = audit::AuditedNode {
        cluster: membership.cluster.to_string(),
        id: membership.node.to_string(),
    };
    match start_kind {
        StartKind::NodeStart => Audit::start(&config.data_dir, node),
        StartKind::WorkerRestart => Audit::resume(&config.data_dir, node),
    }
}

fn report_ready(
    reporter: Reporter,
    meter: Arc<RequestMeter>,
    waiting: Arc<WaitingRequests>,
) -> Result<(), WorkerError> {
    let reporter = Arc::new(reporter);
    reporter.ready().map_err(system_error("report to the supervisor"))?;
    reporter
        .start_heartbeat(meter, move || waiting.count())
        .map_err(system_error("start the heartbeat"))
}

/// The number of threads that answer the kernel. A few readers are served fastest by one thread.
/// Only a machine with many processors can have more readers than one thread can serve.
fn service_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |processors| processors.get() / 4).clamp(1, 4)
}

fn harden_process() -> Result<(), WorkerError> {
    harden::set_non_dumpable().map_err(|error| WorkerError::Harden(error.to_string()))?;
    harden::disable_core_dumps().map_err(|error| WorkerError::Harden(error.to_string()))
}

/// A number for this run of the node, which all its workers share. It comes from the key that is
/// new at each start of the node.
fn run_number(key: &MappedKey) -> u64 {
    let mut number = [0; 8];
    // This never fails, because HKDF can derive far more than 8 bytes.
    let _never = Hkdf::<Sha256>::new(None, key.expose()).expand(b"keyhole node run", &mut number);
    u64::from_ne_bytes(number)
}
