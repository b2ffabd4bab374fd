//! The worker: starts all parts that serve the filesystem. A worker can be killed at any moment.
//! Then the next worker continues.
//!
//! Invariant: before a worker serves, it knows every file that earlier workers showed. The only
//! exception is a saved state that cannot be read.

use std::os::fd::RawFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hkdf::Hkdf;
use keyhole_domain::{MAX_SECRET_BYTES, NodeId, TaskId, Timestamp};
use keyhole_secmem::{MappedKey, harden};
use keyhole_view::readers::{Readers, ReadersChange};
use keyhole_view::{MountFacts, View};
use keyhole_wire::metrics::Pages;
use sha2::Sha256;

use crate::cluster::agent::{self, Agent};
use crate::cluster::join::{IdentityStore, JoinError, Membership, Renewal, StoreError};
use crate::config::NodeConfig;
use crate::kernel::cgroups::{AdoptError, CgroupError, CgroupRoot, TaskCgroups};
use crate::kernel::clock::now;
use crate::kernel::handover::{self, HandoverError};
use crate::kernel::processes::moment;
use crate::memory::reader_journal::{JournaledReaders, WorkerNumber};
use crate::memory::registry::{self, Registry, RegistryError, boot_id, leave_old_list};
use crate::memory::service_reads::ServiceReads;
use crate::memory::state_memfd::{SavedState, StateError, StateMemory};
use crate::memory::told::ToldPrograms;
use crate::memory::values::{Values, ValuesError};
use crate::metrics::Serving;
use crate::process::inheritance::{Inheritance, InheritanceError};
use crate::process::meter::Meter;
use crate::process::report::Reporter;
use crate::process::supervisor::{EXIT_CONNECTION_LOST, EXIT_HOPELESS};
use crate::serve::audit::{self, Audit, AuditError, Open};
use crate::serve::caller::Callers;
use crate::serve::containers::Containers;
use crate::serve::fuse::{Opened, Secrets};
use crate::serve::mounter::{Mounter, MounterCommand};
use crate::serve::published_view::PublishedView;
use crate::serve::readers::ReaderBook;
use crate::serve::trials::Trials;
use crate::serve::view_updater::{UpdaterHandle, UpdaterStart, ViewUpdater};
use crate::serve::waiting::Waiting;
use crate::tasks::control::{ControlApi, NodeFacts, Tasks};
use crate::tasks::credentials;
use crate::tasks::reload::{Reads, Reloads};
use crate::tasks::servers::Servers;
use crate::tasks::volumes::{Volumes, engines, socket};

/// The pause between attempts to join.
const JOIN_AGAIN: Duration = Duration::from_millis(500);

/// How long the worker may take, after it was asked to end, to answer the requests that it has begun.
const LAST_REQUESTS: Duration = Duration::from_millis(3500);
/// How long a worker then continues. Often the node's tasks end at the same moment. The worker uses this
/// time to report their ends to a manager.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// How long the worker of an ending node waits until a manager knows the last line of the audit.
const LAST_REPORT: Duration = Duration::from_millis(500);
/// How long the worker may then take to finish the requests that it is answering. Before Linux 6.9, the
/// kernel cannot send them to the next worker.
const LAST_ANSWERS: Duration = Duration::from_millis(500);

const _: () = assert!(MAX_SECRET_BYTES <= u32::MAX as usize);

/// Why a worker cannot serve.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say what the fields are")]
pub enum WorkerError {
    /// Something that the worker inherited from the supervisor cannot be used.
    #[error(transparent)]
    Inheritance(#[from] InheritanceError),
    #[error("the supervisor's settings cannot be read: {0}")]
    Settings(#[from] serde_json::Error),
    #[error("cannot protect this process's memory: {0}")]
    Harden(String),
    #[error(
        "another node uses the data folder {}: stop that node, or choose another --data-dir", .path.display()
    )]
    InUse { path: std::path::PathBuf },
    /// The node is not a member of a cluster, and cannot join one.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The identity in the data folder cannot be used.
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
    /// The audit cannot be written.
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

fn failed(doing: &'static str) -> impl FnOnce(std::io::Error) -> WorkerError {
    move |source| WorkerError::System { doing, source }
}

impl WorkerError {
    /// The exit code for the supervisor. The code is [`EXIT_HOPELESS`] if another worker would fail
    /// in the same way.
    fn exit_code(&self) -> u8 {
        match self {
            Self::System { .. } | Self::State(_) | Self::Handover(_) => 1,
            _ => EXIT_HOPELESS,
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
            eprintln!("keyhole: {error}");
            error.exit_code()
        }
    }
}

/// Whether this is the first worker since the node started. When a later worker starts, processes
/// may already wait for answers from the mount. So a later worker serves even if it cannot reach a
/// manager or write to the data folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    First,
    Later,
}

