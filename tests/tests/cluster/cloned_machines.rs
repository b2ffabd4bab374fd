//! A data directory was copied, for example with a cloned VM. A node's copy does not disturb the
//! original, and a manager's copy never votes.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_tests::{Cluster, Daemon, Node, NodeOptions, TestEnv, wait};
use rustix::process::Signal;

/// The lifetime of a certificate in this test.
const LIFE: Duration = Duration::from_secs(10);

fn start_clone(cluster: &Cluster, node: &Node) -> Node {
    let data = cluster.test_env().dir().join("copy");
    assert!(Command::new("cp").arg("-a").arg(node.data()).arg(&data).status().unwrap().success());
    // Another machine does not have the cgroups of these tasks.
    std::fs::remove_dir_all(data.join("tasks")).unwrap();
    cluster.node_with(NodeOptions { data: Some(data), ..NodeOptions::default() })
}

fn wait_for_trouble(node: &Node, words: &str) {
    wait::until(words, || match node.ok(["node", "status", "--format", "{{.Trouble}}"]) {
        reason if reason.contains(words) => Ok(()),
        reason => Err(reason),
    });
}

/// The certificate outlasts this test, because a renewal would give the managers another reason.
#[test]
#[ignore = "needs root"]
fn every_manager_refuses_the_clone_of_a_connected_node() {
    let managers = Cluster::start_many(3);
    managers[0].ok(["service", "create", "--any-node", "web"]);
    let node = managers[0].node();
    let _task = node.task("web");
    let copy = start_clone(&managers[0], &node);
    let mut awaited: Vec<_> =
        managers.iter().map(|manager| manager.address().to_string()).collect();
    wait::until_within(3 * wait::DEFAULT_TIMEOUT, "three refusals", || {
        let reason = copy.ok(["node", "status", "--format", "{{.Trouble}}"]);
        if reason.contains("another process with the identity of this node") {
            awaited.retain(|address| !reason.starts_with(address));
        }
        if awaited.is_empty() { Ok(()) } else { Err(reason) }
    });
}

