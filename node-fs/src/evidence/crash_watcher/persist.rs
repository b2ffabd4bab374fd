//! Persists crash watches and their results for the next worker, in the file `trials` of the data
//! directory.
//!
//! Invariant: a watched process is watched again by the next worker, or else counts as exited.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{SecretId, TaskId, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_view::readers::ProcessId;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{CrashWatcher, ProcessHandle, RETENTION_NANOS};
use crate::kernel::clock::now;
use crate::memory::state_file::{StateContent, StateFile, Stored, decode_exact};

/// Changes within this time are written together.
const SAVE_DELAY: Duration = Duration::from_millis(50);

type Values = BTreeMap<SecretId, Version>;

/// The content of the file `trials`.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedCrashWatches {
    at: Timestamp,
    running: Vec<SavedWatch>,
    /// Each exit is an encoded [`v1::ProgramExit`].
    ends: Vec<(Vec<u8>, Values)>,
    /// When the node found that an earlier file was lost.
    lost_at: Option<Timestamp>,
}

impl StateContent for SavedCrashWatches {
    const NAME: &str = "trials";
    const FORMAT: u32 = 2;

    fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
        let (1_u32, at, running, ends) = decode_exact(bytes)? else { return None };
        Some(Self { at, running, ends, lost_at: None })
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedWatch {
    task: TaskId,
    service: String,
    values: Values,
    shown: Timestamp,
    is_restart: bool,
    processes: BTreeMap<ProcessId, String>,
}

impl CrashWatcher {
    /// Continues with what the previous worker has saved.
    pub fn resume(self: &Arc<Self>, data_dir: &Path) {
        let mut table = self.table.lock();
        let saved = match StateFile::<SavedCrashWatches>::new(data_dir).load() {
            Stored::Loaded(Some(saved)) if now().0.saturating_sub(saved.at.0) < RETENTION_NANOS => {
                saved
            }
            Stored::Loaded(_) => return,
            Stored::Lost => {
                table.lost_at = Some(now());
                self.changed.notify_one();
                return;
            }
        };

        table.lost_at = saved.lost_at;
        for (exit, values) in saved.ends {
            if let Ok(exit) = v1::ProgramEnd::decode(&*exit) {
                table.exits.push_back((exit, values));
            }
        }

        for SavedWatch { task, service, values, shown, is_restart, processes } in saved.running {
            let values = values.into_iter().map(|(secret, version)| ValueKey { secret, version });
            let watch = self.start_or_extend(&mut table, task, values, shown);
            watch.service = service;
            watch.is_restart = is_restart;
            // This loop counts as one more watcher, so that the watch outlasts it.
            watch.watchers += processes.len() + 1;
            for (id, program) in processes {
                match ProcessHandle::open(id) {
                    Some(held) => {
                        self.runtime.spawn(self.clone().watch(task, Some(held)));
                    }
                    None => {
                        table.record_exit(task, id, program, None);
                        table.release_watcher(task);
                    }
                }
            }
            table.release_watcher(task);
        }
    }

    pub async fn save_on_change(self: Arc<Self>, data_dir: Arc<Path>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            let crash_watcher = self.clone();
            let data_dir = data_dir.clone();
            let _panicked =
                tokio::task::spawn_blocking(move || crash_watcher.save(&data_dir)).await;
        }
    }

    pub fn save(&self, data_dir: &Path) {
        let _guard = self.saving.lock();
        let table = self.table.lock();
        let running = table.running.iter().map(|(task, watch)| SavedWatch {
            task: *task,
            service: watch.service.clone(),
            values: watch.values.clone(),
            shown: watch.shown,
            is_restart: watch.is_restart,
            processes: watch.processes.clone(),
        });
        let ends = table.exits.iter().map(|(exit, values)| (exit.encode_to_vec(), values.clone()));
        let saved = SavedCrashWatches {
            at: now(),
            running: running.collect(),
            ends: ends.collect(),
            lost_at: table.lost_at,
        };
        drop(table);
        let file = StateFile::new(data_dir);
        let is_empty =
            saved.running.is_empty() && saved.ends.is_empty() && self.lost_at().is_none();
        let written = if is_empty { file.remove() } else { file.save(&saved) };
        if let Err(error) = written {
            tracing::warn!(
                %error,
                "cannot save the record of crashes after a rotation; a worker restart would lose \
                 it"
            );
        }
    }
}
