//! For each task, the versions that its files had when its program was last notified of a rotation.
//!
//! Each task has a file in the subdirectory `told` of the data directory, so that a program is
//! notified once, even if the node restarts in between. Invariant: the program of a task without an
//! entry knows the current versions, because it started with them.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use keyhole_domain::{AssignedTask, OnRotate, TaskId, Timestamp, ValueKey};
use keyhole_view::readers::ProcessId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The directory with the files of the tasks.
const DIR: &str = "told";

/// The last notification of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastReload {
    pub how: OnRotate,
    pub at: Timestamp,
    /// The log index of the change for which the leader ordered it.
    pub change: Option<u64>,
}

/// The versions that a program knows, by the paths of its files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Entry {
    files: BTreeMap<String, (String, u64)>,
    /// How the program was notified, and when.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last: Option<(String, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    change: Option<u64>,
    /// The containers that share the task, and have not been notified of `files` yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    waiting: Vec<ProcessId>,
}

impl Entry {
    fn differs_from(&self, task: &AssignedTask) -> bool {
        files(task)
            .any(|(target, value)| self.files.get(&target).is_some_and(|known| *known != value))
    }
}

/// The versions that each program was notified of.
#[derive(Debug)]
pub struct ReloadHistory {
    dir: PathBuf,
    entries: Mutex<BTreeMap<TaskId, Entry>>,
}

impl ReloadHistory {
    /// Loads the history, skipping unreadable files. The program of a skipped file is not notified
    /// of versions that arrived while no node was running.
    pub fn open(data_dir: &Path) -> Self {
        let dir = data_dir.join(DIR);
        let mut entries = BTreeMap::new();
        for file in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = file.path();
            let task = path.file_name().and_then(|name| name.to_str()?.parse().ok());
            let entry = std::fs::read(&path)
                .map_err(|error| error.to_string())
                .and_then(|text| serde_json::from_slice(&text).map_err(|error| error.to_string()));
            match (task, entry) {
                (Some(task), Ok(entry)) => {
                    entries.insert(task, entry);
                }
                // A worker was killed while it wrote the file.
                (None, _) => {
                    let _best_effort = std::fs::remove_file(&path);
                }
                (Some(task), Err(error)) => {
                    tracing::warn!(%task, error, "cannot read the task's reload history");
                }
            }
        }
        Self { dir, entries: Mutex::new(entries) }
    }

    /// Records the files that are new to the task. Its program has read no other version of them.
    pub fn note_new_files(&self, task: &AssignedTask) {
        let mut entries = self.entries.lock();
        let before = entries.get(&task.id);
        let mut entry = before.cloned().unwrap_or_default();
        for (target, value) in files(task) {
            entry.files.entry(target).or_insert(value);
        }
        if before != Some(&entry) {
            self.write(task.id, &entry);
            entries.insert(task.id, entry);
        }
    }

    /// The versions of the task's files that its program has not been notified of.
    pub fn pending(&self, task: &AssignedTask) -> Vec<ValueKey> {
        let entries = self.entries.lock();
        let known = entries.get(&task.id);
        task.grants
            .iter()
            .map(|grant| grant.value)
            .filter(|value| {
                let value = stored(*value);
                !known.is_some_and(|entry| entry.files.values().any(|known| *known == value))
            })
            .collect()
    }

    /// Whether this main process has yet to be notified of the task's files.
    pub fn awaits(&self, task: &AssignedTask, main: ProcessId) -> bool {
        let entries = self.entries.lock();
        entries
            .get(&task.id)
            .is_some_and(|entry| entry.waiting.contains(&main) || entry.differs_from(task))
    }

    /// Records that the task's programs were notified of its current files, except for `others`.
    pub fn record(&self, task: &AssignedTask, reload: LastReload, others: &[ProcessId]) {
        let mut entries = self.entries.lock();
        let entry = entries.entry(task.id).or_default();
        if entry.differs_from(task) {
            entry.waiting = others.to_vec();
        }
        entry.waiting.retain(|main| others.contains(main));
        entry.change = reload.change;
        entry.files.extend(files(task));
        entry.last = Some((reload.how.to_string(), reload.at.0));
        self.write(task.id, entry);
    }

    /// `None` if the task's program was never notified.
    pub fn last(&self, task: TaskId) -> Option<LastReload> {
        let entries = self.entries.lock();
        let entry = entries.get(&task)?;
        let (how, at) = entry.last.as_ref()?;
        Some(LastReload { how: how.parse().ok()?, at: Timestamp(*at), change: entry.change })
    }

    /// Forgets the tasks for which `keep` is false.
    pub fn retain(&self, keep: impl Fn(TaskId) -> bool) {
        self.entries.lock().retain(|task, _| {
            let stays = keep(*task);
            if !stays && let Err(error) = std::fs::remove_file(self.dir.join(task.as_str())) {
                tracing::debug!(
                    %task, %error,
                    "cannot remove the reload history of a stopped task"
                );
            }
            stays
        });
    }

    /// Writes the file of a task. It need not survive a power failure, because no program does.
    fn write(&self, task: TaskId, entry: &Entry) {
        if let Err(error) = self.try_write(task, entry) {
            tracing::warn!(
                %task, %error,
                "cannot save the task's reload history; its program may be notified again after \
                 the node restarts"
            );
        }
    }

    fn try_write(&self, task: TaskId, entry: &Entry) -> io::Result<()> {
        let path = self.dir.join(task.as_str());
        if !self.dir.exists() {
            std::fs::DirBuilder::new().mode(0o700).create(&self.dir)?;
        }
        let new = path.with_extension("tmp");
        std::fs::write(&new, serde_json::to_vec(entry)?)?;
        std::fs::rename(&new, &path)
    }
}