fn serve(config_fd: RawFd, mounter: MounterCommand) -> Result<(), WorkerError> {
    let inheritance = Inheritance::receive(config_fd)?;
    protect()?;
    let config: NodeConfig = serde_json::from_value(inheritance.app.clone())?;
    let Inheritance {
        device,
        mount,
        init,
        attempts,
        handles,
        state,
        values,
        readers,
        key,
        listener,
        credentials,
        plugins,
        reporter,
        ..
    } = inheritance;
    let (memory, found) = StateMemory::open(state, key.map()?)?;
    let run = run_number(&key.map()?);
    let turn = if matches!(found, Ok(None)) { Turn::First } else { Turn::Later };
    let store = open_store(&config.data_dir, turn)?;
    let _lock = lock(&config.data_dir)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("agent")
        .enable_all()
        .build()
        .map_err(failed("start the runtime"))?;
    let pages = {
        let _entered = runtime.enter();
        Pages::start(config.metrics.clone())
    };
    let membership = match stored_membership(&config, &store, turn)? {
        Some(membership) => membership,
        None => runtime.block_on(async {
            let copies = plugins.iter().map(UnixListener::try_clone).collect::<Result<_, _>>();
            let copies = copies.map_err(failed("copy the sockets for container engines"))?;
            let mut engines = Servers::default();
            socket::refuse(&mut engines, copies, "the node has not joined a cluster yet");
            let membership = join(&config, &store, &reporter).await;
            let _late = tokio::time::timeout(LAST_REQUESTS, engines.finish()).await;
            membership
        })?,
    };

    let root = Arc::new(CgroupRoot::find()?);
    let cgroups =
        TaskCgroups::open(root.clone(), &config.cgroup_parent, config.allow_delegated_parent)?;
    let callers = Arc::new(Callers::new(root.clone(), config.identity));
    let writer =
        audit::Node { cluster: membership.cluster.to_string(), id: membership.node.to_string() };
    let audit = match turn {
        Turn::First => Audit::start(&config.data_dir, writer)?,
        Turn::Later => Audit::resume(&config.data_dir, writer)?,
    };
    let found = found.unwrap_or_else(|error| {
        tracing::error!(%error, "starting without the state of the last worker");
        None
    });
    // Somebody may have removed the identity, so that the node joins another cluster.
    let found =
        found.filter(|saved| saved.node.is_empty() || saved.node == membership.node.as_str());
    let left = JournaledReaders::of_previous_run(&config.data_dir, membership.node.as_str());
    let left = left.filter(|_| turn == Turn::First);
    let registry = registry(&config.data_dir, found.as_ref(), &root)?;
    let mut saved = start_from(found, &membership);
    let readers = resume_readers(readers, left, &saved, &registry);
    let older_than_mount = registry.iter().filter(|task| task.since <= saved.mounted);
    let older_than_mount = older_than_mount.map(|task| task.id).collect();
    let worker_starts = saved.worker_starts;
    let held = saved.values.iter().map(|(key, place)| (*key, *place));
    let values = Values::open_in(&key, values, held)?;
    let facts = MountFacts { mounted: saved.mounted };
    let view = View::resume(facts, std::mem::take(&mut saved.record));
    let published_view = PublishedView::new(view, handles, values);
    let (updater, handle) = ViewUpdater::resume(UpdaterStart {
        saved,
        memory,
        registry,
        published_view: published_view.clone(),
        callers: callers.clone(),
        offline_grace: config.offline_grace,
    });

    let meter = Arc::new(Meter::default());
    let opens = audit.counts();
    let containers = Arc::new(Containers::new(callers.clone(), root.clone()));
    let (told, reads) =
        (Arc::new(ToldPrograms::open(&config.data_dir)), Arc::new(Reads::default()));
    let trials = Trials::new(root.clone(), handle.clone(), runtime.handle().clone());
    trials.resume(&config.data_dir);
    runtime.spawn(trials.clone().keep_saved(config.data_dir.as_path().into()));
    let service_reads = Arc::new(ServiceReads::open(&config.data_dir));
    runtime.spawn(service_reads.clone().keep_saved());
    let readers = ReaderBook::new(
        readers,
        told.clone(),
        trials.clone(),
        service_reads,
        config.mount.clone(),
        older_than_mount,
    );
    let reloads = Reloads::new(root.clone(), handle.clone(), told, reads.clone(), trials.clone());
    let on_open = noted(audit.clone(), handle.clone(), callers.clone(), readers.clone(), reads);
    let on_open = Box::new(on_open);
    runtime.spawn(readers.clone().keep(handle.clone()));
    let mounter = Mounter::new(mounter, mount);
    let waiting = Arc::new(Waiting::default());
    let secrets = Secrets::new(
        published_view.clone(),
        containers.clone(),
        mounter.clone(),
        meter.clone(),
        attempts,
        waiting.clone(),
        on_open,
    );
    let adopted = handover::adopt(secrets, device, &init, service_threads())?;
    let connected = published_view.connect(adopted.notifier(), mounter.clone());
    connected.map_err(failed("start the sweeper"))?;
    updater.start().map_err(failed("start the view updater"))?;

    let last_line = audit.last_line();
    let (agent, agent_handle) =
        agent::agent(membership.clone(), run, handle.clone(), readers.clone(), last_line);
    let renewal =
        Renewal::new(membership.clone(), store, agent_handle.managers(), agent_handle.ca());
    let tls = membership.tls.clone();
    let node = membership.node;
    let facts = NodeFacts { membership, mount: config.mount.clone(), worker_starts };
    let ends = Ends {
        audit,
        readers,
        trials,
        node,
        meter: meter.clone(),
        waiting: waiting.clone(),
        mounter: (!adopted.resends()).then(|| mounter.clone()),
    };
    let tasks = Tasks::new(root, cgroups, handle, agent_handle, mounter, containers);
    let sockets = Sockets { control: listener, credentials, plugins };
    let report = Serving {
        tasks: tasks.clone(),
        waiting: waiting.clone(),
        opens,
        tls,
        worker_starts,
        since: Instant::now(),
    };
    let parts = Parts { agent, renewal, tasks, reloads, facts, sockets, config, ends };
    runtime.block_on(async { parts.start() }).map_err(failed("start the thread for reloads"))?;
    let reporter = Arc::new(reporter);
    reporter.ready().map_err(failed("report to the supervisor"))?;
    reporter
        .start_heartbeat(meter, move || waiting.count())
        .map_err(failed("start the heartbeat"))?;
    pages.report(report);
    tracing::info!(worker_starts, "serving");
    Ok(adopted.run()?)
}

