//! `secret compare`, and what the audit log records of it.

use keyhole_tests::Cluster;

use crate::access::operators::RemoteOperator;

const COMPARE: [&str; 4] = ["secret", "compare", "pw", "-"];

#[test]
#[ignore = "needs root"]
fn a_comparison_names_the_version_and_its_services_and_is_audited() {
    let cluster = Cluster::start();
    let ok = |command: &str| cluster.ok(command.split(' '));
    cluster.ok_with(["secret", "create", "pw", "-"], b"one");
    cluster.ok_with(["secret", "apply", "--template", "url", "-"], br#"//{{ secret "pw" }}@db"#);
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"two");
    ok("service create --any-node web --secret pw");
    ok("service create --any-node api --secret url");
    ok("service create --any-node old --secret source=pw,version=1");

    let served = |first: &str, second: &str| {
        format!(
            "  version 1 ({first} value) is served to old\n  \
             version 2 ({second} value) is served to api, web\n"
        )
    };
    for (value, code, outcome, services) in [
        ("two", 0, "matches version 2, the current one", served("another", "this")),
        ("one", 1, "matches version 1, but the current one is 2", served("this", "another")),
        ("three", 1, "matches no stored version", served("another", "another")),
    ] {
        let compared = cluster.keyhole_with(COMPARE, value.as_bytes());
        assert_eq!((compared.code, compared.stdout), (code, format!("pw: {outcome}\n{services}")));
    }
    let similar = cluster.keyhole_with(COMPARE, b"two\n");
    assert_eq!(similar.code, 1);
    assert!(similar.stdout.contains("from version 2 only in white space"), "{similar:?}");
    for value in ["two", "four"] {
        cluster.ok_with(["secret", "apply", "--dry-run", "pw", "-"], value.as_bytes());
    }
    cluster.ok_with(["secret", "apply", "pw", "-"], b"two");

    let changes = ok("audit changes --secret pw --format {{.Action}}:{{.Change}}");
    let compared: Vec<_> =
        changes.lines().filter_map(|line| line.strip_prefix("secret.compare:")).collect();
    let (one, two, none) = ("pw v1 matches", "pw v2 matches", "pw differs");
    assert_eq!(compared, [two, one, none, two, two, none]);
    assert_eq!(ok("secret inspect --format {{.CurrentVersion}} pw"), "2\n");
}

#[test]
#[ignore = "needs root"]
fn only_writers_compare_and_only_within_their_scope() {
    let cluster = Cluster::start();
    let ok = |command: &str| cluster.ok(command.split(' '));
    cluster.ok_with(["secret", "create", "pw", "-"], b"one");
    ok("service create --any-node web --secret pw");
    ok("service create --any-node payroll --secret pw");
    let compare_as = |name, options: &str| {
        let options = Vec::from_iter(options.split(' '));
        RemoteOperator::new(&cluster, name, &options, None).keyhole(&COMPARE, b"one")
    };

    let compared = compare_as("team", "--role writer --secrets pw --services web");
    assert!(compared.code == 0 && compared.stdout.ends_with("served to web\n"), "{compared:?}");
    for (name, options) in [
        ("other", "--role writer --secrets other"),
        ("auditor", "--role auditor"),
        ("rotator", "--role rotator"),
    ] {
        let refused = compare_as(name, options);
        assert_eq!((refused.code, refused.stdout.as_str()), (1, ""), "{name}");
    }
    let exposed = ok("audit exposed --operator team --format {{.Secret}}:{{.Because}}");
    assert_eq!(exposed, "pw:sent the same value\n");
}
