//! A version that `--no-fallback` has marked does not come back silently.

use keyhole_tests::{Cluster, keyhole_binary};

use super::terminal::at_terminal;

#[test]
#[ignore = "needs root"]
fn a_rollback_or_a_pin_asks_at_a_terminal_and_warns_elsewhere() {
    let cluster = Cluster::start();
    let warnings = |line: &str| {
        let output = cluster.keyhole(line.split(' '));
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stderr.matches("marked as leaked").count()
    };
    warnings("secret create --generate pw");
    warnings("service create web --any-node --secret pw");
    warnings("secret rotate --generate --no-fallback pw");
    warnings("secret rotate --generate pw");
    let marks = cluster.keyhole(["secret", "history", "--format={{.Version}}={{.Leaked}}", "pw"]);
    let mut lines = Vec::from_iter(marks.stdout.lines());
    lines.sort_unstable();
    assert_eq!(lines, ["1=yes", "2=no", "3=no"]);
    assert_eq!(marks.stderr, "Versions that are marked as leaked: 1\n");

    assert_eq!(warnings("secret rollback --to 2 pw"), 0);
    let keyhole =
        format!("{} -H unix://{}", keyhole_binary().display(), cluster.socket().display());
    for line in [
        "secret rollback --to 1 pw",
        "service create api --any-node --secret source=pw,version=1",
        "service update web --secret-add source=pw,version=1",
    ] {
        let declined = at_terminal(&format!("{keyhole} {line}"), &[], "n\n");
        assert_eq!(declined.code, 1, "{line}: {declined:?}");
        assert!(declined.stdout.contains("marked as leaked"), "{line}: {declined:?}");
        assert_eq!(warnings(line), 1, "{line}");
    }
    assert_eq!(warnings("service update api --label-add a=b"), 0);
    assert_eq!(warnings("service update web --secret-add source=pw,version=current"), 0);
    assert_eq!(warnings("service rollback web"), 1);
    assert_eq!(warnings("secret rotate --generate --no-fallback pw"), 2, "both pins stay");
}