/// The number of threads that answer the kernel. A few readers are served fastest by one thread. Only
/// a machine with many processors can have more readers than one thread can serve.
fn service_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |processors| processors.get() / 4).clamp(1, 4)
}

fn protect() -> Result<(), WorkerError> {
    harden::forbid_dumps().map_err(|error| WorkerError::Harden(error.to_string()))?;
    harden::forbid_cores().map_err(|error| WorkerError::Harden(error.to_string()))
}

fn open_store(data_dir: &Path, turn: Turn) -> Result<IdentityStore, StoreError> {
    match IdentityStore::open(data_dir) {
        Err(error) if turn == Turn::Later => {
            tracing::warn!(%error, "continuing with the data folder as it is");
            Ok(IdentityStore::at(data_dir))
        }
        store => store,
    }
}

/// Locks the data folder. The kernel releases the lock when this process ends, however it ends.
fn lock(data_dir: &Path) -> Result<std::fs::File, WorkerError> {
    use std::os::unix::fs::OpenOptionsExt;
    let path = data_dir.join("lock");
    let mut options = std::fs::File::options();
    let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path);
    // The file may not be writable, for example on a read-only disk. Then open it for reading,
    // because a file that is open for reading can be locked too.
    let file = file.or_else(|error| std::fs::File::open(&path).map_err(|_| error));
    let file = file.map_err(failed("open the lock file of the data folder"))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(_) => Err(WorkerError::InUse { path: data_dir.to_owned() }),
    }
}

