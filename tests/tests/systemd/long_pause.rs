//! A machine was off for longer than any certificate can be renewed over the network.

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, clock, wait};

const LIBRARY: &str = "/usr/lib/libfaketimeMT.so.1";
const APP: &str = "[Service]
LoadCredential=app:/run/keyhole/credentials.sock
ExecStart=sh -ec 'cat /run/secrets/pw >/run/served; exec sleep infinity'
Restart=on-failure
RestartSec=1s
[Install]
WantedBy=multi-user.target
";

#[test]
#[ignore = "needs root"]
fn a_single_server_comes_back_after_a_year_with_its_unit_and_its_rotator() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 1024);
    let machine = Systemd::boot_on(&test_env, &disk, &[("app.service", APP)]);
    std::fs::copy(clock::library(), machine.root().join(&LIBRARY[1..])).unwrap();
    machine.ok(r#"keyhole cluster init --advertise 127.0.0.1:7070
        printf one | keyhole secret create pw -
        keyhole service create app --secret pw && keyhole service create rotator
        mkdir -p /etc/keyhole && printf '[db]\nsource = "postgres"\nbridge = "none"\n' >/etc/keyhole/rotator.toml
        keyhole operator create rotator --role rotator --out /etc/keyhole/rotator.operator
        systemctl enable --now app keyhole-rotator"#);
    let has_rotator = "journalctl -b -u keyhole-rotator | grep ready";
    machine.wait_until("the rotator", has_rotator);
    let ids = "keyhole node ls -q && keyhole operator ls -q";
    let before = machine.ok(ids);
    machine.ok(&format!(
        "printf '{}' >>/etc/default/keyhole",
        clock::moved_clock_settings(LIBRARY, 365)
    ));
    machine.power_off();

    let machine = Systemd::boot_again(&test_env, &disk);
    for script in ["grep -x one /run/served", has_rotator] {
        wait::until_started(script, || match machine.run(script) {
            output if output.code == 0 => Ok(()),
            output => Err(output.stderr),
        });
    }
    assert_eq!(machine.ok(ids), before);
    let status = machine.run("keyhole status").stdout;
    assert!(!status.contains("ENDED") && !status.contains("AWAY"), "{status}");
    assert_eq!(machine.ok("stat -L -c %U /etc/keyhole/rotator.operator"), "keyhole-rotator\n");
}
