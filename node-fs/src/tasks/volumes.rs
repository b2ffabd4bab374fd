//! Volumes: how a container gets the secrets of a service before its application starts.
//!
//! A container engine asks this node to mount a volume, and starts the container only after the
//! answer. The node starts a task for it, waits for the task's files, and mounts the task's own
//! directory at a path on the machine. The engine binds this path into the container.
//!
//! Invariant: a task ends, and a volume is removed, only when no container has its directory
//! mounted. The engines are not reliable here: they repeat requests, and sometimes forget to say
//! that a volume is free.

pub mod engines;
pub(super) mod plugin;
pub mod socket;
mod store;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{Target, TaskId};
use keyhole_view::{CallerMount, task_for_container_mount};
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

use crate::kernel::mountinfo;
use crate::memory::registry::{Task, TaskKind};
use crate::tasks::control::{TaskControl, TaskError, age, check_service};
use store::{ContainerEngine, VolumeMount, VolumeStore};

/// How long after an engine has released a volume the node checks whether a container still has it.
/// Until then, the engine may request the same volume again.
const RELEASE_DELAY: Duration = Duration::from_secs(2);
/// The time between two searches for volumes that no container has any more.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// How long a volume may be mounted before a container has it.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The time between two attempts to write the list of volumes.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A lock for each mount request in progress, by volume name and mount id.
type MountLocks = HashMap<(String, String), Arc<Mutex<()>>>;

/// The volumes of this node.
#[derive(Debug)]
pub struct Volumes {
    tasks: Arc<TaskControl>,
    /// Where the directories are mounted, each with its task's id as name.
    dir: PathBuf,
    store: Mutex<VolumeStore>,
    times: Mutex<Times>,
    mount_locks: Mutex<MountLocks>,
    scan_requested: Notify,
}

#[derive(Debug, Default)]
struct Times {
    /// When an engine last asked for each task.
    mounted: BTreeMap<TaskId, Instant>,
    /// When an engine last said that it does not need the task.
    released: BTreeMap<TaskId, Instant>,
}

impl Volumes {
    /// Opens the list in the data directory. The tasks' directories are mounted in `dir`.
    pub fn open(data: &Path, dir: PathBuf, tasks: Arc<TaskControl>) -> std::io::Result<Arc<Self>> {
        let store = VolumeStore::open(data)?;
        let needed = store.mounts().iter().filter(|mount| !mount.is_released);
        let needed: BTreeSet<TaskId> = needed.filter_map(VolumeMount::task).collect();
        // A task is not listed if the previous worker died before it could answer the engine.
        let released = tasks
            .updater()
            .tasks()
            .values()
            .filter(|task| is_engine_volume(task) && !needed.contains(&task.id))
            .map(|task| (task.id, Instant::now()))
            .collect();
        Ok(Arc::new(Self {
            tasks,
            dir,
            store: Mutex::new(store),
            times: Mutex::new(Times { released, ..Times::default() }),
            mount_locks: Mutex::default(),
            scan_requested: Notify::new(),
        }))
    }

    /// Ends the tasks that no container has any more, for as long as this process runs. If the list
    /// of volumes could not be written, this also writes the list later.
    pub async fn maintain(self: Arc<Self>) {
        tokio::join!(self.scan_periodically(), self.retry_saves());
    }

    async fn retry_saves(&self) {
        let save_failed = self.store.lock().await.save_failed.clone();
        loop {
            save_failed.notified().await;
            tokio::time::sleep(RETRY_DELAY).await;
            self.store.lock().await.save();
        }
    }

    async fn scan_periodically(&self) {
        loop {
            let released = self.times.lock().await.released.values().min().copied();
            let next =
                released.map_or(Instant::now() + SCAN_INTERVAL, |since| since + RELEASE_DELAY);
            // Without a timeout, a released volume that is still in use would be checked forever.
            let _timed_out = tokio::time::timeout_at(next, self.scan_requested.notified()).await;
            self.end_unused_once().await;
        }
    }

