//! Tests of the audit log with files that are intact, full, incomplete or changed.

mod old_files;
mod replayed_lines;

use super::*;
use keyhole_audit::{ChangeKind, Facts, Object};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;

/// Tests read the files right after a write, so the write must wait even for a busy disk.
const SLOW_DISK_TIMEOUT: Duration = Duration::from_secs(120);

fn record(index: u64) -> Event {
    let actor = EventActor::Local { uid: 0, gid: 0, pid: 7, login_uid: None };
    Event {
        via: 2,
        facts: Facts { objects: vec![Object::Text("db\"x".into())], ..Facts::default() },
        ..Event::new(index, 1_790_000_000_123_456_789, actor, "secret.create")
    }
}

fn unauthenticated() -> Actor {
    Actor::Joiner { address: "unknown".into() }
}

/// Opens the audit log of manager "m" in a directory.
fn opened(dir: &Path) -> AuditLog {
    opened_with(dir, &small())
}

fn opened_with(dir: &Path, config: &AuditConfig) -> AuditLog {
    let audit = AuditLog::open(dir, config).unwrap();
    begin(&audit, ChainHead::default());
    audit
}

fn small() -> AuditConfig {
    AuditConfig { file_bytes: MIN_FILE_BYTES, ..AuditConfig::default() }
}

fn begin(audit: &AuditLog, checkpoint: ChainHead) {
    audit.lock().disk_timeout = SLOW_DISK_TIMEOUT;
    audit.begin(StoreIdentity { cluster: "c".into(), manager: "m".into(), member: 1 }, checkpoint);
}

/// All lines except those about the files themselves.
fn lines(dir: &Path) -> Vec<serde_json::Value> {
    let files = files(dir).unwrap();
    let text = files.iter().map(|(_, file)| io::read_to_string(open(file).unwrap()).unwrap());
    let text: String = text.collect();
    let lines = text.lines().filter_map(|l| serde_json::from_str(l).ok());
    lines.filter(|line: &serde_json::Value| line.get("file").is_none()).collect()
}

/// Verifies the files. Returns the problems and the notes, each as `file:line: what`.
fn verified(dir: &Path, checkpoints: &[Checkpoint]) -> (Vec<String>, Vec<String>) {
    verified_with(dir, checkpoints, |_| {})
}

fn verified_with(
    dir: &Path,
    checkpoints: &[Checkpoint],
    set: fn(&mut Verifier),
) -> (Vec<String>, Vec<String>) {
    let mut verifier = Verifier::new(Some([("m".to_owned(), checkpoints.to_vec())].into()), true);
    set(&mut verifier);
    for (_, path) in files(dir).unwrap() {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        verifier.verify_file(&name, open(&path).unwrap()).unwrap();
    }
    let report = verifier.finish();
    let texts = |findings: Vec<Finding>| {
        findings.into_iter().map(|f| format!("{}:{}: {}", f.file, f.line, f.what)).collect()
    };
    (texts(report.problems), texts(report.notes))
}

const INTACT: (Vec<String>, Vec<String>) = (Vec::new(), Vec::new());

fn checkpoint(audit: &AuditLog) -> Checkpoint {
    audit.flush();
    Checkpoint { head: audit.synced(), at: 1_790_000_000_000_000_000 }
}

#[test]
fn a_replayed_change_has_one_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    let audit = opened(&path);
    audit.record_applied([&record(5)]);
    audit.record_applied([&record(5)]);
    audit.record_refusal(&unauthenticated(), "secret.rm", "no");
    drop(audit);
    let audit = opened(&path);
    audit.resume_after(4);
    audit.record_applied([&record(4)]);
    audit.record_applied([&record(5)]);
    audit.record_applied([&record(7)]);
    let lines = lines(&path);
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert_eq!(lines[0]["index"], 5);
    assert_eq!(lines[0]["at"], "2026-09-21T14:13:20.123456789Z");
    assert_eq!((&lines[0]["actor"]["uid"], &lines[0]["via"]), (&0.into(), &2.into()));
    assert_eq!(lines[0]["objects"][0], "db\"x");
    assert_eq!(lines[1]["refused"]["action"], "secret.rm");
    assert_eq!(lines[2]["index"], 7);
    let mode = |p: &Path| fs::metadata(p).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&path), 0o700);
    let file = fs::read_dir(&path).unwrap().next().unwrap().unwrap().path();
    assert_eq!(mode(&file), 0o600);
}

