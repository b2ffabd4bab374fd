//! A data directory was copied, for example with a cloned VM. A node's copy does not disturb the
//! original, and a manager's copy never votes.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_tests::{Cluster, NodeOptions, TestEnv, wait};
use rustix::process::Signal;

/// The lifetime of a certificate in this test.
const LIFE: Duration = Duration::from_secs(10);

/// The node changes its manager and renews its certificate twice, while the copy tries to connect to
/// each of the three managers.
#[test]
#[ignore = "needs root"]
fn a_cloned_node_does_not_disturb_the_originals_tasks() {
    let first = Cluster::start_with(Arc::new(TestEnv::new()), &["--cert-expiry", "10s"]);
    let mut managers = vec![first];
    managers.extend([managers[0].join(), managers[0].join()]);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "web", "--secret", "pw"]);
    let node = managers[0].node();
    let task = node.task("web");
    let connected = || node.ok(["node", "status", "--format", "{{.Manager}}"]).trim().to_owned();
    let before = connected();

    let data = managers[0].test_env().dir().join("copy");
    assert!(Command::new("cp").arg("-a").arg(node.data()).arg(&data).status().unwrap().success());
    // Another machine does not have the cgroups of these tasks.
    std::fs::remove_dir_all(data.join("tasks")).unwrap();
    let copy = managers[0].node_with(NodeOptions { data: Some(data), ..NodeOptions::default() });
    let trouble = || copy.ok(["node", "status", "--format", "{{.Trouble}}"]);
    let refused = |reason: &str| reason.contains("another process with the identity of this node");
    let asked = |manager: &Cluster| {
        wait::until("the copy to be refused", || match trouble() {
            reason if refused(&reason) && reason.starts_with(&manager.address().to_string()) => {
                Ok(())
            }
            reason => Err(reason),
        });
    };
    managers.iter().for_each(asked);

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
    wait::until("the refusal", || match copy.ok(["node", "status", "--format", "{{.Trouble}}"]) {
        reason if reason.contains("this identity is an old copy") => Ok(()),
        reason => Err(reason),
    });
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
