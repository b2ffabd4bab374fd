//! Commands must not change the wrong object. So the first few characters of an id are not enough
//! to change, remove or grant anything. This file also tests the errors for commands and names that
//! are too large.

use keyhole_tests::{Cluster, Machine};

#[test]
#[ignore = "needs root"]
fn a_short_id_prefix_cannot_change_remove_or_grant() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let secret = cluster.ok_with(["secret", "create", "pw", "-"], b"hunter2");
    let service = cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = cluster.ok(["node", "ls", "-q"]);
    let probe = machine.task("web");
    let task = machine.node.ok(["task", "ls", "-q"]);
    let [secret, service, node, task] = [&secret, &service, &node, &task].map(|id| id.trim_end());

    let refused = |args: &[&str], kind: &str, word: &str| {
        let refused = cluster.refused_with(args, b"of another application");
        assert!(refused.contains(&format!("{kind} {word} not found")), "{args:?}: {refused}");
        assert!(refused.contains("beginning of an id"), "{args:?}: {refused}");
    };
    for length in [1, 11] {
        let s = &secret[..length];
        let w = &service[..length];
        let n = &node[..length];
        refused(&["secret", "rotate", s, "-"], "secret", s);
        refused(&["secret", "rollback", s], "secret", s);
        refused(&["secret", "update", "--label-add", "a=b", s], "secret", s);
        refused(&["secret", "rm", s], "secret", s);
        refused(
            &[
                "service",
                "create",
                "--any-node",
                "other",
                "--secret",
                &format!("source={s},target=x"),
            ],
            "secret",
            s,
        );
        refused(
            &["service", "update", "web", "--secret-add", &format!("source={s},target=x")],
            "secret",
            s,
        );
        refused(&["service", "update", w, "--label-add", "a=b"], "service", w);
        refused(&["service", "rollback", w], "service", w);
        refused(&["service", "rm", w], "service", w);
        refused(&["node", "update", "--availability", "drain", n], "node", n);
        refused(&["node", "rm", "--force", n], "node", n);
        let removal = machine.node.keyhole(["task", "rm", &task[..length]]);
        assert!(removal.code == 1 && removal.stderr.contains("prefix is too short"), "{removal:?}");
    }
    // A grant needs the whole id.
    refused(
        &[
            "service",
            "create",
            "--any-node",
            "other",
            "--secret",
            &format!("source={},target=x", &secret[..24]),
        ],
        "secret",
        &secret[..24],
    );
    let kept = cluster.refused(["service", "update", "web", "--secret-rm", &secret[..11]]);
    assert!(kept.contains("no grant"), "{kept}");
    assert_eq!(probe.text(machine.secret_path("pw")), Ok("hunter2".into()), "nothing was changed");

    // With 12 characters of the id, the commands work. They print the name or the whole id of the
    // object.
    assert_eq!(
        cluster.ok_with(["secret", "rotate", &secret[..12], "-"], b"new"),
        "pw: version 2\n"
    );
    assert_eq!(
        cluster.ok(["node", "update", "--label-add", "a=b", &node[..12]]),
        cluster.ok(["node", "ls", "--format", "{{.Hostname}}"])
    );
    assert_eq!(machine.node.ok(["task", "rm", &task[..12]]), format!("{task}\n"));
    cluster.ok([
        "service",
        "create",
        "--any-node",
        "by-id",
        "--secret",
        &format!("source={secret},target=x"),
    ]);
    assert_eq!(cluster.ok(["service", "rm", &service[..12], "by-id"]), "web\nby-id\n");
    assert_eq!(cluster.ok(["secret", "rm", secret]), "pw\n");
}

/// The values of one rotation have to fit into one message. The CLI has to check this before it
/// sends the values, and to say how many secrets fit. Otherwise the user would see only "decoded
/// message length too large".
#[test]
#[ignore = "needs root"]
fn an_oversized_rotation_reports_how_many_secrets_fit() {
    let cluster = Cluster::start();
    let value = vec![b'x'; 512_000];
    let file = cluster.test_env().dir().join("value");
    std::fs::write(&file, &value).unwrap();
    let names: Vec<String> = (0..17).map(|number| format!("s{number}")).collect();
    for name in &names {
        cluster.ok_with(["secret", "create", name, "-"], b"v");
    }
    let items: Vec<String> =
        names.iter().map(|name| format!("{name}={}", file.display())).collect();
    let rotate = |items: &[String]| [&["secret".to_owned(), "rotate".to_owned()], items].concat();
    let refused = cluster.refused(rotate(&items));
    assert!(refused.contains("17 secrets") && refused.contains("the first 16"), "{refused}");
    assert_eq!(cluster.ok(rotate(&items[..16])).lines().count(), 16);
}

/// The manager sends an error in an HTTP header. If the header is too long, the client closes the
/// connection. The user would see only "the connection was lost before an answer came". So the
/// manager has to shorten long errors.
#[test]
#[ignore = "needs root"]
fn a_long_error_is_truncated_and_delivered() {
    let machine = Machine::start();
    let refused =
        machine.cluster.refused(["secret", "update", "--label-rm", &"k".repeat(50_000), "pw"]);
    assert!(refused.contains("not found"), "{refused}");
    machine.cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    let refused =
        machine.cluster.refused(["secret", "update", "--label-rm", &"k".repeat(50_000), "pw"]);
    assert!(refused.contains("kkk") && refused.contains(" more bytes"), "{refused}");
    let long = format!("/{}", "x".repeat(50_000));
    let refused = machine.node.keyhole(["task", "add", "--service", "web", "--cgroup", &long]);
    assert!(refused.code == 1 && refused.stderr.contains(" more bytes"), "{refused:?}");
}
