//! A removed secret can be restored.

use std::fs;

use keyhole_tests::{Cluster, Machine};

fn removed(cluster: &Cluster) -> String {
    cluster.ok(["secret", "ls", "-f", "removed=true", "--format", "{{.Name}}"])
}

#[test]
#[ignore = "needs root"]
fn a_secret_returns_with_its_versions_and_labels_after_a_new_key_and_a_restart() {
    let mut machine = Machine::start();
    machine.cluster.ok_with(["secret", "create", "-l", "team=web", "pw", "-"], b"one");
    machine.rotate("pw", "two");
    machine.cluster.ok(["secret", "rm", "pw"]);
    machine.cluster.ok(["cluster", "rotate-keys", "--wait"]);
    machine.cluster.restart(rustix::process::Signal::KILL);

    let cluster = &machine.cluster;
    assert_eq!(
        (cluster.ok(["secret", "ls", "-q"]), removed(cluster)),
        (String::new(), "pw\n".into())
    );
    cluster.refused("service create web --any-node --secret pw".split(' '));
    machine.secret("pw", "new");
    assert!(cluster.refused(["secret", "restore", "pw"]).contains("--name"));
    assert_eq!(cluster.ok(["secret", "restore", "--name", "old", "pw"]), "old\n");
    assert_eq!(
        cluster.ok(["secret", "ls", "-f", "label=team=web", "--format", "{{.Name}}"]),
        "old\n"
    );
    assert_eq!(removed(cluster), "");
    assert!(cluster.ok(["audit", "changes", "--secret", "old"]).contains("secret.rotate"));

    machine.service("web", &["old", "source=old,target=first,version=1", "pw"]);
    let task = machine.task("web");
    let values = ["old", "first", "pw"].map(|name| task.slurp(machine.secret_path(name)).unwrap());
    assert_eq!(values, [b"two", b"one", b"new"]);
}

#[test]
#[ignore = "needs root"]
fn a_template_returns_with_the_present_inputs_and_goes_with_a_purged_one() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("pw", "one");
    cluster.ok_with(["secret", "apply", "--template", "url", "-"], br#"x:{{ secret "pw" }}"#);
    cluster.ok(["secret", "rm", "url"]);
    machine.rotate("pw", "two");
    cluster.ok(["secret", "rm", "pw"]);

    assert!(cluster.refused(["secret", "restore", "url"]).contains("restore that first"));
    cluster.ok(["secret", "restore", "pw", "url"]);
    let value = || {
        let file = machine.secret_path("url");
        machine.node.ok(["run", "--service", "web", "--", "cat", &file])
    };
    machine.service("web", &["url"]);
    assert_eq!(value(), "x:two");
    cluster.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"three");
    assert_eq!(value(), "x:three");

    cluster.ok(["service", "rm", "web"]);
    cluster.ok(["secret", "rm", "url"]);
    cluster.ok(["secret", "rm", "--purge", "pw"]);
    assert_eq!(removed(cluster), "");
}

#[test]
#[ignore = "needs root"]
fn only_an_admin_or_the_remover_restores_and_only_within_the_scope() {
    let cluster = Cluster::start();
    let [ann, bob, root] =
        [("ann", "writer"), ("bob", "writer"), ("root", "admin")].map(|(name, role)| {
            let dir =
                format!("--context-dir={}", cluster.test_env().dir().join("contexts").display());
            let file = cluster.ok([
                "operator",
                "create",
                name,
                "--role",
                role,
                "--secrets",
                "shop.*",
                "--out=-",
            ]);
            cluster.ok_with([&dir, "context", "create", name, "--from=-"], file.as_bytes());
            move |line: &str| {
                let mut command = keyhole_tests::plain_command();
                command.args([&dir, "--context", name]).args(line.split(' '));
                let output = keyhole_tests::run(command, b"");
                output.stdout + &output.stderr
            }
        });
    for name in ["shop.a", "shop.b", "other"] {
        cluster.ok(["secret", "create", "--generate", name]);
    }
    cluster.ok(["secret", "rm", "other"]);
    ann("secret rm shop.a shop.b");

    assert_eq!(
        bob("secret ls -f removed=true --format {{.Name}}:{{.RemovedBy}}"),
        "shop.b:ann\nshop.a:ann\n"
    );
    for line in ["secret restore shop.a", "secret rm --purge shop.a"] {
        assert!(bob(line).contains("only an admin or ann"), "{line}");
    }
    assert!(ann("secret restore --name elsewhere shop.a").contains("not in the scope"));
    assert!(root("secret restore --name shop.other other").contains("no removed secret"));
    assert!(root("secret rm --purge other").contains("not found"));
    assert_eq!(ann("secret restore shop.a") + &root("secret restore shop.b"), "shop.a\nshop.b\n");
    assert_eq!(removed(&cluster), "other\n");
    assert!(cluster.ok(["audit", "changes", "--secret", "shop.a"]).contains("secret.restore"));
}

#[test]
#[ignore = "needs root"]
fn a_backup_has_the_removed_secrets() {
    let mut cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"one");
    cluster.ok(["secret", "rm", "pw"]);
    let [phrase, backup] =
        ["phrase", "backup"].map(|name| cluster.test_env().dir().join(name).display().to_string());
    fs::write(&phrase, "correct horse battery staple").unwrap();
    cluster.ok(["cluster", "backup", "--passphrase-file", &phrase, &backup]);

    cluster.stop(rustix::process::Signal::TERM);
    fs::remove_dir_all(cluster.data()).unwrap();
    let data = cluster.data().display().to_string();
    cluster.ok([
        "cluster",
        "restore",
        "--from",
        &backup,
        "--data-dir",
        &data,
        "--passphrase-file",
        &phrase,
    ]);
    cluster.resume();
    cluster.ok(["secret", "restore", "pw"]);
    assert!(cluster.ok_with(["secret", "apply", "pw", "-"], b"one").contains("unchanged"));
}
