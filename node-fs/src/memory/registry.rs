//! The list of live tasks on this node, with their cgroups.
//!
//! Each task has a file of its own (mode 0600) in the folder `tasks` of the data folder. So a node with
//! many tasks starts another one as fast as the first. The file also has the boot id, because the
//! kernel uses cgroup ids again after a reboot. Invariant: a task is restored only for the cgroup for
//! which it was registered.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keyhole_domain::{Pod, ServiceId, TaskId, Timestamp};
use keyhole_view::cgroup::CgroupId;
use keyhole_view::{SharedMap, VolumeTasks};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::processes;
use crate::kernel::shortage::explain;

/// The folder with the files of the tasks.
const FOLDER: &str = "tasks";
/// The file in which earlier versions stored all tasks.
pub(super) const OLD_FILE: &str = "tasks.json";
const FORMAT: u32 = 1;

/// Why the list of tasks could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot {doing} {}: {}", .path.display(), explain(.source, "; check the data folder and its disk"))]
    File { doing: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "{} is of format {found}, and this keyhole knows format {FORMAT} only: start the version that wrote it, or remove the file and add its tasks again", .path.display()
    )]
    NewerFormat { path: PathBuf, found: u32 },
    /// The cgroup already belongs to a task. This can happen if two commands add the same cgroup at
    /// the same time.
    #[error("{} is already task {task}; run `keyhole task rm {task}` first", .path.display())]
    Taken { path: PathBuf, task: TaskId },
    #[error("no task {prefix:?} on this node; `keyhole task ls` lists them")]
    Unknown { prefix: String },
    #[error("{count} tasks begin with {prefix:?}; give more of the id")]
    Ambiguous { prefix: String, count: usize },
}

/// The stored cgroup of a volume. No cgroup has this id.
const NO_CGROUP: u64 = 0;

/// A live task of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// The task's id, which this node made.
    pub id: TaskId,
    /// The task's service: the name or id that was given when the task was registered.
    pub service: String,
    /// The id of the service, as soon as a manager has told it. Another service can get the same name
    /// later, but never the same id.
    pub service_id: Option<ServiceId>,
    /// What the task consists of.
    pub kind: TaskKind,
    /// When the task was registered.
    pub since: Timestamp,
}

/// How the node recognises the processes of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskKind {
    /// They are in this cgroup, or below it.
    Cgroup(RegisteredCgroup),
    /// They have the task's own directory, which a container engine takes from this mount point. Never
    /// look up this path in a worker.
    Volume(PathBuf),
    /// They have such a volume, and are in the cgroup of this pod.
    Pod(PathBuf, Pod),
}

/// The cgroup of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisteredCgroup {
    pub id: CgroupId,
    /// Its directory, as an absolute path.
    pub path: PathBuf,
    /// Whether the node made it. If so, the node removes it after the task's end.
    pub own: bool,
}

impl TaskKind {
    /// The cgroup of the unit or container, which stays the same after a restart. A volume does not tell it.
    pub fn home(&self) -> Option<&Path> {
        match self {
            Self::Cgroup(cgroup) if cgroup.own => cgroup.path.parent(),
            Self::Cgroup(cgroup) => Some(&cgroup.path),
            Self::Volume(_) | Self::Pod(..) => None,
        }
    }

    /// The kind from the fields that stored tasks have.
    pub fn from_stored(cgroup: u64, path: PathBuf, own: bool, pod: Option<Pod>) -> Self {
        match (cgroup, pod) {
            (NO_CGROUP, Some(pod)) => Self::Pod(path, pod),
            (NO_CGROUP, None) => Self::Volume(path),
            (id, _) => Self::Cgroup(RegisteredCgroup { id: CgroupId(id), path, own }),
        }
    }

    /// The opposite of [`Self::from_stored`], without the pod.
    pub fn to_stored(&self) -> (u64, &Path, bool) {
        match self {
            Self::Cgroup(cgroup) => (cgroup.id.0, &cgroup.path, cgroup.own),
            Self::Volume(mount_point) | Self::Pod(mount_point, _) => {
                (NO_CGROUP, mount_point, false)
            }
        }
    }
}

impl Task {
    /// The task's cgroup, if it consists of one.
    pub fn cgroup(&self) -> Option<&RegisteredCgroup> {
        match &self.kind {
            TaskKind::Cgroup(cgroup) => Some(cgroup),
            TaskKind::Volume(_) | TaskKind::Pod(..) => None,
        }
    }