/// An operator may move the file away while the manager runs. New lines must not go to the file
/// that was moved.
#[test]
fn logging_continues_in_a_new_file_after_a_move() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(5)]);
    let [first, second, moved] =
        ["audit-000001.jsonl", "audit-000002.jsonl", "old"].map(|name| dir.path().join(name));
    fs::rename(first, &moved).unwrap();
    audit.flush();
    audit.record_applied([&record(6)]);
    audit.record_applied([&record(7)]);
    assert_eq!(fs::read_to_string(&second).unwrap().lines().count(), 3);
    fs::remove_file(&second).unwrap();
    audit.record_applied([&record(8)]);
    let (problems, _) = verified(dir.path(), &[checkpoint(&audit)]);
    assert!(problems.len() == 1 && problems[0].contains("audit-000002.jsonl were not found"));
}

/// A problem in a file stays there forever. So operators may later check only the newer files. The
/// check must still tell them if lines are missing at the end.
#[test]
fn selected_files_that_end_before_a_checkpoint_get_a_note() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(5)]);
    let file = dir.path().join(file::file_name(1));
    let before = fs::read(&file).unwrap();
    audit.record_applied([&record(6)]);
    let checkpoint = checkpoint(&audit);
    let verify = |bytes: &[u8]| {
        let mut verifier = Verifier::new(Some([("m".to_owned(), vec![checkpoint])].into()), false);
        verifier.verify_file("copy", bytes).unwrap();
        verifier.finish()
    };
    let cut = verify(&before);
    assert!(
        cut.problems.is_empty() && cut.notes[0].what.contains("unless you omitted a later file")
    );
    assert!(verify(&fs::read(&file).unwrap()).notes.is_empty());
}

/// A newer version of keyhole wrote the file, and then the operator went back to this version.
#[test]
fn a_file_of_a_newer_format_is_neither_verified_nor_appended_to() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(5)]);
    drop(audit);
    let first = dir.path().join(file::file_name(1));
    let text = fs::read_to_string(&first).unwrap();
    assert!(text.starts_with("{\"file\":{\"number\":1,\"format\":1,"), "{text}");
    let before = text.replacen(",\"format\":1", "", 1);
    fs::write(&first, &before).unwrap();
    let (problems, _) = verified(dir.path(), &[]);
    assert!(
        problems.iter().all(|problem| !problem.contains("format")),
        "none is the first: {problems:?}"
    );
    let newer = text.replacen("\"format\":1", "\"format\":2", 1) + "what only it can read\n";
    fs::write(&first, &newer).unwrap();
    let audit = opened(dir.path());
    audit.resume_after(4);
    audit.record_applied([&record(5)]);
    audit.record_applied([&record(6)]);
    drop(audit);
    assert_eq!(fs::read_to_string(&first).unwrap(), newer, "nothing is put to it");
    let second = fs::read_to_string(dir.path().join(file::file_name(2))).unwrap();
    assert_eq!(second.lines().count(), 2, "the file's and one change's: {second}");
    let (problems, notes) = verified(dir.path(), &[]);
    assert_eq!((problems.len(), notes.len()), (1, 0), "{problems:?}");
    let message = "audit-000001.jsonl:1: the file has format 2, but keyhole";
    assert!(problems[0].starts_with(message) && problems[0].contains("formats up to 1"));
}

#[test]
fn lines_that_a_snapshot_skipped_are_counted_and_verified() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(5)]);
    // The store lost the changes 4 and 5 in a crash, so the snapshot has them again. The audit log
    // has already handled both, so its new line begins with change 6.
    audit.record_skipped(4, 9);
    audit.record_skipped(4, 5);
    audit.record_applied([&record(12)]);
    let lines = lines(dir.path());
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert_eq!(
        (&lines[1]["snapshot"]["from"], &lines[1]["snapshot"]["to"]),
        (&6.into(), &9.into())
    );
    let (problems, notes) = verified(dir.path(), &[checkpoint(&audit)]);
    assert!(problems.is_empty(), "{problems:?}");
    assert_eq!(notes.len(), 1, "{notes:?}");
    assert!(notes[0].contains("jsonl:3: the changes of index 6 to 9 came in a snap"), "{notes:?}");
}

