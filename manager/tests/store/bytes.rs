//! Tests of the store on a healthy disk. What was written can be read again, everything is
//! encrypted on disk, and many writes share one sync.
use crate::support::*;
use keyhole_manager::keys::Kek;
use keyhole_manager::store::{Store, StoreError};
use keyhole_secmem::Key32;
use std::collections::HashSet;
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The operations since the last call.
fn take_trace(disk: &MemDisk) -> Vec<String> {
    disk.state().trace.replace(Vec::new()).unwrap_or_default()
}

#[test]
fn everything_survives_a_restart() {
    let disk = new_disk();
    let before = content(&filled(&disk)).unwrap();
    assert_eq!((before.log.len(), before.rows.len(), before.committed), (3, 3, Some(at(1, 5))));
    assert_eq!(before.local.as_deref(), Some(&b"private"[..]));
    let store = open(&disk).unwrap();
    assert_eq!((content(&store).unwrap(), store.identity()), (before, &identity()));
    renew(&store, &Rows::new(), Some(at(1, 5))).unwrap();
    wait(|done| store.local_put(LOCAL, None, done)).unwrap();
    assert_eq!(reopen(&disk.after_kill()).unwrap().local, None, "although the snapshot has it");
}

#[test]
fn truncated_entries_never_come_back() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    append(&store, (1..=9).map(|n| row(1, n, b"old")).collect()).unwrap();
    let (done, first) = done();
    store.truncate_after(Some(5), done);
    assert_eq!(store.log_bounds().last, Some(at(1, 5)), "gone for readers at once");
    append(&store, vec![row(2, 6, b"new")]).unwrap();
    first.recv().unwrap().unwrap();
    let hole = append(&store, vec![row(2, 8, b"x")]).unwrap_err();
    assert_eq!(hole, StoreError::Hole { expected: 7, found: 8 });
    drop(store);
    let store = open(&disk).unwrap();
    let log = content(&store).unwrap().log;
    assert_eq!(log.last().unwrap(), &row(2, 6, b"new"));
    assert_eq!(log.len(), 6);
}

#[test]
fn a_long_log_is_read_in_bounded_batches() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    let rows: Vec<_> = (1..=40).map(|n| row(1, n, &vec![n as u8; 500_000])).collect();
    for row in &rows {
        append(&store, vec![row.clone()]).unwrap();
    }
    let batch = store.read_log(1..41, 2 << 20).unwrap();
    assert_eq!(batch, rows[..4], "at most 2 MiB");
    assert_eq!(store.read_log(7..8, 1).unwrap(), rows[6..7], "at least one");
    assert_eq!(store.read_log(1..41, u64::MAX).unwrap(), rows);
}

#[test]
fn a_batch_is_one_write_and_one_flush_before_any_answer() {
    let disk = new_disk();
    let (store, mut writer) =
        Store::open_stepped(disk.shared(), &kek(), Box::new(|_| ()), &|_, _| Ok(())).unwrap();
    take_trace(&disk);
    store.save_committed(Some(at(1, 0)));
    store.save_applied(0);
    writer.step();
    assert!(take_trace(&disk).is_empty(), "positions wait for the next change");
    let seen = Arc::new(Mutex::new(Vec::new()));
    for n in 1..=32 {
        let disk = disk.clone();
        let seen = seen.clone();
        let done = Box::new(move |_| seen.lock().unwrap().push(take_trace(&disk)));
        store.append(vec![row(1, n, b"x")], done);
    }
    writer.step();
    let seen = seen.lock().unwrap();
    assert_eq!(seen[0], ["write log-1", "sync log-1", "write mark-1"]);
    assert_eq!((seen.len(), seen.concat().len()), (32, 3));
}

