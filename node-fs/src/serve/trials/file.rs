//! Keeps trials and ends for the next worker, in the file `trials` of the data folder.
//!
//! Invariant: a process that was on trial is watched again by the next worker, or else counts as ended.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{SecretId, TaskId, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_view::readers::ProcessId;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{HeldProcess, KEPT_NANOS, Trials};
use crate::kernel::clock::now;

const FILE: &str = "trials";
/// The format has no names of fields. So raise this number with each change of [`SavedTrials`].
const FORMAT: u32 = 1;
/// Changes within this time are written together.
const SAVE_DELAY: Duration = Duration::from_millis(50);

type Values = BTreeMap<SecretId, Version>;

#[derive(Debug, Serialize, Deserialize)]
struct SavedTrials {
    format: u32,
    at: Timestamp,
    running: Vec<SavedTrial>,
    /// Each end is an encoded [`v1::ProgramEnd`].
    ends: Vec<(Vec<u8>, Values)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedTrial {
    task: TaskId,
    service: String,
    values: Values,
    shown: Timestamp,
    is_restart: bool,
    processes: BTreeMap<ProcessId, String>,
}

impl Trials {
    /// Goes on with what the previous worker has saved.
    pub fn resume(self: &Arc<Self>, data_dir: &Path) {
        let bytes = std::fs::read(data_dir.join(FILE)).unwrap_or_default();
        let is_usable =
            |it: &SavedTrials| it.format == FORMAT && now().0.saturating_sub(it.at.0) < KEPT_NANOS;
        let Some(saved) = postcard::from_bytes(&bytes).ok().filter(is_usable) else { return };
        let mut table = self.table.lock();
        for (end, values) in saved.ends {
            table.ends.extend(v1::ProgramEnd::decode(&*end).ok().map(|end| (end, values)));
        }
        for SavedTrial { task, service, values, shown, is_restart, processes } in saved.running {
            let values = values.into_iter().map(|(secret, version)| ValueKey { secret, version });
            let trial = self.prolong(&mut table, task, values, shown);
            trial.service = service;
            trial.is_restart = is_restart;
            // The last one is this loop, so that the trial lasts until all are counted.
            trial.watchers += processes.len() + 1;
            for (id, program) in processes {
                match HeldProcess::hold(id) {
                    Some(held) => drop(self.runtime.spawn(self.clone().watch(task, Some(held)))),
                    None => {
                        table.note_end(task, id, program, None);
                        table.finish(task, None, false);
                    }
                }
            }
            table.finish(task, None, false);
        }
    }

    /// Saves the trials soon after each change.
    pub async fn keep_saved(self: Arc<Self>, data_dir: Arc<Path>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            let trials = self.clone();
            let data_dir = data_dir.clone();
            let _panicked = tokio::task::spawn_blocking(move || trials.save(&data_dir)).await;
        }
    }

    /// Saves the trials now.
    pub fn save(&self, data_dir: &Path) {
        let _one_at_a_time = self.saving.lock();
        let table = self.table.lock();
        let running = table.running.iter().map(|(task, trial)| SavedTrial {
            task: *task,
            service: trial.service.clone(),
            values: trial.values.clone(),
            shown: trial.shown,
            is_restart: trial.is_restart,
            processes: trial.processes.clone(),
        });
        let ends = table.ends.iter().map(|(end, values)| (end.encode_to_vec(), values.clone()));
        let saved = SavedTrials {
            format: FORMAT,
            at: now(),
            running: running.collect(),
            ends: ends.collect(),
        };
        drop(table);
        if let Err(error) = write(&data_dir.join(FILE), &saved) {
            tracing::warn!(%error, "the next worker would not know which programs have ended of a version");
        }
    }
}

/// Needs no flush, because no process outlives a power failure.
fn write(path: &Path, saved: &SavedTrials) -> io::Result<()> {
    if saved.running.is_empty() && saved.ends.is_empty() {
        return if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
    }
    let next = path.with_extension("next");
    std::fs::write(&next, postcard::to_allocvec(saved).map_err(io::Error::other)?)?;
    std::fs::rename(next, path)
}