    /// The mount point of the task's directory, if it is a volume.
    pub fn volume(&self) -> Option<&Path> {
        match &self.kind {
            TaskKind::Cgroup(_) => None,
            TaskKind::Volume(mount_point) | TaskKind::Pod(mount_point, _) => Some(mount_point),
        }
    }

    /// The pod that the task is, if it is one.
    pub fn pod(&self) -> Option<&Pod> {
        match &self.kind {
            TaskKind::Cgroup(_) | TaskKind::Volume(_) => None,
            TaskKind::Pod(_, pod) => Some(pod),
        }
    }

    /// Where the task is, for people.
    pub fn location(&self) -> &Path {
        self.kind.to_stored().1
    }
}

#[derive(Serialize, Deserialize)]
struct TaskFile {
    format: u32,
    boot: String,
    tasks: Vec<StoredTask>,
    /// The digest of the other fields. Without the digest, a flipped bit could turn the name of a
    /// service into another valid name. The same could happen to the id of a cgroup. The files of
    /// earlier builds have no digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
    /// The id of the task's service, in a file with one task. It is not in the digest, because earlier
    /// builds do not know it and check the digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service_id: Option<String>,
}

impl TaskFile {
    fn digest(&self) -> Result<String, serde_json::Error> {
        let fields = serde_json::to_vec(&(self.format, &self.boot, &self.tasks))?;
        Ok(Sha256::digest(fields).iter().map(|byte| format!("{byte:02x}")).collect())
    }

    fn ids(&self) -> BTreeSet<String> {
        self.tasks.iter().map(|task| task.id.clone()).collect()
    }

    fn is_whole(&self) -> bool {
        let told = self.sha256.as_ref();
        told.is_none_or(|told| self.digest().is_ok_and(|digest| digest == *told))
    }
}

#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct StoredTask {
    id: String,
    service: String,
    cgroup: u64,
    path: PathBuf,
    own: bool,
    since: u64,
    /// It is in the digest. So a version that knows no pods drops the task, and does not take it for a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pod: Option<Pod>,
}

/// Live tasks by their ids.
pub type LiveTasks = SharedMap<TaskId, Arc<Task>>;

/// The list of live tasks.
#[derive(Debug)]
pub struct TaskRegistry {
    folder: PathBuf,
    boot: String,
    tasks: LiveTasks,
    ids: BTreeSet<TaskId>,
    by_cgroup: SharedMap<CgroupId, TaskId>,
    volumes: VolumeTasks,
    /// The tasks whose files are not as they should be.
    unstored: BTreeSet<TaskId>,
}

/// Whether the task's cgroup still exists, with the same id at the same path. If this cannot be
/// checked now, the answer is yes. If the cgroup is gone, the watch on the cgroup will notice this
/// later.
///
/// Whether a container still has a volume is found out later.
fn lives(root: &CgroupRoot, task: &Task) -> bool {
    let Some(cgroup) = task.cgroup() else { return true };
    match root.id_of(&cgroup.path) {
        Ok(id) => id == cgroup.id,
        Err(error) => !error.is_gone(),
    }
}

/// The id of this boot.
pub fn boot_id() -> Result<String, RegistryError> {
    processes::boot_id().map_err(failed("read", Path::new(processes::BOOT_ID_FILE)))
}

impl TaskRegistry {
    /// An empty list, which will be stored in `folder`.
    pub fn empty(folder: &Path, boot: String) -> Self {
        Self {
            folder: folder.to_owned(),
            boot,
            tasks: LiveTasks::default(),
            ids: BTreeSet::new(),
            by_cgroup: SharedMap::default(),
            volumes: VolumeTasks::new(),
            unstored: BTreeSet::new(),
        }
    }

