//! Migrates a store of format 1, which is the database `store.redb` with `store.mark`. Only this
//! module uses redb. It can be removed when no supported release writes that format.
//!
//! Afterwards, `store.redb` is a *notice*: a database that only says "format 2". Its rename is the
//! migration's commit point.
//!
//! Invariant: the old file is never changed, and is the store until the notice replaces it.
mod cipher;
mod database;
mod reader;

pub(super) use reader::migrate;

use super::disk::Disk;
use super::names::{self, FileKind};
use super::{FORMAT, PreparedGeneration, SealedStore, StoreError};
use database::{Checksums, LegacyDatabase, catch_redb_panic};

const STORE: &str = "store.redb";
const MARK: &str = "store.mark";
const UNFINISHED: &str = "store.redb.init";
const NOTICE: &str = "store.redb.notice";
const NEXT_STORE: &str = "store.redb.next";
const NEXT_MARK: &str = "store.mark.next";
/// The files that an interrupted creation may leave behind.
pub(super) const LEFTOVERS: [&str; 4] = [MARK, "store.mark.init", UNFINISHED, NOTICE];

fn contains(names: &[String], file: &str) -> bool {
    names.iter().any(|name| name == file)
}

/// Whether a directory with these names has, or had, an old store or a notice.
pub(super) fn is_present(names: &[String]) -> bool {
    // A mark beside an unfinished store is only the leftover of an interrupted creation.
    let had_store = contains(names, MARK) && !contains(names, UNFINISHED);
    contains(names, STORE) || had_store
}

/// The store in a directory, as far as the migration is concerned.
enum Layout {
    /// A store of format 1, with its header.
    Legacy(Box<SealedStore>),
    /// The notice is installed, but the first snapshot still has its temporary name.
    InterruptedInstall,
    /// A store of the current format, or no store.
    NothingToMigrate,
}

/// Completes a migration that was interrupted after the notice was installed. Returns the header of
/// the store if it still has format 1.
pub(super) fn recover_and_find(disk: &dyn Disk) -> Result<Option<SealedStore>, StoreError> {
    match detect_layout(disk)? {
        Layout::Legacy(header) => Ok(Some(*header)),
        Layout::InterruptedInstall => {
            disk.sync_with_context()?;
            finish_install(disk)?;
            Ok(None)
        }
        Layout::NothingToMigrate => Ok(None),
    }
}

/// Inspects the directory without changing it.
fn detect_layout(disk: &dyn Disk) -> Result<Layout, StoreError> {
    let names = disk.names()?;
    let missing =
        |file, other| StoreError::Missing { file: disk.name(file), other: disk.name(other) };
    if let Some((_, file)) = names::current(&names) {
        // No crash leaves both. Somebody has put an old store back, and may have used it since.
        if contains(&names, MARK) && header(disk, STORE).is_ok_and(|header| header.format < FORMAT)
        {
            return Err(StoreError::TwoStores { old: disk.name(STORE), new: disk.name(file) });
        }
        return Ok(Layout::NothingToMigrate);
    }

    if !contains(&names, STORE) {
        if is_present(&names) {
            return Err(missing(STORE, MARK));
        }
        return Ok(Layout::NothingToMigrate);
    }

    let header = header(disk, STORE)?;
    if header.format < FORMAT {
        if !contains(&names, MARK) {
            return Err(missing(MARK, STORE));
        }
        return Ok(Layout::Legacy(Box::new(header)));
    }

    if !contains(&names, &names::unfinished(1)) {
        return Err(missing("snapshot-N", STORE));
    }
    Ok(Layout::InterruptedInstall)
}

/// The header of a complete rewrite that never replaced the old store.
pub(super) fn abandoned_rewrite(disk: &dyn Disk) -> Option<SealedStore> {
    header(disk, NEXT_STORE).ok()
}

fn header(disk: &dyn Disk, file: &str) -> Result<SealedStore, StoreError> {
    catch_redb_panic(&disk.name(file), || {
        LegacyDatabase::open(disk, file, Checksums::Skip)?.header()
    })
}

impl PreparedGeneration {
    /// Makes the first generation of a directory the store.
    pub fn install_first(mut self) -> Result<(), StoreError> {
        self.files.keep = true;
        finish_install(&*self.files.disk)
    }

    /// As [`Self::install_first`], in place of a store of format 1.
    fn replace_legacy(mut self) -> Result<(), StoreError> {
        write_notice(&*self.files.disk)?;
        self.files.keep = true;
        install_notice(&*self.files.disk)
    }
}

/// Writes the notice under a temporary name.
fn write_notice(disk: &dyn Disk) -> Result<(), StoreError> {
    if contains(&disk.names()?, NOTICE) {
        disk.remove_with_context(NOTICE)?;
    }
    let written = database::notice().and_then(|notice| {
        let file = disk.create_new(NOTICE)?;
        file.write(0, &notice)?;
        file.sync()
    });
    written.map_err(|error| {
        let _ = disk.remove(NOTICE);
        StoreError::io("write", &disk.name(NOTICE), &error)
    })
}

/// Renames the notice to `store.redb`. This is the commit point: from then on, the first generation
/// is the store.
fn install_notice(disk: &dyn Disk) -> Result<(), StoreError> {
    disk.rename_durably(NOTICE, STORE)?;
    finish_install(disk)
}

/// Removes the remaining files of format 1, and gives the first snapshot its final name.
fn finish_install(disk: &dyn Disk) -> Result<(), StoreError> {
    let names = disk.names()?;
    for file in LEFTOVERS.into_iter().chain([NEXT_STORE, NEXT_MARK]) {
        if contains(&names, file) {
            disk.remove_with_context(file)?;
            disk.sync_with_context()?;
        }
    }
    disk.rename_durably(&names::unfinished(1), &FileKind::Snapshot.name(1))
}
