//! Backup, restore and `--force-new-cluster` (guarantees G22 and G25, docs/operate/backups.md). The tests
//! check what a backup contains and how it can be opened. They also check that a restored cluster
//! continues with its nodes.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use age::secrecy::ExposeSecret;
use keyhole_proto::v1;
use keyhole_tests::fake_node::FakeNode;
use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, Node, TestEnv, wait};
use prost::Message;
use rustix::process::Signal;

const MARKER: &[u8] = b"canary-7f3a91c2-a-value-that-is-in-no-backup-in-clear";

fn text(path: &Path) -> &str {
    path.to_str().expect("our paths are UTF-8")
}

fn passphrase(cluster: &Cluster) -> PathBuf {
    let file = cluster.test_env().dir().join("passphrase");
    fs::write(&file, "correct horse battery staple\n").expect("our folder");
    file
}

/// Creates a new age identity. Returns its file, its recipient and the identity itself.
fn identity(cluster: &Cluster, name: &str) -> (PathBuf, String, age::pq::Identity) {
    let identity = age::pq::Identity::generate();
    let file = cluster.test_env().dir().join(name);
    fs::write(&file, identity.to_string().expose_secret()).expect("our folder");
    (file, identity.to_public().to_string(), identity)
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

fn wait_for_nodes(cluster: &Cluster, nodes: usize) {
    wait::until("the nodes to be connected", || {
        match cluster.keyhole(["node", "ls", "--format", "{{.Status}}"]) {
            list if list.stdout.matches("Ready").count() == nodes => Ok(()),
            list => Err(list.stdout + &list.stderr),
        }
    });
}

/// After the root CA was replaced, nodes trust only the new CA. So they do not follow a cluster
/// that is restored from an older backup. `cluster status` has to tell the operator early that a
/// new backup is needed.
#[test]
#[ignore = "needs root"]
fn nodes_reject_a_cluster_restored_from_before_a_ca_rotation() {
    let mut cluster = Cluster::start();
    cluster.ok(["cluster", "update", "--cert-expiry", "60s"]);
    cluster.ok_with(["secret", "create", "pw", "-"], b"first");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = cluster.node();
    let task = node.task("web");
    let phrase = passphrase(&cluster);
    let file = cluster.test_env().dir().join("backup.age");
    cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    let outdated =
        |manager: &Cluster| manager.ok(["cluster", "status", "-f", "{{.BackupOfFormerCA}}"]);
    assert_eq!(outdated(&cluster), "false\n");
    assert_eq!(cluster.ok(["cluster", "ca", "--rotate", "--wait"]), "root CA 1\n");
    assert_eq!(outdated(&cluster), "true\n");
    assert!(cluster.ok(["cluster", "status"]).contains("create a new backup"));
    cluster.stop(Signal::KILL);
    fs::remove_dir_all(cluster.data()).expect("our folder");
    let data = cluster.data().to_owned();
    let args = ["--data-dir", text(&data), "--passphrase-file", text(&phrase)];
    cluster.ok(["cluster", "restore", "--from", text(&file)].iter().chain(&args));
    cluster.resume();
    wait::until("the node to say what is wrong", || {
        let status = node.keyhole(["node", "status", "--format", "{{.Trouble}}"]);
        if status.stdout.contains("not signed by this cluster's CA") {
            Ok(())
        } else {
            Err(status.stdout + &status.stderr)
        }
    });
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("first"), "its tasks read on");
}

