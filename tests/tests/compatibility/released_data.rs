//! The data of each release stays usable. `golden/RELEASE.tar.gz` has all data that a release left on
//! its disks, and `golden/RELEASE.txt` has what the release answered about them. `scripts/release/make-golden`
//! makes such a set, and says what is in it. Never change a set: add one for each release.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use keyhole_audit::{CHANGE_START, EventDraft};
use keyhole_manager::codec::{decode_envelope, encode_row};
use keyhole_manager::keys::Kek;
use keyhole_manager::store::Store;
use keyhole_node_fs::evidence::service_reads::ServiceReads;
use keyhole_proto::v1;
use keyhole_state::State;
use keyhole_wire::chain::ChainedLine;
use keyhole_wire::unlock_key::parse_unlock_key;
use prost::Message;
use tempfile::TempDir;

/// The releases with a set.
#[rustfmt::skip] // Scripts read this line.
const RELEASES: [&str; 8] = ["3df7d90", "aeb4bae", "1c621bf", "2a1432cf", "90f188b7", "4d69377e", "af55262e", "cdcaef32"];
/// The index of the first release in [`RELEASES`] whose stores have format 2.
const FIRST_OF_FORMAT_2: usize = 2;
/// The sets of the releases, and of the last commit whose stores had format 1.
const SETS: [&str; 9] = [
    RELEASES[0],
    "4f0666a",
    RELEASES[1],
    RELEASES[2],
    RELEASES[3],
    RELEASES[4],
    RELEASES[5],
    RELEASES[6],
    RELEASES[7],
];

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/golden")
}

#[test]
fn each_release_has_its_test() {
    let files = std::fs::read_dir(golden()).unwrap().map(|entry| entry.unwrap().path());
    let mut sets: Vec<PathBuf> = files.map(|path| path.with_extension("")).collect();
    sets.retain(|set| {
        set.with_extension("txt").exists() && set.extension() == Some("tar".as_ref())
    });
    let mut names: Vec<_> = sets.iter().map(|set| set.file_stem().unwrap()).collect();
    names.sort();
    let mut expected = SETS;
    expected.sort_unstable();
    assert_eq!(names, expected);
}

/// Managers, nodes, contexts and backups open. Tasks read the same values as before.
#[track_caller]
fn assert_opens(release: &str) {
    let script = golden().join("../../../scripts/release/make-golden");
    let keyhole = keyhole_tests::keyhole_binary();
    let mut check = Command::new(script);
    let done = check.arg("--check").arg(keyhole).arg(golden().join(release)).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(done.status.success(), "{}{}", text(&done.stdout), text(&done.stderr));
}

