//! Commands for scripts that run repeatedly: `secret apply`, and the usual rotation, which finishes
//! with `secret rm`.

use std::path::PathBuf;

use keyhole_tests::{Cluster, Machine};
use serde_json::Value;

/// The audit events that record an unchanged value.
fn match_events(manager: &Cluster) -> Vec<Value> {
    let text = std::fs::read_to_string(manager.data().join("audit/audit-000001.jsonl")).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.filter_map(|line| line.get("same_values").cloned()).collect()
}

/// Any manager can compare the value. The manager that received the request records the match, and
/// its audit log stays intact.
#[test]
#[ignore = "needs root"]
fn any_manager_applies_a_value_and_records_a_match() {
    let managers = Cluster::start_many(3);
    let leader = Cluster::leader(&managers);
    let follower = &managers[(leader + 1) % 3];
    let apply = |via: &Cluster, value: &str| {
        via.ok_with(["secret", "apply", "-l", "env=prod", "pw", "-"], value.as_bytes())
    };
    assert_eq!(apply(follower, "one"), "pw: created, version 1\n");
    assert_eq!(apply(&managers[leader], "one"), "pw: unchanged, version 1\n");
    assert_eq!(apply(follower, "two"), "pw: rotated, version 2\n");
    assert_eq!(apply(follower, "two"), "pw: unchanged, version 2\n");
    for (of, version) in [(&managers[leader], "pw v1"), (follower, "pw v2")] {
        let lines = match_events(of);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert_eq!(
            (&lines[0]["action"], &lines[0]["actor"]["kind"]),
            (&"secret.apply".into(), &"local".into())
        );
        assert_eq!(lines[0]["objects"], serde_json::json!([version]));
    }
    let whole = follower.ok([
        "audit",
        "verify",
        "--offline",
        "--data-dir",
        follower.data().to_str().unwrap(),
    ]);
    assert!(whole.contains("whole: "), "{whole}");
}

#[test]
#[ignore = "needs root"]
fn a_task_has_the_applied_values_when_the_command_returns() {
    let machine = Machine::start();
    let task = machine.web("one");
    let file = |name: &str, value: &str| {
        let path: PathBuf = machine.node.test_env().dir().join(name);
        std::fs::write(&path, value).unwrap();
        format!("{name}={}", path.display())
    };
    let items = [file("pw", "two"), file("new", "x")];
    let apply = || {
        machine.cluster.ok(["secret", "apply", "--wait"]
            .iter()
            .copied()
            .chain(items.iter().map(String::as_str)))
    };
    assert_eq!(apply(), "pw: rotated, version 2\nnew: created, version 1\n");
    assert_eq!(task.text(machine.secret_path("pw")), Ok("two".into()));
    assert_eq!(apply(), "pw: unchanged, version 2\nnew: unchanged, version 1\n");
}

/// The update without a change, which `secret rm` makes, must not touch the files of running tasks.
#[test]
#[ignore = "needs root"]
fn the_usual_rotation_ends_with_rm_and_tasks_keep_their_files() {
    let machine = Machine::start();
    machine.secret("db_v1", "one");
    machine.secret("db_v2", "two");
    machine.service("app", &["source=db_v1,target=db"]);
    let task = machine.task("app");
    let rotation = ["--secret-rm", "db_v1", "--secret-add", "source=db_v2,target=db", "--wait"];
    machine.update("app", &rotation);
    let before = task.stat(machine.secret_path("db")).unwrap();
    let output = machine.cluster.keyhole(["secret", "rm", "db_v1"]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "db_v1\n"), "{}", output.stderr);
    assert!(
        output.stderr.contains("service app can no longer be rolled back"),
        "{}",
        output.stderr
    );
    // When the node shows this change, it has also seen the one before.
    machine.update("app", &["--label-add", "seen=yes", "--wait"]);
    assert_eq!(before.ino, task.stat(machine.secret_path("db")).unwrap().ino);
}

/// G18: the second value exceeds the quota, or its name is outside the scope.
#[test]
#[ignore = "needs root"]
fn a_rejected_apply_changes_nothing() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "web-pw", "-"], b"old");
    let dir = cluster.test_env().dir();
    let [value, operator] = ["value", "ci"].map(|name| dir.join(name).display().to_string());
    std::fs::write(&value, vec![b'x'; 400_000]).unwrap();
    let items = ["web-pw", "web-a", "wbe-b"].map(|name| format!("{name}={value}"));
    let scope = ["--role", "writer", "--secrets", "web-*", "--out", &operator];
    cluster.ok(["operator", "create", "ci"].iter().chain(&scope));
    let as_ci = |args: &[&str]| {
        let mut command = keyhole_tests::plain_command();
        command.arg("--context-dir").arg(dir.join("contexts")).args(args);
        keyhole_tests::run(command, b"")
    };
    assert_eq!(as_ci(&["context", "create", "ci", "--from", &operator]).code, 0);
    let output = as_ci(&["--context", "ci", "secret", "apply", &items[0], &items[1], &items[2]]);
    assert!(output.code == 1 && output.stderr.contains("wbe-b"), "{output:?}");
    cluster.ok(["cluster", "update", "--quota", "1MiB"]);
    let refusal = cluster.refused(["secret", "apply", &items[0], &items[1], &items[2]]);
    assert!(refusal.contains("quota"), "{refusal}");
    assert_eq!(cluster.ok(["secret", "ls", "--format", "{{.Name}} {{.Version}}"]), "web-pw 1\n");
}
