//! Debian's file watchers, servers and commands follow rotations, in a unit as in a container.
//! `scripts/soak readers` installs them in the directory `KEYHOLE_READERS`.

use std::path::PathBuf;
use std::process::Command;

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

fn follow_rotations(environment: &str) {
    let test_env = TestEnv::new();
    let root = PathBuf::from(std::env::var_os("KEYHOLE_READERS").expect("the soak sets it"));
    let machine = Systemd::boot_from(&test_env, &root, &[]);
    let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/readers");
    assert!(
        Command::new("cp").args(["-r", fixtures]).arg(machine.dir()).status().unwrap().success()
    );
    machine.ok("keyhole cluster init");
    let script = format!("timeout 20m /tmp/test/readers/drive {environment} 2>&1");
    let output = machine.login_command(&script).output().unwrap();
    let log = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && log.ends_with("12 commands use v4\n"), "{log}");
}

#[test]
#[ignore = "scripts/soak readers installs the programs"]
fn in_a_container() {
    follow_rotations("docker");
}

#[test]
#[ignore = "scripts/soak readers installs the programs"]
fn in_a_unit_through_the_link() {
    follow_rotations("link");
}

#[test]
#[ignore = "scripts/soak readers installs the programs"]
fn in_a_unit_that_binds_its_directory() {
    follow_rotations("bind");
}