/// Loads the stored identity. `None` if the node has not joined a cluster yet.
///
/// With a stored identity, a worker starts without asking a manager, because engines and readers wait for
/// it. [`Renewal`] renews an expired certificate. But if the certificate is too old for that, the first
/// worker of a node does not start.
fn stored_membership(
    config: &NodeConfig,
    store: &IdentityStore,
    turn: Turn,
) -> Result<Option<Membership>, WorkerError> {
    let Some(mut membership) = Membership::load(store)? else { return Ok(None) };
    if !config.join.is_empty() {
        membership.join.clone_from(&config.join);
    }
    if turn == Turn::First {
        membership.check_age()?;
    }
    Ok(Some(membership))
}

/// Joins a cluster. Waits until a manager answers.
async fn join(
    config: &NodeConfig,
    store: &IdentityStore,
    reporter: &Reporter,
) -> Result<Membership, WorkerError> {
    let (Some(token), false) = (&config.token_file, config.join.is_empty()) else {
        return Err(JoinError::NotJoined { identity: store.path().to_owned() }.into());
    };
    registry::renumber(&config.data_dir)?;
    let hostname = config.hostname();
    let joining = async {
        let mut said = String::new();
        for addr in config.join.iter().cycle() {
            match Membership::join(addr, token, &hostname, store).await {
                Err(error) if error.is_transient() => {
                    let why = error.to_string();
                    if why != said {
                        tracing::warn!(%error, "waiting for a manager, to join the cluster");
                        said = why;
                    }
                }
                joined => return joined,
            }
            tokio::time::sleep(JOIN_AGAIN).await;
        }
        Err(JoinError::NotJoined { identity: store.path().to_owned() })
    };
    let membership = reporter.while_alive(joining).await?;
    tracing::info!(node = %membership.node, cluster = %membership.cluster, "joined");
    Ok(membership)
}

/// A number for this run of the node, which all its workers share. It comes from the key that is new at
/// each start of the node.
fn run_number(key: &MappedKey) -> u64 {
    let mut number = [0; 8];
    // This never fails, because HKDF can derive far more than 8 bytes.
    let _never = Hkdf::<Sha256>::new(None, key.expose()).expand(b"keyhole node run", &mut number);
    u64::from_ne_bytes(number)
}

/// The tasks with which this worker starts. They come from the state that the previous worker left.
/// If there is no such state, they are the stored tasks whose cgroup still exists.
fn registry(
    data_dir: &Path,
    found: Option<&SavedState>,
    root: &CgroupRoot,
) -> Result<Registry, RegistryError> {
    let boot = boot_id()?;
    match found {
        Some(saved) => Ok(Registry::resume(data_dir, boot, saved.registered.iter().cloned())),
        None => Registry::restore(data_dir, boot, root),
    }
}

/// The state from which this worker starts. `worker_starts` already counts this worker.
fn start_from(found: Option<SavedState>, membership: &Membership) -> SavedState {
    let mut saved = found.unwrap_or_default();
    saved.node = membership.node.to_string();
    if saved.mounted == Timestamp::default() {
        saved.mounted = now();
    }
    saved.worker_starts += 1;
    saved
}

/// Restores the table of readers. `left` comes from the node's previous run. If no record can be
/// trusted, each process of a running task may have read anything.
fn resume_readers(
    memory: std::fs::File,
    left: Option<Readers>,
    saved: &SavedState,
    registry: &Registry,
) -> JournaledReaders {
    let worker = WorkerNumber { run: saved.mounted.0, starts: saved.worker_starts };
    let table = left.or_else(|| JournaledReaders::of_previous_worker(&memory, worker));
    let table = table.unwrap_or_else(|| {
        let mut table = Readers::default();
        for task in registry.ids() {
            table.apply(&ReadersChange::Lost(*task, moment()));
        }
        table
    });
    JournaledReaders::new(table, memory, worker)
}

