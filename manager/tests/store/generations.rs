//! Tests of new generations. `faults` has those in which the disk fails.
use crate::support::*;
use keyhole_manager::keys::Kek;
use keyhole_manager::store::{SealedFor, Store, StoreError};
use keyhole_secmem::Key32;

const NEW_KEYS: SealedFor = SealedFor { number: 3, locked: true };

fn new_kek() -> Kek {
    Kek::from_key(Key32::from_bytes(&mut [4; 32]).unwrap(), "/keys/next")
}

fn indexes(content: &Content) -> Vec<u64> {
    content.log.iter().map(|row| row.position.index).collect()
}

#[test]
fn changes_until_the_switch_are_in_the_new_log() {
    let disk = new_disk();
    let store = filled(&disk);
    let next = prepare(&store, None, &Rows::new(), Some(at(1, 5)), u64::MAX).unwrap();
    store.truncate_after(Some(5), Box::new(drop));
    store.append(vec![row(2, 6, b"of a new leader")], Box::new(drop));
    store.save_vote(b"new vote".to_vec(), Box::new(drop));
    store.local_put(LOCAL, Some(secret(b"new")), Box::new(drop));
    store.save_committed(Some(at(2, 6)));
    wait(|done| store.switch_generation(next, done)).unwrap();
    assert_eq!(names(&disk), ["log-3", "mark-3", "snapshot-3"]);
    let now = reopen(&disk.after_power_loss(|| false)).unwrap();
    assert_eq!(now, content(&store).unwrap());
    assert_eq!((indexes(&now), now.vote.unwrap()), (vec![5, 6], b"new vote".to_vec()));
    // The old log had acknowledged these changes, so the new one must not lose them silently.
    let mut files = disk.after_power_loss(|| false).files();
    let log = files.get_mut("log-3").unwrap();
    log.truncate(frames(log).pop().unwrap().start);
    assert!(matches!(open(&MemDisk::with_files(files)), Err(StoreError::RolledBack { .. })));
}

#[test]
fn the_last_value_of_a_row_wins() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    let mut draft = store.begin_generation(None).unwrap();
    for key in [b"a", b"b", b"c"] {
        draft.put(state_row(key, Some(&vec![1; 600_000]), false)).unwrap();
    }
    for (key, value) in
        [(b"a", Some(&b"2"[..])), (b"b", None), (b"a", Some(b"3")), (b"d", Some(b""))]
    {
        draft.put(state_row(key, value, true)).unwrap();
    }
    let next = store.prepare_generation(draft, Vec::new(), None, 0).unwrap();
    wait(|done| store.switch_generation(next, done)).unwrap();
    let expected = [("a".into(), "3".into()), ("c".into(), vec![1; 600_000]), ("d".into(), vec![])];
    assert!(reopen(&disk.after_kill()).unwrap().rows == expected.into());
}

/// Raft may still be sending entries and the previous snapshot to a follower.
#[test]
fn what_a_generation_drops_stays_readable_but_never_returns_to_the_disk() {
    let disk = new_disk();
    drop(filled(&disk));
    let store = open(&disk).unwrap();
    let previous = store.snapshot();
    for (keep, on_disk) in [(30, vec![6, 7]), (0, vec![]), (u64::MAX, vec![])] {
        let next = prepare(&store, None, &Rows::new(), Some(at(1, 7)), keep).unwrap();
        wait(|done| store.switch_generation(next, done)).unwrap();
        assert_eq!(indexes(&reopen(&disk.after_kill()).unwrap()), on_disk);
        assert_eq!(indexes(&content(&store).unwrap()), [5, 6, 7]);
    }
    previous.for_each(|_, _| Ok(true)).unwrap();
}

#[test]
fn later_generations_stay_under_the_new_keys() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    let next = prepare(&store, Some((new_kek(), NEW_KEYS)), &Rows::new(), None, 0).unwrap();
    assert!(open(&disk.after_kill()).is_ok(), "until the switch, the old key opens the store");
    wait(|done| store.switch_generation(next, done)).unwrap();
    renew(&store, &Rows::new(), None).unwrap();
    drop(store);
    assert!(matches!(open(&disk), Err(StoreError::WrongKey { .. })));
    assert_eq!(open_with(&disk, &new_kek()).unwrap().as_sealed().sealed_for(), NEW_KEYS);
}

#[test]
fn each_generation_has_a_key_of_its_own() {
    let disk = new_disk();
    let key_of = |name: &str| {
        let field = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
        let mut aad = ["keyhole store v1", "cluster", "manager"].map(field).concat();
        aad.extend(1_u64.to_le_bytes());
        let key = disk.files()[name].windows(61).find_map(|bytes| kek().unwrap(bytes, &aad).ok());
        *key.unwrap().expose()
    };
    let first = key_of("snapshot-1");
    renew(&open(&disk).unwrap(), &Rows::new(), None).unwrap();
    assert!(key_of("snapshot-2") != first && key_of("snapshot-2") == key_of("log-2"));
}

/// The next attempt may use the same key file, after a value was removed and has to be shredded.
#[test]
fn no_key_opens_an_abandoned_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    Store::create(dir.path(), &identity(), &kek()).unwrap();
    let store = open_dir(dir.path(), &kek()).unwrap();
    let mut draft = store.begin_generation(Some((new_kek(), NEW_KEYS))).unwrap();
    assert!(draft.put(state_row(b"k", Some(&vec![1; 1 << 20]), false)).unwrap());
    let file = dir.path().join("snapshot-2.next");
    assert_eq!(std::fs::read(&file).unwrap()[..100], [0; 100], "the header has the wrapped key");
    assert!(store.begin_generation(None).is_err() && file.exists(), "one generation at a time");
    drop(draft);
    assert!(!file.exists());
    renew(&store, &Rows::new(), None).unwrap();
}

#[test]
fn a_store_that_has_failed_gets_no_new_generation() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    let next = prepare(&store, None, &Rows::new(), None, 0).unwrap();
    disk.state().fault = Some((0, Fault::Io));
    let error = append(&store, vec![row(1, 1, b"lost")]).unwrap_err();
    assert_eq!(wait(|done| store.switch_generation(next, done)), Err(error));
    assert_eq!(names(&disk), ["log-1", "mark-1", "snapshot-1"]);
}