#[test]
fn a_torn_last_line_does_not_swallow_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(5)]);
    drop(audit);
    let file = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
    let mut text = fs::read_to_string(&file).unwrap();
    text.push_str("{\"index\":6,\"at\":\"20");
    fs::write(&file, text).unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(6)]);
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text.lines().count(), 5, "file, 5, piece, about the piece, 6: {text}");
    let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert_eq!((&last["index"], &last["seq"]), (&6.into(), &4.into()));
    let (problems, notes) = verified(dir.path(), &[checkpoint(&audit)]);
    assert!(problems.is_empty(), "{problems:?}");
    assert!(notes.len() == 1 && notes[0].contains("jsonl:3: an incomplete line"), "{notes:?}");
    // The next line has the hash of the piece, so a change of the piece is found.
    fs::write(&file, text.replace("{\"index\":6,\"at\":\"20\n", "{\"index\":7,\"at\":\"20\n"))
        .unwrap();
    let (problems, _) = verified(dir.path(), &[]);
    assert!(problems.len() == 2 && problems[0].contains("jsonl:3: not a line"), "{problems:?}");
}

#[test]
fn a_line_that_has_lost_only_its_line_break_is_not_taken_for_tampering() {
    let dir = tempfile::tempdir().unwrap();
    opened(dir.path()).record_applied([&record(5), &record(6)]);
    let file = dir.path().join(file::file_name(1));
    fs::write(&file, fs::read_to_string(&file).unwrap().trim_end()).unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(6)]);
    let (problems, notes) = verified(dir.path(), &[checkpoint(&audit)]);
    assert!(problems.is_empty(), "{problems:?}");
    assert!(notes.len() == 1 && notes[0].contains("jsonl:3: an incomplete line"), "{notes:?}");
}

#[test]
fn floods_of_refusals_are_counted_not_written() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    // The rate limit must not allow more lines during the test, however slow this machine is.
    audit.lock().unauthenticated.refilled_at = Instant::now() + Duration::from_secs(3600);
    for _ in 0..1000 {
        audit.record_refusal(&unauthenticated(), "secret.rm", "no");
    }
    assert_eq!(audit.refusals(), 1000);
    let written = lines(dir.path()).len();
    assert_eq!(written, BURST as usize);
    let total = |lines: &[serde_json::Value]| -> u64 {
        let count = |line: &serde_json::Value| {
            let count = line["refused"]["suppressed"].as_u64().map(|count| count + 1);
            count.or(line["suppressed"].as_u64()).unwrap()
        };
        lines.iter().map(count).sum()
    };
    assert_eq!(total(&lines(dir.path())), u64::from(BURST));
    audit.flush();
    audit.flush();
    let lines = lines(dir.path());
    assert_eq!((lines.len(), total(&lines)), (written + 1, 1000), "each is told of once");
    assert!(lines[written]["suppressed"].is_u64(), "{}", lines[written]);
    assert_eq!(verified(dir.path(), &[checkpoint(&audit)]), INTACT);
}

/// The rate limit counts lines, not bytes. So each text has a limit too. Otherwise a caller could
/// fill the disk with lines of 8 MB, for example with the name of a label.
#[test]
fn caller_controlled_text_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    let long = "ä\0".repeat(1 << 20);
    let unauthenticated = Actor::Joiner { address: long.clone() };
    audit.record_refusal(&unauthenticated, "secret.update", &long);
    audit.record_refusal(&unauthenticated, "secret.update", &long[..750]);
    let lines = lines(dir.path());
    let reason = |line: usize| lines[line]["refused"]["why"].as_str().unwrap();
    assert_eq!((reason(0).chars().count(), reason(1).chars().count()), (501, 500));
    assert!(lines[0].to_string().len() < 8 << 10 && reason(0).ends_with('…'));
}