/// Makes the function that passes each open on to the audit, and to the list of readers. This function
/// runs on the threads that answer the kernel. So it only fills in a record and puts the record into a
/// queue.
fn noted(
    audit: Audit,
    updater: UpdaterHandle,
    callers: Arc<Callers>,
    readers: ReaderBook,
    reads: Arc<Reads>,
) -> impl Fn(Opened<'_>) + Send + Sync {
    move |opened| {
        let file = opened.file;
        let process = callers.process_of(opened.tid);
        if opened.refused.is_none() {
            readers.note(file, process.as_deref(), opened.container, &updater);
            reads.opened(file.task, file.value);
        }
        audit.record(Open {
            at: now(),
            task: file.task,
            service: service_of(&updater, file.task),
            secret: file.secret.to_string(),
            version: file.value.version.get(),
            target: file.target.to_string(),
            uid: opened.uid,
            pid: opened.tid,
            process,
            cgroup: cgroup_of(&updater, &opened),
            refused: opened.refused.map(|denied| denied.to_string()),
        });
    }
}

/// The cgroup of the container or unit that has opened a file.
fn cgroup_of(updater: &UpdaterHandle, opened: &Opened<'_>) -> PathBuf {
    if let Some(container) = opened.container {
        return container.into();
    }
    let tasks = updater.tasks();
    tasks.get(&opened.file.task).map(|task| task.location().to_owned()).unwrap_or_default()
}

fn service_of(updater: &UpdaterHandle, task: TaskId) -> String {
    let tasks = updater.tasks();
    tasks.get(&task).map(|task| task.service.clone()).unwrap_or_default()
}

/// Waits for SIGTERM or SIGINT, and ends this process a short time later. During this time, running
/// requests are answered, and the ends of tasks can still be reported. SIGINT means that the whole node
/// ends.
async fn end_on_signal(
    servers: Servers,
    volumes: Option<Arc<Volumes>>,
    tasks: Arc<Tasks>,
    data_dir: PathBuf,
    ends: Ends,
) {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut replaced), Ok(mut ended)) => {
            let node_ends = tokio::select! {
                _ = replaced.recv() => false,
                _ = ended.recv() => true,
            };
            if tokio::time::timeout(LAST_REQUESTS, servers.finish()).await.is_err() {
                tracing::warn!("a request was not answered in time");
            }
            if let (true, Some(volumes)) = (node_ends, volumes) {
                volumes.withdraw_unused().await;
            }
            if node_ends {
                let agent = tasks.agent();
                let told = async {
                    if let Some(last) = ends.audit.report().await {
                        agent.audit_known(last).await;
                    }
                };
                let _late = tokio::time::timeout(LAST_REPORT, told).await;
            }
            tokio::time::sleep(LAST_WORDS).await;
            let _no_change = tasks.updater().published_view().pause();
            if node_ends && let Err(error) = leave_old_list(&data_dir, &tasks.updater().tasks()) {
                tracing::warn!(%error, "running tasks lose their files if an older keyhole starts next");
            }
            ends.meter.finish(LAST_ANSWERS);
            if node_ends && let Err(error) = ends.readers.leave(&data_dir, ends.node.as_str()) {
                tracing::warn!(%error, "after the next start, it is not known what running tasks have read");
            }
            ends.trials.save(&data_dir);
            ends.readers.save_service_reads();
            ends.give_back();
            std::process::exit(0);
        }
        (Err(error), _) | (_, Err(error)) => {
            tracing::warn!(%error, "cannot wait for signals: they will end this worker at once")
        }
    }
}

/// What has to be finished before this worker ends.
struct Ends {
    audit: Audit,
    readers: ReaderBook,
    trials: Arc<Trials>,
    node: NodeId,
    meter: Arc<Meter>,
    waiting: Arc<Waiting>,
    /// Only on kernels that do not send unanswered requests to the next worker.
    mounter: Option<Arc<Mounter>>,
}