/// The node changes its manager and renews its certificate twice, while the copy tries to connect to
/// each of the three managers.
#[test]
#[ignore = "needs root"]
fn a_cloned_node_does_not_disturb_the_originals_tasks() {
    let first = Cluster::start_with(Arc::new(TestEnv::new()), &["--cert-expiry", "10s"]);
    let mut managers = vec![first];
    managers.extend([managers[0].join(), managers[0].join()]);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = managers[0].node();
    let task = node.task("web");
    let connected = || node.ok(["node", "status", "--format", "{{.Manager}}"]).trim().to_owned();
    let before = connected();

    let copy = start_clone(&managers[0], &node);
    let trouble = || copy.ok(["node", "status", "--format", "{{.Trouble}}"]);
    wait_for_trouble(&copy, "identity");

    let start = Instant::now();
    let mut reads = 0;
    let mut moved = false;
    while start.elapsed() < 2 * LIFE {
        assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"), "after {:?}", start.elapsed());
        reads += 1;
        if !moved && start.elapsed() > LIFE / 2 {
            let at = managers
                .iter()
                .position(|manager| manager.address().to_string() == before)
                .unwrap();
            managers[at].restart(Signal::KILL);
            moved = true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(reads > 200 && trouble().contains("identity"), "{reads} reads; {}", trouble());
    assert!(!connected().is_empty());
    let new = node.task("web");
    assert_eq!(new.text(node.path("pw")).as_deref(), Ok("v"));
}

#[test]
#[ignore = "needs root"]
fn a_stale_clone_of_a_node_cannot_reconnect() {
    let cluster = Cluster::start_with(Arc::new(TestEnv::new()), &["--cert-expiry", "10s"]);
    let mut node = cluster.node();
    let data = cluster.test_env().dir().join("copy");
    assert!(Command::new("cp").arg("-a").arg(node.data()).arg(&data).status().unwrap().success());
    wait::until("the use of a new key", || {
        match cluster.ok(["audit", "tail", "--data-dir", &cluster.data().display().to_string()]) {
            lines if lines.contains("node.certificate") => Ok(()),
            lines => Err(lines),
        }
    });
    node.stop(Signal::TERM);

    let mut copy = cluster.node_with(NodeOptions { data: Some(data), ..NodeOptions::default() });
    copy.supervisor().wait_for_word("renew");
    wait_for_trouble(&copy, "this identity is an old copy");
    node.resume();
    node.ok(["node", "status", "--wait"]);
}

/// Stops a manager, and leaves its directory as `rsync` copies it during a change: the log is older than the mark.
fn leave_a_torn_copy(cluster: &mut Cluster) {
    cluster.ok_with(["secret", "create", "pw", "-"], b"old");
    let log = cluster.data().join("log-1");
    let copied = std::fs::read(&log).unwrap();
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"new");
    cluster.stop(Signal::KILL);
    std::fs::write(log, copied).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_copy_of_a_running_manager_opens_only_as_a_new_cluster() {
    let mut cluster = Cluster::start();
    leave_a_torn_copy(&mut cluster);
    assert!(cluster.fails_to_start().contains("--force-new-cluster recovers the remaining data"));
    cluster.resume_with(&["--force-new-cluster"]);
    assert!(cluster.manager().log().contains("this data directory is missing its last"));
    cluster.restart(Signal::KILL);
    assert_eq!(cluster.ok(["secret", "ls", "--format", "{{.Name}} {{.Version}}"]), "pw 1\n");
}

#[test]
#[ignore = "needs root"]
fn a_refused_recovery_does_not_let_the_copy_vote() {
    let mut managers = Cluster::start_many(3);
    leave_a_torn_copy(&mut managers[2]);
    let data = managers[2].data().display().to_string();
    for _ in 0..3 {
        let forced =
            ["manager", "run", "--force-new-cluster", "--listen=127.0.0.1:0", "--data-dir", &data];
        let output = managers[0].keyhole(forced);
        assert!(output.stderr.contains("may still have a quorum"), "{}", output.stderr);
    }
    assert!(managers[2].fails_to_start().contains("must not vote again"));
}

#[test]
#[ignore = "needs root"]
fn the_rotator_of_a_copy_waits_until_a_manager_accepts_its_node() {
    let cluster = Cluster::start();
    let mut node = cluster.node();
    cluster.ok(["service", "create", "--any-node", "web"]);
    drop(node.task("web"));
    let copy = start_clone(&cluster, &node);
    let test_env = cluster.test_env();
    let [file, operator] =
        ["rotator.toml", "operator"].map(|name| test_env.dir().join(name).display().to_string());
    std::fs::write(&file, "[db]\nsource = \"postgres\"\nbridge = \"none\"\n").unwrap();
    cluster.ok(["operator", "create", "rotator", "--role=rotator", "--out", &operator]);
    let args = |verb| ["rotator", verb, "--file", &file, "--operator", &operator];
    node.ok(args("ls"));
    assert!(copy.keyhole(args("ls")).stderr.contains("may be a copy"));
    let member_file = copy.socket().with_extension("member");
    let membership = std::fs::read(&member_file).unwrap();
    for damaged in [&[0xff][..], &[], &membership[..10]] {
        std::fs::write(&member_file, damaged).unwrap();
        assert!(copy.keyhole(args("ls")).stderr.contains("cannot read"), "{damaged:?}");
    }
    std::fs::write(&member_file, membership).unwrap();

    let rotator = Daemon::start(test_env, "rotator", copy.command(args("run")));
    wait::until("its reason", || {
        Some(rotator.log()).filter(|log| log.contains("may be a copy")).ok_or_else(|| rotator.log())
    });
    assert!(!cluster.ok(["audit", "changes"]).contains("operator.renew"));
    node.stop(Signal::KILL);
    wait::until_within(3 * wait::DEFAULT_TIMEOUT, "the rotator", || match rotator.log() {
        log if log.contains("ready") => Ok(()),
        log => Err(log),
    });
    assert!(cluster.ok(["audit", "changes"]).contains("operator.renew"));
}
