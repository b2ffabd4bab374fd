//! The reads that a manager has to know: the first one of each day for a service, secret, version, program and outcome.
//!
//! They come from memory, because a busy task can push all other lines out of the node's files. Invariant: a read
//! stays here until a manager has confirmed it, or it is counted as lost.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::OpenAttempt;
use crate::memory::state_file::{StateContent, StateFile, Stored};

const DAY: u64 = 86_400 * 1_000_000_000;
/// A process chooses its name, so it could make any number of lines.
const MAX_PROGRAMS: usize = 16;
/// Stands for all further programs.
const OTHERS: &str = "(others)";
/// More reads do not wait for a manager.
const MAX_WAITING: usize = 100_000;
/// With more reads on one day, all are reported again.
const MAX_REMEMBERED: usize = 1_000_000;
/// The most reads in one report.
const MAX_REPORTED: usize = 500;
/// A read that no manager has confirmed after this time goes into the file, which outlives the worker.
const SAVE_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Table {
    day: u64,
    /// Hashes, so that an open needs no memory.
    seen: HashSet<u64>,
    /// By service and secret.
    programs: HashMap<u64, Vec<String>>,
    /// How often further programs have opened a version.
    others: HashMap<u64, u64>,
    waiting: VecDeque<v1::ReportedRead>,
    lost: u64,
}

/// The content of the file `unreported-reads`: an encoded [`v1::ReportRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct UnreportedReads(Vec<u8>);

impl StateContent for UnreportedReads {
    const NAME: &str = "unreported-reads";
    const FORMAT: u32 = 1;

    fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
        // Protobuf skips what it does not know, so it would take much damage for an empty report.
        let report = v1::ReportRequest::decode(bytes).ok()?;
        (report.encoded_len() == bytes.len()).then(|| Self(bytes.to_vec()))
    }
}

/// The reads of today, and those that wait for a manager.
#[derive(Debug)]
pub struct DailyReads {
    file: StateFile<UnreportedReads>,
    hasher: RandomState,
    table: Mutex<Table>,
    added: Notify,
    changed: Notify,
}

impl DailyReads {
    /// Goes on with what the previous worker could not report.
    pub fn open(data_dir: &Path) -> Self {
        let file = StateFile::<UnreportedReads>::new(data_dir);
        let saved = match file.load() {
            Stored::Loaded(None) => Some(v1::ReportRequest::default()),
            Stored::Loaded(Some(saved)) => v1::ReportRequest::decode(&*saved.0).ok(),
            Stored::Lost => None,
        };
        let saved = saved.unwrap_or(v1::ReportRequest { lost_reads: 1, ..Default::default() });
        let table =
            Table { waiting: saved.reads.into(), lost: saved.lost_reads, ..Table::default() };
        let [added, changed] = [Notify::new(), Notify::new()];
        Self { file, hasher: RandomState::new(), table: Mutex::new(table), added, changed }
    }

    pub(super) fn note(&self, open: &OpenAttempt) {
        let mut program = open.process.as_deref().map_or("", |process| &process.program);
        let file = self.hasher.hash_one((&open.service, open.secret_id));
        let value = (file, open.version, open.refused.is_some());
        let key = self.hasher.hash_one((value, program));
        let mut table = self.table.lock();
        if table.day != open.at.0 / DAY || table.seen.len() >= MAX_REMEMBERED {
            let Table { waiting, lost, .. } = std::mem::take(&mut *table);
            *table = Table { day: open.at.0 / DAY, waiting, lost, ..Table::default() };
        }
        if table.seen.contains(&key) {
            return;
        }
        let programs = table.programs.entry(file).or_default();
        if programs.len() < MAX_PROGRAMS && !programs.iter().any(|known| known == program) {
            programs.push(program.to_owned());
        }
        let mut count = 0;
        if programs.iter().any(|known| known == program) {
            table.seen.insert(key);
        } else {
            let opens = table.others.entry(self.hasher.hash_one(value)).or_default();
            *opens += 1;
            count = *opens;
            program = OTHERS;
            if !count.is_power_of_two() {
                return;
            }
        }
        if table.waiting.len() >= MAX_WAITING {
            table.lost += 1;
            return;
        }
        table.waiting.push_back(v1::ReportedRead {
            at: open.at.0,
            service: open.service.clone(),
            secret: open.secret.clone(),
            secret_id: open.secret_id.to_string(),
            version: open.version,
            program: program.to_owned(),
            is_refused: open.refused.is_some(),
            count,
        });
        self.added.notify_one();
        self.changed.notify_one();
    }

    /// Waits until there is something to report.
    pub async fn due(&self) -> v1::ReportRequest {
        loop {
            let report = self.report(MAX_REPORTED);
            if report != v1::ReportRequest::default() {
                return report;
            }
            self.added.notified().await;
        }
    }

    fn report(&self, most: usize) -> v1::ReportRequest {
        let table = self.table.lock();
        let reads = table.waiting.iter().take(most).cloned().collect();
        v1::ReportRequest { reads, lost_reads: table.lost, ..Default::default() }
    }

    /// A manager has written the last report of [`Self::due`].
    pub fn confirm(&self, reads: usize, lost: u64) {
        let mut table = self.table.lock();
        let reads = reads.min(table.waiting.len());
        table.waiting.drain(..reads);
        table.lost = table.lost.saturating_sub(lost);
        self.changed.notify_one();
    }

    /// Saves what waits, soon after each change.
    pub async fn keep_saved(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            let reads = Arc::clone(&self);
            let _panicked = tokio::task::spawn_blocking(move || reads.save()).await;
        }
    }

    /// Saves what waits now.
    pub fn save(&self) {
        static SAVING: Mutex<()> = Mutex::new(());
        let _alone = SAVING.lock();
        let bytes = self.report(usize::MAX).encode_to_vec();
        let saved = if bytes.is_empty() {
            self.file.remove()
        } else {
            self.file.save(&UnreportedReads(bytes))
        };
        if let Err(error) = saved {
            tracing::warn!(%error, "the next worker would not report the reads that wait for a manager");
        }
    }
}
