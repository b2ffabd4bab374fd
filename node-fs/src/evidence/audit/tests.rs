//! Tests with real files: lines stay complete, dropped lines are counted, and four old files are
//! kept.

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use keyhole_wire::chain::ChainedLine;

use super::*;
use crate::serve::caller::ProcessId;

fn open(version: u64) -> OpenAttempt {
    OpenAttempt {
        at: Timestamp(0),
        task: TaskId::from_entropy([1; 16]),
        service: "web".to_owned(),
        secret: "pw\"\n".to_owned(),
        secret_id: keyhole_domain::SecretId::from_entropy([2; 16]),
        version,
        target: "tls/pw".to_owned(),
        uid: 7,
        login_uid: None,
        pid: 8,
        process: Some(Arc::new(Process {
            id: ProcessId { pid: 6, start: 1 },
            program: "cat".to_owned(),
            ancestors: vec![ProcessId { pid: 5, start: 1 }],
        })),
        cgroup: format!("/sys/fs/cgroup/docker/{}", "c".repeat(64)).into(),
        refused: (version == 2).then(|| "not yours".to_owned()),
        pod: None,
    }
}

fn node() -> AuditedNode {
    AuditedNode { cluster: "c".to_owned(), id: "n".to_owned() }
}

fn lines(path: &Path) -> Vec<serde_json::Value> {
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The lines about opens, without those about the file itself.
fn opens(path: &Path) -> Vec<serde_json::Value> {
    let mut lines = lines(path);
    lines.retain(|line| line["event"] == "open");
    lines
}

/// Checks the hashes and numbers of all lines, and returns the number of the last.
fn verify_chain(dir: &Path) -> u64 {
    let mut last: Option<ChainHead> = None;
    for file in files(dir).unwrap() {
        for line in std::fs::read_to_string(file).unwrap().lines() {
            let line = ChainedLine::parse(line.as_bytes()).unwrap();
            if let Some(before) = last {
                assert_eq!(line.head.seq, before.seq + 1);
                assert_eq!(line.head.hash, line.hash_after(&before.hash));
            }
            last = Some(line.head);
        }
    }
    last.unwrap().seq
}

#[test]
fn each_open_is_logged_without_the_value() {
    let dir = tempfile::tempdir().unwrap();
    let audit = Audit::start(dir.path(), node()).unwrap();
    audit.record(open(1));
    audit.record(open(2));
    let path = dir.path().join("audit/opens.jsonl");
    let deadline = Instant::now() + Duration::from_secs(10);
    while opens(&path).len() < 2 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(1));
    }
    let [one, two] = opens(&path).try_into().unwrap();
    assert_eq!(one["secret"], "pw\"\n");
    assert_eq!(one["at"], "1970-01-01T00:00:00.000000Z");
    assert_eq!(
        (&one["outcome"], &one["uid"], &one["pid"]),
        (&"allowed".into(), &7.into(), &8.into())
    );
    assert_eq!(
        (&one["process"], &one["parent"], &one["program"]),
        (&6.into(), &5.into(), &"cat".into())
    );
    assert_eq!((&two["outcome"], &two["reason"]), (&"refused".into(), &"not yours".into()));
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn lines_that_do_not_fit_the_queue_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let (queue, opens) = sync_channel(2);
    let counts = Arc::new(OpenCounts::default());
    let (report, head) = watch::channel(ChainHead::default());
    let audit = Audit {
        queue,
        counts: counts.clone(),
        head,
        reads: Arc::new(DailyReads::open(dir.path())),
    };
    for version in 1..=7 {
        audit.record(open(version));
    }
    drop(audit);
    let dir = dir.path().to_owned();
    let log = Some(AuditLog::open(&dir, &node()).unwrap());
    let path = dir.join("opens.jsonl");
    Writer { dir, node: node(), log, counts, logged_drops: 0, report }.run(&opens);
    let lines = lines(&path);
    assert_eq!((&lines[1]["event"], &lines[1]["count"]), (&"dropped".into(), &5.into()));
    assert_eq!(lines.len(), 4);
}

#[test]
fn rotation_keeps_four_files_and_splits_no_line() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = AuditLog::open_rotating_at(dir.path(), &node(), 1000).unwrap();
    for version in 1..100 {
        assert!(log.write(&encode_open(&open(version))));
        // A new worker continues the chain.
        if version % 7 == 0 {
            log.flush();
            log = AuditLog::open_rotating_at(dir.path(), &node(), 1000).unwrap();
        }
    }
    log.flush();
    let last = verify_chain(dir.path());
    let removed = lines(&dir.path().join("opens.jsonl.1")).pop().unwrap();
    let first = lines(&dir.path().join("opens.jsonl.4"))[0]["seq"].as_u64().unwrap();
    assert_eq!((&removed["event"], removed["line"].as_u64()), (&"removed".into(), Some(first - 1)));
    assert!(last > 100, "{last}");
    let mut names: Vec<String> = dir
        .path()
        .read_dir()
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    let kept = ["", ".1", ".2", ".3", ".4"].map(|n| format!("opens.jsonl{n}"));
    assert_eq!(names, kept);
    let mut versions: Vec<u64> = kept
        .iter()
        .rev()
        .flat_map(|name| opens(&dir.path().join(name)))
        .map(|line| line["version"].as_u64().unwrap())
        .collect();
    assert_eq!(versions.pop(), Some(99));
    assert!(versions.windows(2).all(|pair| pair[0] + 1 == pair[1]));
}

#[test]
fn a_partial_line_does_not_corrupt_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("opens.jsonl");
    std::fs::write(&path, "{\"half").unwrap();
    let text = || std::fs::read_to_string(&path).unwrap();
    let write = || {
        let mut log = AuditLog::open(dir.path(), &node()).unwrap();
        log.write(&encode_open(&open(1)));
        log.flush();
        let text = text();
        let last = text.lines().last().unwrap();
        assert_eq!(serde_json::from_str::<serde_json::Value>(last).unwrap()["version"], 1);
    };
    write();
    assert!(!text().contains("unchained"), "the piece is from before the chain");
    // Only the line break is missing: the line stays a part of the chain.
    std::fs::write(&path, text().trim_end()).unwrap();
    write();
    assert!(!text().contains("unchained"), "{}", text());
    std::fs::write(&path, text() + "{\"half").unwrap();
    write();
    assert!(text().contains("\"event\":\"unchained\",\"bytes\":7,"), "{}", text());
    let chain = text().replace("{\"half\n", "");
    std::fs::write(&path, chain).unwrap();
    assert_eq!(verify_chain(dir.path()), 7);
}
