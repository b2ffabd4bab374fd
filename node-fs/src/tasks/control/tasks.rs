//! The lifecycle of a task on this node. Its cgroup is registered, the node *claims* it (reports it
//! to a manager), and it gets its files. When it ends, it loses them.
//!
//! Invariant: a task that does not get its files leaves nothing behind. An ending task loses its
//! secrets before anyone is notified.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{Pod, SHORT_ID_LEN, ServiceName, TaskId};
use keyhole_view::TaskRefusal;
use keyhole_view::cgroup::{self, CgroupId, CgroupPath};
use rustix::process::{Pid, PidfdFlags};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::runtimes;
use crate::cluster::agent::{AgentHandle, ClaimError, PodToken};
use crate::kernel::cgroups::{
    AdoptError, AdoptedCgroup, CgroupEnd, CgroupError, CgroupRoot, CgroupWatch, CgroupWatcher,
    TaskCgroups,
};
use crate::kernel::clock::now;
use crate::kernel::{mountinfo, processes};
use crate::memory::registry::{self, LiveTasks, RegisteredCgroup, RegistryError, Task, TaskKind};
use crate::serve::containers::VolumeUsers;
use crate::serve::mounter::Mounter;
use crate::serve::view_updater::{UpdaterGone, UpdaterHandle};

/// How long a new task waits for a manager before the node looks for files that it has already.
const OFFLINE_DELAY: Duration = Duration::from_secs(1);
/// How long a container engine or systemd waits for the files of a new task. After this time, the
/// task begins without them, and its own processes wait. Podman gives up after 5 s.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a pod's start waits for its files. The kubelet would wait two minutes, but only an answer
/// puts the cause into the pod's events.
const POD_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a task cannot be started, added or removed.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    #[error("{0:?} is not a valid service name or id")]
    Service(String),
    #[error(
        "no task {0:?} on this node: the id prefix is too short; use at least {SHORT_ID_LEN} \
         characters of the id"
    )]
    ShortId(String),
    /// The cgroup may not become a task.
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// The cgroup cannot be used.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    /// The task cannot be stored, or does not exist.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("there is no process {pid}")]
    NoProcess { pid: u32 },
    #[error("process {pid} moved to another cgroup during the request; try again")]
    Moved { pid: u32 },
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    UnknownService(String),
    #[error("the task's files did not arrive within {} ms: {reason}", waited.as_millis())]
    TimedOut { waited: Duration, reason: String },
    #[error(
        "the unit already has the secrets of service {0}, and a unit can use only one service: \
         grant all its secrets to one service"
    )]
    SecondService(String),
    #[error("cannot mount a private directory for the task: {0}")]
    Directory(std::io::Error),
    /// This worker is shutting down.
    #[error(transparent)]
    ShuttingDown(#[from] UpdaterGone),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    #[error("cannot create the task; see the node's log")]
    Failed,
}

impl From<ClaimError> for TaskError {
    fn from(error: ClaimError) -> Self {
        match error {
            ClaimError::Refused(reason) => Self::Refused(reason),
            ClaimError::UnknownService(reason) => Self::UnknownService(reason),
            ClaimError::ShuttingDown(ending) => Self::ShuttingDown(ending),
        }
    }
}

impl From<TaskRefusal> for TaskError {
    fn from(refusal: TaskRefusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}

/// The cgroup that is to become a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CgroupSelector {
    /// The cgroup with this directory.
    Cgroup(PathBuf),
    /// The cgroup of the process with this id.
    Process(u32),
    /// The directory of a systemd unit's cgroup. systemd itself says that the unit's processes belong
    /// together, even if they start containers or are a user's service manager.
    Unit(PathBuf),
}

/// What happens if the files of a new task do not come in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnTimeout {
    /// The task is not started.
    Fail(Duration),
    /// The task begins, and its processes wait for the files.
    StartAnyway,
}

