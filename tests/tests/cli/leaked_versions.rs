//! A value that `--no-fallback` has marked does not come back without `--allow-leaked`.

use keyhole_tests::{Cluster, wait};

const LEAKED: &[u8] = b"hunter2";

/// Version 1 of `pw` has leaked, and the service `web` has version 2.
fn after_a_leak() -> Cluster {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], LEAKED);
    cluster.ok("service create web --any-node --secret pw".split(' '));
    cluster.ok("secret rotate --generate --no-fallback pw".split(' '));
    cluster
}

#[track_caller]
fn assert_refused(cluster: &Cluster, line: &str) {
    let refusal = cluster.refused_with(line.split(' '), LEAKED);
    assert!(
        refusal.contains("marked as leaked") && refusal.contains("--allow-leaked"),
        "{line}: {refusal}"
    );
}

#[test]
#[ignore = "needs root"]
fn every_write_rollback_and_pin_needs_its_own_option() {
    let cluster = after_a_leak();
    for line in [
        "secret rotate pw -",
        "secret apply pw -",
        "secret rollback pw --to 1",
        "service create api --any-node --secret source=pw,version=1",
        "service update web --secret-add source=pw,version=1",
    ] {
        let version = || cluster.ok(["secret", "ls", "--format={{.Version}}"]);
        let before = version();
        assert_refused(&cluster, line);
        assert_refused(&cluster, &format!("{line} --force"));
        assert_eq!(version(), before, "{line}");

        let allowed = cluster.keyhole_with(line.split(' ').chain(["--allow-leaked"]), LEAKED);
        assert!(allowed.code == 0 && allowed.stderr.contains("marked as leaked"), "{allowed:?}");
        if line.starts_with("secret") {
            // A repeated deployment writes the current value.
            cluster.ok_with(["secret", "apply", "pw", "-"], LEAKED);
            cluster.ok("secret rotate --generate pw".split(' '));
        }
    }
    cluster.ok("service update api --label-add a=b".split(' '));
    cluster.ok("service update web --secret-add source=pw,version=current".split(' '));
    assert_refused(&cluster, "service rollback web");
    let import = ["secret", "import", "--force", "--env-file", "-"];
    let output = cluster.keyhole_with(import, b"user=old\npw=hunter2\n");
    assert!(output.code == 1 && output.stderr.contains("--allow-leaked"), "{output:?}");
    cluster.refused(["secret", "inspect", "user"]);
    let with_newline = cluster.refused_with("secret rotate --force pw -".split(' '), b"hunter2\n");
    assert!(with_newline.contains("--allow-leaked"), "{with_newline}");

    let leak = cluster.keyhole("secret rotate --generate --no-fallback pw".split(' '));
    assert_eq!(leak.stderr.matches("marked as leaked").count(), 1, "the pin stays: {leak:?}");
}

#[test]
#[ignore = "needs root"]
fn a_mark_outlives_its_version_its_key_and_its_secret_but_no_purge() {
    let cluster = after_a_leak();
    for _ in 0..12 {
        cluster.ok("secret rotate --generate pw".split(' '));
    }
    cluster.ok(["cluster", "rotate-keys", "--wait"]);
    assert_refused(&cluster, "secret apply pw -");
    wait::until("the match in the audit log", || {
        let log = cluster.ok(["audit", "tail", "--data-dir", cluster.data().to_str().unwrap()]);
        if log.contains("same_values") && log.contains("pw v1") { Ok(()) } else { Err(log) }
    });

    cluster.ok(["service", "rm", "web"]);
    cluster.ok(["secret", "rm", "pw"]);
    assert_refused(&cluster, "secret create pw -");
    cluster.ok(["secret", "create", "--generate", "pw"]);
    assert_refused(&cluster, "secret rotate pw -");

    cluster.ok(["secret", "rm", "--purge", "pw"]);
    cluster.ok_with(["secret", "create", "pw", "-"], LEAKED);
}
