//! `mark-N` has the number of the log's last acknowledged frame. So it reveals a log that has lost
//! its end (docs/decisions.md#database). The file is smaller than a sector, which a disk writes as
//! a whole.
//!
//! Invariant: the number is never higher than that of the last frame on disk. It is lower than that
//! of an acknowledged frame only after a power failure.
use super::StoreError;
use super::frames::FrameFile;
use std::sync::Arc;

pub(super) struct Mark(pub(super) Arc<FrameFile>);

impl Mark {
    /// Replaces the file's only frame, without a flush.
    pub(super) fn write(&self, acknowledged: u64) -> Result<(), StoreError> {
        self.0.append(self.0.start(), &Number { acknowledged }).map(drop)
    }

    pub(super) fn read(&self) -> Result<u64, StoreError> {
        let at = self.0.start().offset;
        let range =
            self.0.frame_at(at, self.0.size()?)?.ok_or_else(|| self.0.corrupt_frame_at(at))?;
        Ok(self.0.read::<Number>(&range)?.acknowledged)
    }
}

/// Always has the same length. A power failure could otherwise keep the new frame but the old size
/// of the file.
#[derive(prost::Message)]
struct Number {
    #[prost(fixed64, required, tag = "1")]
    acknowledged: u64,
}
