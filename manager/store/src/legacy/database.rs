//! Reads the tables of `store.redb`.
//!
//! Invariant: the file is never changed. What redb writes, for example to repair the file after a
//! kill, stays in memory.
use crate::disk::{Disk, DiskFile};
use crate::{FORMAT, SealedStore, StoreError};
use keyhole_secmem::harden;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use redb::{
    BackendError, CompactionMode, Database, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition,
};
use std::sync::Arc;
use std::{fmt, io};

/// A table whose values are bytes.
pub(super) type Table<K> = TableDefinition<'static, K, &'static [u8]>;

/// Has the header, which is not encrypted, and the sealed tip.
const META: Table<&str> = TableDefinition::new("meta");
const HEADER: &str = "header";
/// The first bytes of every redb file. They are checked because redb would mistake an empty file, or a
/// file full of zeros, for a new store.
const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
const CACHE_BYTES: usize = 8 << 20;

/// Whether redb verifies the checksums of all pages when it opens a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Checksums {
    Verify,
    Skip,
}

pub(super) struct LegacyDatabase {
    db: Database,
    /// The path, for messages.
    pub(super) name: String,
}

impl LegacyDatabase {
    pub(super) fn open(
        disk: &dyn Disk,
        file: &str,
        checksums: Checksums,
    ) -> Result<Self, StoreError> {
        let name = disk.name(file);
        let file = disk.open_existing(file).map_err(|e| StoreError::io("open", &name, &e))?;
        let size = file.size().map_err(|e| StoreError::io("read", &name, &e))?;
        if size < MAGIC.len() as u64 {
            return Err(StoreError::damaged(&name, format!("it has only {size} bytes")));
        }
        let mut magic = [0; MAGIC.len()];
        file.read(0, &mut magic).map_err(|e| StoreError::io("read", &name, &e))?;
        if magic != MAGIC {
            return Err(StoreError::damaged(&name, "it does not start with a database header"));
        }
        let content = Content { file: Some(file), in_file: size, size, writes: Vec::new() };
        let db = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(checksums == Checksums::Verify)
            .create_with_backend(Overlay(Arc::new(Mutex::new(content))));
        Ok(Self { db: db.map_err(|e| redb_error(&name, e))?, name })
    }

    pub(super) fn header(&self) -> Result<SealedStore, StoreError> {
        let bytes = self.meta(HEADER)?;
        let header = SealedStore::parse(&bytes, &self.name)?;
        if header.format != 1 && bytes != FORMAT.encode_to_vec() {
            return Err(self.damaged("its header is not readable"));
        }
        Ok(header)
    }

    pub(super) fn meta(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        let table = self.table(META)?;
        let row = table.get(key).map_err(|e| redb_error(&self.name, e))?;
        Ok(row.ok_or_else(|| self.damaged(format!("its {key} is missing")))?.value().to_vec())
    }

    /// Calls `visit` with each row of a table, which must have `expected` rows.
    pub(super) fn for_each_row<K: redb::Key>(
        &self,
        table: Table<K>,
        expected: u64,
        mut visit: impl FnMut(K::SelfType<'_>, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut found = 0;
        for row in self.table(table)?.iter().map_err(|e| redb_error(&self.name, e))? {
            let (key, value) = row.map_err(|e| redb_error(&self.name, e))?;
            visit(key.value(), value.value())?;
            found += 1;
        }
        if found != expected {
            let table = redb::TableHandle::name(&table);
            return Err(
                self.damaged(format!("its table '{table}' has {found} rows instead of {expected}"))
            );
        }
        Ok(())
    }

    fn table<K: redb::Key>(
        &self,
        table: Table<K>,
    ) -> Result<redb::ReadOnlyTable<K, &'static [u8]>, StoreError> {
        let transaction = self.db.begin_read().map_err(|e| redb_error(&self.name, e))?;
        transaction.open_table(table).map_err(|e| redb_error(&self.name, e))
    }

    pub(super) fn damaged(&self, what: impl Into<String>) -> StoreError {
        StoreError::damaged(&self.name, what)
    }
}

/// The bytes of a database whose header has only the format.
pub(super) fn notice() -> io::Result<Vec<u8>> {
    let file = Overlay::default();
    fill_notice(file.clone()).map_err(io::Error::other)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read(0, &mut bytes)?;
    Ok(bytes)
}

fn fill_notice(file: Overlay) -> Result<(), redb::Error> {
    let mut db = Database::builder().create_with_backend(file)?;
    let transaction = db.begin_write()?;
    transaction.open_table(META)?.insert(HEADER, &*FORMAT.encode_to_vec())?;
    transaction.commit()?;
    db.compact(CompactionMode::Balanced)?;
    Ok(())
}

/// Runs `work` on `file`. redb may panic on a damaged file, and such a panic becomes an error.
pub(super) fn catch_redb_panic<T>(
    file: &str,
    work: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    harden::catch_panic(work)
        .map_err(|panic| StoreError::damaged(file, format!("{panic} (while trying to open it)")))?
}

fn redb_error(file: &str, error: impl Into<redb::Error>) -> StoreError {
    match error.into() {
        redb::Error::Io(error) => StoreError::io("read", file, &error),
        other => StoreError::damaged(file, other.to_string()),
    }
}

/// A file, as it would be after redb's writes.
#[derive(Clone, Default)]
struct Overlay(Arc<Mutex<Content>>);

#[derive(Default)]
struct Content {
    file: Option<Box<dyn DiskFile>>,
    /// How many bytes of the file were never cut off.
    in_file: u64,
    size: u64,
    writes: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Overlay")
    }
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.lock().size)
    }

    fn read(&self, start: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let content = self.lock();
        let end = start
            .checked_add(out.len() as u64)
            .filter(|end| *end <= content.size)
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let (stored, grown) =
            out.split_at_mut((content.in_file.clamp(start, end) - start) as usize);
        grown.fill(0);
        if !stored.is_empty()
            && let Some(file) = &content.file
        {
            file.read(start, stored)?;
        }
        for (at, bytes) in &content.writes {
            let from = start.max(*at);
            let to = end.min(at + bytes.len() as u64);
            if from < to {
                let written = &bytes[(from - at) as usize..(to - at) as usize];
                out[(from - start) as usize..(to - start) as usize].copy_from_slice(written);
            }
        }
        Ok(())
    }

    fn set_len(&self, size: u64) -> Result<(), BackendError> {
        let content = &mut *self.lock();
        content.size = size;
        content.in_file = content.in_file.min(size);
        for (at, bytes) in &mut content.writes {
            bytes.truncate(size.saturating_sub(*at) as usize);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> Result<(), BackendError> {
        self.lock().writes.push((at, bytes.to_vec()));
        Ok(())
    }
}
