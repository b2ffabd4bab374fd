//! `keyhole service apply` and `export`.

use std::fs;

use keyhole_tests::{Cluster, CommandOutput, Machine};

const FILE: &str = r#"#name
[services.api]
secrets = ["source=db,field=user,target=user", "key"]

[services.web]
secrets = ["source=key,uid=33,mode=0400,version=1,reads=each-use"]
constraints = ["node.hostname != test"]
on-rotate = "signal:HUP"
labels = { "com.example.tier" = "front" }
"#;

fn apply(cluster: &Cluster, name: &str, text: &str, options: &[&str]) -> CommandOutput {
    let file = cluster.test_env().dir().join(name);
    let named = text.replacen("#name", &format!("name = {name:?}"), 1);
    fs::write(&file, named).unwrap();
    cluster.keyhole(["service", "apply", "-f", file.to_str().unwrap()].iter().chain(options))
}

fn names(cluster: &Cluster, kind: &str) -> String {
    cluster.ok([kind, "ls", "--format", "{{.Name}}"]).trim().replace('\n', " ")
}

fn machine() -> Machine {
    let machine = Machine::start();
    machine.secret("db", r#"{"user": "a"}"#);
    machine.secret("key", "k");
    machine
}

#[test]
#[ignore = "needs root"]
fn apply_is_atomic_and_idempotent() {
    let machine = machine();
    let cluster = &machine.cluster;
    let output = apply(cluster, "a.toml", &FILE.replace("source=key", "source=kye"), &[]);
    assert!(
        output.code == 1 && output.stderr.contains("a.toml, line 6: secret kye not found"),
        "{output:?}"
    );
    let output = apply(cluster, "a.toml", FILE, &["--dry-run"]);
    assert!(
        output.stdout.contains("web: would be created\n  granted key v1 as key, uid 33"),
        "{output:?}"
    );
    assert_eq!(
        (names(cluster, "service"), names(cluster, "secret")),
        (String::new(), "db key".to_owned())
    );

    assert_eq!(apply(cluster, "a.toml", FILE, &["--wait"]).code, 0);
    let task = machine.task("api");
    assert_eq!(task.text(machine.secret_path("user")).as_deref(), Ok("a"));
    let changes = || {
        cluster.ok(["audit", "changes", "--service", "web", "--format", "{{.Action}} {{.Change}}"])
    };
    let before = changes();
    assert!(before.starts_with("service.apply web: ") && !before.contains("api"), "{before}");
    let exported = cluster.ok(["service", "export"]);
    for (name, text) in [("a.toml", FILE), ("exported.toml", &exported)] {
        assert_eq!(
            apply(cluster, name, text, &["--prune"]).stdout,
            "api: unchanged\nweb: unchanged\n",
            "{text}"
        );
    }
    assert_eq!(changes(), before);

    let without_key = FILE.replace(", \"key\"", "");
    assert_eq!(apply(cluster, "a.toml", &without_key, &[]).code, 1);
    let output = apply(cluster, "a.toml", &without_key, &["--wait", "--force"]);
    assert_eq!(
        output.stdout,
        "api: updated\n  revoked key as key, uid 0, mode 0444\nweb: unchanged\n"
    );
    assert!(task.text(machine.secret_path("key")).is_err());
}

#[test]
#[ignore = "needs root"]
fn prune_removes_only_this_files_services_and_a_field_can_move_between_services() {
    let machine = machine();
    let cluster = &machine.cluster;
    machine.service("manual", &[]);
    assert_eq!(apply(cluster, "a.toml", FILE, &[]).code, 0);
    assert_eq!(apply(cluster, "b.toml", "#name\n[services.other]", &[]).code, 0);
    assert!(apply(cluster, "b.toml", "[services.web]", &[]).stderr.contains("belongs to the file"));
    // After the second update, `api` has the field not even in its previous spec.
    assert_eq!(apply(cluster, "a.toml", "#name\n[services.api]", &[]).code, 0);
    let moved = "#name\n[services.api]\nsecrets = ['key']\n[services.new]\nsecrets = ['source=db,field=user,target=user']";
    let output = apply(cluster, "a.toml", moved, &["--prune"]);
    assert!(output.stdout.ends_with("web: removed\n"), "{output:?}");
    assert_eq!(names(cluster, "service"), "api manual new other");
    assert_eq!(machine.task("new").text(machine.secret_path("user")).as_deref(), Ok("a"));
    assert_eq!(apply(cluster, "a.toml", "", &["--prune"]).code, 1);
    for words in ["service export", "service export api"] {
        let exported = cluster.ok(words.split(' '));
        let output = apply(cluster, "c.toml", &exported, &[]);
        assert!(output.code == 0 && !output.stdout.contains("updated"), "{output:?}");
        let output = apply(cluster, "c.toml", &exported, &["--prune"]);
        assert!(output.stderr.contains("add name"), "{output:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_full_export_leaves_out_the_service_of_the_rotator() {
    let cluster = Cluster::start();
    for name in ["web", "rotator"] {
        cluster.ok(["service", "create", "--any-node", name]);
    }
    let exported = cluster.ok(["service", "export"]);
    assert!(exported.contains("services.web") && !exported.contains("rotator"), "{exported}");
    assert!(cluster.ok(["service", "export", "rotator"]).contains("services.rotator"));
}