    /// Unmounts the volumes that no container has, because the node stops. The others stay mounted.
    /// The next node mounts the new directories on top of them, and so they appear in the
    /// containers.
    pub async fn withdraw_unused(&self) {
        let Ok(used) = tokio::task::spawn_blocking(mounted_in_containers).await else { return };
        let tasks = self.tasks.updater().tasks();
        for task in tasks.values().filter(|task| is_engine_volume(task) && !used.contains(&task.id))
        {
            self.tasks.withdraw(task.clone()).await;
        }
    }

    fn request_scan(&self) {
        self.scan_requested.notify_one();
    }

    async fn end_unused_once(&self) {
        let podman_tasks: BTreeSet<TaskId> = {
            let store = self.store.lock().await;
            // Podman does not ask for a volume again before the next boot.
            store
                .mounts()
                .iter()
                .filter(|mount| mount.engine() == ContainerEngine::Podman)
                .filter_map(VolumeMount::task)
                .collect()
        };
        let Ok(used) = tokio::task::spawn_blocking(mounted_in_containers).await else { return };
        let tasks = self.tasks.updater().tasks();
        for task in tasks.values().filter(|task| is_engine_volume(task)) {
            // After a rejoin, the task's id belongs to the previous node until that is removed.
            if task.service_id.is_none() && used.contains(&task.id) {
                self.tasks.reclaim_if_refused(task);
            }
            let is_new = age(task) < START_TIMEOUT;
            let task = task.id;
            let mut times = self.times.lock().await;
            let released =
                times.released.get(&task).is_some_and(|at| at.elapsed() >= RELEASE_DELAY);
            if released {
                times.released.remove(&task);
            }
            let is_abandoned = !is_new
                && !podman_tasks.contains(&task)
                && times.mounted.get(&task).is_none_or(|at| at.elapsed() >= START_TIMEOUT);
            if !used.contains(&task) && (released || is_abandoned) {
                times.mounted.remove(&task);
                self.tasks.end_volume(task, "no container uses it").await;
            }
        }
        // A task that has ended in another way would be due forever.
        let tasks = self.tasks.updater().tasks();
        self.times.lock().await.released.retain(|task, _| tasks.contains_key(task));
        self.forget_ended().await;
    }

    async fn forget_ended(&self) {
        // Lock first: a mount that is added meanwhile belongs to a task that is not in an older
        // list.
        let mut store = self.store.lock().await;
        let live: BTreeSet<TaskId> =
            self.tasks.updater().tasks().values().map(|task| task.id).collect();
        store.retain_mounts(|task| live.contains(&task));
    }

    async fn add(
        &self,
        engine: ContainerEngine,
        name: String,
        service: String,
        file: Option<Target>,
    ) -> Result<(), String> {
        check_service(&service).map_err(|error| error.to_string())?;
        self.store.lock().await.create(engine, name, store::content(service, file));
        Ok(())
    }

    /// Removes a volume. It is an error if a container uses the volume.
    async fn delete(&self, engine: ContainerEngine, name: &str) -> Result<(), String> {
        let tasks: Vec<TaskId> = self.store.lock().await.tasks(engine, name).collect();
        if !tasks.is_empty() {
            let used = tokio::task::spawn_blocking(mounted_in_containers).await;
            let used = used.map_err(|_panicked| {
                "cannot determine which containers use the volume".to_owned()
            })?;
            if tasks.iter().any(|task| used.contains(task)) {
                return Err(format!("volume {name} is in use: stop its containers first"));
            }
        }
        self.store.lock().await.remove(engine, name);
        // No engine asks for this mount again, so its tasks can end at once.
        let mut times = self.times.lock().await;
        for task in tasks {
            times.mounted.remove(&task);
            times.released.remove(&task);
            self.tasks.end_volume(task, "its volume was removed").await;
        }
        Ok(())
    }

    async fn names(&self, engine: ContainerEngine) -> Vec<String> {
        self.store.lock().await.volumes(engine).map(|(name, _service)| name.clone()).collect()
    }

    /// Where a volume is mounted, if it is. It is an error if this engine has not created the
    /// volume.
    async fn mount_point(
        &self,
        engine: ContainerEngine,
        name: &str,
    ) -> Result<Option<PathBuf>, String> {
        let store = self.store.lock().await;
        store.service(engine, name).ok_or_else(|| not_found(name))?;
        let task = store.tasks(engine, name).next();
        Ok(task.map(|task| self.path_of(task, store.file(engine, name))))
    }

