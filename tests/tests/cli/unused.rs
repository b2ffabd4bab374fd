//! "Unused" has one answer for secrets, and one for grants.

use std::time::SystemTime;

use keyhole_tests::Cluster;

#[test]
#[ignore = "needs root"]
fn the_list_and_status_agree_and_young_grants_are_not_judged() {
    let cluster = Cluster::start();
    let ok = |command: &str| cluster.ok(command.split(' '));
    cluster.create_secrets(["granted", "input", "later", "spare"].map(str::to_owned), b"v");
    cluster.ok_with(["secret", "apply", "--template", "result", "-"], br#"{{ secret "input" }}"#);
    ok("service create --any-node web --secret granted");
    let since = humantime::format_rfc3339_nanos(SystemTime::now());
    ok("service update web --secret-add later --secret-add source=granted,reads=each-use");

    assert_eq!(ok("secret ls -f unused=true --format {{.Name}}"), "result\nspare\n");
    assert_eq!(ok("secret ls -f unused=false --format {{.Name}}"), "granted\ninput\nlater\n");
    assert_eq!(ok("status --format {{.NotUsed}}"), "[spare result]\n");
    assert_eq!(cluster.keyhole(["secret", "ls", "-f", "unused=yes"]).code, 2);

    let young = cluster.keyhole(["audit", "unused", "--format", "{{.Secret}}"]);
    assert!(young.stdout.is_empty() && young.stderr.contains("2 unread grant"), "{young:?}");
    assert_eq!(ok(&format!("audit unused --since {since} --format {{{{.Secret}}}}")), "granted\n");
}
