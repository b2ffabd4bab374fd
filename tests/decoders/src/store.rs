//! Opens a manager's store after some of its bytes were changed.
//!
//! Invariant: the store opens with its whole content, or it does not open.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, LazyLock, Mutex};

use keyhole_manager::keys::Kek;
use keyhole_manager::store::{LogPosition, LogRow, Store, StoreError};
use keyhole_memdisk::{Files, MemDisk};

use crate::pieces;

/// A valid store, in format 1 and in format 2.
struct Golden {
    formats: [Files; 2],
    kek: Kek,
    content: Content,
}

/// Everything that can be read from a store.
#[derive(PartialEq, Eq)]
struct Content {
    log: Vec<LogRow>,
    purged: Option<LogPosition>,
    committed: Option<LogPosition>,
    vote: Option<Vec<u8>>,
    /// Keys and values, sorted by key.
    rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The store that the test `formats` opens with a real manager.
static GOLDEN: LazyLock<Golden> = LazyLock::new(|| {
    let dir = tempfile::tempdir().expect("there is room");
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures/golden/manager.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).arg("-C").arg(dir.path());
    assert!(tar.status().expect("tar is there").success(), "{tar:?}");
    let read = |name: &str| fs::read(dir.path().join(name)).expect("it is in the archive");
    let old = Files::from(["store.redb", "store.mark"].map(|name| (name.to_owned(), read(name))));
    let kek = Kek::open(&dir.path().join("kek")).expect("it is in the archive");
    let disk = MemDisk::with_files(old.clone());
    let content = content(&disk, &kek).expect("it is whole");
    let mut new = disk.files();
    new.remove("store.redb");
    Golden { formats: [old, new], kek, content }
});

/// Changes the valid store and opens it. Each piece of the input is one change:
///
/// - an even byte, the position to write to, and the new bytes;
/// - an odd byte, the position to write to, the position to copy from, and the length of the copy.
///
/// Positions have four bytes and lengths two, little-endian. A position beyond the end is taken
/// modulo the length of all files of the store together.
pub(crate) fn store(changes: &[u8]) {
    let golden = &*GOLDEN;
    for mut files in golden.formats.clone() {
        let mut bytes = Vec::from_iter(files.values().rev().cloned()).concat();
        for piece in pieces(changes) {
            // A piece that is too short changes nothing.
            let _ = apply_change(&mut bytes, piece);
        }
        for file in files.values_mut() {
            *file = bytes.split_off(bytes.len() - file.len());
        }
        match content(&MemDisk::with_files(files), &golden.kek) {
            Ok(found) => assert!(found == golden.content, "other content was served"),
            Err(error) => assert!(error.to_string().contains("/data/"), "it has no name: {error}"),
        }
    }
}

fn apply_change(bytes: &mut [u8], piece: &[u8]) -> Option<()> {
    let offset = |four: &[u8; 4]| u32::from_le_bytes(*four) as usize % bytes.len();
    let (kind, piece) = piece.split_first()?;
    let (to, piece) = piece.split_first_chunk()?;
    let to = offset(to);
    let new = if kind % 2 == 0 {
        piece.to_vec()
    } else {
        let (from, piece) = piece.split_first_chunk()?;
        let length = usize::from(u16::from_le_bytes(*piece.first_chunk()?));
        bytes[offset(from)..].iter().copied().take(length).collect()
    };
    bytes[to..].iter_mut().zip(new).for_each(|(old, new)| *old = new);
    Some(())
}

fn content(disk: &MemDisk, kek: &Kek) -> Result<Content, StoreError> {
    let rows: Arc<Mutex<Vec<_>>> = Arc::default();
    let load = |key: &[u8], value: &[u8]| {
        rows.lock().expect("nothing panics with it").push((key.to_vec(), value.to_vec()));
        Ok(())
    };
    let store = Store::open_on(disk.shared(), kek, Box::new(|_| ()), &load)?;
    let log = store.read_log(0..u64::MAX, u64::MAX)?;
    let purged = store.log_bounds().purged;
    let committed = store.committed();
    let vote = store.vote();
    let mut rows = std::mem::take(&mut *rows.lock().expect("nothing panics with it"));
    rows.sort();
    Ok(Content { log, purged, committed, vote, rows })
}