    /// Loads the tasks that were stored since the last boot. A task is left out if its cgroup does
    /// not exist any more.
    ///
    /// A task whose file is damaged is not restored. Then the operator has to add it again. A file of a
    /// newer version is an error, and is not changed.
    pub fn restore(folder: &Path, boot: String, root: &CgroupRoot) -> Result<Self, RegistryError> {
        let mut registry = Self::empty(folder, boot);
        let files = files(folder)?;
        let mut stored = Vec::new();
        for path in &files {
            stored.extend(load(path)?);
        }
        let old = files.first().filter(|path| path.ends_with(OLD_FILE));
        let old = old.map(|path| load(path)).transpose()?.flatten();
        let listed = old.map(|old| old.ids());
        for mut stored in stored {
            // A release that knows only the old file ran last. It has ended the other tasks, but it
            // had no volumes.
            stored.tasks.retain(|task| {
                let is_volume = task.cgroup == NO_CGROUP;
                listed.as_ref().is_none_or(|listed| is_volume || listed.contains(&task.id))
            });
            registry.take(stored, root);
        }
        let kept: BTreeSet<PathBuf> = registry.ids.iter().map(|id| registry.file(*id)).collect();
        for task in registry.tasks.values().filter(|task| !files.contains(&registry.file(task.id)))
        {
            registry.store(task)?;
        }
        files.iter().filter(|path| !kept.contains(*path)).try_for_each(|path| remove(path))?;
        Ok(registry)
    }

    fn take(&mut self, stored: TaskFile, root: &CgroupRoot) {
        if stored.boot != self.boot {
            tracing::info!(tasks = stored.tasks.len(), "the machine was rebooted: no task is left");
            return;
        }
        let service_id = stored.service_id;
        for stored in stored.tasks {
            let Ok(id) = stored.id.parse() else { continue };
            let task = Task {
                id,
                service: stored.service,
                service_id: service_id.as_ref().and_then(|id| id.parse().ok()),
                kind: TaskKind::from_stored(stored.cgroup, stored.path, stored.own, stored.pod),
                since: Timestamp(stored.since),
            };
            if lives(root, &task) {
                tracing::info!(task = %task.id, service = task.service, "task restored");
                self.insert(task);
            } else {
                tracing::info!(task = %task.id, service = task.service, "the task's cgroup is gone");
            }
        }
    }

    /// Continues with the tasks of the previous worker.
    pub fn resume(folder: &Path, boot: String, tasks: impl IntoIterator<Item = Task>) -> Self {
        let mut registry = Self::empty(folder, boot);
        // The file is only for an older program. If it stays, the next start would trust it.
        let _missing = std::fs::remove_file(folder.join(OLD_FILE));
        tasks.into_iter().for_each(|task| registry.insert(task));
        // The previous worker may have had no room for some.
        let missing = registry.ids.iter().filter(|id| !registry.file(**id).exists());
        registry.unstored = missing.copied().collect();
        registry
    }

    fn insert(&mut self, task: Task) {
        self.ids.insert(task.id);
        match &task.kind {
            TaskKind::Cgroup(cgroup) => self.by_cgroup.insert(cgroup.id, task.id),
            TaskKind::Volume(_) => drop(self.volumes.insert(task.id, None)),
            TaskKind::Pod(_, pod) => {
                drop(self.volumes.insert(task.id, Some(pod.uid.as_str().into())))
            }
        }
        self.tasks.insert(task.id, Arc::new(task));
    }

    /// Adds and stores a task. If the task cannot be stored, it is not added. A cgroup can belong to
    /// only one task.
    pub fn add(&mut self, task: Task) -> Result<(), RegistryError> {
        if let Some(cgroup) = task.cgroup()
            && let Some(other) = self.by_cgroup.get(&cgroup.id).filter(|other| **other != task.id)
        {
            return Err(RegistryError::Taken { path: cgroup.path.clone(), task: *other });
        }
        self.store(&task)?;
        self.insert(task);
        Ok(())
    }

    /// Adds a task that could not be stored. [`TaskRegistry::store_next`] stores it later.
    pub fn add_unstored(&mut self, task: Task) {
        self.unstored.insert(task.id);
        self.insert(task);
    }

    /// Notes the id of a task's service. Returns whether it was new.
    pub fn identify(&mut self, id: TaskId, service: ServiceId) -> bool {
        let Some(task) = self.tasks.get(&id).filter(|task| task.service_id.is_none()) else {
            return false;
        };
        let task = Task { service_id: Some(service), ..Task::clone(task) };
        self.add_unstored(task);
        true
    }