#[test]
fn an_unauthenticated_flood_does_not_hide_other_refusals() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.lock().unauthenticated.refilled_at = Instant::now() + Duration::from_secs(3600);
    let unauthenticated = Actor::Joiner { address: "10.0.0.9:4000".into() };
    for _ in 0..1000 {
        audit.record_refusal(&unauthenticated, "secret.rm", "no");
    }
    let local = Actor::Local { uid: 0, gid: 0, pid: 7, login_uid: None };
    audit.record_refusal(&local, "secret.rm", "no");
    let lines = lines(dir.path());
    assert_eq!(lines.len(), BURST as usize + 1);
    assert_eq!(lines[BURST as usize]["refused"]["actor"]["pid"], 7, "{lines:?}");
}

#[test]
fn syslog_has_each_line_once_and_does_not_wait_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("log");
    let reader = UnixDatagram::bind(&socket).unwrap();
    reader.set_nonblocking(true).unwrap();
    let audit = opened_with(dir.path(), &AuditConfig { syslog: Some(socket), ..small() });
    let sent = || -> Vec<(u64, bool)> {
        let mut bytes = [0; 2048];
        let mut lines = Vec::new();
        while let Ok(length) = reader.recv(&mut bytes) {
            let text = std::str::from_utf8(&bytes[..length]).unwrap();
            let json = &text[text.find('{').unwrap()..];
            let line: serde_json::Value = serde_json::from_str(json).unwrap();
            lines.push((line["index"].as_u64().unwrap_or(0), line["hash"].is_string()));
        }
        lines
    };
    audit.record_applied([&record(1)]);
    assert_eq!(sent(), [(0, true), (1, true)], "the file's own line, too");
    *audit.shared.refusing() = true;
    audit.record_applied([&record(2)]);
    audit.record_applied([&record(3)]);
    assert_eq!(sent(), [(2, false), (3, false)]);
    *audit.shared.refusing() = false;
    audit.record_applied([&record(4)]);
    assert_eq!(sent(), [(4, true)]);
    assert_eq!(lines(dir.path()).len(), 4);
}

#[test]
fn the_first_refusal_after_a_flood_has_a_line_that_counts_the_others() {
    let mut bucket = TokenBucket::new(Instant::now(), KNOWN_CALLER_INTERVAL);
    let mut flood = 0;
    for _ in 0..1000 {
        if bucket.take(bucket.refilled_at).is_none() {
            flood += 1;
        }
    }
    assert_eq!(flood, 1000 - BURST as usize);
    let later = bucket.refilled_at + Duration::from_secs(1);
    assert_eq!(bucket.take(later), Some(flood as u64));
    assert_eq!(bucket.take(later), Some(0));
}

#[test]
fn failed_writes_do_not_block_and_are_retried() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    *audit.shared.refusing() = true;
    audit.record_applied([&record(1)]);
    audit.record_applied([&record(2)]);
    assert_eq!(lines(dir.path()).len(), 0);
    *audit.shared.refusing() = false;
    audit.flush();
    assert_eq!(lines(dir.path()).len(), 2);
}

/// Waits for something that the audit log's thread does when nobody waits for it.
#[track_caller]
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(30), "waited for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_disk_that_hangs_delays_one_line_and_gets_all_lines_later() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(1)]);
    audit.lock().disk_timeout = DISK_TIMEOUT;
    let hanging = audit.shared.refusing();
    let began = Instant::now();
    (2..1000).for_each(|index| audit.record_applied([&record(index)]));
    audit.flush();
    audit.verify_checkpoint(ChainHead { seq: 1, hash: [0; 32] });
    assert!(began.elapsed() < DISK_TIMEOUT * 2, "only the first one waited");
    wait_until("operators to be told", || audit.write_error().is_some());
    let message = audit.write_error().unwrap();
    assert!(message.contains("audit-000001.jsonl has not responded since 20"), "{message}");
    let lost = audit.close().unwrap_err().to_string();
    assert!(
        began.elapsed() < CLOSE_TIMEOUT * 2 && lost.contains("audit log (998) could"),
        "{lost}"
    );
    drop(hanging);
    audit.lock().disk_timeout = SLOW_DISK_TIMEOUT;
    wait_until("the disk to answer", || audit.write_error().is_none());
    audit.flush();
    let found = lines(dir.path());
    let indexes: Vec<_> = found.iter().filter_map(|line| line["index"].as_u64()).collect();
    assert!(indexes.into_iter().eq(1..1000), "all lines, in their order");
    let (problems, _) = verified(dir.path(), &[]);
    assert!(problems.len() == 1 && problems[0].contains("rewritten: line 1 "), "{problems:?}");
}

