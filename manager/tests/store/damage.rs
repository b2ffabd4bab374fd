//! Tests of the store with changed files. Either everything that was acknowledged is there, or an
//! error names the file.
use crate::support::*;
use keyhole_manager::store::StoreError;
use sha2::{Digest, Sha256};

const FILES: [&str; 3] = ["snapshot-2", "log-2", "mark-2"];

/// The files of a killed store.
fn image() -> Files {
    let disk = new_disk();
    let _store = filled(&disk);
    disk.files()
}

fn changed(files: &Files, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> MemDisk {
    let mut files = files.clone();
    change(files.get_mut(name).unwrap());
    MemDisk::with_files(files)
}

#[track_caller]
fn refused(disk: &MemDisk, name: &str, what: &str) -> StoreError {
    let before = disk.files();
    let Err(error) = open(disk) else { panic!("{name}, {what}: it opens") };
    assert!(error.to_string().contains(&format!("/data/{name}")), "{name}, {what}: {error}");
    assert!(disk.files() == before, "{name}, {what}: a refused store was changed");
    error
}

fn used(file: &[u8]) -> usize {
    frames(file).last().unwrap().end
}

#[test]
fn every_flipped_bit_is_refused() {
    let files = image();
    for name in FILES {
        for bit in 0..used(&files[name]) * 8 {
            let disk = changed(&files, name, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
            refused(&disk, name, &format!("bit {bit}"));
        }
    }
}

#[test]
fn every_truncation_is_refused() {
    let files = image();
    for name in FILES {
        for len in 0..used(&files[name]) {
            refused(
                &changed(&files, name, |bytes| bytes.truncate(len)),
                name,
                &format!("{len} bytes"),
            );
        }
        refused(&changed(&files, name, |bytes| bytes.fill(0)), name, "zeros");
    }
    refused(&changed(&files, FILES[0], |bytes| bytes.push(0)), FILES[0], "grown");
}

/// A power failure has reverted the mark, so only later frames reveal the damage.
#[test]
fn without_the_mark_only_the_last_frame_may_be_left_out() {
    let disk = new_disk();
    let mark = disk.files()["mark-1"].clone();
    let store = open(&disk).unwrap();
    (1..=4).for_each(|n| append(&store, vec![row(1, n, b"entry")]).unwrap());
    let files = changed(&disk.files(), "mark-1", |bytes| *bytes = mark).files();
    let last = frames(&files["log-1"]).pop().unwrap();
    for at in 0..last.end + 20 {
        let disk = changed(&files, "log-1", |bytes| bytes[at] ^= 1 << (at % 8));
        if at < last.start {
            refused(&disk, "log-1", &format!("byte {at}"));
        } else {
            assert_eq!(reopen(&disk).unwrap().log.len(), if at < last.end { 3 } else { 4 });
        }
    }
}

#[test]
fn a_missing_moved_or_foreign_frame_is_refused() {
    let large = || {
        let disk = new_disk();
        let store = open(&disk).unwrap();
        renew(&store, &(0..2).map(|n| (vec![n], vec![n; 1 << 20])).collect(), None).unwrap();
        (0..3).for_each(|n| wait(|done| store.save_vote(vec![n], done)).unwrap());
        disk.files()
    };
    let files = large();
    let other = large();
    for name in &FILES[..2] {
        let ranges = frames(&files[*name]);
        assert_eq!(ranges.len(), 4);
        for range in ranges.iter().cloned() {
            let replaced = |new: &[u8]| {
                changed(&files, name, |bytes| {
                    *bytes = [&bytes[..range.start], new, &bytes[range.end..]].concat()
                })
            };
            refused(&replaced(&[]), name, "missing");
            refused(&replaced(&files[*name][range.clone()].repeat(2)), name, "twice");
            refused(&replaced(&other[*name][range.clone()]), name, "foreign");
        }
        for pair in ranges.windows(2) {
            let swap =
                |bytes: &mut Vec<u8>| bytes[pair[0].start..pair[1].end].rotate_left(pair[0].len());
            refused(&changed(&files, name, swap), name, "swapped");
        }
    }
}

#[test]
fn a_missing_or_foreign_file_is_reported() {
    let files = image();
    let other = image();
    for name in FILES {
        refused(&changed(&files, name, |bytes| bytes.clone_from(&other[name])), name, "foreign");
        let mut fewer = files.clone();
        fewer.remove(name);
        // The previous generation must not take the place of an incomplete one.
        fewer.extend(new_disk().files());
        let error = refused(&MemDisk::with_files(fewer), name, "missing");
        assert!(matches!(error, StoreError::Missing { .. }), "{error}");
    }
    let renamed = files.into_iter().map(|(name, bytes)| (name.replace('2', "3"), bytes));
    refused(&MemDisk::with_files(renamed.collect()), "snapshot-3", "renamed");
}

#[test]
fn a_log_older_than_its_acknowledgements_is_refused() {
    let disk = new_disk();
    let store = filled(&disk);
    let old = disk.files()["log-2"].clone();
    append(&store, vec![row(1, 8, b"acknowledged")]).unwrap();
    let error = refused(&changed(&disk.files(), "log-2", |bytes| *bytes = old), "log-2", "old");
    assert!(matches!(error, StoreError::RolledBack { .. }), "{error}");
    assert!(error.to_string().contains("keep its data directory"));
}

#[test]
fn a_newer_format_is_refused_with_both_versions() {
    let header = b"KEYHOLES\x02\x00\x08\x03";
    let newer = [header, &Sha256::digest(header)[..16]].concat();
    let text = refused(&changed(&image(), FILES[0], |bytes| *bytes = newer), FILES[0], "newer")
        .to_string();
    assert!(text.contains("format 3") && text.contains("up to 2"), "{text}");
}