/// The tasks of the node.
#[derive(Debug)]
pub struct TaskControl {
    root: Arc<CgroupRoot>,
    cgroups: TaskCgroups,
    watcher: CgroupWatcher,
    updater: UpdaterHandle,
    agent: AgentHandle,
    mounter: Arc<Mounter>,
    containers: Arc<VolumeUsers>,
}

impl TaskControl {
    /// The cgroups of new tasks are created in `cgroups`.
    pub fn new(
        root: Arc<CgroupRoot>,
        cgroups: TaskCgroups,
        updater: UpdaterHandle,
        agent: AgentHandle,
        mounter: Arc<Mounter>,
        containers: Arc<VolumeUsers>,
    ) -> Arc<Self> {
        let watcher = CgroupWatcher::new(root.clone());
        Arc::new(Self { root, cgroups, watcher, updater, agent, mounter, containers })
    }

    pub fn updater(&self) -> &UpdaterHandle {
        &self.updater
    }

    pub fn agent(&self) -> &AgentHandle {
        &self.agent
    }

    pub fn containers(&self) -> &VolumeUsers {
        &self.containers
    }

    /// Begins to watch the cgroups of all tasks that earlier workers registered. `is_first_worker`
    /// means that the whole node has just started, not only this worker. In this case, an empty
    /// cgroup shows that its task ended while no node was running. So the watch does not wait for a
    /// first process.
    pub fn watch_all(self: &Arc<Self>, is_first_worker: bool) {
        for task in self.updater.tasks().values() {
            self.watch(task.clone(), None, if is_first_worker { Duration::MAX } else { age(task) });
        }
    }

    /// Creates a new cgroup and a task for it. After a success, the task has its files. If the
    /// process `caller` is in a systemd service, the cgroup is inside the service's own. So the
    /// service's limits hold for the task, and systemd stops it with the service.
    pub async fn run(
        self: &Arc<Self>,
        service: String,
        caller: Option<u32>,
        wait: Duration,
    ) -> Result<Task, TaskError> {
        check_service(&service)?;
        let tasks = self.clone();
        let work = async move {
            let id = random_task_id()?;
            let unit = caller.and_then(|pid| tasks.root.process_cgroup(&pid.to_string()).ok());
            let cgroup = match unit.filter(CgroupPath::is_system_service) {
                Some(unit) => tasks.cgroups.create_in(&unit, id.as_str())?,
                None => tasks.cgroups.create(id.as_str())?,
            };
            let path = cgroup.path().to_owned();
            let task = Task {
                id,
                service,
                service_id: None,
                kind: TaskKind::Cgroup(RegisteredCgroup { id: cgroup.id(), path, own: true }),
                since: now(),
                login_uid: caller.and_then(processes::login_uid),
            };
            if let Err(error) = tasks.start(&task, OnTimeout::Fail(wait)).await {
                tasks.roll_back(&task, &error).await;
                if let Err(error) = cgroup.remove() {
                    tracing::warn!(%error, "cannot remove the task's cgroup");
                }
                return Err(error);
            }
            Ok(task)
        };
        // The caller may disconnect first. A separate tokio task still finishes the work, so no
        // half-created Keyhole task is left behind.
        tokio::spawn(work).await.map_err(|_panicked| TaskError::Failed)?
    }

    /// Registers an existing cgroup as a task.
    pub async fn add(
        self: &Arc<Self>,
        service: String,
        selector: CgroupSelector,
        allow_delegated: bool,
        wait: Duration,
    ) -> Result<Task, TaskError> {
        self.add_or_wait(service, selector, allow_delegated, OnTimeout::Fail(wait)).await
    }

