//! Persists watches and exits for the next worker, in the file `exits` of the data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{TaskId, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Exit, ExitLog, Receipt, Run};
use crate::kernel::clock::now;
use crate::kernel::process_handle::ProcessHandle;
use crate::kernel::processes::boot_id;
use crate::memory::state_file::{StateContent, StateFile, Stored};

/// Changes within this time are written together. Each watched process adds a millisecond, because
/// the file grows.
const SAVE_DELAY: Duration = Duration::from_millis(50);
/// A task may end before the search for its main process has finished.
const RECEIPT_GRACE_NANOS: u64 = 10_000_000_000;

/// The content of the file `exits`.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedExits {
    boot: Option<String>,
    receipts: BTreeMap<TaskId, Receipt>,
    watched: Vec<Run>,
    exits: Vec<Exit>,
    lost_at: Option<Timestamp>,
}

impl StateContent for SavedExits {
    const NAME: &str = "exits";
    const FORMAT: u32 = 1;

    fn from_release_0_3(_: &[u8]) -> Option<Self> {
        None
    }
}

impl ExitLog {
    /// Continues with what the previous worker has saved.
    pub fn resume(self: &Arc<Self>, data_dir: &Path) {
        let mut table = self.table.lock();
        let saved = match StateFile::<SavedExits>::new(data_dir).load() {
            Stored::Loaded(Some(saved)) => saved,
            Stored::Loaded(None) => return,
            Stored::Lost => {
                table.lost_at = Some(now());
                return self.changed.notify_one();
            }
        };
        table.exits = saved.exits;
        table.lost_at = saved.lost_at;
        // A reboot is not a crash.
        if saved.boot != boot_id().ok() {
            return;
        }
        table.receipts = saved.receipts;
        for run in saved.watched {
            let key = (run.task, run.process);
            table.watched.insert(key, (run, None));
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
        let saved = SavedExits {
            boot,
            receipts: table.receipts.clone(),
            watched: table.watched.values().map(|(run, _)| run.clone()).collect(),
            exits: table.exits.clone(),
            lost_at: table.lost_at,
        };
        drop(table);
        if let Err(error) = StateFile::new(data_dir).save(&saved) {
            tracing::warn!(
                %error,
                "cannot save the record of program exits; a worker restart would lose it"
            );
        }
    }
}
