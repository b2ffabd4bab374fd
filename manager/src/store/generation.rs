//! Writes a new generation: a snapshot, a log and a mark under a new key. This is the only way in
//! which old data leaves the disk.
//!
//! Invariant: the new files are complete and flushed before one rename makes them the store. Until
//! then, a failure or a crash harms nothing.
use super::disk::Disk;
use super::frames::{End, FRAME_BYTES, FrameFile};
use super::key::{GenerationKey, OwnSecrets};
use super::log::{Change, Frame, Log};
use super::names::{Kind, remove_others, unfinished};
use super::snapshot::{Piece, Row, Snapshot, Summary};
use super::{Position, StoreError, old};
use keyhole_secmem::SecretBytes;
use prost::Message;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

/// A generation that is not the store yet. If it is dropped, its files are removed.
pub struct Draft {
    files: Files,
    snapshot: Arc<FrameFile>,
    end: End,
    /// The rows that are not written yet, and their size in bytes.
    piece: Piece,
    piece_bytes: usize,
    rows: u64,
}

/// A [`Draft`] with a complete snapshot, and with the beginning of its log.
pub struct Prepared {
    pub(super) files: Files,
    pub(super) snapshot: Snapshot,
    pub(super) log: Log,
    pub(super) frames: Vec<Frame>,
    /// The last entry that the new log leaves out.
    pub(super) purged: Option<Position>,
    /// The first index that was not copied yet.
    pub(super) next: u64,
}

/// Removes the files of a generation that was given up.
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    number: u64,
    keep: bool,
    /// Shows the store that this generation is under way.
    _busy: Option<OwnedMutexGuard<()>>,
}

impl Draft {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        key: GenerationKey,
        busy: Option<OwnedMutexGuard<()>>,
    ) -> Result<Self, StoreError> {
        let number = key.header.generation;
        remove_others(&*disk, number - 1)?;
        let files = Files { disk, number, keep: false, _busy: busy };
        let snapshot = FrameFile::create(&*files.disk, Kind::Snapshot, &Arc::new(key))?;
        files.disk.flush()?;
        let end = snapshot.start();
        Ok(Self { files, snapshot, end, piece: Piece::default(), piece_bytes: 0, rows: 0 })
    }

    /// Adds a row to the snapshot. Returns whether a piece was written.
    pub fn put(&mut self, row: Row) -> Result<bool, StoreError> {
        self.rows += 1;
        self.piece_bytes += row.encoded_len();
        self.piece.rows.push(row);
        if self.piece_bytes < FRAME_BYTES {
            return Ok(false);
        }
        self.piece_bytes = 0;
        self.end = self.snapshot.append(self.end, &std::mem::take(&mut self.piece))?;
        // One large flush at the end would delay the flushes of the log.
        self.snapshot.sync().map(|()| true)
    }

    /// Fails if only the space is left that is reserved for commits.
    pub fn leave_room(&self) -> Result<(), StoreError> {
        self.files.disk.leave_room().map_err(|e| StoreError::io("write", &self.snapshot.name, &e))
    }

    /// Completes the first generation of a restored store, whose log begins after `at`.
    pub(crate) fn restored(
        self,
        applied: Vec<u8>,
        at: Position,
        vote: Vec<u8>,
        own: Vec<(&str, SecretBytes)>,
    ) -> Result<Prepared, StoreError> {
        let own = own.into_iter().map(|(name, secret)| (name.to_owned(), Arc::new(secret)));
        self.complete(Some(applied), &own.collect(), vec![Change::Purge(at), Change::Vote(vote)])
    }

    /// Ends the snapshot, and begins the log with `changes`.
    pub(super) fn complete(
        self,
        applied: Option<Vec<u8>>,
        own: &OwnSecrets,
        changes: Vec<Change>,
    ) -> Result<Prepared, StoreError> {
        let Self { files, snapshot, end, piece, rows, .. } = self;
        let summary = Some(Summary { rows, applied, own: snapshot.key.seal_secrets(own)? });
        snapshot.append(snapshot.append(end, &piece)?, &Piece { rows: Vec::new(), summary })?;
        let create = |kind| FrameFile::create(&*files.disk, kind, &snapshot.key);
        let mut log = Log::new(create(Kind::Log)?, create(Kind::Mark)?);
        let frames = log.commit(changes)?;
        [&snapshot, &log.file, &log.mark.0].into_iter().try_for_each(|file| file.finish())?;
        files.disk.flush()?;
        Ok(Prepared {
            files,
            snapshot: Snapshot::open(snapshot)?,
            log,
            frames,
            purged: None,
            next: 0,
        })
    }
}

impl Prepared {
    /// Makes the first generation of a folder the store.
    pub(crate) fn begin_store(mut self) -> Result<(), StoreError> {
        old::write_notice(&*self.files.disk)?;
        self.files.keep = true;
        old::replace_by_notice(&*self.files.disk)
    }
}

impl Files {
    /// Makes these files the store, and removes the previous generation. After an error, nobody
    /// knows which of the two the next start will find.
    pub(super) fn become_store(&mut self) -> Result<(), StoreError> {
        self.keep = true;
        self.disk.replace(&unfinished(self.number), &Kind::Snapshot.name(self.number))?;
        remove_others(&*self.disk, self.number)
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if !self.keep {
            // What is left is removed by the next generation, or at the next start.
            let _ = remove_others(&*self.disk, self.number - 1);
        }
    }
}
