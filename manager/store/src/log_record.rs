//! The records in the frames of a log file.

use super::StoreError;
use super::frames::FrameFile;
use super::generation_key::SealedSecrets;
use bytes::Bytes;
use prost::{Message, Oneof};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct LogPosition {
    /// The term of the leader that wrote the entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// A log entry: its position and its bytes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LogRow {
    #[prost(message, required, tag = "1")]
    pub position: LogPosition,
    /// The entry, as the caller encoded it.
    #[prost(bytes = "bytes", tag = "2")]
    pub data: Bytes,
}

/// How far the log is committed and applied. This needs no frame of its own, because Raft finds it
/// out again after a crash.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct LogProgress {
    #[prost(message, optional, tag = "1")]
    pub(super) committed: Option<LogPosition>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) applied: Option<u64>,
}

#[derive(Oneof)]
pub(super) enum LogChange {
    #[prost(message, tag = "1")]
    Entry(LogRow),
    #[prost(bytes = "vec", tag = "2")]
    Vote(Vec<u8>),
    #[prost(message, tag = "3")]
    Reached(LogProgress),
    /// Removes the entry with this index, and all later ones.
    #[prost(uint64, tag = "4")]
    Truncate(u64),
    /// Removes this entry, and all earlier ones.
    #[prost(message, tag = "5")]
    Purge(LogPosition),
    /// Replaces all of the manager's own secrets.
    #[prost(message, tag = "6")]
    Own(SealedSecrets),
}

#[derive(Message)]
pub(super) struct Record {
    #[prost(oneof = "LogChange", tags = "1, 2, 3, 4, 5, 6")]
    pub(super) change: Option<LogChange>,
}

#[derive(Message)]
pub(super) struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub(super) records: Vec<Record>,
}

impl Batch {
    pub(super) fn entries(&self) -> impl Iterator<Item = &LogRow> {
        self.records.iter().filter_map(|record| match &record.change {
            Some(LogChange::Entry(row)) => Some(row),
            _ => None,
        })
    }

    pub(super) fn frame(&self, file: &Arc<FrameFile>, span: Range<u64>) -> Option<Frame> {
        let first = self.entries().map(|row| row.position.index).min()?;
        Some(Frame { first, file: file.clone(), span })
    }
}

/// A frame with entries, of which `first` is the lowest index.
#[derive(Clone)]
pub(super) struct Frame {
    pub(super) first: u64,
    file: Arc<FrameFile>,
    span: Range<u64>,
}

/// Reads the entries of `range`. If `frames` have an index twice, the later entry wins.
pub(super) fn read(frames: &[Frame], range: Range<u64>) -> Result<Vec<LogRow>, StoreError> {
    let mut rows = BTreeMap::new();
    for frame in frames {
        let batch: Batch = frame.file.read(&frame.span)?;
        let wanted = batch.entries().filter(|row| range.contains(&row.position.index));
        rows.extend(wanted.map(|row| (row.position.index, row.clone())));
    }
    Ok(rows.into_values().collect())
}
