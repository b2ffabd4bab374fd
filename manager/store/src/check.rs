//! Checks that the files of a running store would open again.
//!
//! A manager works from memory and from open files. It would not notice that they were removed,
//! replaced or damaged. While a new generation replaces the current one, a check can fail for a
//! moment.

use std::fs::{File, Metadata};
use std::path::Path;
use std::time::SystemTime;

use super::names::FileKind;
use super::{Store, StoreError};

/// How much of the log is in memory at a time, in bytes.
const LOG_STEP_BYTES: u64 = 4 << 20;

impl Store {
    /// Checks that the data directory still has the files that this store uses. Returns the snapshot's
    /// modification time, which should never change once it is written.
    pub fn check_files_exist(&self) -> Result<Option<SystemTime>, StoreError> {
        let memory = self.shared.lock();
        let disk = memory.disk()?;
        let snapshot = memory.snapshot.file.clone();
        let log = memory.log_file.clone();
        drop(memory);
        let mark = disk.name(&FileKind::Mark.name(snapshot.key.header.generation));
        for file in [&snapshot, &log] {
            if !file.file.is_same(&metadata(&file.name)?) {
                return Err(StoreError::damaged(&file.name, "it was replaced by another file"));
            }
        }
        metadata(&mark)?;
        Ok(metadata(&snapshot.name)?.modified().ok())
    }

    /// Reads and authenticates the snapshot and the log. Blocks.
    pub fn check_content(&self) -> Result<(), StoreError> {
        let snapshot = self.snapshot();
        let log = self.shared.lock().log_file.clone();
        snapshot.file.check_header()?;
        log.check_header()?;
        snapshot.for_each(|_, _| Ok(true))?;
        let end = self.log_bounds().last.map_or(0, |last| last.index + 1);
        let mut next = 0;
        while let Some(last) = self.read_log(next..end, LOG_STEP_BYTES)?.last() {
            next = last.position.index + 1;
        }
        Ok(())
    }
}

/// Opens the file as a start would, so that its mode counts too.
fn metadata(file: &str) -> Result<Metadata, StoreError> {
    File::options()
        .read(true)
        .write(true)
        .open(Path::new(file))
        .and_then(|file| file.metadata())
        .map_err(|error| StoreError::io("open", file, &error))
}
