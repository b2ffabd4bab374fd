//! Files and messages of earlier builds stay valid. The test opens a stored data directory, and
//! compares messages with stored messages.
//!
//! `golden/manager.tar.gz` is the data directory of a manager with one service and one secret. The
//! secret has two versions, and was rolled back to the first. `KEYHOLE_GOLDEN=write` makes the
//! messages again. Use it only for a new format, and keep the files of the old
//! format too.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use keyhole_node_fs::cluster::join::IdentityStore;
use keyhole_proto::v1;
use keyhole_tests::{Cluster, NodeOptions, TestEnv};
use prost::Message;

fn golden(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fixtures/golden").join(name)
}

fn is_writing() -> bool {
    std::env::var("KEYHOLE_GOLDEN").is_ok_and(|word| word == "write")
}

#[track_caller]
fn tar(args: &[&str], archive: &std::path::Path, dir: &std::path::Path) {
    let mut tar = Command::new("tar");
    tar.arg(args[0]).arg(archive).arg("-C").arg(dir).args(&args[1..]);
    assert!(tar.status().expect("tar is there").success(), "{tar:?}");
}

#[test]
#[ignore = "needs root"]
fn a_format_1_data_directory_opens_completely() {
    let test_env = Arc::new(TestEnv::new());
    let data = test_env.dir().join("m");
    std::fs::create_dir(&data).unwrap();
    tar(&["-xzf"], &golden("manager.tar.gz"), &data);
    let cluster = Cluster::start_on(test_env);
    let shown = cluster.ok(["secret", "ls", "--format", "{{.Name}} {{.Version}} {{.Labels}}"]);
    assert_eq!(shown, "pw 1 env=prod\n");
    let history = cluster.ok(["secret", "history", "pw", "--format", "{{.Version}} {{.Current}}"]);
    assert_eq!(history, "2 no\n1 yes\n");
    let args = vec!["--hostname".to_owned(), "golden".to_owned()];
    let node = cluster.node_with(NodeOptions { args, ..NodeOptions::default() });
    let task = node.task("web");
    assert_eq!(task.text(node.path("db/pw")), Ok("first".to_owned()));
    cluster.ok(["secret", "rollback", "--wait", "--to", "2", "pw"]);
    assert_eq!(task.text(node.path("db/pw")), Ok("second".to_owned()));
}

