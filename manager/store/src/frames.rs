//! The file format that snapshot, log and mark share: a header, and then sealed frames.
//!
//! ```text
//! magic 4 | length of the frame 4 | number 8 | salt 16 | sealed(previous tag 16 | message) | tag 16
//! ```
//!
//! Invariant: a frame is valid only in its own file, and only after its original predecessor. Its seal
//! covers the file's header, whose digest serves as the previous tag of the first frame.
use super::StoreError;
use super::disk::{Disk, DiskFile};
use super::generation_key::{GenerationKey, SALT_LEN};
use super::header::SealedStore;
use super::names::{FileKind, unfinished};
use bytes::{Buf, Bytes};
use keyhole_wire::seal::TAG_LEN;
use prost::Message;
use std::ops::Range;
use std::sync::Arc;

/// A frame accepts no more rows or entries when it has this many bytes.
pub(super) const FRAME_BYTES: usize = 1 << 20;
const MAGIC: &[u8; 4] = b"KHFR";
const HEAD_LEN: usize = 16;
const MESSAGE_OFFSET: usize = HEAD_LEN + SALT_LEN + TAG_LEN;

/// One file of a generation.
pub(super) struct FrameFile {
    pub(super) file: Box<dyn DiskFile>,
    /// The path, for messages.
    pub(super) name: String,
    pub(super) key: Arc<GenerationKey>,
    header: Vec<u8>,
}

/// The end of a frame: its offset, and the frame's number and tag. The header is number 0.
#[derive(Clone, Copy)]
pub(super) struct FrameEnd {
    pub(super) offset: u64,
    pub(super) number: u64,
    tag: [u8; TAG_LEN],
}

impl FrameFile {
    /// The header is written only by [`Self::finish`]. So no key opens a copy of an abandoned file.
    pub(super) fn create(
        disk: &dyn Disk,
        kind: FileKind,
        key: &Arc<GenerationKey>,
    ) -> Result<Arc<Self>, StoreError> {
        let number = key.header.generation;
        let name = disk.name(&kind.name(number));
        let first_name =
            if kind == FileKind::Snapshot { unfinished(number) } else { kind.name(number) };
        let file = disk.create_new(&first_name).map_err(|e| StoreError::io("create", &name, &e))?;
        Ok(Arc::new(Self { file, name, key: key.clone(), header: key.header.header_bytes(kind) }))
    }

    pub(super) fn finish(&self) -> Result<(), StoreError> {
        self.write(0, &self.header)?;
        self.sync()
    }

    pub(super) fn open(
        disk: &dyn Disk,
        kind: FileKind,
        key: &Arc<GenerationKey>,
    ) -> Result<Arc<Self>, StoreError> {
        let [file_name, snapshot] =
            [kind, FileKind::Snapshot].map(|kind| kind.name(key.header.generation));
        let name = disk.name(&file_name);
        let file = disk.open_existing(&file_name).map_err(|e| StoreError::io("open", &name, &e))?;
        if SealedStore::read(&*file, kind, &name)? != key.header {
            let reason = format!("it does not belong to {}", disk.name(&snapshot));
            return Err(StoreError::damaged(&name, reason));
        }
        Ok(Arc::new(Self { file, name, key: key.clone(), header: key.header.header_bytes(kind) }))
    }

    pub(super) fn check_header(&self) -> Result<(), StoreError> {
        if self.read_bytes(0..self.header.len() as u64)? != self.header {
            return Err(self.damaged("its header has changed"));
        }
        Ok(())
    }

    pub(super) fn start(&self) -> FrameEnd {
        FrameEnd { offset: self.header.len() as u64, number: 0, tag: last_tag(&self.header) }
    }

    /// Writes the frame that follows `end`, in one write and without a flush.
    pub(super) fn append(
        &self,
        end: FrameEnd,
        message: &impl Message,
    ) -> Result<FrameEnd, StoreError> {
        let len = MESSAGE_OFFSET + message.encoded_len() + TAG_LEN;
        let number = end.number + 1;
        let length = u32::try_from(len).map_err(|e| StoreError::keys("seal", e))?.to_le_bytes();
        let mut frame = Vec::with_capacity(len);
        for part in [&MAGIC[..], &length, &number.to_le_bytes(), &[0; SALT_LEN], &end.tag] {
            frame.extend_from_slice(part);
        }
        message.encode(&mut frame).map_err(|e| StoreError::keys("seal", e))?;
        frame.extend_from_slice(&[0; TAG_LEN]);
        let (head, sealed) = frame.split_at_mut(HEAD_LEN);
        self.key.seal(&[&self.header, &*head].concat(), sealed)?;
        self.write(end.offset, &frame)?;
        Ok(FrameEnd { offset: end.offset + len as u64, number, tag: last_tag(&frame) })
    }