/// G30: the restored cluster reuses version number 2 for a value that the program has not read.
#[test]
#[ignore = "needs root"]
fn a_version_number_reused_after_a_restore_is_not_mistaken_for_the_old_version() {
    let mut machine = keyhole_tests::Machine::start();
    let task = machine.web("first");
    let phrase = passphrase(&machine.cluster);
    let file = machine.cluster.test_env().dir().join("backup.age");
    machine.cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    machine.rotate("pw", "lost");
    assert_eq!(task.text(machine.secret_path("pw")).as_deref(), Ok("lost"));
    let cluster = &mut machine.cluster;
    cluster.stop(Signal::KILL);
    fs::remove_dir_all(cluster.data()).expect("our folder");
    let args = ["--data-dir", text(cluster.data()), "--passphrase-file", text(&phrase)];
    cluster.ok(["cluster", "restore", "--from", text(&file)].iter().chain(&args));
    cluster.resume();
    machine.cluster.ok_with(["secret", "rotate", "pw", "-"], b"third");
    let state =
        || machine.cluster.ok(["secret", "status", "--format", "{{.Version}} {{.State}}", "pw"]);
    machine.wait_until("the state unknown", || state() == "2 unknown\n");
    assert_eq!(task.text(machine.secret_path("pw")).as_deref(), Ok("third"));
    machine.wait_until("the state current", || state() == "2 current\n");
}

/// Everything that has to be the same after a restore: ids, versions, times and grants.
fn describe_state(cluster: &Cluster) -> Vec<String> {
    let of = |args: &[&str]| cluster.ok(args);
    vec![
        of(&["secret", "inspect", "pw", "other"]),
        of(&["secret", "history", "--format", "{{.Version}} {{.Current}} {{.Pinned}}", "pw"]),
        of(&["service", "inspect", "web"]),
        of(&["service", "ps", "--format", "{{.ID}} {{.Node}}", "--no-trunc", "web"]),
        of(&["node", "ls", "--format", "{{.ID}} {{.Hostname}}"]),
        of(&["cluster", "status", "-f", "{{.ID}} {{.CreatedAt}} {{.ValueBytes}}"]),
    ]
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

/// G22: all managers are lost with their disks. The cluster is restored from a backup to a new
/// directory, at the same address. The running tasks read continuously, the node comes back by itself,
/// and a rotation reaches it.
#[test]
#[ignore = "needs root"]
fn nodes_reconnect_automatically_to_a_restored_cluster() {
    let mut managers = Cluster::start_many(3);
    let first = &managers[0];
    first.ok_with(["secret", "create", "pw", "-"], MARKER);
    first.ok_with(["secret", "create", "other", "-"], b"other");
    first.ok_with(["secret", "rotate", "pw", "-"], b"second");
    first.ok([
        "service",
        "create",
        "--any-node",
        "web",
        "--secret",
        "pw",
        "--secret",
        "source=pw,target=old,version=1",
    ]);
    let node = first.node();
    let task = node.task("web");
    let stranger = block_on(FakeNode::join(first.address(), &first.node_token(), "stranger"));
    let stranger = stranger.expect("it joins");
    wait_for_nodes(first, 1);
    let old_worker = first.node_token();
    let phrase = passphrase(first);
    let file = first.test_env().dir().join("backup.age");
    let said =
        managers[1].ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    assert!(said.starts_with(text(&file)), "{said}");
    let before = describe_state(first);
    // This task is newer than the backup. It keeps its files too.
    let later = node.task("web");

    let stop = AtomicBool::new(false);
    let paths = [node.path("pw"), node.path("old")];
    let said = std::thread::scope(|scope| {
        let stopping = &stop;
        let read = paths.clone();
        let reader = scope.spawn(move || {
            while !stopping.load(Ordering::Relaxed) {
                assert_eq!(
                    task.text(&read[1]).as_deref(),
                    Ok(std::str::from_utf8(MARKER).unwrap())
                );
                assert!(["second", "third"].contains(&task.text(&read[0]).unwrap().as_str()));
                wait::pause();
            }
            task
        });
        let stopping = &stop;
        let read = paths.clone();
        let younger = scope.spawn(move || {
            while !stopping.load(Ordering::Relaxed) {
                assert!(["second", "third"].contains(&later.text(&read[0]).unwrap().as_str()));
                wait::pause();
            }
        });
        for manager in &mut managers {
            manager.stop(Signal::KILL);
            fs::remove_dir_all(manager.data()).expect("our folder");
        }
        let first = &mut managers[0];
        let data = first.data().to_owned();
        let args = ["--data-dir", text(&data), "--passphrase-file", text(&phrase)];
        let said = first.ok(["cluster", "restore", "--from", text(&file)].iter().chain(&args));
        assert!(said.contains(", 2 secrets, 1 service, 2 nodes"), "{said}");
        first.resume();
        wait_for_nodes(first, 1);
        first.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"third");
        first.ok(["secret", "rollback", "pw"]);
        first.ok(["secret", "rollback", "pw", "--to", "3"]);
        stop.store(true, Ordering::Relaxed);
        drop(reader.join().expect("the task reads on all the time"));
        younger.join().expect("so does the one that is younger than the backup");
        said
    });
    let (restored, lost) = managers.split_first_mut().expect("three");
    for manager in lost {
        assert!(!manager.data().exists());
    }
    let now = describe_state(restored);
    assert_eq!((&now[4], &now[5][..25]), (&before[4], &before[5][..25]), "the nodes, the cluster");
    assert_eq!(restored.ok(["cluster", "status", "-f", "{{.KeyEpoch}}"]), "2\n");
    let incarnation = restored.ok(["cluster", "status", "-f", "{{.Incarnation}}"]);
    assert!(said.contains(&format!("incarnation {}, ", incarnation.trim())), "{said}");
    assert_ne!(incarnation, "1\n");
    assert_eq!(restored.ok(["manager", "ls", "--format", "{{.Member}}"]), "4\n");
    let refused = block_on(FakeNode::join(restored.address(), &old_worker, "late"));
    assert!(refused.unwrap_err().to_string().contains("root is not the token's"));
    // A node that was offline during the restore still has a certificate of the previous CA. The
    // cluster trusts this certificate until the operator runs `keyhole cluster update
    // --forget-former-ca`.
    let manager = block_on(Operator::connect(restored.socket())).expect("it serves");
    let files = block_on(stranger.files(&["web"], manager.manager())).expect("it is believed");
    assert!(files.values().any(|file| file.bytes == MARKER));
    restored.ok(["cluster", "update", "--forget-former-ca"]);
    wait::until("the former CA to be forgotten", || {
        match block_on(stranger.files(&["web"], manager.manager())) {
            Err(_) => Ok(()),
            Ok(_) => Err("it is still believed".to_owned()),
        }
    });
    // The restored cluster has all keys that a new manager needs, so another manager can join.
    let second = restored.join();
    assert!(second.ok(["secret", "ls", "--format", "{{.Name}}"]).contains("pw"));
    let audit = audit(restored.data());
    assert!(audit.contains("\"cluster.restore\""), "{audit}");
}