/// Applies changes while the disk hangs, because then only the first one waits for it. Afterwards the
/// disk refuses them.
fn refused(audit: &AuditLog, indexes: std::ops::RangeInclusive<u64>) {
    audit.lock().disk_timeout = DISK_TIMEOUT;
    let mut refusing = audit.shared.refusing();
    indexes.for_each(|index| audit.record_applied([&record(index)]));
    *refusing = true;
    audit.lock().disk_timeout = SLOW_DISK_TIMEOUT;
}

#[test]
fn close_reports_the_number_of_unwritten_lines() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    audit.record_applied([&record(1)]);
    audit.close().unwrap();
    refused(&audit, 2..=MAX_PENDING_LINES as u64 + 6);
    let message = audit.close().unwrap_err().to_string();
    let file = dir.path().join(file::file_name(1));
    assert!(message.contains(&format!("audit log ({}) could", MAX_PENDING_LINES + 5)), "{message}");
    assert!(message.contains(&format!("{}: ", file.display())), "{message}");
    *audit.shared.refusing() = false;
    audit.close().unwrap();
    assert_eq!(lines(dir.path()).len(), MAX_PENDING_LINES + 2, "and one that counts the rest");
}

#[test]
fn lines_that_were_too_many_to_keep_are_counted_in_the_chain() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    refused(&audit, 1..=MAX_PENDING_LINES as u64 + 5);
    *audit.shared.refusing() = false;
    audit.close().unwrap();
    let lines = lines(dir.path());
    assert_eq!(
        (lines.len(), &lines[MAX_PENDING_LINES]["lost"]),
        (MAX_PENDING_LINES + 1, &5.into())
    );
    assert_eq!(verified(dir.path(), &[checkpoint(&audit)]), INTACT);
}

#[test]
fn a_batch_is_split_where_the_queue_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    refused(&audit, 1..=MAX_PENDING_LINES as u64 - 2);
    audit.record_applied(&Vec::from_iter(
        (MAX_PENDING_LINES as u64 - 3..MAX_PENDING_LINES as u64 + 4).map(record),
    ));
    assert_eq!((audit.pending_lines(), audit.lost_lines()), (MAX_PENDING_LINES, 3));
}

#[test]
fn lines_that_come_together_fill_the_same_files_as_single_ones() {
    let records = Vec::from_iter((1..=300).map(record));
    let [single, together] = [1, records.len()].map(|batch_len| {
        let dir = tempfile::tempdir().unwrap();
        let audit = opened_with(dir.path(), &small());
        records.chunks(batch_len).for_each(|batch| audit.record_applied(batch));
        assert_eq!(verified(dir.path(), &[checkpoint(&audit)]), INTACT);
        let files = files(dir.path()).unwrap().into_iter();
        Vec::from_iter(files.map(|(_, path)| fs::read_to_string(path).unwrap().lines().count()))
    });
    assert!(single.len() > 3, "{single:?}");
    assert_eq!(single, together);
}

/// Writes an audit log of several files, and makes a checkpoint after every tenth change. Returns
/// the checkpoints.
fn history(dir: &Path) -> Vec<Checkpoint> {
    let audit = opened(dir);
    let mut heads = Vec::new();
    for index in 1..=60 {
        audit.record_applied([&record(index)]);
        if index % 10 == 0 {
            heads.push(checkpoint(&audit));
        }
    }
    heads
}

#[test]
fn the_chain_continues_across_files_and_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut heads = history(dir.path());
    let before = files(dir.path()).unwrap().len();
    assert!(before > 3, "{before} files");
    let audit = opened(dir.path());
    audit.resume_after(30);
    for index in 31..=120 {
        audit.record_applied([&record(index)]);
    }
    heads.push(checkpoint(&audit));
    assert!(files(dir.path()).unwrap().len() > before);
    assert_eq!(verified(dir.path(), &heads), INTACT);
    assert_eq!(lines(dir.path()).len(), 120);
}

