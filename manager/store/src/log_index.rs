//! What the store keeps in memory about the Raft log: the term, size and frame of each entry, and
//! the newest entries themselves.
//!
//! Invariant: an entry can be read from the moment when it is appended until it is purged. For that,
//! it may keep the deleted log of an earlier generation open.
use super::log_record::{self, Frame};
use super::{LogPosition, LogRow, StoreError};
use std::collections::VecDeque;
use std::ops::Range;

/// Up to this size in bytes, the newest entries stay in memory even when they are on disk. So
/// replication rarely reads the file.
const TAIL_BYTES: u64 = 4 << 20;

struct Slot {
    term: u64,
    /// Size of this entry and all earlier entries since the store was opened, in bytes.
    end: u64,
}

#[derive(Default)]
pub(super) struct LogIndex {
    pub(super) purged: Option<LogPosition>,
    first: u64,
    slots: VecDeque<Slot>,
    /// The `end` of the last purged entry.
    base: u64,
    /// Each frame has the entries up to the first one of the next frame.
    frames: VecDeque<Frame>,
    tail: VecDeque<LogRow>,
}

/// How to read a part of the log without holding the store's lock.
pub(super) struct ReadPlan {
    in_file: Range<u64>,
    frames: Vec<Frame>,
    in_memory: Vec<LogRow>,
}

impl ReadPlan {
    pub(super) fn read(self) -> Result<Vec<LogRow>, StoreError> {
        Ok(log_record::read(&self.frames, self.in_file)?
            .into_iter()
            .chain(self.in_memory)
            .collect())
    }
}

impl LogIndex {
    /// Adds an entry that is in the file.
    pub(super) fn push(&mut self, row: &LogRow) -> Result<(), StoreError> {
        let LogPosition { term, index } = row.position;
        let expected = self.last().map_or(index, |last| last.index + 1);
        if expected != index {
            return Err(StoreError::Hole { expected, found: index });
        }
        self.first = index - self.slots.len() as u64;
        self.slots.push_back(Slot { term, end: self.bytes_before(index) + row.data.len() as u64 });
        Ok(())
    }

    /// Adds an entry that is not in the file yet.
    pub(super) fn append(&mut self, row: &LogRow) -> Result<(), StoreError> {
        self.push(row)?;
        self.tail.push_back(row.clone());
        Ok(())
    }

    /// Registers new frames. They replace all frames with the same or later entries.
    pub(super) fn add_frames(&mut self, frames: impl IntoIterator<Item = Frame>) {
        for frame in frames {
            self.frames.truncate(self.frames.partition_point(|old| old.first < frame.first));
            self.frames.push_back(frame);
        }
    }

    /// Evicts old entries from memory. The last `unwritten` entries stay in any case.
    pub(super) fn trim_tail(&mut self, unwritten: usize) {
        let keep = unwritten.max((self.end() - self.suffix_start(TAIL_BYTES)) as usize);
        self.tail.drain(..self.tail.len().saturating_sub(keep));
    }

    /// Forgets the entry at `from`, and all later ones.
    pub(super) fn truncate(&mut self, from: u64) {
        self.slots.truncate(from.saturating_sub(self.first) as usize);
        self.tail.truncate(self.tail.partition_point(|row| row.position.index < from));
    }

    /// Forgets the entries up to `upto`, inclusive.
    pub(super) fn purge(&mut self, upto: LogPosition) {
        let first = (upto.index + 1).clamp(self.first, self.end());
        self.base = self.bytes_before(first);
        self.slots.drain(..(first - self.first) as usize);
        self.tail.drain(..self.tail.len().saturating_sub(self.slots.len()));
        self.first = first;
        self.purged = self.purged.max(Some(upto));
    }

    /// Forgets the frames that have only purged entries, which may close a deleted log.
    pub(super) fn release_purged_frames(&mut self) {
        let unused =
            if self.slots.is_empty() { self.frames.len() } else { self.frame_of(self.first) };
        self.frames.drain(..unused);
    }

    /// Finds the entries of `range`: at most `limit` bytes, but at least one entry.
    pub(super) fn plan_read(&self, range: Range<u64>, limit: u64) -> ReadPlan {
        let start = range.start.clamp(self.first, self.end());
        let until = self.bytes_before(start).saturating_add(limit);
        let fitting = self.first + self.slots.partition_point(|slot| slot.end <= until) as u64;
        let end = fitting.max(start + 1).min(range.end).clamp(start, self.end());
        let tail = self.end() - self.tail.len() as u64;
        let in_file = start..end.min(tail);
        let frames = self.frames.range(self.frame_of(start)..);
        let frames =
            frames.take_while(|frame| frame.first.max(start) < in_file.end).cloned().collect();
        let [from, to] = [start, end].map(|index| index.saturating_sub(tail) as usize);
        ReadPlan { in_file, frames, in_memory: self.tail.range(from..to).cloned().collect() }
    }

    /// The position of the entry before `index`. If the log is missing it, the last purged entry.
    pub(super) fn position_before(&self, index: u64) -> Option<LogPosition> {
        self.slot_before(index)
            .map(|slot| LogPosition { term: slot.term, index: index - 1 })
            .or(self.purged)
    }

    pub(super) fn last(&self) -> Option<LogPosition> {
        self.position_before(self.end())
    }

    /// The first index of the longest suffix of the log that has at most `bytes` bytes.
    pub(super) fn suffix_start(&self, bytes: u64) -> u64 {
        let until = self.bytes_before(self.end()).saturating_sub(bytes);
        let skipped = self.slots.partition_point(|slot| slot.end < until);
        self.first + skipped as u64 + u64::from(until > self.base)
    }

    fn frame_of(&self, index: u64) -> usize {
        self.frames.partition_point(|frame| frame.first <= index).saturating_sub(1)
    }

    fn slot_before(&self, index: u64) -> Option<&Slot> {
        self.slots.get(index.checked_sub(self.first + 1)? as usize)
    }

    fn bytes_before(&self, index: u64) -> u64 {
        self.slot_before(index).map_or(self.base, |slot| slot.end)
    }

    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }
}