fn audit(data: &Path) -> String {
    let files = fs::read_dir(data.join("audit")).expect("it is there");
    files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect()
}

/// G22: after a restore, all commands show exactly what they showed at the time of the backup.
#[test]
#[ignore = "needs root"]
fn cli_output_is_identical_after_a_restore() {
    let mut cluster = Cluster::start();
    for name in ["pw", "other"] {
        cluster.ok_with(["secret", "create", "--label", "a=b", name, "-"], b"one");
    }
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"two");
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"three");
    cluster.ok(["secret", "rollback", "pw"]);
    cluster.ok([
        "service",
        "create",
        "--any-node",
        "web",
        "--secret",
        "source=pw,target=t,uid=7,version=1",
    ]);
    let mut node = cluster.node();
    let task = node.task("web");
    let file = cluster.test_env().dir().join("b.age");
    let phrase = passphrase(&cluster);
    cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    let before = describe_state(&cluster);
    cluster.stop(Signal::KILL);
    fs::remove_dir_all(cluster.data()).expect("our folder");
    let data = cluster.data().to_owned();
    cluster.ok_with(
        [
            "cluster",
            "restore",
            "--from",
            text(&file),
            "--data-dir",
            text(&data),
            "--passphrase-file",
            "-",
        ],
        b"correct horse battery staple",
    );
    cluster.resume();
    wait_for_nodes(&cluster, 1);
    assert_eq!(describe_state(&cluster), before);
    assert_eq!(task.text(node.path("t")).as_deref(), Ok("one"));
    // Restart the node. It knows only the previous root CA, but has to connect.
    drop(task);
    node.stop(Signal::TERM);
    node.resume();
    wait_for_nodes(&cluster, 1);
}