/// Changes the files of an audit log, and then verifies them. The first problem must begin with
/// `first`.
#[track_caller]
fn assert_detected(change: impl FnOnce(&Path), first: &str) {
    let dir = tempfile::tempdir().unwrap();
    let heads = history(dir.path());
    change(dir.path());
    let (problems, _) = verified(dir.path(), &heads);
    assert!(problems.first().is_some_and(|found| found.starts_with(first)), "{problems:#?}");
}

fn edit(dir: &Path, file: u32, change: impl FnOnce(&mut Vec<String>)) {
    let path = dir.join(file::file_name(file));
    let text = fs::read_to_string(&path).unwrap();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    change(&mut lines);
    fs::write(&path, lines.join("\n") + "\n").unwrap();
}

#[test]
fn tampering_is_detected_and_located() {
    let change = |lines: &mut Vec<String>, at: usize| {
        lines[at] = lines[at].replace("secret.create", "secret.rotate");
    };
    assert_detected(|f| edit(f, 2, |l| change(l, 4)), "audit-000002.jsonl:5: it was changed");
    assert_detected(|f| edit(f, 1, |l| change(l, 1)), "audit-000001.jsonl:2: it was changed");
    // Change only the hash of the line.
    let end = |line: &str, to: &str| format!("{}{to}\"}}", &line[..line.len() - 3]);
    assert_detected(
        |f| {
            edit(f, 2, |l| {
                let other = if l[4].ends_with("0\"}") { "1" } else { "0" };
                l[4] = end(&l[4], other);
            });
        },
        "audit-000002.jsonl:5: it was changed",
    );
    assert_detected(|f| edit(f, 2, |l| drop(l.remove(4))), "audit-000002.jsonl:5: line ");
    assert_detected(|f| edit(f, 2, |l| drop(l.drain(4..7))), "audit-000002.jsonl:5: lines ");
    assert_detected(
        |f| edit(f, 2, |l| l.insert(4, "{\"index\":5}".into())),
        "audit-000002.jsonl:5: not a line",
    );
    assert_detected(
        |f| edit(f, 2, |l| l.insert(4, "rubbish".into())),
        "audit-000002.jsonl:5: not a line",
    );
    assert_detected(|f| edit(f, 2, |l| l.insert(4, l[1].clone())), "audit-000002.jsonl:5: line ");
    assert_detected(|f| edit(f, 2, |l| l.swap(4, 5)), "audit-000002.jsonl:5: line ");
    let gone =
        |number| move |dir: &Path| fs::remove_file(dir.join(file::file_name(number))).unwrap();
    assert_detected(gone(1), "audit-000002.jsonl:1: lines 1 to ");
    assert_detected(gone(2), "audit-000003.jsonl:1: lines ");
    // Only the checkpoints can show that the last file or the last lines are missing.
    let last = |dir: &Path| files(dir).unwrap().pop().unwrap();
    assert_detected(|f| fs::remove_file(last(f).1).unwrap(), "audit-");
    assert_detected(|f| edit(f, last(f).0, |l| drop(l.pop())), "audit-");
    assert_detected(
        |f| files(f).unwrap().iter().for_each(|(_, path)| fs::write(path, "").unwrap()),
        "audit-",
    );
    let dir = tempfile::tempdir().unwrap();
    let heads = history(dir.path());
    edit(dir.path(), last(dir.path()).0, |l| drop(l.pop()));
    assert_eq!(verified(dir.path(), &heads[..5]), INTACT, "as far as it was noted");
    let (problems, _) = verified(dir.path(), &heads);
    assert!(problems[0].contains("truncated: the files end at line"), "{problems:?}");
}

#[test]
fn a_recreated_chain_does_not_match_the_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let heads = history(dir.path());
    fs::remove_dir_all(dir.path()).unwrap();
    history(dir.path());
    let (problems, _) = verified(dir.path(), &heads);
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].contains("does not match the checkpoint"), "{problems:?}");
    assert_eq!(verified(dir.path(), &[]), INTACT, "nothing tells of it but the cluster");
}