    async fn add_or_wait(
        self: &Arc<Self>,
        service: String,
        selector: CgroupSelector,
        allow_delegated: bool,
        on_timeout: OnTimeout,
    ) -> Result<Task, TaskError> {
        check_service(&service)?;
        let (path, cgroup) = adopt(&self.root, &self.updater.tasks(), &selector, allow_delegated)?;
        let id = random_task_id()?;
        let kind = TaskKind::Cgroup(RegisteredCgroup { id: cgroup, path, own: false });
        let task = Task { id, service, service_id: None, kind, since: now(), login_uid: None };
        let tasks = self.clone();
        let work = async move {
            if let Err(error) = tasks.start(&task, on_timeout).await {
                tasks.roll_back(&task, &error).await;
                return Err(error);
            }
            Ok(task)
        };
        tokio::spawn(work).await.map_err(|_panicked| TaskError::Failed)?
    }

    /// Registers the systemd unit that a process prepares as a task. Returns within a few seconds; if
    /// the files have not arrived by then, the unit's processes wait for them. A unit that is already
    /// a task of this service stays the same task.
    pub async fn add_unit(
        self: &Arc<Self>,
        service: &str,
        unit: &str,
        pid: u32,
    ) -> Result<(), TaskError> {
        let cgroup_path =
            self.root.process_cgroup(&pid.to_string()).map_err(|_| TaskError::NoProcess { pid })?;
        // When systemd 260 reloads a unit, it asks again from its own cgroup. The unit is a task
        // already.
        if !cgroup_path.is_root()
            && self.root.process_cgroup("1").is_ok_and(|first| first == cgroup_path)
        {
            return Ok(());
        }
        match self.add_unit_cgroup(service, &cgroup_path.of_unit(unit)).await {
            // Release 0.6 registered the subgroup of each command. Such a task lasts until the unit stops.
            Err(TaskError::Adopt(AdoptError::Refused(cgroup::AdoptError::HoldsTask {
                ..
            }))) => self.add_unit_cgroup(service, &cgroup_path).await,
            added => added,
        }
    }

    async fn add_unit_cgroup(
        self: &Arc<Self>,
        service: &str,
        cgroup: &CgroupPath,
    ) -> Result<(), TaskError> {
        let path = self.root.directory_of(cgroup);
        // After a restart, the unit has a new cgroup with the path of the old one.
        let cgroup = self.root.id_of(&path)?;
        let tasks = self.updater.tasks();
        match tasks.values().find(|task| task.cgroup().is_some_and(|other| other.id == cgroup)) {
            Some(task) if task.service != service => {
                Err(TaskError::SecondService(task.service.clone()))
            }
            Some(task) => {
                // A helper that `ExecStartPre=` has left behind would make the run look older.
                self.updater.published_view().windows().open(task.id);
                match timeout(ENGINE_TIMEOUT, self.updater.wait_for_files(task.id)).await {
                    Ok(settled) => Ok(settled??),
                    Err(_elapsed) => Ok(()),
                }
            }
            None => {
                let unit = CgroupSelector::Unit(path);
                self.add_or_wait(service.to_owned(), unit, false, OnTimeout::StartAnyway).await?;
                Ok(())
            }
        }
    }

    /// Starts a task for a container that does not exist yet. Returns within a few seconds, when
    /// its directory is mounted in `dir`. If the task's files are not there by then, the
    /// container's processes wait for them.
    pub async fn new_volume(
        self: &Arc<Self>,
        service: String,
        dir: &Path,
    ) -> Result<TaskId, TaskError> {
        let id = random_task_id()?;
        let path = dir.join(id.as_str());
        let task = Task {
            id,
            service,
            service_id: None,
            kind: TaskKind::Volume(path.clone()),
            since: now(),
            login_uid: None,
        };
        let tasks = self.clone();
        // As in `run`, the work continues if the caller disconnects.
        let work = async move {
            let mut started = tasks.start(&task, OnTimeout::StartAnyway).await;
            if started.is_ok() {
                started = tasks.with_mounter(move |mounter| mounter.publish(id, path)).await;
            }
            if let Err(error) = started {
                tasks.roll_back(&task, &error).await;
                return Err(error);
            }
            Ok(task.id)
        };
        tokio::spawn(work).await.map_err(|_panicked| TaskError::Failed)?
    }