/// After a restore, nodes get certificates of the new CA at their next renewal. From then on they
/// trust only the new CA.
#[test]
#[ignore = "needs root"]
fn nodes_stop_trusting_the_former_ca_at_their_next_renewal() {
    let test_env = std::sync::Arc::new(TestEnv::new());
    let mut cluster = Cluster::start_with(test_env, &[]);
    cluster.ok(["cluster", "update", "--cert-expiry", "10s"]);
    let node = cluster.node();
    let file = cluster.test_env().dir().join("b.age");
    let phrase = passphrase(&cluster);
    cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    let former = roots(&node);
    cluster.stop(Signal::KILL);
    fs::remove_dir_all(cluster.data()).expect("our folder");
    let data = cluster.data().to_owned();
    let args = ["--data-dir", text(&data), "--passphrase-file", text(&phrase)];
    cluster.ok(["cluster", "restore", "--from", text(&file)].iter().chain(&args));
    cluster.resume();
    wait::until("the node to trust the new root alone", || match roots(&node) {
        now if now.len() == 1 && now != former => Ok(()),
        now => Err(format!("{} roots", now.len())),
    });
    cluster.ok(["cluster", "update", "--forget-former-ca"]);
    cluster.restart(Signal::TERM);
    wait_for_nodes(&cluster, 1);
}

fn roots(node: &Node) -> Vec<Vec<u8>> {
    let bytes = fs::read(node.data().join("identity")).expect("it has joined");
    let identity = v1::NodeIdentity::decode(&*bytes).expect("it is one");
    identity.roots.iter().map(|root| root.to_vec()).collect()
}