    /// Stores one of the tasks that are not stored yet. Returns whether there was one.
    pub fn store_next(&mut self) -> Result<bool, RegistryError> {
        let Some(id) = self.unstored.first().copied() else { return Ok(false) };
        if let Some(task) = self.tasks.get(&id) {
            self.store(task)?;
        }
        Ok(self.unstored.remove(&id))
    }

    /// Removes a task. If its file cannot be removed, the error is only logged. After a restart, the
    /// node leaves out the task if its cgroup is gone. The manager is told of the task's end in any
    /// case.
    pub fn remove(&mut self, id: TaskId) -> Option<Arc<Task>> {
        let task = self.tasks.remove(&id)?;
        self.ids.remove(&id);
        // The file may be missing.
        let is_stored = !self.unstored.remove(&id) || self.file(id).exists();
        match &task.kind {
            TaskKind::Cgroup(cgroup) => drop(self.by_cgroup.remove(&cgroup.id)),
            TaskKind::Volume(_) | TaskKind::Pod(..) => drop(self.volumes.remove(&id)),
        }
        if is_stored && let Err(error) = remove(&self.file(id)) {
            tracing::error!(%error, "the file of an ended task stays");
        }
        Some(task)
    }

    /// The task with this id.
    pub fn get(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id)
    }

    /// All tasks, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().map(Arc::as_ref)
    }

    /// All tasks.
    pub fn tasks(&self) -> &LiveTasks {
        &self.tasks
    }

    /// The ids of all tasks.
    pub fn ids(&self) -> &BTreeSet<TaskId> {
        &self.ids
    }

    /// The task of each cgroup.
    pub fn by_cgroup(&self) -> &SharedMap<CgroupId, TaskId> {
        &self.by_cgroup
    }

    /// The tasks that are volumes.
    pub fn volumes(&self) -> &VolumeTasks {
        &self.volumes
    }

    /// The service of each task.
    pub fn services(&self) -> BTreeMap<TaskId, String> {
        self.iter().map(|task| (task.id, task.service.clone())).collect()
    }

    fn file(&self, task: TaskId) -> PathBuf {
        self.folder.join(FOLDER).join(format!("{task}.json"))
    }

    fn store(&self, task: &Task) -> Result<(), RegistryError> {
        let boot = self.boot.clone();
        let tasks = vec![StoredTask::from(task)];
        let service_id = task.service_id.map(|id| id.to_string());
        let stored = TaskFile { format: FORMAT, boot, tasks, sha256: None, service_id };
        write(&self.file(task.id), stored)
    }
}

/// Writes the list of tasks also in the way in which `3df7d90` reads it. Call this when the node ends, so
/// that the tasks keep their files if the operator goes back to that release. The next start removes
/// the file.
pub fn leave_old_list(folder: &Path, tasks: &LiveTasks) -> Result<(), RegistryError> {
    let tasks = tasks.values().filter(|task| task.cgroup().is_some());
    let tasks = tasks.map(|task| StoredTask::from(&**task)).collect();
    let stored =
        TaskFile { format: FORMAT, boot: boot_id()?, tasks, sha256: None, service_id: None };
    write(&folder.join(OLD_FILE), stored)
}

/// The files with tasks in a data folder, with the old file first.
fn files(folder: &Path) -> Result<Vec<PathBuf>, RegistryError> {
    let old = folder.join(OLD_FILE);
    let mut files: Vec<PathBuf> = old.exists().then_some(old).into_iter().collect();
    let folder = folder.join(FOLDER);
    match std::fs::read_dir(&folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        entries => {
            for entry in entries.map_err(failed("list", &folder))? {
                let path = entry.map_err(failed("list", &folder))?.path();
                // A crash may have left a file that was not complete.
                if path.extension().is_some_and(|kind| kind == "json") {
                    files.push(path);
                }
            }
        }
    }
    Ok(files)
}

/// Reads a file. `None` if it is damaged or not complete.
fn load(path: &Path) -> Result<Option<TaskFile>, RegistryError> {
    let text = std::fs::read(path).map_err(failed("read", path))?;
    // A file of a newer version may not even have the same fields, so look at the format first.
    if let Ok(FormatOnly { format: found }) = serde_json::from_slice(&text)
        && found > FORMAT
    {
        return Err(RegistryError::NewerFormat { path: path.to_owned(), found });
    }
    let why = match serde_json::from_slice::<TaskFile>(&text) {
        Ok(stored) if stored.format == FORMAT && stored.is_whole() => return Ok(Some(stored)),
        Ok(stored) if stored.format == FORMAT => "its digest does not match".to_owned(),
        Ok(stored) => format!("it has the unknown format {}", stored.format),
        Err(error) => error.to_string(),
    };
    tracing::warn!(path = %path.display(), why, "a file is damaged: its tasks are not restored");
    Ok(None)
}