    /// Starts the task of a pod, and mounts its directory at `target`. It is an error if the files
    /// do not come in time, because the kubelet tries again.
    pub async fn new_pod(
        self: &Arc<Self>,
        service: String,
        target: PathBuf,
        pod: Pod,
        token: PodToken,
    ) -> Result<(), TaskError> {
        check_service(&service)?;
        let id = random_task_id()?;
        let kind = TaskKind::Pod(target.clone(), pod);
        let task = Task { id, service, service_id: None, kind, since: now(), login_uid: None };
        self.agent.set_token(id, token);
        let started = self.start_and_mount_pod(&task, target).await;
        if let Err(error) = &started {
            self.roll_back(&task, error).await;
        }
        started
    }

    async fn start_and_mount_pod(
        self: &Arc<Self>,
        task: &Task,
        target: PathBuf,
    ) -> Result<(), TaskError> {
        self.start(task, OnTimeout::Fail(POD_TIMEOUT)).await?;
        let id = task.id;
        self.with_mounter(move |mounter| {
            // An ended task may have left its directory.
            mounter.withdraw(target.clone())?;
            mounter.publish(id, target)
        })
        .await
    }

    /// Stores a pod's new token. Returns false if its directory was never mounted.
    pub fn renew_pod(&self, task: &Task, token: PodToken) -> bool {
        self.agent.set_token(task.id, token);
        // The managers may have lost the task, and refused its previous token.
        self.reclaim_if_refused(task);
        // When in doubt, a running pod must keep its task.
        mountinfo::read()
            .map_or(true, |all| mountinfo::top_mount_at(&all, task.location()).is_some())
    }

    /// Claims a task again if the managers have not even recorded it.
    pub fn reclaim_if_refused(&self, task: &Task) {
        let is_refused = self.updater.published_view().view().refusals().contains_key(&task.id);
        if is_refused && self.updater.assignment().find(task.id).is_none() {
            self.agent.claim_later(task.clone());
        }
    }

    /// Removes the mounts of nodes from a path, and then the empty directory.
    pub async fn clear_mount_point(&self, at: PathBuf) -> Result<(), TaskError> {
        self.with_mounter(|mounter| mounter.withdraw(at)).await
    }

    async fn with_mounter(
        &self,
        request: impl FnOnce(&Mounter) -> std::io::Result<()> + Send + 'static,
    ) -> Result<(), TaskError> {
        let mounter = self.mounter.clone();
        let done = tokio::task::spawn_blocking(move || request(&mounter)).await;
        done.map_err(|_panicked| TaskError::Failed)?.map_err(TaskError::Directory)
    }

    /// Unmounts a volume. Its task does not end.
    pub async fn withdraw(&self, task: Arc<Task>) {
        let mounter = self.mounter.clone();
        let _panicked = tokio::task::spawn_blocking(move || mounter.unmount(&task)).await;
    }

    /// Ends the task of a volume.
    pub async fn end_volume(&self, task: TaskId, reason: &str) {
        if let Ok(Some(task)) = self.updater.end_task(task).await {
            tracing::info!(task = %task.id, service = task.service, reason, "task stopped");
            self.agent.end_task(task.id, reason);
            self.containers.forget(task.id);
        }
    }

    /// Ends the task whose id begins with `prefix`. `prefix` needs at least [`SHORT_ID_LEN`]
    /// characters. When this returns, the task sees no secrets, but its processes continue. If the
    /// node created the task's cgroup, the node removes the cgroup after the last process has
    /// exited.
    pub async fn remove(&self, prefix: &str) -> Result<Arc<Task>, TaskError> {
        let id = resolve_for_removal(&self.updater.tasks(), prefix)?;
        let unknown = || RegistryError::Unknown { prefix: prefix.to_owned() };
        let task = self.updater.end_task(id).await?.ok_or_else(unknown)?;
        self.agent.end_task(id, "removed by `keyhole task rm`");
        tracing::info!(task = %id, "task removed");
        Ok(task)
    }

