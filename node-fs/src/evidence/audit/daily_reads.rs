//! The reads to report to a manager: the first of each day per service, secret, version, program,
//! person and outcome.
//!
//! They are tracked in memory, because a busy task can rotate all other lines out of the audit log.
//! Invariant: a read stays queued until a manager has confirmed it, or it is counted as lost.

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

const DAY_NANOS: u64 = 86_400 * 1_000_000_000;
/// A process chooses its own name, so it could otherwise cause any number of lines.
const MAX_PROGRAMS: usize = 16;
/// Stands for all further programs.
const OTHERS: &str = "(others)";
/// Further reads are counted as lost.
const MAX_PENDING: usize = 100_000;
/// Beyond this many reads in one day, the table is cleared and reads are reported again.
const MAX_SEEN: usize = 1_000_000;
/// The most reads in one report.
const MAX_REPORTED: usize = 500;
/// After a report, further reads are collected for this long. A program often reads many files in a row.
const COLLECT_TIME: Duration = Duration::from_millis(200);
/// Reads that are still unconfirmed after this time are saved for the next worker.
const SAVE_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Table {
    day: u64,
    /// Holds hashes, so that an open need not allocate.
    seen: HashSet<u64>,
    /// By service and secret.
    programs: HashMap<u64, Vec<String>>,
    /// How many times further programs have opened a version.
    others: HashMap<u64, u64>,
    pending: VecDeque<v1::ReportedRead>,
    lost: u64,
}

/// The content of the file `unreported-reads`: an encoded [`v1::ReportRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct UnreportedReads(Vec<u8>);

impl StateContent for UnreportedReads {
    const NAME: &str = "unreported-reads";
    const FORMAT: u32 = 1;

    fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
        // Protobuf skips unknown fields, so it would mistake many damaged files for an empty
        // report.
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
    /// Resumes with the reads that the previous worker could not report.
    pub fn open(data_dir: &Path) -> Self {
        let file = StateFile::<UnreportedReads>::new(data_dir);
        let saved = match file.load() {
            Stored::Loaded(None) => Some(v1::ReportRequest::default()),
            Stored::Loaded(Some(saved)) => v1::ReportRequest::decode(&*saved.0).ok(),
            Stored::Lost => None,
        };
        let saved = saved.unwrap_or(v1::ReportRequest { lost_reads: 1, ..Default::default() });
        let table =
            Table { pending: saved.reads.into(), lost: saved.lost_reads, ..Table::default() };
        Self {
            file,
            hasher: RandomState::new(),
            table: Mutex::new(table),
            added: Notify::new(),
            changed: Notify::new(),
        }
    }

    pub(super) fn record(&self, open: &OpenAttempt) {
        let mut program = open.process.as_deref().map_or("", |process| &process.program);
        let file = self.hasher.hash_one((&open.service, open.secret_id));
        let value = (file, open.version, open.login_uid, open.refused.is_some());
        let key = self.hasher.hash_one((value, program));

        let mut table = self.table.lock();
        if table.day != open.at.0 / DAY_NANOS || table.seen.len() >= MAX_SEEN {
            let Table { pending, lost, .. } = std::mem::take(&mut *table);
            *table = Table { day: open.at.0 / DAY_NANOS, pending, lost, ..Table::default() };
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

        if table.pending.len() >= MAX_PENDING {
            table.lost += 1;
            return;
        }
        table.pending.push_back(v1::ReportedRead {
            at: open.at.0,
            service: open.service.clone(),
            secret: open.secret.clone(),
            secret_id: open.secret_id.to_string(),
            version: open.version,
            program: program.to_owned(),
            is_refused: open.refused.is_some(),
            count,
            login_uid: open.login_uid,
        });
        self.added.notify_one();
        self.changed.notify_one();
    }

    /// Waits until there is something to report.
    pub async fn next_report(&self) -> v1::ReportRequest {
        loop {
            let report = self.report(MAX_REPORTED);
            if report != v1::ReportRequest::default() {
                return report;
            }
            self.added.notified().await;
        }
    }

    fn report(&self, limit: usize) -> v1::ReportRequest {
        let table = self.table.lock();
        let reads = table.pending.iter().take(limit).cloned().collect();
        v1::ReportRequest { reads, lost_reads: table.lost, ..Default::default() }
    }

    /// Dequeues the last report of [`Self::next_report`], once a manager has recorded it.
    pub fn confirm(&self, reads: usize, lost: u64) {
        let mut table = self.table.lock();
        let reads = reads.min(table.pending.len());
        table.pending.drain(..reads);
        table.lost = table.lost.saturating_sub(lost);
        self.changed.notify_one();
    }

    /// Waits until the next report is worth a call.
    pub async fn collect(&self) {
        if self.table.lock().pending.len() < MAX_REPORTED {
            tokio::time::sleep(COLLECT_TIME).await;
        }
    }

    /// Saves the pending reads soon after each change.
    pub async fn save_on_change(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            let reads = Arc::clone(&self);
            let _panicked = tokio::task::spawn_blocking(move || reads.save()).await;
        }
    }

    pub fn save(&self) {
        static SAVING: Mutex<()> = Mutex::new(());
        let _guard = SAVING.lock();
        let bytes = self.report(usize::MAX).encode_to_vec();
        let saved = if bytes.is_empty() {
            self.file.remove()
        } else {
            self.file.save(&UnreportedReads(bytes))
        };
        if let Err(error) = saved {
            tracing::warn!(
                %error,
                "cannot save the reads that are not yet reported to a manager; a worker restart \
                 would lose them"
            );
        }
    }
}
