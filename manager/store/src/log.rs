//! `log-N` has all changes since the snapshot, with one frame for each batch.
//!
//! Invariant: a frame is flushed before the next one is written. So a power failure can harm only
//! the last frame, which nobody has acknowledged.
use super::StoreError;
use super::frames::{FRAME_BYTES, FrameEnd, FrameFile};
use super::generation_key::SealedSecrets;
use super::log_index::LogIndex;
use super::log_record::{Batch, Frame, LogChange, LogProgress, Record};
use super::mark::Mark;
use std::sync::Arc;

/// The file grows in steps of this many bytes, because a flush takes twice as long if the size of
/// the file has changed.
const PREALLOCATE_BYTES: u64 = 8 << 20;
/// How many bytes are filled with zeros ahead of a single caller, because the first flush into an
/// unwritten block takes twice as long. Several callers share that cost, so their blocks are not
/// written twice.
const ZERO_FILL_BYTES: u64 = 64 << 10;
/// Writes count as coming from a single caller after this many consecutive frames with at most one
/// entry.
const SERIAL_THRESHOLD: u64 = 16;
const PAGE_BYTES: usize = 4096;

/// The result of all changes in a log.
#[derive(Default)]
pub(super) struct ReplayedLog {
    pub(super) index: LogIndex,
    pub(super) vote: Option<Vec<u8>>,
    pub(super) progress: LogProgress,
    pub(super) local_secrets: Option<SealedSecrets>,
}

/// What to do with a log that is missing acknowledged frames at its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShortLog {
    Reject,
    /// Only for a store that is about to begin a new cluster. Until it has a new generation, it is
    /// still refused at each normal start.
    Accept,
}

/// The end of a log, where the next frame is written.
pub(super) struct Log {
    pub(super) file: Arc<FrameFile>,
    pub(super) mark: Mark,
    pub(super) end: FrameEnd,
    reserved: u64,
    /// How many frames in a row have had one entry at most.
    serial_frames: u64,
    /// How many acknowledged frames are missing from this log. The mark keeps recording the deficit.
    pub(super) missing_frames: u64,
}

impl Log {
    pub(super) fn new(file: Arc<FrameFile>, mark: Arc<FrameFile>) -> Self {
        Self {
            end: file.start(),
            file,
            mark: Mark(mark),
            reserved: 0,
            serial_frames: 0,
            missing_frames: 0,
        }
    }

    /// Reads and checks all frames. A torn last frame is ignored.
    pub(super) fn replay(&mut self, short: ShortLog) -> Result<ReplayedLog, StoreError> {
        let file = &self.file;
        let size = self.file.size()?;
        let acknowledged = self.mark.read()?;
        let mut replayed = ReplayedLog::default();
        let mut last = 0..0;
        while let Some(span) = file.frame_at(self.end.offset, size)?
            && let Some((batch, end)) = file.try_read::<Batch>(&span)?
        {
            replayed.index.add_frames(batch.frame(file, span.clone()));
            for record in batch.records {
                match record
                    .change
                    .ok_or_else(|| file.damaged("it contains an unknown record type"))?
                {
                    LogChange::Entry(row) => {
                        replayed.index.push(&row).map_err(|e| file.damaged(e.to_string()))?
                    }
                    LogChange::Vote(vote) => replayed.vote = Some(vote),
                    LogChange::Reached(progress) => replayed.progress = progress,
                    LogChange::Truncate(from) => replayed.index.truncate(from),
                    LogChange::Purge(upto) => replayed.index.purge(upto),
                    LogChange::Own(local_secrets) => replayed.local_secrets = Some(local_secrets),
                }
            }
            self.end = end;
            last = span;
        }

        let FrameEnd { offset: at, number, .. } = self.end;
        self.missing_frames = acknowledged.saturating_sub(number);
        let is_short = self.missing_frames > 0 && short == ShortLog::Reject;
        let is_corrupt =
            file.has_frame_in(at..size)? || (is_short && file.frame_at(at, size)?.is_some());
        if is_corrupt {
            return Err(file.corrupt_frame_at(at));
        }
        if is_short {
            return Err(StoreError::RolledBack {
                file: file.name.clone(),
                found: number,
                acknowledged,
            });
        }

        if number > acknowledged {
            // The last frame may be only in the page cache. If its flush has failed, the kernel even
            // believes that the disk has it.
            file.write(last.start, &file.read_bytes(last.clone())?)?;
            file.sync()?;
            self.mark.write(number)?;
        }
        Ok(replayed)
    }

    /// Writes and flushes the changes, and then writes the mark. Returns the frames with entries.
    pub(super) fn commit(&mut self, changes: Vec<LogChange>) -> Result<Vec<Frame>, StoreError> {
        let mut changes = changes.into_iter();
        let mut frames = Vec::new();
        while changes.len() > 0 {
            let mut batch = Batch::default();
            let mut bytes = 0;
            while bytes < FRAME_BYTES
                && let Some(change) = changes.next()
            {
                bytes += change.encoded_len();
                batch.records.push(Record { change: Some(change) });
            }

            let at = self.end.offset;
            self.end = self.file.append(self.end, &batch)?;
            if self.end.offset > self.reserved {
                self.reserved = self.end.offset.next_multiple_of(PREALLOCATE_BYTES);
                self.file.file.reserve(self.reserved);
            }
            self.serial_frames =
                if batch.entries().nth(1).is_some() { 0 } else { self.serial_frames + 1 };
            let entered_new_block = at / ZERO_FILL_BYTES < self.end.offset / ZERO_FILL_BYTES;
            if self.serial_frames >= SERIAL_THRESHOLD && entered_new_block {
                self.zero_fill_ahead()?;
            }

            self.file.sync()?;
            frames.extend(batch.frame(&self.file, at..self.end.offset));
        }
        self.mark.write(self.end.number + self.missing_frames)?;
        Ok(frames)
    }

    /// Writes zeros from the next page up to the next multiple of [`ZERO_FILL_BYTES`].
    fn zero_fill_ahead(&self) -> Result<(), StoreError> {
        let from = (self.end.offset + 1).next_multiple_of(PAGE_BYTES as u64);
        let to = (self.end.offset + 1).next_multiple_of(ZERO_FILL_BYTES);
        // Write page by page. After one large write, the kernel would count all of it as written
        // again for each frame.
        for page in (from..to).step_by(PAGE_BYTES) {
            self.file.write(page, &[0; PAGE_BYTES])?;
        }
        Ok(())
    }
}
