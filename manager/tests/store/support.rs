//! Short functions that call the store.

use keyhole_manager::keys::Kek;
use keyhole_manager::store::{
    EncodedRow, LogPosition, LogRow, OnWritten, PreparedGeneration, SealedFor, Store, StoreError,
    StoreIdentity,
};
pub(crate) use keyhole_memdisk::{Fault, Files, MemDisk};
use keyhole_secmem::{Key32, SecretBytes};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

/// A small generator of test data. The same seed always gives the same data.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        // The algorithm is splitmix64.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next() as u8).collect()
    }
}

pub(crate) fn identity() -> StoreIdentity {
    StoreIdentity { cluster: "cluster".into(), manager: "manager".into(), member: 1 }
}

pub(crate) fn kek() -> Kek {
    Kek::from_key(Key32::from_bytes(&mut [9; 32]).unwrap(), "/keys/kek")
}

pub(crate) fn new_disk() -> MemDisk {
    let disk = MemDisk::default();
    Store::create_on(disk.shared(), &identity(), &kek()).unwrap();
    disk
}

pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

pub(crate) fn open(disk: &MemDisk) -> Result<Store, StoreError> {
    open_with(disk, &kek())
}

pub(crate) fn open_with(disk: &MemDisk, kek: &Kek) -> Result<Store, StoreError> {
    Store::open_on(disk.shared(), kek, Box::new(|_| ()), &|_, _| Ok(()))
}

pub(crate) fn open_dir(dir: &Path, kek: &Kek) -> Result<Store, StoreError> {
    Store::open(dir, kek, Box::new(|_| ()), &|_, _| Ok(()))
}

pub(crate) fn names(disk: &MemDisk) -> Vec<String> {
    disk.files().into_keys().collect()
}

pub(crate) fn at(term: u64, index: u64) -> LogPosition {
    LogPosition { term, index }
}

/// The byte ranges of the frames in a file. The format must not change, so this does not use the
/// store's code.
pub(crate) fn frames(file: &[u8]) -> Vec<Range<usize>> {
    let mut at = 10 + usize::from(u16::from_le_bytes([file[8], file[9]])) + 16;
    let mut ranges = Vec::new();
    while file[at..].starts_with(b"KHFR") {
        let len = u32::from_le_bytes(file[at + 4..at + 8].try_into().unwrap()) as usize;
        ranges.push(at..at + len);
        at += len;
    }
    ranges
}

pub(crate) fn state_row(key: &[u8], value: Option<&[u8]>, again: bool) -> EncodedRow {
    EncodedRow { key: key.to_vec().into(), value: value.map(|value| value.to_vec().into()), again }
}

pub(crate) const APPLIED: &[u8] = b"position and membership";

pub(crate) fn prepare(
    store: &Store,
    keys: Option<(Kek, SealedFor)>,
    rows: &Rows,
    at: Option<LogPosition>,
    keep: u64,
) -> Result<PreparedGeneration, StoreError> {
    let mut draft = store.begin_generation(keys)?;
    for (key, value) in rows {
        draft.put(state_row(key, Some(value), false))?;
    }
    store.prepare_generation(draft, APPLIED.to_vec(), at, keep)
}

/// Writes a new generation whose log begins after `at`.
pub(crate) fn renew(store: &Store, rows: &Rows, at: Option<LogPosition>) -> Result<(), StoreError> {
    let next = prepare(store, None, rows, at, 0)?;
    wait(|done| store.switch_generation(next, done))?;
    if let Some(at) = at {
        store.purge(at);
    }
    Ok(())
}

/// A store of generation 2 with something of every kind.
pub(crate) fn filled(disk: &MemDisk) -> Store {
    let store = open(disk).unwrap();
    append(&store, (1..=6).map(|n| row(1, n, &[n as u8; 20])).collect()).unwrap();
    renew(&store, &(0..3).map(|n| (vec![n; 9], vec![n; 20])).collect(), Some(at(1, 4))).unwrap();
    wait(|done| store.save_vote(b"vote".to_vec(), done)).unwrap();
    store.save_committed(Some(at(1, 5)));
    wait(|done| store.local_put(LOCAL, Some(secret(b"private")), done)).unwrap();
    append(&store, vec![row(1, 7, b"last")]).unwrap();
    store
}

pub(crate) fn done() -> (OnWritten, Receiver<Result<(), StoreError>>) {
    let (sender, receiver) = channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}

/// Gives the store a job and waits for the result.
pub(crate) fn wait(job: impl FnOnce(OnWritten)) -> Result<(), StoreError> {
    let (done, answer) = done();
    job(done);
    answer.recv().unwrap()
}

pub(crate) fn row(term: u64, index: u64, data: &[u8]) -> LogRow {
    LogRow { position: LogPosition { term, index }, data: data.to_vec().into() }
}

pub(crate) fn append(store: &Store, rows: Vec<LogRow>) -> Result<(), StoreError> {
    wait(|done| store.append(rows, done))
}

pub(crate) fn secret(bytes: &[u8]) -> SecretBytes {
    SecretBytes::copy_and_wipe(&mut bytes.to_vec()).unwrap()
}

/// Everything that can be read from a store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Content {
    pub(crate) log: Vec<LogRow>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) vote: Option<Vec<u8>>,
    pub(crate) committed: Option<LogPosition>,
    pub(crate) rows: Rows,
    pub(crate) applied: Option<Vec<u8>>,
    pub(crate) local: Option<Vec<u8>>,
}

pub(crate) const LOCAL: &str = "own key";

pub(crate) fn content(store: &Store) -> Result<Content, StoreError> {
    let snapshot = store.snapshot();
    let mut rows = Rows::new();
    snapshot.for_each(|key, value| {
        assert_eq!(rows.insert(key.to_vec(), value.to_vec()), None, "each row comes once");
        Ok(true)
    })?;
    Ok(Content {
        log: store.read_log(0..u64::MAX, u64::MAX)?,
        purged: store.log_bounds().purged,
        vote: store.vote(),
        committed: store.committed(),
        rows,
        applied: snapshot.applied().map(<[u8]>::to_vec),
        local: store.local_get(LOCAL)?.map(|secret| secret.as_slice().to_vec()),
    })
}

/// What the next start finds on a disk.
pub(crate) fn reopen(disk: &MemDisk) -> Result<Content, StoreError> {
    content(&open(disk)?)
}
