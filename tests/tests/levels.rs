//! The cluster level, from the upgrade of a cluster of version 0.1 to the first use of something new
//! (docs/operate/upgrade.md).

use std::process::Command;
use std::sync::Arc;

use keyhole_tests::{Cluster, TestEnv, wait};
use rustix::process::Signal;

/// A manager with the data of version 0.1. It has the secret `pw` and the service `web`, which runs only
/// on the node `golden`.
pub(super) fn upgraded() -> Cluster {
    let test_env = Arc::new(TestEnv::new());
    let data = test_env.dir().join("m");
    std::fs::create_dir(&data).unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/manager.tar.gz");
    assert!(
        Command::new("tar").args(["-xzf", archive, "-C"]).arg(&data).status().unwrap().success()
    );
    Cluster::start_on(test_env)
}

#[test]
#[ignore = "needs root"]
fn raising_the_level_enables_new_features_for_running_tasks() {
    let cluster = upgraded();
    let level = || cluster.ok(["cluster", "status", "-f", "{{.Level}}"]);
    assert_eq!(level(), "0\n", "an operator can still go back");
    cluster.ok(["service", "create", "app", "--secret", "pw"]);
    let node = cluster.node();
    let task = node.task("app");
    assert_eq!(task.text(node.path("pw")), Ok("first".to_owned()));
    let hidden = ["service", "update", "app", "--secret-add", "source=pw,target=conf/.env"];
    let refused = cluster.refused(hidden);
    assert!(refused.contains("run 'keyhole cluster update --level 1'"), "{refused}");
    let refused = cluster.refused(["cluster", "update", "--level", "5"]);
    assert!(refused.contains("which supports levels up to 4"), "{refused}");
    assert_eq!(level(), "0\n");
    cluster.ok(["cluster", "update", "--level", "1"]);
    assert_eq!(level(), "1\n");
    cluster.ok(hidden);
    let read = || task.text(node.path("conf/.env")).map_err(|error| format!("{error:?}"));
    assert_eq!(wait::until("the new file", read), "first");
    assert_eq!(task.text(node.path("pw")), Ok("first".to_owned()));
    assert_eq!(node.task("app").text(node.path("conf/.env")), Ok("first".to_owned()));
}

#[test]
#[ignore = "needs root"]
fn raising_the_level_requires_every_manager() {
    let cluster = upgraded();
    let mut second = cluster.join();
    let mut third = cluster.join();
    wait::until("three votes", || {
        let voters = cluster.ok(["manager", "ls", "-q", "-f", "role=voter"]);
        if voters.lines().count() == 3 { Ok(()) } else { Err(voters) }
    });
    second.stop(Signal::TERM);
    let raise = ["cluster", "update", "--level", "1"];
    let refused = cluster.refused(raise);
    let missing = format!("({}) is unreachable", second.address());
    assert!(refused.contains(&missing) && refused.matches("unreachable").count() == 1, "{refused}");
    let version = |manager: &Cluster| {
        let list = cluster.ok(["manager", "ls", "--format", "{{.Address}}={{.Version}}"]);
        let address = format!("{}=", manager.address());
        list.lines().find_map(|line| line.strip_prefix(&address)).unwrap().to_owned()
    };
    assert_eq!([version(&third), version(&second)], [env!("CARGO_PKG_VERSION"), ""]);
    second.resume();
    wait::until("the second manager", || {
        let output = cluster.keyhole(raise);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    third.restart(Signal::KILL);
    assert_eq!(third.ok(["cluster", "status", "-f", "{{.Level}}"]), "1\n");
}

#[test]
#[ignore = "needs root"]
fn below_level_3_a_node_restarts_and_watches_its_tasks_by_itself() {
    let cluster = upgraded();
    cluster.ok(["cluster", "update", "--level", "2"]);
    cluster.ok(["service", "create", "jobs", "--secret", "pw", "--on-rotate", "signal:TERM"]);
    for words in ["service update jobs --update-monitor 1s", "secret rollback pw other"] {
        assert!(cluster.refused(words.split(' ')).contains("needs cluster level 3"));
    }
    let machine = keyhole_tests::Machine { node: cluster.node(), cluster };
    let mut task = crate::readers::job(
        &machine,
        "trap exit TERM; read x <pw; echo ready; while :; do sleep 0.05; done",
    );
    let output = machine
        .cluster
        .keyhole_with(["secret", "rotate", "--wait=read", "--wait-timeout=5s", "pw", "-"], b"new");
    assert!(
        output.code == 1 && output.stderr.contains("no new process has read that"),
        "{output:?}"
    );
    task.wait();
}