    /// Mounts the task's own directory in the mount namespace of a process.
    pub async fn mount_directory(&self, id: &str, pid: u32) -> Result<Arc<Task>, TaskError> {
        let task = Arc::clone(registry::find(&self.updater.tasks(), id)?);
        let id = task.id;
        self.with_mounter(move |mounter| mounter.mount(id, pid)).await?;
        Ok(task)
    }

    /// Does nothing if this worker took over the mount of the previous worker. Otherwise,
    /// containers and tasks still have a dead mount, and this mounts the new one over it.
    /// `is_first_worker` means that the whole node has just started. When the result is ready, the
    /// tasks can read their files again.
    pub fn restore_directories(&self, is_first_worker: bool, at: &Path) -> JoinHandle<()> {
        let is_new = self.updater.published_view().is_new();
        let tasks = self.updater.tasks();
        let mounter = self.mounter.clone();
        let at = at.to_owned();
        let updater = self.updater.clone();
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            // Usually, the first start of a node needs no mounter.
            let is_due =
                is_new && (!is_first_worker || !tasks.is_empty() || mounter.has_stale_mounts(&at));
            if !is_due {
                return;
            }
            let has_files = false;
            let repaired = mounter.repair(&tasks, has_files);
            if repaired.is_err() {
                runtime.spawn(repair_when_files_arrive(tasks, updater, mounter));
            }
        })
    }

    /// Why a task's files are not there yet.
    pub fn pending_reason(&self) -> String {
        let status = self.agent.status();
        match (status.manager, status.last_error) {
            (Some(manager), _) => match status.claim_error {
                Some(reason) => format!("the manager at {manager} replied: {reason}"),
                None => format!("the manager at {manager} has not assigned the task yet"),
            },
            (None, Some(error)) => format!("no manager is reachable: {error}"),
            (None, None) => "no manager is reachable yet".to_owned(),
        }
    }

    /// Registers a task, claims it, and waits for its files.
    async fn start(self: &Arc<Self>, task: &Task, on_timeout: OnTimeout) -> Result<(), TaskError> {
        // At the inotify watch limit, only the new task is refused.
        let watch =
            task.cgroup().map(|cgroup| self.watcher.open(&cgroup.path, cgroup.id)).transpose()?;
        self.updater.register(task.clone()).await??;
        tracing::info!(task = %task.id, service = task.service, cgroup = %task.location().display(), "task registered");
        self.watch(Arc::new(task.clone()), watch, Duration::ZERO);
        let files = async {
            self.agent.claim(task.clone()).await?;
            self.updater.wait_for_files(task.id).await??;
            Ok(())
        };
        let wait = match on_timeout {
            OnTimeout::Fail(wait) => wait,
            OnTimeout::StartAnyway => ENGINE_TIMEOUT,
        };
        tokio::select! {
            result = timeout(wait, files) => match (result, on_timeout) {
                (Ok(result), _) => result,
                (Err(_elapsed), OnTimeout::StartAnyway) => {
                    self.agent.claim_later(task.clone());
                    Ok(())
                }
                (Err(_elapsed), OnTimeout::Fail(waited)) => {
                    Err(TaskError::TimedOut { waited, reason: self.pending_reason() })
                }
            },
            started = self.start_offline(task) => Ok(started?),
        }
    }

    /// Starts a registered task without a manager. Does not return as long as that is impossible.
    async fn start_offline(&self, task: &Task) -> Result<(), UpdaterGone> {
        loop {
            sleep(OFFLINE_DELAY).await;
            if self.agent.status().manager.is_some() {
                continue;
            }
            let has_started = self.updater.start_offline(task.id).await?;
            if has_started {
                tracing::warn!(
                    task = %task.id,
                    "no manager is reachable: starting the task with the cached secrets of its \
                     service"
                );
                // The registered task may know the id of its service by now.
                let registered =
                    self.updater.tasks().get(&task.id).map(|registered| Task::clone(registered));
                self.agent.claim_later(registered.unwrap_or_else(|| task.clone()));
                return Ok(());
            }
        }
    }

    async fn roll_back(&self, task: &Task, error: &TaskError) {
        tracing::warn!(task = %task.id, service = task.service, %error, "cannot start the task");
        // This fails only during shutdown. If the node created a cgroup for this task, no process
        // has entered that cgroup. So the next worker soon ends the task.
        let _ended = self.updater.end_task(task.id).await;
        self.agent.end_task(task.id, &format!("not started: {error}"));
    }

    /// Watches the task's cgroup. When the cgroup is empty or gone, ends the task. `watch` is a
    /// watch that was opened already.
    fn watch(self: &Arc<Self>, task: Arc<Task>, watch: Option<CgroupWatch>, age: Duration) {
        let Some(cgroup) = task.cgroup().cloned() else { return };
        let tasks = self.clone();
        tokio::spawn(async move {
            let mut end = match watch {
                Some(watch) => watch.ended(age).await,
                None => tasks.watcher.wait_for_end(&cgroup.path, cgroup.id, age).await,
            };
            // A unit may be empty between two of its commands. systemd removes the cgroup at its
            // end.
            while end != CgroupEnd::Removed
                && tasks.root.cgroup_of(&cgroup.path).is_ok_and(|path| path.is_system_service())
            {
                end = tasks.watcher.wait_for_end(&cgroup.path, cgroup.id, Duration::ZERO).await;
            }
            tasks.on_cgroup_end(&task, end).await;
        });
    }

    async fn on_cgroup_end(&self, task: &Task, end: CgroupEnd) {
        let reason = match end {
            CgroupEnd::Emptied => "its last process ended",
            CgroupEnd::NeverPopulated => "no process is in its cgroup",
            CgroupEnd::Removed => "its cgroup was removed",
        };
        if let Ok(Some(_)) = self.updater.end_task(task.id).await {
            tracing::info!(task = %task.id, service = task.service, reason, "task stopped");
            self.agent.end_task(task.id, reason);
        }
        if let Some(cgroup) = task.cgroup()
            && cgroup.own
            && let Some(owned) = self.cgroups.reopen(&cgroup.path, cgroup.id)
            && let Err(error) = owned.remove()
        {
            tracing::warn!(%error, "cannot remove the task's cgroup");
        }
    }
}