/// G22: a backup is an encrypted age file that only its owner can read. It opens only with the
/// right key. A failed backup or restore leaves no file behind.
#[test]
#[ignore = "needs root"]
fn a_backup_requires_its_key_and_contains_no_plaintext() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], MARKER);
    let (ours, recipient, identity) = identity(&cluster, "identity");
    let (theirs, ..) = self::identity(&cluster, "another");
    let file = cluster.test_env().dir().join("b.age");
    cluster.ok(["cluster", "backup", "--recipient", &recipient, text(&file)]);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let refused = cluster.refused(["cluster", "backup", "--recipient", &recipient, text(&file)]);
    assert!(refused.contains("--overwrite"), "{refused}");
    cluster.ok(["cluster", "backup", "--overwrite", "--recipient", &recipient, text(&file)]);
    let sealed = fs::read(&file).unwrap();
    assert!(sealed.starts_with(b"age-encryption.org/v1\n") && !contains(&sealed, MARKER));
    let mut opened = Vec::new();
    let decryptor = age::Decryptor::new(&*sealed).unwrap();
    let identities = std::iter::once(&identity as &dyn age::Identity);
    decryptor.decrypt(identities).unwrap().read_to_end(&mut opened).unwrap();
    assert!(opened.starts_with(b"keyhole backup\n") && !contains(&opened, MARKER));
    assert!(audit(cluster.data()).contains(&recipient), "who made a backup to whom is recorded");
    let at = cluster.ok(["cluster", "status", "-f", "{{.LastBackupAt}}"]);
    assert!(at.starts_with("20"), "{at}");

    let dir = cluster.test_env().dir().join("restored");
    let restore = |unlock: &[&str]| {
        let args = ["cluster", "restore", "--from", text(&file), "--data-dir", text(&dir)];
        cluster.refused(args.iter().chain(unlock))
    };
    let phrase = passphrase(&cluster);
    let refused = restore(&["--identity-file", text(&theirs)]);
    assert!(refused.contains("none of the identities can decrypt it"), "{refused}");
    let refused = restore(&["--identity-file", text(&phrase)]);
    assert!(refused.contains("AGE-SECRET-KEY-1"), "{refused}");
    let refused = restore(&["--passphrase-file", text(&phrase)]);
    assert!(refused.contains("give --identity-file"), "{refused}");
    assert!(!dir.exists(), "nothing is left");
    let refused = cluster.refused(["cluster", "backup", "--recipient", "age1no", "/dev/null/x"]);
    assert!(refused.contains("cannot write"), "{refused}");
    let other = cluster.test_env().dir().join("other");
    let refused = cluster.refused(["cluster", "backup", "--recipient", "age1no", text(&other)]);
    assert!(refused.contains("recipient \"age1no\""), "{refused}");
    let left: Vec<_> = fs::read_dir(cluster.test_env().dir()).unwrap().collect();
    assert!(
        left.iter()
            .all(|f| !contains(f.as_ref().unwrap().file_name().as_encoded_bytes(), b".part"))
    );

    // A restore refuses a directory that is not empty.
    let restored =
        ["cluster", "restore", "--from", text(&file), "--identity-file", text(&ours), "--data-dir"];
    let refused = cluster.refused(restored.iter().chain(&[text(cluster.data())]));
    assert!(refused.contains("is not empty"), "{refused}");
    // This is also true for a directory that has only an old audit log. The restore must not continue
    // that audit log.
    let kept = cluster.test_env().dir().join("kept");
    fs::create_dir_all(kept.join("audit")).unwrap();
    let lines = "audit/audit-000001.jsonl";
    fs::copy(cluster.data().join(lines), kept.join(lines)).unwrap();
    let refused = cluster.refused(restored.iter().chain(&[text(&kept)]));
    assert!(refused.contains("is not empty") && refused.contains(lines), "{refused}");
    fs::remove_dir_all(&kept).unwrap();
    let locked = cluster.test_env().dir().join("p.age");
    cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&locked)]);
    let args = ["--data-dir", text(&dir), "--passphrase-file", "-"];
    let args = ["cluster", "restore", "--from", text(&locked)].into_iter().chain(args);
    let refused = cluster.refused_with(args, b"wrong horse");
    assert!(refused.contains("the passphrase is wrong"), "{refused}");
    assert!(!dir.exists(), "nothing is left");
}

/// G22: `--check` opens a backup as a restore does, but writes nothing. It lists the secrets that
/// are newer in the running cluster.
#[test]
#[ignore = "needs root"]
fn a_backup_can_be_checked_while_its_cluster_runs() {
    let mut cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], MARKER);
    cluster.ok_with(["secret", "create", "other", "-"], MARKER);
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let file = cluster.test_env().dir().join("b.age");
    let phrase = passphrase(&cluster);
    cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    let from = ["cluster", "restore", "--check", "--from", text(&file)];
    let check = [&from[..], &["--passphrase-file", text(&phrase)]].concat();
    let files = || fs::read_dir(cluster.test_env().dir()).unwrap().count();
    let before = files();
    let said = cluster.ok(&check);
    let id = cluster.ok(["cluster", "status", "-f", "{{.ID}}"]);
    let at = cluster.ok(["cluster", "status", "-f", "{{.LastBackupAt}}"]);
    let found = format!(
        "can be restored: cluster {} as of {}, 2 secrets, 1 service, 0 nodes\n",
        id.trim(),
        at.trim()
    );
    assert_eq!(said, format!("{found}no secret in the cluster is newer than the backup\n"));

    cluster.ok_with(["secret", "create", "new", "-"], MARKER);
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"second");
    cluster.ok(["secret", "rollback", "pw"]);
    let newer = "new: not in the backup\npw: version 2, but the newest in the backup is 1\n";
    assert_eq!(cluster.ok(&check), format!("{found}{newer}"));
    assert_eq!(files(), before, "nothing is written");
    let wrong = cluster.refused_with(from.iter().chain(&["--passphrase-file", "-"]), b"wrong");
    assert!(wrong.contains("the passphrase is wrong"), "{wrong}");
    let output = Cluster::start().keyhole(&check);
    assert_eq!((output.code, output.stdout), (0, found.clone()));
    assert!(output.stderr.contains("not compared") && output.stderr.contains("another cluster"));
    cluster.stop(Signal::KILL);
    let output = cluster.keyhole(&check);
    assert_eq!((output.code, output.stdout), (0, found), "the managers are lost");
    assert!(output.stderr.contains("not compared with the running cluster"), "{}", output.stderr);
}

