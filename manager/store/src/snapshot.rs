//! `snapshot-N` holds the rows of the state, in frames. The state changes while the frames are
//! written, so the last frames repeat some rows.
//!
//! Invariant: the last value of each row is its value at the snapshot's position in the log.
use super::StoreError;
use super::frames::FrameFile;
use super::generation_key::SealedSecrets;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// Gets the key and the value of each row of the snapshot. If it fails, the store is refused.
pub type RowLoader<'l> = &'l (dyn Fn(&[u8], &[u8]) -> io::Result<()> + Sync);

/// A row of the state, as the caller encoded it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EncodedRow {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// `None` if the row was removed.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    /// Whether an earlier row of the snapshot may have the same key.
    #[prost(bool, tag = "3")]
    pub again: bool,
}

/// One frame. Only the last one has a summary.
#[derive(Message)]
pub(super) struct SnapshotPiece {
    #[prost(message, repeated, tag = "1")]
    pub(super) rows: Vec<EncodedRow>,
    #[prost(message, optional, tag = "2")]
    pub(super) summary: Option<SnapshotSummary>,
}

#[derive(Message)]
pub(super) struct SnapshotSummary {
    /// The number of rows in all frames.
    #[prost(uint64, tag = "1")]
    pub(super) rows: u64,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(super) applied: Option<Vec<u8>>,
    #[prost(message, required, tag = "3")]
    pub(super) own: SealedSecrets,
}

/// A snapshot on disk. It stays readable after a new generation has replaced it.
pub struct Snapshot {
    pub(super) file: Arc<FrameFile>,
    pub(super) summary: SnapshotSummary,
    frames: Vec<Range<u64>>,
    size: u64,
}

impl Snapshot {
    /// Finds the frames and reads the summary. Only [`Self::for_each`] checks the rest.
    pub(super) fn open(file: Arc<FrameFile>) -> Result<Self, StoreError> {
        let mut at = file.start().offset;
        let size = file.size()?;
        let mut frames = Vec::new();
        while at < size {
            let range = file.frame_at(at, size)?.ok_or_else(|| file.corrupt_frame_at(at))?;
            at = range.end;
            frames.push(range);
        }
        let last = frames.pop().map(|range| file.read::<SnapshotPiece>(&range)).transpose()?;
        let summary = last.and_then(|frame| frame.summary);
        let summary = summary.ok_or_else(|| file.damaged("it is truncated"))?;
        Ok(Self { file, summary, frames, size })
    }

    /// The position in the log and the membership there, as the caller encoded them.
    #[must_use]
    pub fn applied(&self) -> Option<&[u8]> {
        self.summary.applied.as_deref()
    }

    /// The size of the file in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Calls `visit` once with the key and the value of each row, until `visit` returns `false`.
    pub fn for_each(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> Result<(), StoreError> {
        // Read from the end, so that only the keys of repeated rows have to be remembered.
        let mut replaced = BTreeSet::new();
        let mut count = 0;
        for range in self.frames.iter().rev() {
            for row in self.file.read::<SnapshotPiece>(range)?.rows.into_iter().rev() {
                count += 1;
                if let Some(value) = row.value
                    && !replaced.contains(&*row.key)
                    && !visit(&row.key, &value)
                        .map_err(|e| StoreError::io("read", &self.file.name, &e))?
                {
                    return Ok(());
                }
                if row.again {
                    replaced.insert(row.key.to_vec());
                }
            }
        }
        if count != self.summary.rows {
            return Err(self.file.damaged(format!("it has {count} of {} rows", self.summary.rows)));
        }
        Ok(())
    }
}