/// Gives the stored tasks new ids. A node that joins again needs this, because the old ids belong
/// to its previous identity.
pub fn renumber(folder: &Path) -> Result<(), RegistryError> {
    // A task that is also in the old file has to stay one task.
    let mut new_ids = BTreeMap::new();
    // The services' ids belong to the previous cluster, too.
    'files: for path in files(folder)? {
        for task in load(&path)?.into_iter().flat_map(|TaskFile { boot, tasks, .. }| {
            tasks.into_iter().map(move |task| (boot.clone(), task))
        }) {
            let (boot, mut task) = task;
            // The mounts of a pod have its id, and the managers remove the previous node of its machine.
            if task.pod.is_some() {
                let tasks = vec![task];
                write(
                    &path,
                    TaskFile { format: FORMAT, boot, tasks, sha256: None, service_id: None },
                )?;
                continue 'files;
            }
            let mut entropy = [0; 16];
            getrandom::fill(&mut entropy)
                .map_err(|error| failed("renumber", &path)(error.into()))?;
            task.id = new_ids.entry(task.id).or_insert(TaskId::from_entropy(entropy)).to_string();
            let new = folder.join(FOLDER).join(format!("{}.json", task.id));
            let tasks = vec![task];
            let stored = TaskFile { format: FORMAT, boot, tasks, sha256: None, service_id: None };
            write(&new, stored)?;
        }
        remove(&path)?;
    }
    Ok(())
}

/// Writes a file, and its folder if that is missing.
fn write(path: &Path, mut stored: TaskFile) -> Result<(), RegistryError> {
    let odd = |error: serde_json::Error| failed("write", path)(error.into());
    stored.sha256 = Some(stored.digest().map_err(odd)?);
    let text = serde_json::to_vec_pretty(&stored).map_err(odd)?;
    let written = || -> io::Result<()> {
        if let Some(folder) = path.parent().filter(|folder| !folder.exists()) {
            std::fs::DirBuilder::new().mode(0o700).create(folder)?;
            sync_folder_of(folder)?;
        }
        replace_file(path, &text)
    };
    written().map_err(failed("write", path))
}

fn remove(path: &Path) -> Result<(), RegistryError> {
    std::fs::remove_file(path).and_then(|()| sync_folder_of(path)).map_err(failed("remove", path))
}

/// Makes sure that a new or removed name is still so after a power failure.
fn sync_folder_of(path: &Path) -> io::Result<()> {
    File::open(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?.sync_all()
}

impl From<&Task> for StoredTask {
    fn from(task: &Task) -> Self {
        let (cgroup, path, own) = task.kind.to_stored();
        Self {
            id: task.id.to_string(),
            service: task.service.clone(),
            cgroup,
            path: path.to_owned(),
            own,
            since: task.since.0,
            pod: task.pod().cloned(),
        }
    }
}

/// The only task whose id begins with `prefix`.
pub fn find<'a>(tasks: &'a LiveTasks, prefix: &str) -> Result<&'a Arc<Task>, RegistryError> {
    if let Some(task) = prefix.parse().ok().and_then(|id| tasks.get(&id)) {
        return Ok(task);
    }
    let matching = |task: &&Arc<Task>| !prefix.is_empty() && task.id.as_str().starts_with(prefix);
    let found: Vec<&Arc<Task>> = tasks.values().filter(matching).collect();
    match found.as_slice() {
        [task] => Ok(task),
        [] => Err(RegistryError::Unknown { prefix: prefix.to_owned() }),
        several => {
            Err(RegistryError::Ambiguous { prefix: prefix.to_owned(), count: several.len() })
        }
    }
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RegistryError {
    let path = path.to_owned();
    move |source| RegistryError::File { doing, path, source }
}

/// Replaces a file as a whole. After a crash, the file has either the old content or the new
/// content. The mode of the file is 0600.
pub(crate) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let temporary = path.with_extension("tmp");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests;