/// Zeros ahead of the log make the next flushes faster. They must never reach a frame.
#[test]
fn the_log_is_zero_filled_only_for_serial_writes() {
    for (entries, expected) in [(1, true), (2, false)] {
        let disk = new_disk();
        let mut rows = Vec::new();
        let mut zeros = false;
        let store = open(&disk).unwrap();
        for frame in 0..40 {
            let indexes = frame * entries + 1..=(frame + 1) * entries;
            let new = Vec::from_iter(indexes.map(|n| row(1, n, &[7; 5000])));
            take_trace(&disk);
            append(&store, new.clone()).unwrap();
            let operations = take_trace(&disk);
            assert_eq!(operations.iter().filter(|operation| *operation == "sync log-1").count(), 1);
            zeros |= operations.iter().filter(|operation| *operation == "write log-1").count() > 1;
            rows.extend(new);
        }
        assert_eq!(zeros, expected);
        assert!(reopen(&disk.after_power_loss(|| false)).unwrap().log == rows);
    }
}

/// The queue is larger than the part of the log that stays in memory, and replaces written entries.
#[test]
fn entries_are_readable_before_they_are_written() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    let rows = |term, indexes: std::ops::Range<u64>| {
        Vec::from_iter(indexes.map(|n| row(term, n, &vec![term as u8; 400_000])))
    };
    let expected = [rows(1, 1..3), rows(2, 3..20)].concat();
    append(&store, rows(1, 1..20)).unwrap();
    let frozen = disk.state();
    store.truncate_after(Some(2), Box::new(drop));
    store.append(rows(2, 3..20), Box::new(drop));
    let early = store.read_log(0..99, u64::MAX);
    drop(frozen);
    assert!(early.unwrap() == expected);
    wait(|done| store.flush(done)).unwrap();
    assert!(content(&store).unwrap().log == expected);
    assert!(reopen(&disk.after_kill()).unwrap().log == expected);
}

#[test]
fn an_idle_store_flushes_its_mark() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    append(&store, vec![row(1, 1, b"x")]).unwrap();
    let start = Instant::now();
    while disk.after_power_loss(|| false).files()["mark-1"] != disk.files()["mark-1"] {
        assert!(start.elapsed() < Duration::from_secs(30), "the mark is never flushed");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_frame_without_changes_is_not_the_end_of_the_log() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    wait(|done| store.flush(done)).unwrap();
    append(&store, vec![row(1, 1, b"x")]).unwrap();
    assert_eq!(reopen(&disk.after_power_loss(|| false)).unwrap().log.len(), 1);
}

#[test]
fn callbacks_run_in_submission_order() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    for n in 1..=200u64 {
        let order = order.clone();
        let done = Box::new(move |_| order.lock().unwrap().push(n));
        match n % 3 {
            0 => store.save_vote(vec![1], done),
            _ => store.flush(done),
        }
    }
    wait(|done| store.flush(done)).unwrap();
    assert_eq!(*order.lock().unwrap(), (1..=200).collect::<Vec<_>>());
}

#[test]
fn a_failed_write_is_fatal() {
    for (after, fault) in [(0, Fault::Full), (0, Fault::Io), (1, Fault::Io)] {
        let disk = new_disk();
        append(&open(&disk).unwrap(), vec![row(1, 1, b"kept")]).unwrap();
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = calls.clone();
        let on_fatal = Box::new(move |_: &StoreError| {
            counted.fetch_add(1, Ordering::SeqCst);
        });
        let store = Store::open_on(disk.shared(), &kek(), on_fatal, &|_, _| Ok(())).unwrap();
        disk.state().fault = Some((after, fault));
        let error = append(&store, vec![row(1, 2, b"lost")]).unwrap_err();
        assert_eq!(matches!(error, StoreError::Full { .. }), fault == Fault::Full, "{error}");
        assert!(error.to_string().contains("/data/log-1"), "{error}");
        take_trace(&disk);
        assert!(append(&store, vec![row(1, 3, b"late")]).is_err(), "acknowledged after a failure");
        assert!(wait(|done| store.save_vote(vec![1], done)).is_err());
        assert_eq!(store.check_running(), Err(error));
        assert_eq!(calls.load(Ordering::SeqCst), 1);
        drop(store);
        assert!(take_trace(&disk).is_empty(), "nothing is tried again");
        assert_eq!(reopen(&disk.after_power_loss(|| false)).unwrap().log, vec![row(1, 1, b"kept")]);
    }
}