    /// What the engine binds into the container: the task's directory, or one file in it.
    fn path_of(&self, task: TaskId, file: Option<&str>) -> PathBuf {
        let mut path = self.dir.join(task.as_str());
        path.extend(file);
        path
    }

    /// Starts a task for a container, and returns the path of its directory. If the engine has
    /// asked for the same mount before, it gets the same task again.
    async fn mount(
        &self,
        engine: ContainerEngine,
        name: &str,
        mount_id: &str,
    ) -> Result<PathBuf, String> {
        let key = (name.to_owned(), mount_id.to_owned());
        let lock = self.mount_locks.lock().await.entry(key.clone()).or_default().clone();
        let guard = lock.lock().await;
        let result = self.mount_locked(engine, name, mount_id).await;
        drop(guard);
        let mut mount_locks = self.mount_locks.lock().await;
        if Arc::strong_count(&lock) == 2 {
            mount_locks.remove(&key);
        }
        result
    }

    async fn mount_locked(
        &self,
        engine: ContainerEngine,
        name: &str,
        mount_id: &str,
    ) -> Result<PathBuf, String> {
        let (service, file, known) = {
            let store = self.store.lock().await;
            let service = store.service(engine, name).ok_or_else(|| not_found(name))?;
            (
                service.to_owned(),
                store.file(engine, name).map(str::to_owned),
                store.find(name, mount_id),
            )
        };
        if let Some(task) = known
            && self.mark_in_use(task).await
        {
            self.store.lock().await.set_released(task, false);
            return Ok(self.path_of(task, file.as_deref()));
        }
        let started = self.tasks.new_volume(service.clone(), &self.dir).await;
        let task = started.map_err(|error| refusal(name, &service, &error))?;
        let volume = name.to_owned();
        let mount_id = mount_id.to_owned();
        self.store.lock().await.mount(VolumeMount {
            volume,
            mount_id,
            task: task.to_string(),
            is_released: false,
        });
        self.mark_in_use(task).await;
        Ok(self.path_of(task, file.as_deref()))
    }

    /// Records that an engine needs this task now. Returns whether the task is still there, and the
    /// managers have not refused it. It cannot end in between, because tasks are ended under the
    /// same lock.
    async fn mark_in_use(&self, task: TaskId) -> bool {
        let mut times = self.times.lock().await;
        let updater = self.tasks.updater();
        let is_refused = updater.published_view().view().refusals().contains_key(&task);
        let is_live = updater.tasks().contains_key(&task) && !is_refused;
        if is_live {
            times.released.remove(&task);
            times.mounted.insert(task, Instant::now());
        }
        is_live
    }

    async fn unmount(&self, name: &str, mount_id: &str) {
        let task = self.store.lock().await.find(name, mount_id);
        if let Some(task) = task {
            self.release(task).await;
        }
    }

    /// Ends a task soon, unless a container has it then.
    async fn release(&self, task: TaskId) {
        self.store.lock().await.set_released(task, true);
        self.times.lock().await.released.insert(task, Instant::now());
        self.request_scan();
    }
}

/// Excludes pods: only the kubelet decides when a pod's volume ends.
fn is_engine_volume(task: &Task) -> bool {
    matches!(task.kind, TaskKind::Volume(_))
}

fn not_found(name: &str) -> String {
    format!("volume {name} not found")
}

/// Formats the error for a volume that cannot be mounted. Compose and others choose the names of
/// volumes, so a volume may need the name of its service.
fn refusal(volume: &str, service: &str, error: &TaskError) -> String {
    if volume != service || !matches!(error, TaskError::UnknownService(_)) {
        return error.to_string();
    }
    format!(
        "{error}: create the service, or recreate the volume with `-o service=NAME` (in Compose, \
         `driver_opts: {{service: NAME}}`)"
    )
}

/// The tasks whose directories are mounted in containers.
fn mounted_in_containers() -> BTreeSet<TaskId> {
    mountinfo::other_namespaces()
        .iter()
        .flat_map(|namespace| &namespace.mounts)
        .filter_map(|entry| {
            task_for_container_mount(CallerMount {
                root: &entry.root,
                mount_point: &entry.mount_point,
            })
        })
        .collect()
}
