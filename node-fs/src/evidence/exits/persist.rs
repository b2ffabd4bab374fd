//! Persists watches and exits for the next worker, in the file `exits` of the data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{TaskId, Timestamp};
use keyhole_view::readers::WorkerFailures;
use serde::{Deserialize, Serialize};

use super::{Exit, ExitLog, Receipt, ReceivedVersions, Run, SavedCrashWatches, Table};
use crate::kernel::clock::now;
use crate::kernel::process_handle::ProcessHandle;
use crate::kernel::processes::boot_id;
use crate::memory::state_file::{StateContent, StateFile, Stored, decode_exact};

/// Changes within this time are written together. Each watched process adds a millisecond, because
/// the file grows.
const SAVE_DELAY: Duration = Duration::from_millis(50);
/// A task may end before the search for its main process has finished.
const RECEIPT_GRACE_NANOS: u64 = 10_000_000_000;

/// The content of the file `exits`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedExits {
    runs: SavedRuns,
    task_versions: BTreeMap<TaskId, ReceivedVersions>,
    /// In the order of the exits.
    exit_versions: Vec<ReceivedVersions>,
    worker_failures: WorkerFailures,
}

/// The whole content in format 1.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedRuns {
    boot: Option<String>,
    receipts: BTreeMap<TaskId, Receipt>,
    watched: Vec<Run>,
    exits: Vec<Exit>,
    lost_at: Option<Timestamp>,
}

impl StateContent for SavedExits {
    const NAME: &str = "exits";
    const FORMAT: u32 = 2;

    fn from_release_0_3(_: &[u8]) -> Option<Self> {
        None
    }

    fn from_older_format(format: u32, body: &[u8]) -> Option<Self> {
        if format == 1 { Some(Self { runs: decode_exact(body)?, ..Self::default() }) } else { None }
    }
}

impl Table {
    fn load<T: StateContent>(&mut self, data_dir: &Path) -> Option<T> {
        match StateFile::new(data_dir).load() {
            Stored::Loaded(saved) => saved,
            Stored::Lost => {
                self.lost_at = Some(now());
                None
            }
        }
    }

    pub(super) fn restore(&mut self, saved: SavedExits) {
        let SavedRuns { boot, receipts, watched, exits, lost_at } = saved.runs;
        self.exits = exits;
        for (exit, versions) in self.exits.iter_mut().zip(saved.exit_versions) {
            exit.versions = versions;
        }
        self.lost_at = lost_at;
        self.worker_failures = saved.worker_failures;
        // A reboot is not a crash.
        if boot == boot_id().ok() {
            self.receipts = receipts;
            self.versions = saved.task_versions;
            self.watched =
                watched.into_iter().map(|run| ((run.task, run.process), (run, None))).collect();
        }
    }
}

impl ExitLog {
    /// Continues with what the previous worker has saved.
    pub fn resume(self: &Arc<Self>, data_dir: &Path) {
        let mut table = self.table.lock();
        if let Some(saved) = table.load(data_dir) {
            table.restore(saved);
        }
        if let Some(saved) = table.load(data_dir) {
            table.import(saved);
        }
        if table.lost_at.is_some() {
            self.note_change();
        }
        for &key in table.watched.keys() {
            // In the background, because readers wait for this worker.
            let exits = self.clone();
            self.runtime.spawn(async move {
                let Some(process) = ProcessHandle::open(key.1).map(Arc::new) else {
                    return exits.record(key, None);
                };
                exits
                    .table
                    .lock()
                    .watched
                    .entry(key)
                    .and_modify(|(_, held)| *held = Some(process.clone()));
                exits.wait_for(key, process).await;
            });
        }
    }

    /// Saves soon after each change.
    pub async fn save_on_change(self: Arc<Self>, data_dir: Arc<Path>) {
        loop {
            self.changed.notified().await;
            let watched = self.table.lock().watched.len() as u64;
            tokio::time::sleep(SAVE_DELAY + Duration::from_millis(watched)).await;
            let exits = self.clone();
            let data_dir = data_dir.clone();
            let _panicked = tokio::task::spawn_blocking(move || exits.save(&data_dir)).await;
        }
    }

    pub fn save(&self, data_dir: &Path) {
        let _guard = self.saving.lock();
        let boot = boot_id().ok();
        let live = self.updater.tasks();
        let recent = Timestamp(now().0.saturating_sub(RECEIPT_GRACE_NANOS));
        let mut table = self.table.lock();
        let watched: BTreeSet<TaskId> = table.watched.keys().map(|(task, _)| *task).collect();
        table.receipts.retain(|task, receipt| {
            receipt.at > recent || watched.contains(task) || live.contains_key(task)
        });
        let Table { receipts, versions, .. } = &mut *table;
        versions.retain(|task, _| receipts.contains_key(task));
        for received in versions.values_mut().filter(|received| !received.is_new_at(now())) {
            received.forget_if_many();
        }
        let runs = SavedRuns {
            boot,
            receipts: table.receipts.clone(),
            watched: table.watched.values().map(|(run, _)| run.clone()).collect(),
            exits: table.exits.clone(),
            lost_at: table.lost_at,
        };
        let saved = SavedExits {
            runs,
            task_versions: table.versions.clone(),
            exit_versions: table.exits.iter().map(|exit| exit.versions.clone()).collect(),
            worker_failures: table.worker_failures.clone(),
        };
        drop(table);
        let imported = StateFile::<SavedCrashWatches>::new(data_dir);
        if let Err(error) = StateFile::new(data_dir).save(&saved).and_then(|()| imported.remove()) {
            tracing::warn!(
                %error,
                "cannot save the record of program exits; a worker restart would lose it"
            );
        }
    }
}