/// `golden/rewrites.tar.gz` has three data directories of format 1. Each manager was killed during
/// `cluster rotate-store-keys`, just before it renamed the file after which its directory is named.
#[test]
#[ignore = "needs root"]
fn a_format_1_data_directory_opens_after_an_interrupted_rewrite() {
    for dir in ["before-store.redb.next", "before-store.mark.next", "before-kek.next"] {
        let test_env = Arc::new(TestEnv::new());
        tar(&["-xzf", dir], &golden("rewrites.tar.gz"), test_env.dir());
        std::fs::rename(test_env.dir().join(dir), test_env.dir().join("m")).unwrap();
        let cluster = Cluster::start_on(test_env);
        let node = cluster.node();
        cluster.ok([
            "service",
            "update",
            "--node-add",
            cluster.ok(["node", "ls", "-q"]).trim(),
            "web",
        ]);
        assert_eq!(node.task("web").text(node.path("pw")), Ok("first".to_owned()), "{dir}");
        assert_eq!(cluster.ok(["cluster", "rotate-store-keys", "--wait"]), "store keys 2\n");
        // The audit log, the key file, one generation, and the notice for older programs.
        assert_eq!(std::fs::read_dir(cluster.data()).unwrap().count(), 6, "{dir}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_format_1_node_identity_loads_and_a_newer_one_is_rejected() {
    let file = golden("node.identity");
    let facts = golden("node.txt");
    if is_writing() {
        std::fs::copy(Cluster::start().node().data().join("identity"), &file).unwrap();
    }
    let test_env = TestEnv::new();
    let store = IdentityStore::open(&test_env.dir().join("n")).unwrap();
    let put = |bytes: &[u8]| {
        std::fs::write(store.path(), bytes).unwrap();
        std::fs::set_permissions(store.path(), Permissions::from_mode(0o600)).unwrap();
    };
    let bytes = std::fs::read(&file).unwrap();
    put(&bytes);
    let stored = store.load().unwrap().unwrap();
    let subject = stored.identity.subject();
    let now = format!(
        "{} {} of cluster {} until {}, {} key bytes, {} roots, managers {:?}\n",
        subject.role.as_str(),
        subject.id,
        subject.cluster,
        subject.not_after,
        stored.identity.key().len(),
        stored.roots.len(),
        stored.managers,
    );
    if is_writing() {
        std::fs::write(&facts, &now).unwrap();
    }
    assert_eq!(std::fs::read_to_string(&facts).unwrap(), now);
    let mut newer = v1::NodeIdentity::decode(&*bytes).unwrap();
    newer.format = 2;
    put(&newer.encode_to_vec());
    let refused = store.load().unwrap_err().to_string();
    assert!(refused.contains("format 2") && refused.contains("only format 1"), "{refused}");
}

/// Guarantee G8: one bit of a node's identity file is flipped. The node still reads the right
/// identity, or refuses the file and names it.
#[test]
#[ignore = "needs root"]
fn a_bit_flip_in_a_node_identity_is_detected() {
    let test_env = TestEnv::new();
    let store = IdentityStore::open(&test_env.dir().join("n")).unwrap();
    std::fs::copy(golden("node.identity"), store.path()).unwrap();
    std::fs::set_permissions(store.path(), Permissions::from_mode(0o600)).unwrap();
    let first = store.load().unwrap().unwrap();
    store.save(&first.identity, &first.roots, &first.managers, &[], first.cluster_size).unwrap();
    let bytes = std::fs::read(store.path()).unwrap();
    let mut refused = 0;
    for at in 0..bytes.len() {
        let mut bad = bytes.clone();
        bad[at] ^= 1 << (at % 8);
        std::fs::write(store.path(), bad).unwrap();
        match store.load() {
            Ok(found) => {
                let found = found.expect("the file is there");
                assert!(found.identity.chain().eq(first.identity.chain()), "byte {at}");
                assert_eq!(found.identity.key().as_slice(), first.identity.key().as_slice());
                assert_eq!((&found.roots, &found.managers), (&first.roots, &first.managers));
            }
            Err(error) => {
                refused += 1;
                assert!(error.to_string().contains("/n/identity"), "byte {at}: {error}");
            }
        }
    }
    assert!(refused >= bytes.len() - 2, "{refused} of {} flips were found", bytes.len());
}

fn chunk() -> v1::AssignmentPart {
    let revision = |index| Some(v1::RevisionRef { incarnation: 1, index });
    let value = || Some(v1::ValueRef { secret: "s".repeat(25), version: 2 });
    let grant = v1::AssignedGrantRecord {
        id: 1,
        value: value(),
        size: 3,
        is_written: false,
        name: "pw".into(),
        target: "db/pw".into(),
        uid: 4,
        gid: 5,
        mode: 0o440,
        window: None,
    };
    v1::AssignmentPart {
        applies_to: revision(6),
        results_in: revision(7),
        enc: vec![8; 32].into(),
        tasks: vec![v1::AssignedTaskRecord {
            is_held: false,
            id: "t".repeat(25),
            service: "web".into(),
            grants: vec![grant.clone()],
            rejected: "why".into(),
            on_rotate: String::new(),
            is_canary: false,
        }],
        removed_tasks: vec!["u".repeat(25)],
        values: vec![v1::ValueRecord { key: value(), ciphertext: vec![9; 19].into() }],
        removed_values: vec![v1::ValueRef { secret: "v".repeat(25), version: 1 }],
        more: true,
        managers: vec!["127.0.0.1:7070".into()],
        changed_grants: vec![v1::ChangedGrantsRecord { task: "w".repeat(25), grants: vec![grant] }],
        ca: vec![10; 20].into(),
        cluster_size: None,
        revoked: Vec::new(),
        question: None,
        hostname: String::new(),
    }
}

#[test]
#[ignore = "needs root"]
fn dispatch_messages_are_compatible_across_builds() {
    let revision = Some(v1::RevisionRef { incarnation: 1, index: 2 });
    let messages = [
        ("part", chunk().encode_to_vec()),
        (
            "request",
            v1::AssignmentsRequest {
                stream_key: vec![1; 32].into(),
                last: revision,
                live: vec!["t".repeat(25)],
                ..Default::default()
            }
            .encode_to_vec(),
        ),
        (
            "claim",
            v1::ClaimTaskRequest {
                id: "t".repeat(25),
                service: "web".into(),
                cgroup: "/c".into(),
                pod_token: String::new(),
                is_running: false,
                succeeds: String::new(),
            }
            .encode_to_vec(),
        ),
        ("report", v1::ReportRequest { revision, ..Default::default() }.encode_to_vec()),
    ];
    let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
    let now: String =
        messages.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))).collect();
    let path = golden("dispatch.txt");
    if is_writing() {
        std::fs::write(&path, &now).unwrap();
    }
    assert_eq!(std::fs::read_to_string(&path).unwrap(), now);
}