/// Changes lines like an attacker who knows the format. All hashes are computed again, so the chain
/// looks correct.
fn rewrite(dir: &Path, from: &str, to: &str) {
    let mut head = ChainHead::default();
    for (_, path) in files(dir).unwrap() {
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().map(|line| {
            let body = &line[..line.rfind(",\"seq\":").unwrap()];
            let (line, next) = head.extend(&(body.replace(from, to) + "}"));
            head = next;
            line + "\n"
        });
        fs::write(path, lines.collect::<String>()).unwrap();
    }
}

#[test]
fn an_offline_rewrite_is_logged_once_and_stays_detectable() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened_with(dir.path(), &AuditConfig::default());
    (1..9).for_each(|index| audit.record_applied([&record(index)]));
    let head = checkpoint(&audit).head;
    drop(audit);
    let rewritten_lines = || {
        let lines = lines(dir.path());
        let found = lines.iter().filter_map(|line| line["rewritten"]["line"].as_u64());
        found.collect::<Vec<_>>()
    };
    let start = || {
        let audit = AuditLog::open(dir.path(), &AuditConfig::default()).unwrap();
        begin(&audit, head);
        audit.verify_checkpoint(head);
        audit
    };
    drop(start());
    assert!(rewritten_lines().is_empty(), "it is as it was");
    rewrite(dir.path(), "\"index\":3,", "\"index\":4,");
    assert_eq!(verified(dir.path(), &[]), INTACT, "all hashes fit");
    let audit = start();
    assert_eq!(rewritten_lines(), [head.seq]);
    audit.record_applied([&record(9)]);
    let (problems, _) = verified(dir.path(), &[checkpoint(&audit)]);
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].contains("the files had been rewritten: line 9"), "{problems:?}");
}

/// The chain has no secret key, so anybody who can write to the file can add a line. Here, somebody
/// adds a line for a change that never happened. The real changes after it must still get their
/// lines.
#[test]
fn a_forged_change_at_the_end_silences_no_later_one_and_is_found() {
    for (index, applied) in [(u64::MAX, 5), (6, 5), (6, 4)] {
        let dir = tempfile::tempdir().unwrap();
        let audit = opened(dir.path());
        audit.record_applied([&record(4)]);
        audit.record_applied([&record(5)]);
        let forged = Event { action: "secret.rm".into(), ..record(index) };
        let line = checkpoint(&audit).head.extend(&forged.lines()[0]).0;
        drop(audit);
        edit(dir.path(), 1, |lines| lines.push(line));
        assert_eq!(verified(dir.path(), &[]), INTACT, "all hashes fit");
        let audit = opened(dir.path());
        audit.resume_after(applied);
        (applied + 1..9).for_each(|index| audit.record_applied([&record(index)]));
        drop(audit);
        let audit = opened(dir.path());
        audit.resume_after(8);
        audit.record_applied([&record(9)]);
        let lines = lines(dir.path());
        let indexes: Vec<_> = lines.iter().filter_map(|line| line["index"].as_u64()).collect();
        assert_eq!(indexes, [4, 5, index, 6, 7, 8, 9]);
        let (problems, _) = verified(dir.path(), &[checkpoint(&audit)]);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains(&format!("index {index} is in the audit log, but not in")));
    }
}

/// The other managers can commit a change before it is on this manager's disk. If this manager is
/// killed at that moment, its audit log has the change, but its store does not. So the change is
/// applied again after the restart.
#[test]
fn an_audit_log_ahead_of_the_store_verifies() {
    let dir = tempfile::tempdir().unwrap();
    history(dir.path());
    let files = files(dir.path()).unwrap().len();
    for seen in [20, 40, 60, 80] {
        let audit = opened(dir.path());
        audit.resume_after(20);
        (21..=seen).for_each(|index| audit.record_applied([&record(index)]));
    }
    assert!(files > 3 && lines(dir.path()).len() == 80);
    assert_eq!(verified(dir.path(), &[]), INTACT);
}