#[test]
fn a_stopped_store_refuses_work_and_keeps_what_was_queued() {
    let disk = new_disk();
    let store = open(&disk).unwrap();
    store.save_applied(1);
    store.stop();
    assert_eq!(wait(|done| store.flush(done)), Err(StoreError::Stopped));
    drop(store);
    assert_eq!(open(&disk).unwrap().applied(), Some(1));
}

#[test]
fn nothing_readable_is_on_the_disk() {
    const CANARY: &str = "position and membership";
    let disk = new_disk();
    let store = open(&disk).unwrap();
    append(&store, vec![row(1, 1, APPLIED)]).unwrap();
    wait(|done| store.save_vote(CANARY.into(), done)).unwrap();
    wait(|done| store.local_put(CANARY, Some(secret(APPLIED)), done)).unwrap();
    let first = disk.files();
    renew(&store, &[(CANARY.into(), CANARY.into())].into(), None).unwrap();
    assert_eq!(store.local_get(CANARY).unwrap().unwrap().as_slice(), CANARY.as_bytes());
    for (name, bytes) in first.into_iter().chain(disk.files()) {
        assert!(!String::from_utf8_lossy(&bytes).contains(&CANARY[..12]), "{name}");
    }
}

/// Copies of one disk write the same frames with the same numbers.
#[test]
fn no_two_frames_share_a_salt() {
    let original = new_disk();
    let mut salts = HashSet::new();
    for _ in 0..5 {
        let disk = original.after_kill();
        let store = open(&disk).unwrap();
        (1..=20).for_each(|n| append(&store, vec![row(1, n, b"same")]).unwrap());
        let log = &disk.files()["log-1"];
        salts.extend(frames(log).into_iter().map(|frame| log[frame][16..32].to_vec()));
    }
    assert_eq!(salts.len(), 100);
}

#[test]
fn a_directory_is_opened_by_one_manager_only() {
    let dir = tempfile::tempdir().unwrap();
    let kek = kek();
    Store::create(dir.path(), &identity(), &kek).unwrap();
    let first = open_dir(dir.path(), &kek).unwrap();
    let error = open_dir(dir.path(), &kek).map(|_| ()).unwrap_err();
    assert!(matches!(error, StoreError::InUse { .. }), "{error}");
    drop(first);
    open_dir(dir.path(), &kek).unwrap();
}

#[test]
fn creation_never_replaces_a_store_and_survives_interruption() {
    let dir = tempfile::tempdir().unwrap();
    let kek = kek();
    let missing = open_dir(dir.path(), &kek).map(|_| ()).unwrap_err();
    assert!(matches!(missing, StoreError::NotInitialised { .. }), "{missing}");
    fs::write(dir.path().join("store.redb.init"), b"half").unwrap();
    fs::write(dir.path().join("store.mark"), b"renamed first").unwrap();
    Store::create(dir.path(), &identity(), &kek).unwrap();
    let again = Store::create(dir.path(), &identity(), &kek).unwrap_err();
    assert!(matches!(again, StoreError::AlreadyInitialised { .. }), "{again}");
    open_dir(dir.path(), &kek).unwrap();
    let names: HashSet<_> =
        fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["snapshot-1", "log-1", "mark-1"].map(Into::into).into());
    fs::remove_file(dir.path().join("snapshot-1")).unwrap();
    let lost = Store::create(dir.path(), &identity(), &kek).unwrap_err();
    assert_eq!(lost, again, "a lost store is not made again");
}

#[test]
fn a_wrong_key_is_reported_by_path() {
    let other = Kek::from_key(Key32::generate().unwrap(), "/keys/other");
    let error = open_with(&new_disk(), &other).map(drop).unwrap_err().to_string();
    assert!(error.contains("/keys/other") && error.contains("/data/snapshot-1"), "{error}");
}