impl Ends {
    /// Gives the requests that wait for files back to the kernel, if it would lose them with this worker.
    fn give_back(self) {
        let Some(mounter) = self.mounter.filter(|_| self.waiting.count() > 0) else { return };
        // Each idle thread still takes one request, which must not be one of those. So give it another.
        // When no thread is left, nobody answers, and this worker ends.
        std::thread::spawn(move || while mounter.knock().is_ok() {});
        let end = Instant::now() + LAST_ANSWERS;
        while self.meter.stopped() < service_threads() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.waiting.give_back();
    }
}

/// The parts of the worker that run on the tokio runtime. The threads that answer the kernel do not
/// run there.
struct Parts {
    agent: Agent,
    renewal: Renewal,
    tasks: Arc<Tasks>,
    reloads: Arc<Reloads>,
    facts: NodeFacts,
    sockets: Sockets,
    config: NodeConfig,
    ends: Ends,
}

/// The sockets that the supervisor holds.
struct Sockets {
    control: UnixListener,
    credentials: UnixListener,
    plugins: Vec<UnixListener>,
}

impl Parts {
    fn start(self) -> std::io::Result<()> {
        let mut servers = Servers::default();
        let volumes =
            serve_volumes(&mut servers, &self.config, self.sockets.plugins, self.tasks.clone());
        let started = self.facts.worker_starts == 1;
        self.tasks.watch_all(started);
        self.reloads.run(self.tasks.restore_directories(started, &self.config.mount))?;
        let (updater, tasks) = (self.tasks.updater().clone(), self.tasks.clone());
        tokio::spawn(self.ends.waiting.clone().run(updater, move || tasks.why_pending()));
        let (tasks, mount) = (self.tasks.clone(), self.config.mount.clone());
        servers.start(|end| async move {
            let served = credentials::serve(self.sockets.credentials, tasks, &mount, end);
            if let Err(error) = served.await {
                tracing::error!(%error, "systemd units get no secrets");
            }
        });
        let control = ControlApi::new(self.tasks.clone(), self.facts);
        servers.start(|end| async move {
            if let Err(error) = control.serve(self.sockets.control, end).await {
                tracing::error!(%error, "`keyhole run` and `keyhole task` do not work");
            }
        });
        tokio::spawn(end_on_signal(servers, volumes, self.tasks, self.config.data_dir, self.ends));
        tokio::spawn(self.agent.run());
        tokio::spawn(self.renewal.run());
        Ok(())
    }
}

/// Starts the volume plugin for container engines. Without it, the node still serves its other tasks.
fn serve_volumes(
    servers: &mut Servers,
    config: &NodeConfig,
    sockets: Vec<UnixListener>,
    tasks: Arc<Tasks>,
) -> Option<Arc<Volumes>> {
    let folder = config.control_socket.with_file_name("volumes");
    let volumes = match Volumes::open(&config.data_dir, folder, tasks) {
        Ok(volumes) => volumes,
        Err(error) => {
            tracing::error!(%error, "cannot read volumes.json: containers get no volumes");
            let refusal = "the node cannot read volumes.json; its log says why";
            socket::refuse(servers, sockets, refusal);
            return None;
        }
    };
    tokio::spawn(volumes.clone().end_unused());
    socket::serve(servers, sockets, volumes.clone());
    if let Some(plugin) = config.volume_plugin.clone() {
        tokio::spawn(engines::introduce(plugin));
    }
    Some(volumes)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::WouldBlock;

    use super::*;

    /// An identity whose certificate expired on 23 November 2026.
    const EXPIRED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/node.identity");

    #[test]
    fn a_later_worker_calls_no_manager_before_it_serves_however_old_its_certificate_is() {
        let folder = tempfile::tempdir().unwrap();
        let store = IdentityStore::open(folder.path()).unwrap();
        std::fs::copy(EXPIRED, store.path()).unwrap();
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(store.path(), private).unwrap();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        silent.set_nonblocking(true).unwrap();
        let managers = [silent.local_addr().unwrap().to_string()];
        let stored = store.load().unwrap().unwrap();
        store.save(&stored.identity, &stored.roots, &managers, &[]).unwrap();

        let config = NodeConfig { join: managers.to_vec(), ..NodeConfig::default() };
        let membership = stored_membership(&config, &store, Turn::Later).unwrap().unwrap();
        assert_eq!(membership.managers, managers);
        assert_eq!(silent.accept().unwrap_err().kind(), WouldBlock, "nobody called");
    }
}
