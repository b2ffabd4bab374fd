//! Refused attempts appear for the secret that they named.

use keyhole_tests::Cluster;
use rustix::process::Signal;

use crate::access::operators::RemoteOperator;

#[test]
#[ignore = "needs root"]
fn whoever_asks_about_a_secret_sees_who_has_tried() {
    let mut managers = Cluster::start_many(3);
    let leader = managers.swap_remove(Cluster::leader(&managers));
    leader.create_secrets(["db".to_owned(), "pay".to_owned()], b"v");
    let operator = |name, options: &str| {
        let options = Vec::from_iter(options.split(' '));
        RemoteOperator::new(&leader, name, &options, Some(&managers[0]))
    };
    let ann = operator("ann", "--role writer --secrets pay*");
    let bob = operator("bob", "--role auditor");
    for (person, command) in [
        (&ann, "secret rotate --generate pay db"),
        (&ann, "service create --any-node web --secret pay --secret db"),
        (&ann, "secret rotate --generate hunter2"),
        (&bob, "secret rotate db -"),
        (&bob, "secret rm db"),
    ] {
        person.refused(&Vec::from_iter(command.split(' ')), "");
    }

    let refusals = |filter: &str| {
        let format = ["--format", "{{.Outcome}} {{.Actor}} {{.Action}}"];
        let rows = leader.ok(format!("audit changes{filter}").split(' ').chain(format));
        Vec::from_iter(
            rows.lines().filter_map(|row| row.strip_prefix("refused ")).map(str::to_owned),
        )
    };
    let expected =
        ["ann secret.rotate", "ann service.create", "bob secret.rotate", "bob secret.rm"];
    assert_eq!(refusals(" --secret db"), expected);
    assert_eq!(refusals(""), expected);
    assert_eq!(refusals(" --secret db --actor ann"), expected[..2]);
    assert_eq!(refusals(" --actor ann").len(), 3);
    assert!(refusals(" --secret pay").is_empty());
    let limited = operator("cat", "--role auditor --secrets pay*");
    assert!(!limited.ok(&["audit", "changes"]).contains("db"));

    managers[0].stop(Signal::KILL);
    let changes = leader.keyhole(["audit", "changes", "--secret", "db"]);
    assert_eq!(changes.code, 0);
    assert!(changes.stderr.contains("refused requests may be missing"), "{changes:?}");
}
