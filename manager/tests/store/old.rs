//! Tests of the migration of a store of format 1, which a release has written.
use crate::faults::crash_images;
use crate::support::*;
use keyhole_manager::keys::Kek;
use keyhole_manager::store::StoreError;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use std::fs;
use std::process::Command;
use tempfile::TempDir;

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const ROWS: TableDefinition<'_, [u8; 16], &[u8]> = TableDefinition::new("rows");
const LOCALS: TableDefinition<'_, [u8; 16], &[u8]> = TableDefinition::new("locals");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

fn old_dir() -> (TempDir, Kek) {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/golden/manager.tar.gz");
    let status = Command::new("tar").args(["-xzf", archive, "-C"]).arg(dir.path()).status();
    assert!(status.unwrap().success());
    let kek = Kek::open(&dir.path().join("kek")).unwrap();
    (dir, kek)
}

fn old_files() -> (Files, Kek, Content) {
    let (dir, kek) = old_dir();
    let read = |name: &str| (name.to_owned(), fs::read(dir.path().join(name)).unwrap());
    let files = ["store.redb", "store.mark"].map(read).into();
    let content = content(&open_dir(dir.path(), &kek).unwrap()).unwrap();
    assert!(content.log.len() > 5 && content.rows.len() > 5 && content.vote.is_some());
    (files, kek, content)
}

#[test]
fn an_interrupted_migration_loses_nothing() {
    let (files, kek, expected) = old_files();
    for fault in [Fault::Dead, Fault::Full, Fault::Half] {
        for after in 0.. {
            let disk = MemDisk::with_files(files.clone());
            disk.state().fault = Some((after, fault));
            drop(open_with(&disk, &kek));
            for (crash, image) in crash_images(&disk, after) {
                let what = format!("{fault:?} after {after} operations, {crash}");
                let left = image.files();
                if left["store.redb"].len() == files["store.redb"].len() {
                    let whole = files.iter().all(|(name, bytes)| left.get(name) == Some(bytes));
                    assert!(whole, "{what}: the old program could not go on");
                }
                image.state().trace = Some(Vec::new());
                let store = open_with(&image, &kek).unwrap_or_else(|e| panic!("{what}: {e}"));
                // Another power failure could undo the notice, and the old store needs its mark.
                let trace = image.state().trace.take().unwrap();
                let mut unflushed = trace.iter().take_while(|operation| *operation != "sync .");
                assert!(!unflushed.any(|operation| operation == "remove store.mark"), "{what}");
                assert!(content(&store).unwrap() == expected, "{what}");
                assert_eq!(
                    names(&image),
                    ["log-1", "mark-1", "snapshot-1", "store.redb"],
                    "{what}"
                );
            }
            if !disk.state().fault_fired {
                break;
            }
        }
    }
}

/// Older programs read the format in this way. `scripts/upgrade` asks the programs themselves.
#[test]
fn older_programs_find_only_format_2() {
    let (dir, kek) = old_dir();
    drop(open_dir(dir.path(), &kek).unwrap());
    let db = Database::open(dir.path().join("store.redb")).unwrap();
    let reading = db.begin_read().unwrap();
    assert_eq!(reading.open_table(META).unwrap().get("header").unwrap().unwrap().value(), [8, 2]);
    assert_eq!(reading.list_tables().unwrap().count(), 1);
}

#[test]
fn an_old_store_that_was_put_back_is_neither_ignored_nor_preferred() {
    let (files, kek, _) = old_files();
    let disk = MemDisk::with_files(files.clone());
    drop(open_with(&disk, &kek).unwrap());
    let both = MemDisk::with_files(disk.files().into_iter().chain(files).collect());
    assert!(matches!(open_with(&both, &kek), Err(StoreError::TwoStores { .. })));
}

#[test]
fn a_flipped_bit_is_harmless_or_refused() {
    let (files, kek, expected) = old_files();
    let used = files["store.redb"].iter().enumerate().filter(|(_, byte)| **byte != 0);
    let body = used.map(|(at, _)| at).step_by(97);
    let store = (0..320).chain(body).map(|at| ("store.redb", at));
    let mut refused = 0;
    for (name, at) in store.chain((0..48).map(|at| ("store.mark", at))) {
        let mut bad = files.clone();
        bad.get_mut(name).unwrap()[at] ^= 1 << (at % 8);
        let disk = MemDisk::with_files(bad.clone());
        match open_with(&disk, &kek) {
            Ok(store) => {
                assert!(name == "store.redb" && content(&store).unwrap() == expected, "{name} {at}")
            }
            Err(error) => {
                assert!(error.to_string().contains(name) && disk.files() == bad, "{at}: {error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 100, "only {refused} flips hit something");
}

#[test]
fn a_missing_or_moved_row_is_refused() {
    let changes: [fn(&redb::WriteTransaction); 7] = [
        |txn| drop(txn.open_table(LOG).unwrap().remove(3).unwrap().unwrap()),
        |txn| drop(txn.open_table(LOG).unwrap().pop_last().unwrap().unwrap()),
        |txn| {
            let mut log = txn.open_table(LOG).unwrap();
            let moved = log.remove(3).unwrap().unwrap().value().to_vec();
            (3..=4).for_each(|index| drop(log.insert(index, &*moved).unwrap()));
        },
        |txn| drop(txn.open_table(ROWS).unwrap().pop_first().unwrap().unwrap()),
        |txn| drop(txn.open_table(LOCALS).unwrap().pop_first().unwrap().unwrap()),
        |txn| drop(txn.open_table(META).unwrap().remove("tip").unwrap().unwrap()),
        |txn| assert!(txn.delete_table(ROWS).unwrap()),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let (dir, kek) = old_dir();
        let db = Database::open(dir.path().join("store.redb")).unwrap();
        let txn = db.begin_write().unwrap();
        change(&txn);
        txn.commit().unwrap();
        drop(db);
        let error = open_dir(dir.path(), &kek).map(drop).unwrap_err().to_string();
        assert!(error.contains("store.redb is damaged"), "change {number}: {error}");
    }
}

#[test]
fn a_missing_file_is_reported() {
    for gone in ["store.mark", "store.redb"] {
        let (dir, kek) = old_dir();
        fs::remove_file(dir.path().join(gone)).unwrap();
        let text = open_dir(dir.path(), &kek).map(drop).unwrap_err().to_string();
        assert!(text.contains(&format!("{gone} is missing")), "{text}");
    }
}
