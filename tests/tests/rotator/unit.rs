//! The packaged unit of the rotator.

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

/// The rotator kills its source's process group, which would race with the trap. So the trap is in
/// another session.
const SOURCE: &str = r#"#!/bin/sh
cd /var/lib/keyhole/rotator
setsid sh -c 'trap "echo terminated >>events; exit" TERM; echo started >>events; sleep 1000 & wait' &
wait
"#;

/// The rotator could see its source die before it has handled its own signal, and would report that
/// as a failure of the source.
#[test]
#[ignore = "needs root"]
fn a_stop_sends_no_sigterm_to_a_running_source() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    std::fs::write(machine.dir().join("slow"), SOURCE).unwrap();
    machine.ok(r#"keyhole cluster init && keyhole service create rotator
        install -D /tmp/test/slow /etc/keyhole/sources/slow
        printf '[key]\nsource = "slow"\nneeds-root = false\nevery = "30d"\n' >/etc/keyhole/rotator.toml
        keyhole operator create rotator --role rotator --out /etc/keyhole/rotator.operator
        systemctl start keyhole-rotator"#);
    machine.wait_until("the source", "grep started /var/lib/keyhole/rotator/events");

    machine.ok("systemctl stop keyhole-rotator");

    assert_eq!(machine.ok("sort -u /var/lib/keyhole/rotator/events"), "started\n");
    assert_eq!(machine.ok("systemctl show -P Result keyhole-rotator"), "success\n");
}