    /// The byte range of the frame that seems to begin at `at`, in a file of `size` bytes.
    pub(super) fn frame_at(&self, at: u64, size: u64) -> Result<Option<Range<u64>>, StoreError> {
        let min_len = (MESSAGE_OFFSET + TAG_LEN) as u64;
        if at + min_len > size {
            return Ok(None);
        }
        let head = self.read_bytes(at..at + 8)?;
        let len = head.strip_prefix(MAGIC).map_or(0, |mut rest| rest.get_u32_le().into());
        Ok((min_len..=size - at).contains(&len).then_some(at..at + len))
    }

    /// Reads a frame. `None` if it fails authentication. An authentic frame that does not follow its
    /// original predecessor is an error.
    pub(super) fn try_read<M: Message + Default>(
        &self,
        range: &Range<u64>,
    ) -> Result<Option<(M, FrameEnd)>, StoreError> {
        let mut bytes = self.read_bytes(range.start - TAG_LEN as u64..range.end)?;
        let (previous, frame) = bytes.split_at_mut(TAG_LEN);
        let (head, sealed) = frame.split_at_mut(HEAD_LEN);
        let end = FrameEnd {
            offset: range.end,
            number: (&head[8..]).get_u64_le(),
            tag: last_tag(sealed),
        };
        let Some(content) = self.key.open(&[&self.header, &*head].concat(), sealed) else {
            return Ok(None);
        };
        if !content.starts_with(previous) {
            return Err(self.damaged(format!("the frame before frame {} is missing", end.number)));
        }
        let message = TAG_LEN + MESSAGE_OFFSET..bytes.len() - TAG_LEN;
        let message = M::decode(Bytes::from(bytes).slice(message));
        Ok(Some((message.map_err(|e| self.damaged(e.to_string()))?, end)))
    }

    /// Reads a frame that has to be there.
    pub(super) fn read<M: Message + Default>(&self, range: &Range<u64>) -> Result<M, StoreError> {
        Ok(self.try_read(range)?.ok_or_else(|| self.corrupt_frame_at(range.start))?.0)
    }

    /// Whether a frame opens anywhere in `rest`, which is the end of the file.
    pub(super) fn has_frame_in(&self, rest: Range<u64>) -> Result<bool, StoreError> {
        const STEP: usize = 64 << 10;
        for from in rest.clone().step_by(STEP) {
            let bytes = self.read_bytes(from..rest.end.min(from + (STEP + MAGIC.len()) as u64))?;
            // Usually, the rest is megabytes of zeros.
            if !bytes.contains(&MAGIC[0]) {
                continue;
            }
            for (at, _) in
                (from..).zip(bytes.windows(MAGIC.len())).filter(|(_, window)| window == MAGIC)
            {
                if let Some(range) = self.frame_at(at, rest.end)?
                    && self.try_read::<()>(&range)?.is_some()
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    pub(super) fn read_bytes(&self, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file
            .read(range.start, &mut bytes)
            .map_err(|e| StoreError::io("read", &self.name, &e))?;
        Ok(bytes)
    }

    pub(super) fn size(&self) -> Result<u64, StoreError> {
        self.file.size().map_err(|e| StoreError::io("read", &self.name, &e))
    }

    pub(super) fn write(&self, at: u64, bytes: &[u8]) -> Result<(), StoreError> {
        self.file.write(at, bytes).map_err(|e| StoreError::io("write", &self.name, &e))
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.file.sync().map_err(|e| StoreError::io("sync", &self.name, &e))
    }

    pub(super) fn corrupt_frame_at(&self, at: u64) -> StoreError {
        self.damaged(format!("the frame at byte {at} cannot be decrypted"))
    }

    pub(super) fn damaged(&self, what: impl Into<String>) -> StoreError {
        StoreError::damaged(&self.name, what)
    }
}

fn last_tag(bytes: &[u8]) -> [u8; TAG_LEN] {
    bytes.last_chunk().copied().unwrap_or_default()
}
