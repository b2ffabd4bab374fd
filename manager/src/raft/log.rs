//! openraft's log storage, on top of the store.
//!
//! Invariant: all changes of the log and the vote go through the store's one queue, in openraft's
//! order. Appends, truncations and the candidate of a vote are reported as done only when they are on
//! disk.
use super::divergence::DivergenceGuard;
use super::types::{Entry, LogId, TypeConfig, Vote, log_id, position};
use super::voting::Voting;
use super::wire::{decode_entry, decode_vote, encode_entry, encode_vote};
use crate::store::{LogRow, OnWritten, Store, StoreError};
use futures::Stream;
use keyhole_wire::metrics::Counter;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// One read returns at most this many bytes of entries, but at least one entry.
pub(super) const READ_BYTES: u64 = 2 << 20;

/// The log and its readers. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    store: Arc<Store>,
    leaders: Counter,
    voting: Voting,
    /// The last saved vote, if the store may not have it on disk yet.
    queued_vote: Arc<Mutex<Option<Vote>>>,
    check: Option<DivergenceGuard>,
}

impl LogStore {
    #[must_use]
    pub fn new(store: Arc<Store>) -> Self {
        Self {
            store,
            leaders: Counter::default(),
            voting: Voting::default(),
            queued_vote: Arc::default(),
            check: None,
        }
    }

    /// Never removes entries that this manager has applied.
    pub(super) fn with_check(self, check: DivergenceGuard) -> Self {
        Self { check: Some(check), ..self }
    }

    /// Counts the leaders that this manager has followed, and the terms in which it has led.
    #[must_use]
    pub fn leaders(&self) -> Counter {
        self.leaders.clone()
    }

    pub(super) fn voting(&self) -> Voting {
        self.voting.clone()
    }

    pub(super) fn entries(&self, range: Range<u64>, limit: u64) -> io::Result<Vec<Entry>> {
        let rows = self.store.read_log(range, limit)?;
        rows.into_iter().map(|row| decode_entry(row.position, row.data)).collect()
    }
}

/// Gives the store a job, and waits until the job's changes are on disk.
pub(crate) async fn wait_durable(job: impl FnOnce(OnWritten)) -> Result<(), StoreError> {
    let (sender, receiver) = oneshot::channel();
    job(Box::new(move |result| {
        // The caller may have stopped waiting.
        let _ = sender.send(result);
    }));
    receiver.await.unwrap_or(Err(StoreError::Stopped))
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end.max(start)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.entries(bounds(&range), u64::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        match *self.queued_vote.lock() {
            Some(vote) => Ok(Some(vote)),
            None => self.store.vote().as_deref().map(decode_vote).transpose(),
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start..end, READ_BYTES)
    }

    /// Reads the entries in batches, so that a long range is never in memory as a whole.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let read_batch = |(log, range): (Self, Range<u64>)| async move {
            if range.is_empty() {
                return Ok(None);
            }
            let entries = log.entries(range.clone(), READ_BYTES)?;
            let Some(last) = entries.last() else { return Ok(None) };
            let rest = last.log_id.index + 1..range.end;
            Ok::<_, io::Error>(Some((
                futures::stream::iter(entries.into_iter().map(Ok)),
                (log, rest),
            )))
        };
        let batches = futures::stream::try_unfold((self.clone(), bounds(&range)), read_batch);
        Box::pin(futures::TryStreamExt::try_flatten(batches))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let bounds = self.store.log_bounds();
        Ok(LogState {
            last_purged_log_id: bounds.purged.map(log_id),
            last_log_id: bounds.last.map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // Raft saves a committed vote exactly once in each term that has a leader.
        if vote.committed {
            self.leaders.inc();
        }
        let encoded = encode_vote(vote);
        // Raft sends and answers no heartbeat while it waits here. That the candidate has won need
        // not be on disk, except before its entries, and the queue sees to that.
        let saved = self.read_vote().await?;
        let is_same_candidate = saved.is_some_and(|saved| saved.leader_id == vote.leader_id);
        *self.queued_vote.lock() = is_same_candidate.then_some(*vote);
        if is_same_candidate {
            self.store.save_vote(encoded, Box::new(drop));
            return Ok(());
        }
        let flush = wait_durable(|done| self.store.save_vote(encoded, done));
        Ok(self.voting.during(flush).await?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Raft would count the missing entries as applied, and skip them when they come.
        if committed.map(|id| id.index) > self.store.log_bounds().last.map(|last| last.index) {
            return Err(io::Error::other(
                "committed changes are missing from the log, probably because most managers' disks \
                 were restored from old copies; see 'Old disks' in docs/troubleshoot/lost-machines.md",
            ));
        }
        self.store.save_committed(committed.as_ref().map(position));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.store.committed().map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let rows = entries
            .into_iter()
            .map(|entry| LogRow {
                position: position(&entry.log_id),
                data: encode_entry(&entry).into(),
            })
            .collect();
        let voting = self.voting.clone();
        let began = Instant::now();
        let done = Box::new(move |result: Result<(), StoreError>| {
            voting.record_flush(began);
            callback.io_completed(result.map_err(io::Error::from));
        });
        self.store.append(rows, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let last = last_log_id.map(|id| id.index);
        if let Some(check) = &self.check {
            check.check_truncation(last.unwrap_or(0))?;
        }
        Ok(wait_durable(|done| self.store.truncate_after(last, done)).await?)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // Do not wait for the disk. If a crash brings the purged entries back, openraft purges them
        // again.
        self.store.purge(position(&upto));
        Ok(())
    }
}