/// If a restored manager started while the original cluster runs, nodes would flap between the two.
#[test]
#[ignore = "needs root"]
fn a_restored_manager_refuses_to_start_while_the_original_cluster_runs() {
    let mut managers = Cluster::start_many(2);
    let file = managers[0].test_env().dir().join("b.age");
    let phrase = passphrase(&managers[0]);
    managers[0].ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&file)]);
    let (first, restored) = managers.split_at_mut(1);
    let first = &mut first[0];
    let restored = &mut restored[0];
    restored.stop(Signal::KILL);
    fs::remove_dir_all(restored.data()).expect("our folder");
    let data = restored.data().to_owned();
    let args = ["--data-dir", text(&data), "--passphrase-file", text(&phrase)];
    restored.ok(["cluster", "restore", "--from", text(&file)].iter().chain(&args));
    let said = restored.fails_to_start();
    let runs = format!("a manager of the same cluster runs at {}", first.address());
    assert!(said.contains(&runs) && said.contains("--force-new-cluster"), "{said}");
    // The operator wants both clusters, and says so once.
    restored.resume_with(&["--force-new-cluster"]);
    restored.restart(Signal::TERM);
    assert_eq!(restored.ok(["manager", "ls", "--format", "{{.Status}}"]), "Leader\n");
}

/// A full disk or a closed pipe must not look like a backup. Clients of older versions cannot say
/// whether they have stored a backup, so theirs counts when it begins.
#[test]
#[ignore = "needs root"]
fn only_a_stored_backup_counts_as_the_last_backup() {
    let cluster = Cluster::start();
    let (_, recipient, _) = identity(&cluster, "identity");
    let last = || cluster.ok(["cluster", "status", "-f", "{{.LastBackupAt}}"]);
    let backup = |to: fs::File| {
        let mut command = cluster.command(["cluster", "backup", "--recipient", &recipient, "-"]);
        command.stdout(to).stderr(Stdio::null()).status().unwrap().code()
    };
    assert_eq!(backup(fs::File::options().write(true).open("/dev/full").unwrap()), Some(1));
    assert_eq!(last(), "\n");
    let begun = format!("\"recipients\":[\"{recipient}\"]");
    assert!(audit(cluster.data()).contains(&begun), "the manager has sent it to somebody");
    assert_eq!(backup(fs::File::create(cluster.test_env().dir().join("b.age")).unwrap()), Some(0));
    let stored = last();
    assert!(stored.starts_with("20"), "{stored}");
    let done = "\"action\":\"cluster.backup\"";
    assert_eq!(audit(cluster.data()).matches(done).count(), 1);
}