/// Retries a repair. A single-file volume, and a mount point inside a volume, exist only once the
/// files have arrived.
async fn repair_when_files_arrive(
    tasks: Arc<LiveTasks>,
    updater: UpdaterHandle,
    mounter: Arc<Mounter>,
) {
    let mut changes = updater.changes();
    while tasks.values().any(|task| updater.published_view().view().is_awaited(task.id)) {
        if changes.next().await.is_err() {
            break;
        }
    }
    let repair = move || mounter.repair(&updater.tasks(), true);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(repair).await {
        tracing::error!(
            %error,
            "cannot repair the mounts of running containers; some containers have no secrets \
             until they are restarted"
        );
    }
}

/// The time since the task was registered, by the machine's clock. The time is zero if the clock
/// was set back to before the registration.
pub(crate) fn age(task: &Task) -> Duration {
    Duration::from_nanos(now().0.saturating_sub(task.since.0))
}

fn resolve_for_removal(tasks: &LiveTasks, prefix: &str) -> Result<TaskId, TaskError> {
    let task = registry::find(tasks, prefix)?;
    if prefix.len() < SHORT_ID_LEN {
        return Err(TaskError::ShortId(prefix.to_owned()));
    }
    Ok(task.id)
}

/// Checks that a cgroup may become a task beside the existing `tasks`. Returns the directory and
/// the id of the cgroup.
fn adopt(
    root: &CgroupRoot,
    tasks: &LiveTasks,
    selector: &CgroupSelector,
    allow_delegated: bool,
) -> Result<(PathBuf, CgroupId), TaskError> {
    let adopt = |path: &Path| adopt_directory(root, tasks, path, selector, allow_delegated);
    let adopted = match selector {
        CgroupSelector::Cgroup(path) | CgroupSelector::Unit(path) => adopt(path)?,
        CgroupSelector::Process(pid) => {
            // When a process exits, the kernel may give its id to another process. So check at the
            // end that the process still runs. If it does, the id has meant the same process all
            // the time.
            let process = open_pidfd(*pid)?;
            let cgroup_path = root
                .process_cgroup(&pid.to_string())
                .map_err(|_| TaskError::NoProcess { pid: *pid })?;
            let adopted = adopt(&root.directory_of(&cgroup_path))?;
            let again = root.process_cgroup(&pid.to_string()).ok();
            if !is_alive(&process) {
                return Err(TaskError::NoProcess { pid: *pid });
            }
            if again.as_ref() != Some(&cgroup_path) {
                return Err(TaskError::Moved { pid: *pid });
            }
            adopted
        }
    };
    Ok((adopted.directory, adopted.id))
}

