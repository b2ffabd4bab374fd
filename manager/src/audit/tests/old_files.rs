//! Tests of old files, which are compressed and may be removed.

use std::io::Write;
use std::path::PathBuf;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;

fn config(keep: Option<Duration>) -> AuditConfig {
    AuditConfig { file_bytes: 64 << 10, retention: keep, ..AuditConfig::default() }
}

/// Writes an audit log of three files, the last of which is current.
fn three_files(audit: &AuditLog, dir: &Path) -> Vec<Checkpoint> {
    let mut index = 0;
    let mut heads = Vec::new();
    while !dir.join(file::file_name(3)).exists() {
        index += 1;
        audit.record_applied([&record(index)]);
        if index.is_multiple_of(100) {
            heads.push(checkpoint(audit));
        }
    }
    heads.push(checkpoint(audit));
    heads
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

const COMPRESSED: [&str; 3] =
    ["audit-000001.jsonl.gz", "audit-000002.jsonl.gz", "audit-000003.jsonl"];

fn wait_until_compressed(dir: &Path) {
    wait_until("two compressed files", || names(dir) == COMPRESSED);
}

fn compressed_log() -> (tempfile::TempDir, Vec<Checkpoint>) {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened_with(dir.path(), &config(None));
    let heads = three_files(&audit, dir.path());
    wait_until_compressed(dir.path());
    drop(audit);
    (dir, heads)
}

#[test]
fn old_files_are_compressed_and_stay_part_of_the_audit() {
    let (dir, heads) = compressed_log();
    let dir = dir.path();
    assert_eq!(verified(dir, &heads), INTACT);
    let first = dir.join(COMPRESSED[0]);
    let size = fs::metadata(&first).unwrap();
    assert!(size.len() < 16 << 10, "{}", size.len());
    assert_eq!(size.permissions().mode() & 0o777, 0o600);
    let text = io::read_to_string(open(&first).unwrap()).unwrap();
    assert!(text.len() >= 64 << 10 && text.starts_with("{\"file\":{\"number\":1,"));
    // A start finds the changes that have a line already, also in the compressed files.
    let before = lines(dir).len();
    let audit = opened_with(dir, &config(None));
    audit.resume_after(5);
    (6..=before as u64 + 1).for_each(|index| audit.record_applied([&record(index)]));
    assert_eq!(lines(dir).len(), before + 1);
    assert_eq!(verified(dir, &heads), INTACT);
}

/// A crash can leave the compressed file beside the original, and a file without its final name.
#[test]
fn a_crash_while_compressing_leaves_no_line_twice() {
    let (dir, heads) = compressed_log();
    let dir = dir.path();
    let original = io::read_to_string(open(&dir.join(COMPRESSED[0])).unwrap()).unwrap();
    fs::write(dir.join(file::file_name(1)), original).unwrap();
    fs::write(dir.join("audit-000002.jsonl.gz.new"), "half").unwrap();
    assert_eq!(verified(dir, &heads), INTACT);
    fs::remove_file(dir.join("audit-000002.jsonl.gz.new")).unwrap();
    let audit = opened_with(dir, &config(None));
    audit.record_applied([&record(10_000)]);
    wait_until_compressed(dir);
    assert_eq!(verified(dir, &heads), INTACT);
}

#[test]
fn a_damaged_compressed_file_is_detected_and_does_not_prevent_a_start() {
    let (dir, heads) = compressed_log();
    let dir = dir.path();
    let second = dir.join(COMPRESSED[1]);
    let good = fs::read(&second).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    for bad in [&good[..good.len() / 2], &flipped, &[&good[..], b"more"].concat()] {
        fs::write(&second, bad).unwrap();
        let (problems, _) = verified(dir, &heads);
        assert!(problems[0].starts_with(COMPRESSED[1]), "{problems:?}");
        drop(opened_with(dir, &config(None)));
    }
    // Without the current file, the manager continues after the compressed ones.
    fs::remove_file(dir.join(COMPRESSED[2])).unwrap();
    let audit = opened_with(dir, &config(None));
    audit.record_applied([&record(10_000)]);
    assert_eq!(names(dir), COMPRESSED);
}

/// A small compressed file can contain a line of any length.
#[test]
fn a_decompression_bomb_is_read_in_bounded_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(COMPRESSED[0]);
    let mut file = GzEncoder::new(fs::File::create(&path).unwrap(), Compression::best());
    (0..100).for_each(|_| file.write_all(&vec![b'x'; 1 << 20]).unwrap());
    file.finish().unwrap();
    let mut reader = open(&path).unwrap();
    let mut line = Vec::new();
    let mut bytes = 0;
    while next_line(&mut reader, &mut line).unwrap() {
        assert!(line.len() <= MAX_LINE_BYTES);
        bytes += line.len();
    }
    assert_eq!(bytes, 100 << 20);
    let (problems, _) = verified(dir.path(), &[]);
    assert!(problems[0].contains("no audit log lines"), "{problems:?}");
}

#[test]
fn files_that_are_too_old_are_removed_and_the_audit_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let copy = tempfile::tempdir().unwrap();
    let audit = opened_with(dir, &config(None));
    let copy = copy.path();
    let mut heads = three_files(&audit, dir);
    wait_until_compressed(dir);
    drop(audit);
    for name in COMPRESSED {
        fs::copy(dir.join(name), copy.join(name)).unwrap();
    }
    let keep = Duration::from_secs(60);
    let backdate = |path: PathBuf| {
        let file = fs::File::options().write(true).open(path).unwrap();
        file.set_modified(std::time::SystemTime::now() - keep * 2).unwrap();
    };
    backdate(dir.join(COMPRESSED[0]));
    let begun = Instant::now();
    let audit = opened_with(dir, &config(Some(keep)));
    audit.record_applied([&record(10_000)]);
    wait_until("the first file to be removed", || {
        audit.flush();
        names(dir) == COMPRESSED[1..]
    });
    assert!(begun.elapsed() >= keep / 24, "the clock may have been wrong for a moment");
    heads.push(checkpoint(&audit));
    // An attacker could have written the same line, so an operator has to allow it.
    let (problems, notes) = verified(dir, &heads);
    assert!(problems.len() == 1 && notes.is_empty(), "{problems:?} {notes:?}");
    assert!(problems[0].contains("--allow-removed"), "{problems:?}");
    let (problems, notes) = verified_with(dir, &heads, Verifier::allow_removal);
    assert!(problems.is_empty() && notes.len() == 1, "{problems:?} {notes:?}");
    assert!(notes[0].starts_with("audit-000002.jsonl.gz:1: "), "{notes:?}");
    // The machine crashed after the line about the removal, and before the removal.
    fs::copy(copy.join(COMPRESSED[0]), dir.join(COMPRESSED[0])).unwrap();
    assert_eq!(verified(dir, &heads), INTACT);
    fs::remove_file(dir.join(COMPRESSED[0])).unwrap();
    // Somebody else removes the next file.
    fs::remove_file(dir.join(COMPRESSED[1])).unwrap();
    let (problems, _) = verified_with(dir, &heads, Verifier::allow_removal);
    assert!(problems.len() == 1 && problems[0].contains(" are missing before it"), "{problems:?}");
}