/// G22: a restore detects every changed bit and every truncation of a backup. The error has one
/// line, and the restore leaves no directory.
#[test]
#[ignore = "needs root"]
fn a_damaged_backup_is_refused_and_leaves_nothing() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], &[7; 200_000]);
    let (key, recipient, _) = identity(&cluster, "identity");
    let dir = cluster.test_env().dir();
    let file = dir.join("b.age");
    let damaged = dir.join("d.age");
    let data = dir.join("restored");
    cluster.ok(["cluster", "backup", "--recipient", &recipient, text(&file)]);
    let whole = fs::read(&file).unwrap();
    let args = [
        "cluster",
        "restore",
        "--from",
        text(&damaged),
        "--identity-file",
        text(&key),
        "--data-dir",
        text(&data),
    ];
    let refuse = |bytes: &[u8], what: &str| {
        fs::write(&damaged, bytes).unwrap();
        let refused = cluster.refused(args);
        assert!(refused.contains(text(&damaged)), "{what}: {refused}");
        assert!(!data.exists(), "{what}: nothing is left");
    };
    for part in 0..24 {
        let at = part * (whole.len() - 1) / 23;
        let mut flipped = whole.clone();
        flipped[at] ^= 1 << (part % 8);
        refuse(&flipped, &format!("bit {} of byte {at}", part % 8));
        refuse(&whole[..at], &format!("cut at {at}"));
    }
    // Cut the file exactly between two of age's chunks. After that, try a file with one more byte
    // at its end.
    refuse(&whole[..whole.len() - (whole.len() - 200) % (65_536 + 16)], "cut at a piece");
    refuse(&[&whole[..], b"x"].concat(), "longer");
    fs::write(&damaged, &whole).unwrap();
    cluster.ok(args);
    assert!(data.join("snapshot-1").exists());
}

/// How long the reader of the backup waits before it reads. This is longer than the 10 s after
/// which a manager closes a silent connection.
const PAUSE: Duration = Duration::from_secs(12);

/// `keyhole cluster backup` can write to a pipe. The program that reads the pipe may first ask for
/// a password, as ssh does. The backup has to wait for this program.
#[test]
#[ignore = "needs root"]
fn a_backup_waits_for_its_reader() {
    let cluster = Cluster::start();
    cluster.create_secrets((0..8).map(|n| format!("s{n}")), &[b'x'; 500 << 10]);
    let (key, recipient, _) = identity(&cluster, "identity");
    let mut command = cluster.command(["cluster", "backup", "--recipient", &recipient, "-"]);
    let mut backup = command.stdout(Stdio::piped()).spawn().unwrap();
    std::thread::sleep(PAUSE);
    let mut bytes = Vec::new();
    backup.stdout.take().unwrap().read_to_end(&mut bytes).unwrap();
    assert!(backup.wait().unwrap().success(), "{} bytes", bytes.len());
    let dir = cluster.test_env().dir();
    let file = dir.join("b.age");
    let data = dir.join("restored");
    fs::write(&file, bytes).unwrap();
    let from = ["cluster", "restore", "--from", text(&file), "--identity-file", text(&key)];
    cluster.ok(from.iter().chain(&["--data-dir", text(&data)]));
}

/// The audit log may be on a disk of its own that is full or read-only. In that case the restore
/// must not create a store, because the audit log would have no line about the restore.
#[test]
#[ignore = "needs root"]
fn a_restore_that_cannot_be_audited_creates_nothing() {
    let cluster = Cluster::start();
    let (key, recipient, _) = identity(&cluster, "identity");
    let dir = cluster.test_env().dir();
    let file = dir.join("b.age");
    let data = dir.join("restored");
    cluster.ok(["cluster", "backup", "--recipient", &recipient, text(&file)]);
    fs::create_dir(&data).unwrap();
    let disk = cluster.test_env().small_disk("restored/audit", 1);
    let args = ["--identity-file", text(&key), "--data-dir", text(&data)];
    let restore = ["cluster", "restore", "--from", text(&file)];
    let refuse = |reason: &str| {
        let refused = cluster.refused(restore.iter().chain(&args));
        assert!(
            refused.contains(text(disk.mount_point())) && refused.contains(reason),
            "{refused}"
        );
        let left = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["audit"], "{reason}");
        assert_eq!(fs::read_dir(disk.mount_point()).unwrap().count(), 0, "{reason}");
    };
    // Fill the disk with a file that is deleted, but still open.
    let filler = disk.mount_point().join("filler");
    let mut full = fs::File::create(&filler).unwrap();
    fs::remove_file(&filler).unwrap();
    while full.write_all(&[0; 4096]).is_ok() {}
    refuse("nothing was restored: the last lines of the audit log (1) could not be written");
    drop(full);
    disk.make_read_only();
    refuse("cannot open the audit log in");
    disk.resize(1);
    cluster.ok(restore.iter().chain(&args));
    let lines = fs::read_to_string(data.join("audit/audit-000001.jsonl")).unwrap();
    assert!(lines.contains("\"action\":\"cluster.restore\""), "{lines}");
}

