//! Rotators and contexts find managers that have moved.

use keyhole_tests::manual::Machines;

/// Commands of a machine without a node.
const ALONE: &str = "keyhole --node-socket /none";

#[test]
#[ignore = "needs root"]
fn clients_follow_a_replaced_manager() {
    let mut machines = Machines::default();
    let mut old = |command: &str| machines.ok("manager-1", command);
    old("keyhole cluster init && keyhole operator create ann --role admin --out ann");
    old("keyhole context create near --from ann && keyhole context create far --from ann");
    old(
        "keyhole operator create rotator --role rotator --secrets db --out running && cp running stopped",
    );
    old(r#"printf '[db]\nsource = "postgres"\nbridge = "none"\n' > rotator.toml"#);
    old(&format!("systemd-run -d {ALONE} rotator run --file rotator.toml --operator running"));
    old("eventually '! cmp running stopped'");

    old(
        "keyhole cluster join-token -q manager | ssh manager-2 keyhole cluster join --manager 10.0.0.1:7070",
    );
    old("eventually grep 10.0.0.2:7070 running");
    machines.ok("manager-2", "keyhole manager rm manager-1");
    let mut old = |command: &str| machines.ok("manager-1", command);
    old("systemctl stop keyhole-manager && eventually '! grep 10.0.0.1:7070 running'");
    old("eventually keyhole --context near secret ls");

    for (client, update) in [
        ("--context far secret ls", "context update far"),
        ("rotator ls --file rotator.toml --operator stopped", "rotator update --operator stopped"),
    ] {
        assert!(old(&format!("! {ALONE} {client}")).contains("if the managers have moved"));
        let refusal = old(&format!("! keyhole {update} --managers 10.0.0.2:1"));
        assert!(refusal.contains("nothing was changed"), "{refusal}");
        assert!(old(&format!("keyhole {update} --managers 10.0.0.2:7070")).ends_with(":7070\n"));
        old(&format!("{ALONE} {client}"));
    }

    old(
        "echo 10.0.0.2 gateway >> /etc/hosts && keyhole context update near --managers gateway:7070",
    );
    let kept =
        old("keyhole -c near secret ls -q && keyhole context inspect -f '{{.Managers}}' near");
    assert_eq!(kept, "[gateway:7070]\n");
}

#[test]
#[ignore = "needs root"]
fn a_lost_address_is_a_problem_and_one_behind_nat_is_none() {
    let mut machines = Machines::default();
    let mut ok = |command: &str| machines.ok("manager-1", command);
    // The same check finds that the unit is disabled, which shows that it has run.
    let checked = "eventually 'keyhole status --format json | grep manual_start'";
    ok(&format!("keyhole cluster init && systemctl disable keyhole-manager && {checked}"));
    ok(
        "systemctl stop keyhole-manager && ip address flush eth0 && systemctl start keyhole-manager",
    );
    ok(
        "eventually 'keyhole status --format json | grep \"10.0.0.1:7070, but its machine has lost\"'",
    );
    ok("keyhole cluster status --check");

    ok("sed -i s/10.0.0.1/192.0.2.1/ /etc/default/keyhole && systemctl restart keyhole-manager");
    ok(checked);
    // A problem appears only after a second check.
    ok(
        "systemctl enable keyhole-manager && eventually '! keyhole status --format json | grep manual_start'",
    );
    let status = ok("keyhole status --format json");
    assert!(!status.contains("has lost"), "{status}");
}

#[test]
#[ignore = "needs root"]
fn a_rotator_that_starts_before_its_node_waits_unless_the_node_was_removed() {
    let mut machines = Machines::default();
    let mut ok = |command: &str| machines.ok("manager-1", command);
    ok("keyhole cluster init && keyhole operator create rotator --role rotator --out operator");
    ok(r#"printf '[db]\nsource = "postgres"\nbridge = "none"\n' > rotator.toml"#);
    let files = "--file rotator.toml --operator operator";
    // This is what a boot leaves of the node.
    let stop = "systemctl stop keyhole-node.timer keyhole-credentials.socket keyhole-node && \
        rm /run/keyhole/node.{manager,member}";

    ok(&format!("keyhole node update --availability drain manager-1 && {stop}"));
    ok(&format!("systemd-run -d -u early keyhole rotator run {files}"));
    ok("eventually 'journalctl -u early | grep \"no manager has accepted\"'");
    ok("systemctl start keyhole-node && eventually 'journalctl -u early | grep ready'");

    ok(&format!("{stop} && ! keyhole rotator ls {files}"));
    ok("cp operator fixed && keyhole rotator update --operator fixed --managers localhost:7070");
    ok("keyhole rotator ls --file rotator.toml --operator fixed");
    ok(&format!("keyhole node rm --force manager-1 && keyhole rotator ls {files}"));
}