#[test]
fn an_offline_truncation_stays_detectable() {
    let dir = tempfile::tempdir().unwrap();
    let heads = history(dir.path());
    let last = files(dir.path()).unwrap().pop().unwrap().0;
    edit(dir.path(), last, |lines| drop(lines.pop()));
    let audit = opened(dir.path());
    *audit.shared.refusing() = true;
    audit.record_applied([&record(100)]);
    audit.verify_checkpoint(heads[5].head);
    audit.verify_checkpoint(heads[5].head);
    *audit.shared.refusing() = false;
    audit.record_applied([&record(101)]);
    for checkpoint in [&heads[..], &[]] {
        let (problems, _) = verified(dir.path(), checkpoint);
        assert!(!problems.is_empty(), "{problems:?}");
    }
    let new_files = files(dir.path()).unwrap().pop().unwrap().0 - last;
    assert_eq!(
        checkpoint(&audit).head.seq,
        heads[5].head.seq + 3 + u64::from(new_files),
        "that, 100, 101"
    );
}

/// A node keeps only five files. It says so before it removes the oldest one.
#[test]
fn a_node_may_remove_only_the_lines_that_it_has_declared() {
    let first = ChainHead { seq: 10, hash: [7; 32] };
    let start = format!(
        "{{\"at\":\"x\",\"event\":\"file\",\"format\":1,\"cluster\":\"c\",\"node\":\"n\",\"follows\":\"{}\"}}",
        "07".repeat(32)
    );
    for (removed, [problems, notes]) in [(10, [0, 1]), (9, [1, 0])] {
        let mut text = String::new();
        let mut last = first;
        let removed = format!("{{\"at\":\"x\",\"event\":\"removed\",\"line\":{removed}}}");
        for record in [&start, &removed] {
            let (line, next) = last.extend(record);
            text += &(line + "\n");
            last = next;
        }
        let mut verifier = Verifier::for_node(None, true);
        verifier.verify_file("opens.jsonl", text.as_bytes()).unwrap();
        let found = verifier.finish();
        assert_eq!([found.problems.len(), found.notes.len()], [problems, notes], "{found:?}");
        assert_eq!(found.writer, "n");
    }
}

/// A node must not fill the disk of its manager.
#[test]
fn node_checkpoints_are_rate_limited() {
    let dir = tempfile::tempdir().unwrap();
    let audit = opened(dir.path());
    let [often, once] = [1, 2].map(|n| NodeId::from_entropy([n; 16]));
    for seq in 1..200 {
        audit.record_node_head(often, &ChainHead { seq, hash: [1; 32] });
    }
    audit.record_node_head(once, &ChainHead { seq: 9, hash: [2; 32] });
    let lines = lines(dir.path());
    let count =
        |node: NodeId| lines.iter().filter(|l| l["node_audit"]["node"] == node.as_str()).count();
    assert_eq!([count(often), count(once)], [BURST as usize, 1]);
    assert_eq!(lines.last().unwrap()["node_audit"]["line"], 9);
}

fn large_record(index: u64, details: &[String]) -> Event {
    let mut record = record(index);
    let change = |text: &String| ChangeKind::Text { text: text.clone(), secrets: vec![] }.into();
    record.facts.changes = details.iter().map(change).collect();
    record
}

#[test]
fn a_large_change_is_split_within_one_file_and_written_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let texts: Vec<String> = (0..1200).map(|number| format!("{number:01000}")).collect();
    let change = large_record(1, &texts);
    opened(dir.path()).record_applied([&change]);
    let audit = opened(dir.path());
    audit.resume_after(0);
    audit.record_applied([&change]);

    let lines = lines(dir.path());
    assert!(lines.len() == 3 && lines.iter().all(|line| line.to_string().len() < 1 << 20));
    let details = lines.iter().flat_map(|line| line["details"].as_array().unwrap());
    assert!(details.eq(&texts));
    assert_eq!(files(dir.path()).unwrap().len(), 1);
}

#[test]
fn a_long_line_of_release_0_3_is_read_whole() {
    let dir = tempfile::tempdir().unwrap();
    let line = format!(r#"{{"index":1,"details":["{}"]}}"#, "x".repeat(MAX_LINE_BYTES));
    let audit = opened(dir.path());
    audit.shared.write(audit.lock(), [line]);
    drop(audit);
    opened(dir.path()).record_applied([&record(2)]);
    assert_eq!(verified(dir.path(), &[]), (vec![], vec![]));
    assert_eq!(lines(dir.path()).len(), 2);
}