#[test]
#[ignore = "needs root"]
fn all_data_of_3df7d90_opens() {
    assert_opens("3df7d90");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_4f0666a_opens() {
    assert_opens("4f0666a");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_aeb4bae_opens() {
    assert_opens("aeb4bae");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_1c621bf_opens() {
    assert_opens("1c621bf");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_2a1432cf_opens() {
    assert_opens("2a1432cf");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_90f188b7_opens() {
    assert_opens("90f188b7");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_4d69377e_opens() {
    assert_opens("4d69377e");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_af55262e_opens() {
    assert_opens("af55262e");
}

#[test]
#[ignore = "needs root"]
fn all_data_of_cdcaef32_opens() {
    assert_opens("cdcaef32");
}

/// Only the rotator asks for this file, and only about a credential that it wants to revoke.
#[test]
fn a_node_of_2a1432cf_still_knows_which_version_a_service_has_read() {
    let answers = std::fs::read_to_string(golden().join("2a1432cf.txt")).unwrap();
    let line = answers.lines().find(|line| line.split(' ').nth(1) == Some("crashed")).unwrap();
    let secret = line.split(' ').next().unwrap().parse().unwrap();
    let reads = ServiceReads::open(&unpack("2a1432cf").path().join("n1")).last_reads(secret);
    let versions: Vec<u64> = reads.iter().map(|(_, read)| read.version.get()).collect();
    assert_eq!(versions, [2]);
}

/// Managers of different releases apply the same log. So each command that a release has written must
/// still lead to the same rows, down to the last letter of a stored reason. A manager that applies the
/// log again after an upgrade would otherwise have other rows than before.
///
/// A store of format 1 has the whole log beside the rows.
#[test]
fn format_1_logs_replay_to_the_same_rows_as_in_their_release() {
    for release in &RELEASES[..FIRST_OF_FORMAT_2] {
        let dir = unpack(release);
        let key = std::fs::read(dir.path().join("unlock-key")).unwrap();
        for manager in ["m1", "m2", "m3"] {
            let key = parse_unlock_key(key.trim_ascii_end()).unwrap();
            let kek = Kek::from_key(key, "the unlock key");
            let rows = Mutex::new(BTreeMap::new());
            let keep = |key: &[u8], value: &[u8]| {
                // The releases wrote the labels of an object in any order.
                let row = v1::Row::decode(value)?.encode_to_vec();
                rows.lock().unwrap().insert(key.to_vec(), row);
                Ok(())
            };
            let data = dir.path().join(manager);
            let store = Store::open(&data, &kek, Box::new(|_| ()), &keep).unwrap();
            let applied = v1::SnapshotHeader::decode(store.snapshot().applied().unwrap()).unwrap();
            let now = replay(&store, applied.last.unwrap().index);
            let then = rows.into_inner().unwrap().into_values().collect();
            assert_same_rows(&format!("{release} {manager}"), &then, &now);
        }
    }
}

/// A store of format 2 drops its log when it writes rows. So the set has a store without rows, `early`,
/// and `RELEASE.rows` has what the release's rules made of its log. `KEYHOLE_GOLDEN=write` writes this
/// file if it is missing.
#[test]
fn format_2_logs_replay_to_the_same_rows_as_in_their_release() {
    for release in &RELEASES[FIRST_OF_FORMAT_2..] {
        let dir = unpack(release);
        let data = dir.path().join("early");
        let kek = Kek::open(&data.join("kek")).unwrap();
        let store = Store::open(&data, &kek, Box::new(|_| ()), &|_, _| Ok(())).unwrap();
        let now = replay(&store, store.committed().unwrap().index);
        let file = golden().join(format!("{release}.rows"));
        if !file.exists() && std::env::var("KEYHOLE_GOLDEN").is_ok_and(|word| word == "write") {
            let rows = now.iter().flat_map(Message::encode_length_delimited_to_vec);
            std::fs::write(&file, rows.collect::<Vec<u8>>()).unwrap();
        }
        let bytes = std::fs::read(file).unwrap();
        let mut rest = bytes.as_slice();
        let mut then = BTreeSet::new();
        while !rest.is_empty() {
            then.insert(Vec::<u8>::decode_length_delimited(&mut rest).unwrap());
        }
        assert_same_rows(release, &then, &now);
    }
}

/// After a restart, a manager applies its last commands again, and looks for their events in its files.
/// A line that it does not recognise would look forged.
#[test]
fn the_audit_lines_of_each_release_are_recognised() {
    RELEASES[FIRST_OF_FORMAT_2..].iter().for_each(|release| assert_recognises_audit_lines(release));
}

fn assert_recognises_audit_lines(release: &str) {
    let directory = unpack(release);
    let data = directory.path().join("early");
    let kek = Kek::open(&data.join("kek")).unwrap();
    let store = Store::open(&data, &kek, Box::new(|_| ()), &|_, _| Ok(())).unwrap();
    let file = std::fs::read_to_string(data.join("audit/audit-000001.jsonl")).unwrap();
    let changes = file.lines().filter(|line| line.starts_with(CHANGE_START));
    let mut logged: VecDeque<Vec<u8>> =
        changes.map(|line| ChainedLine::parse(line.as_bytes()).unwrap().record()).collect();
    let last: serde_json::Value = serde_json::from_slice(logged.back().unwrap()).unwrap();
    let mut state = State::default();
    for entry in store.read_log(0..last["index"].as_u64().unwrap() + 1, u64::MAX).unwrap() {
        let index = entry.position.index;
        let payload = v1::LogEntry::decode(entry.data).unwrap().payload.unwrap();
        let v1::log_entry::Payload::Command(command) = payload else {
            state.skip(index);
            continue;
        };
        let envelope = decode_envelope(command).unwrap();
        let draft = EventDraft::begin(&state, index, &envelope);
        let result = state.apply(index, &envelope);
        if let Some(draft) = draft {
            let event = draft.finish(&state, &envelope.command, &result);
            let missing = event.missing_lines(&mut logged);
            let next = logged.front().map(|line| String::from_utf8_lossy(line));
            assert_eq!(missing, Some(Vec::new()), "{release}: {event:?} is not {next:?}");
        }
    }
    assert!(logged.is_empty(), "{release}");
}

fn unpack(release: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = golden().join(format!("{release}.tar.gz"));
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status().unwrap().success());
    dir
}

/// The encoded rows after all entries of the log up to `last`.
fn replay(store: &Store, last: u64) -> BTreeSet<Vec<u8>> {
    let mut state = State::default();
    for entry in store.read_log(0..last + 1, u64::MAX).unwrap() {
        let index = entry.position.index;
        match v1::LogEntry::decode(entry.data).unwrap().payload.unwrap() {
            v1::log_entry::Payload::Command(command) => {
                drop(state.apply(index, &decode_envelope(command).unwrap()));
            }
            _ => state.skip(index),
        }
    }
    assert_eq!(state.index(), last);
    let row = |key| encode_row(&state.row(key).unwrap()).encode_to_vec();
    state.row_keys().into_iter().map(row).collect()
}

#[track_caller]
fn assert_same_rows(store: &str, then: &BTreeSet<Vec<u8>>, now: &BTreeSet<Vec<u8>>) {
    let only = |these: &BTreeSet<Vec<u8>>, others| -> Vec<v1::Row> {
        these.difference(others).map(|row| v1::Row::decode(&**row).unwrap()).collect()
    };
    assert!(then == now, "{store}: {:#?} is now {:#?}", only(then, now), only(now, then));
}