fn files(task: &AssignedTask) -> impl Iterator<Item = (String, (String, u64))> {
    task.grants.iter().map(|grant| (grant.target.to_string(), stored(grant.value)))
}

fn stored(value: ValueKey) -> (String, u64) {
    (value.secret.to_string(), value.version.get())
}

#[cfg(test)]
mod tests {
    use keyhole_domain::{AssignedGrant, FileMode, GrantId, SecretId, Version};

    use super::*;

    impl ReloadHistory {
        fn is_outdated(&self, task: &AssignedTask) -> bool {
            self.note_new_files(task);
            self.entries.lock().get(&task.id).is_some_and(|entry| entry.differs_from(task))
        }
    }

    /// A task with these files, each with a version.
    fn task(files: &[(&str, u64)]) -> AssignedTask {
        let grant = |(target, version): &(&str, u64)| AssignedGrant {
            id: GrantId(1),
            value: ValueKey {
                secret: SecretId::from_entropy([target.len().try_into().unwrap(); 16]),
                version: Version::new(*version).unwrap(),
            },
            size: 1,
            is_written: false,
            name: "pw".parse().unwrap(),
            target: target.parse().unwrap(),
            uid: 0,
            gid: 0,
            mode: FileMode::DEFAULT,
            window: None,
        };
        AssignedTask {
            id: TaskId::from_entropy([1; 16]),
            service: "web".parse().unwrap(),
            grants: files.iter().map(grant).collect(),
            rejected: None,
            on_rotate: "signal:HUP".parse().ok(),
            is_canary: false,
        }
    }

    #[test]
    fn a_program_is_notified_once_per_version_even_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let reload = LastReload { how: OnRotate::Reload, at: Timestamp(7), change: Some(3) };
        let open = || ReloadHistory::open(dir.path());
        assert!(!open().is_outdated(&task(&[("a", 1)])), "it starts with this version");
        assert!(!open().is_outdated(&task(&[("a", 1), ("bb", 4)])), "a file that it never had");
        let next = task(&[("a", 2), ("bb", 4)]);
        for _ in 0..2 {
            assert!(open().is_outdated(&next), "it was not told yet");
        }
        let pending: Vec<u64> =
            open().pending(&next).iter().map(|value| value.version.get()).collect();
        assert_eq!(pending, [2]);
        open().record(&next, reload, &[]);
        assert!(!open().is_outdated(&next));
        assert_eq!(open().last(next.id), Some(reload));
        assert!(!open().is_outdated(&task(&[])), "a task on a drained node has no files");
        assert!(open().is_outdated(&task(&[("a", 1)])), "a rollback");
        open().retain(|_| false);
        assert!(!open().is_outdated(&task(&[("a", 3)])), "the task of another program");
    }

    #[test]
    fn containers_that_share_a_task_are_notified_separately() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ReloadHistory::open(dir.path());
        let reload = LastReload { how: OnRotate::Reload, at: Timestamp(7), change: None };
        let mains @ [first, second] = [1, 2].map(|pid| ProcessId { pid, start: 1 });
        open().is_outdated(&task(&[("a", 1)]));
        let next = task(&[("a", 2)]);
        let waiting = || mains.map(|main| open().awaits(&next, main));
        assert_eq!(waiting(), [true, true]);
        open().record(&next, reload, &[second]);
        assert_eq!(waiting(), [false, true]);
        open().record(&next, reload, &[first]);
        assert_eq!(waiting(), [false, false]);
    }

    #[test]
    fn a_damaged_file_or_a_full_disk_stops_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let one = task(&[("a", 1)]);
        assert!(!ReloadHistory::open(dir.path()).is_outdated(&one));
        std::fs::write(dir.path().join(DIR).join(one.id.as_str()), "{").unwrap();
        assert!(!ReloadHistory::open(dir.path()).is_outdated(&one));
        let history = ReloadHistory::open(&dir.path().join("missing"));
        assert!(!history.is_outdated(&one) && history.is_outdated(&task(&[("a", 2)])));
    }
}