/// G25: two of three managers are lost for good. The third continues alone with everything that was
/// acknowledged, and the tasks keep their files.
#[test]
#[ignore = "needs root"]
fn force_new_cluster_recovers_from_one_of_three_managers() {
    let mut managers = Cluster::start_many(3);
    let node = managers[0].node();
    managers[0].ok_with(["secret", "create", "pw", "-"], b"first");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let task = node.task("web");
    let refused = Cluster::start().keyhole(["manager", "run", "--init", "--force-new-cluster"]);
    assert!(refused.stderr.contains("cannot be used with"), "{}", refused.stderr);
    for at in 0..20 {
        managers[at % 3].ok_with(["secret", "create", &format!("s{at}"), "-"], b"v");
    }
    managers[2].ok(["secret", "ls"]);
    // While the other two managers still run, `--force-new-cluster` is refused, because the cluster
    // still works.
    managers[2].stop(Signal::TERM);
    let address = managers[2].address().to_string();
    let socket = managers[2].socket().to_owned();
    let data = managers[2].data().to_owned();
    let run = ["manager", "run", "--force-new-cluster", "--listen", &address];
    let dirs = ["--socket", text(&socket), "--data-dir", text(&data)];
    let refused = managers[2].keyhole(run.iter().chain(&dirs));
    assert!(refused.stderr.contains("may still have a quorum"), "{}", refused.stderr);
    managers[2].resume();
    managers[2].ok(["secret", "ls"]);
    for manager in &mut managers {
        manager.stop(Signal::KILL);
    }
    let mut third = managers.pop().unwrap();
    third.resume_with(&["--force-new-cluster"]);
    assert!(!third.data().join("log-1").exists(), "the old cluster's log is gone");
    assert!(third.manager().log().contains("is now the cluster's only manager"));
    assert_eq!(third.ok(["manager", "ls", "--format", "{{.Member}} {{.Role}}"]), "3 Voter\n");
    let names = third.ok(["secret", "ls", "--format", "{{.Name}}"]);
    for at in 0..20 {
        assert!(names.lines().any(|name| name == format!("s{at}")), "{names}");
    }
    wait_for_nodes(&third, 1);
    third.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"second");
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("second"));
    let incarnation = third.ok(["cluster", "status", "-f", "{{.Incarnation}}"]);
    assert_ne!(incarnation, "1\n");
    // If `--force-new-cluster` is given again, it changes nothing.
    third.stop(Signal::TERM);
    third.resume_with(&["--force-new-cluster"]);
    assert!(third.manager().log().contains("nothing was changed"));
    assert_eq!(third.ok(["cluster", "status", "-f", "{{.Incarnation}}"]), incarnation);
    wait_for_nodes(&third, 1);
    third.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"third");
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("third"));
    // The other two managers come back with an outdated history, and the node does not follow them.
    // If the node already has a certificate of the new CA, it does not even trust them.
    let told = ["older than the one that this node has seen", "not signed by this cluster's CA"];
    third.stop(Signal::TERM);
    for manager in &mut managers {
        manager.resume();
    }
    wait::until("the node to say what is wrong", || {
        let status = node.keyhole(["node", "status", "--format", "{{.Trouble}}"]);
        if told.iter().any(|reason| status.stdout.contains(reason)) {
            Ok(())
        } else {
            Err(status.stdout + &status.stderr)
        }
    });
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("third"));
    third.resume();
    let fourth = third.join();
    assert!(fourth.ok(["manager", "ls", "--format", "{{.Member}}"]).contains('4'));
}
