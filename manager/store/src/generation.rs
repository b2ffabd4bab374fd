//! Writes a new generation: a snapshot, a log and a mark under a new key. This is the only way in
//! which old data leaves the disk.
//!
//! Invariant: the new files are complete and flushed before one rename makes them the store. Until
//! then, a failure or a crash harms nothing.
use super::disk::Disk;
use super::frames::{FRAME_BYTES, FrameEnd, FrameFile};
use super::generation_key::{GenerationKey, LocalSecrets};
use super::log::Log;
use super::log_record::{Frame, LogChange};
use super::names::{FileKind, remove_other_generations, unfinished};
use super::snapshot::{EncodedRow, Snapshot, SnapshotPiece, SnapshotSummary};
use super::{LogPosition, StoreError};
use keyhole_secmem::SecretBytes;
use prost::Message;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

/// A generation that is not the store yet. If it is dropped, its files are removed.
pub struct DraftGeneration {
    files: DraftFiles,
    snapshot: Arc<FrameFile>,
    end: FrameEnd,
    /// The rows that are not written yet, and their size in bytes.
    chunk: SnapshotPiece,
    chunk_bytes: usize,
    rows: u64,
}

/// A [`DraftGeneration`] with a complete snapshot, and with the beginning of its log.
pub struct PreparedGeneration {
    pub(super) files: DraftFiles,
    pub(super) snapshot: Snapshot,
    pub(super) log: Log,
    pub(super) frames: Vec<Frame>,
    /// The last entry that the new log leaves out.
    pub(super) purged: Option<LogPosition>,
    /// The first index that was not copied yet.
    pub(super) next_index: u64,
}

/// Removes the files of an abandoned generation on drop.
pub(super) struct DraftFiles {
    pub(super) disk: Arc<dyn Disk>,
    number: u64,
    pub(super) keep: bool,
    /// Prevents another generation from starting.
    _generation_guard: Option<OwnedMutexGuard<()>>,
}

impl DraftGeneration {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        key: GenerationKey,
        generation_guard: Option<OwnedMutexGuard<()>>,
    ) -> Result<Self, StoreError> {
        let number = key.header.generation;
        remove_other_generations(&*disk, number - 1)?;
        let files = DraftFiles { disk, number, keep: false, _generation_guard: generation_guard };
        let snapshot = FrameFile::create(&*files.disk, FileKind::Snapshot, &Arc::new(key))?;
        files.disk.sync_with_context()?;
        let end = snapshot.start();
        Ok(Self { files, snapshot, end, chunk: SnapshotPiece::default(), chunk_bytes: 0, rows: 0 })
    }

    /// Adds a row to the snapshot. Returns whether a frame was written.
    pub fn put(&mut self, row: EncodedRow) -> Result<bool, StoreError> {
        self.rows += 1;
        self.chunk_bytes += row.encoded_len();
        self.chunk.rows.push(row);
        if self.chunk_bytes < FRAME_BYTES {
            return Ok(false);
        }
        self.chunk_bytes = 0;
        self.end = self.snapshot.append(self.end, &std::mem::take(&mut self.chunk))?;
        // One large flush at the end would delay the flushes of the log.
        self.snapshot.sync().map(|()| true)
    }

    /// Fails if only the space reserved for commits is left.
    pub fn leave_room(&self) -> Result<(), StoreError> {
        self.files
            .disk
            .leave_room(self.end.offset)
            .map_err(|e| StoreError::io("write", &self.snapshot.name, &e))
    }

    /// Completes the first generation of a restored store, whose log begins after `at`.
    pub fn complete_restored(
        self,
        applied: Vec<u8>,
        at: LogPosition,
        vote: Vec<u8>,
        local_secrets: Vec<(&str, SecretBytes)>,
    ) -> Result<PreparedGeneration, StoreError> {
        let local_secrets =
            local_secrets.into_iter().map(|(name, secret)| (name.to_owned(), Arc::new(secret)));
        self.complete(
            Some(applied),
            &local_secrets.collect(),
            vec![LogChange::Purge(at), LogChange::Vote(vote)],
        )
    }

    /// Finishes the snapshot, and begins the log with `changes`.
    pub(super) fn complete(
        self,
        applied: Option<Vec<u8>>,
        local_secrets: &LocalSecrets,
        changes: Vec<LogChange>,
    ) -> Result<PreparedGeneration, StoreError> {
        let Self { files, snapshot, end, chunk, rows, .. } = self;
        let summary =
            Some(SnapshotSummary { rows, applied, own: snapshot.key.seal_secrets(local_secrets)? });
        let end = snapshot.append(end, &chunk)?;
        snapshot.append(end, &SnapshotPiece { rows: Vec::new(), summary })?;
        let create = |kind| FrameFile::create(&*files.disk, kind, &snapshot.key);
        let mut log = Log::new(create(FileKind::Log)?, create(FileKind::Mark)?);
        let frames = log.commit(changes)?;
        snapshot.finish()?;
        log.file.finish()?;
        log.mark.0.finish()?;
        files.disk.sync_with_context()?;
        Ok(PreparedGeneration {
            files,
            snapshot: Snapshot::open(snapshot)?,
            log,
            frames,
            purged: None,
            next_index: 0,
        })
    }
}

impl DraftFiles {
    /// Makes this generation current, and removes the previous one. After an error, the next start may
    /// find either.
    pub(super) fn make_current(&mut self) -> Result<(), StoreError> {
        self.keep = true;
        self.disk
            .rename_durably(&unfinished(self.number), &FileKind::Snapshot.name(self.number))?;
        remove_other_generations(&*self.disk, self.number)
    }
}

impl Drop for DraftFiles {
    fn drop(&mut self) {
        if !self.keep {
            // What is left is removed by the next generation, or at the next start.
            let _ = remove_other_generations(&*self.disk, self.number - 1);
        }
    }
}