fn adopt_directory(
    root: &CgroupRoot,
    tasks: &LiveTasks,
    path: &Path,
    selector: &CgroupSelector,
    allow_delegated: bool,
) -> Result<AdoptedCgroup, AdoptError> {
    let directory = path.canonicalize().map_err(CgroupError::system("open", path))?;
    // Only what is inside this cgroup matters. A cgroup keeps its path, so look only at these
    // tasks.
    let bytes = directory.as_os_str().as_encoded_bytes();
    let mut inside = Vec::new();
    for task in tasks.values() {
        // Comparing bytes rules out nearly all others, faster than comparing paths.
        if let Some(cgroup) = task.cgroup()
            && cgroup.path.as_os_str().as_encoded_bytes().starts_with(bytes)
            && cgroup.path.starts_with(&directory)
        {
            inside.push((task.id, cgroup.id));
        }
    }
    let runtimes = match selector {
        CgroupSelector::Unit(_) => Vec::new(),
        CgroupSelector::Cgroup(_) | CgroupSelector::Process(_) => {
            runtimes::inside(root, &directory).map_err(CgroupError::system("search", &directory))?
        }
    };
    root.adopt(&directory, &inside, &runtimes, allow_delegated)
}

/// Accepts only a name or id of a service, so that no other text gets into lists and logs.
pub(crate) fn check_service(text: &str) -> Result<(), TaskError> {
    let id = text.parse::<keyhole_domain::ServiceId>().is_ok();
    if id || text.parse::<ServiceName>().is_ok() {
        Ok(())
    } else {
        Err(TaskError::Service(text.chars().take(80).collect()))
    }
}

fn random_task_id() -> Result<TaskId, TaskError> {
    let mut entropy = [0; 16];
    getrandom::fill(&mut entropy)?;
    Ok(TaskId::from_entropy(entropy))
}

fn open_pidfd(pid: u32) -> Result<std::os::fd::OwnedFd, TaskError> {
    let no_process = || TaskError::NoProcess { pid };
    let number = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or_else(no_process)?;
    rustix::process::pidfd_open(number, PidfdFlags::empty()).map_err(|_| no_process())
}

/// Whether the process still runs. A pidfd becomes readable when its process exits.
fn is_alive(process: &std::os::fd::OwnedFd) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec};
    let mut fds = [PollFd::new(process, PollFlags::IN)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    matches!(rustix::event::poll(&mut fds, Some(&now)), Ok(0))
}

#[cfg(test)]
mod tests;
