//! `scripts/demo`, for each kind of user and in containers. A stand-in for Rust "builds" the program
//! under test; `install/newcomer.rs` uses the real one.

use std::process::Command;

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

/// Gives the user `dev` sudo, a clone, and a Rust that only the user's profile knows.
const USER: &str = r#"set -e
useradd -m -s /bin/bash dev && echo 'dev ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/dev
cd /home/dev && mkdir keyhole rust && cp -r /tmp/test/scripts /tmp/test/Cargo.toml keyhole
echo 'echo Welcome to this machine; PATH=~/rust:$PATH; cd' >> .profile
printf '#!/bin/sh\necho rustc 1.999.0\n' > rust/rustc
printf '#!/bin/sh\nmkdir -p target/debug && ln -sf /usr/bin/keyhole target/debug\n' > rust/cargo
ln -s /bin/true /usr/local/bin/cc && chmod +x rust/* && chown -R dev: ."#;
const TARGET: &str = "/home/dev/keyhole/target";

fn boot(test_env: &TestEnv) -> Systemd {
    let machine = Systemd::boot(test_env, &[]);
    let mut copy = Command::new("cp");
    copy.current_dir(env!("CARGO_MANIFEST_DIR")).args(["-r", "../scripts", "../Cargo.toml"]);
    assert!(copy.arg(machine.dir()).status().unwrap().success());
    machine.ok(USER);
    machine
}

#[test]
#[ignore = "needs root"]
fn the_demo_builds_as_the_owner_of_the_clone_whoever_starts_it() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    for (line, uses_sudo) in [
        ("su - dev -c 'cd keyhole; scripts/demo'", true),
        ("su - dev -c 'cd keyhole; sudo scripts/demo'", false),
        ("keyhole cluster init && /home/dev/keyhole/scripts/demo", false),
    ] {
        let output = machine.log_in(line);
        assert!(output.code == 0 && output.stdout.contains("== Try next"), "{line}: {output:?}");
        assert_eq!(output.stderr.contains("demo: using sudo to"), uses_sudo, "{line}: {output:?}");
        assert!(!output.stderr.contains("warning"), "{line}: {output:?}");
        assert_eq!(machine.ok(&format!("find {TARGET} ! -user dev && rm -r {TARGET}")), "");
        machine.ok("! test -e /run/keyhole-dev && ! pgrep -x bash");
    }
    assert_eq!(machine.ok("keyhole secret ls -q"), "", "the installed cluster is untouched");
}

#[test]
#[ignore = "needs root"]
fn the_demo_reports_an_unsuitable_machine_before_it_builds_and_a_wrong_result_with_the_logs() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    let demo = |obstacle: &str| {
        machine.log_in(&format!("cd /home/dev/keyhole; unshare -m sh -c '{obstacle} scripts/demo'"))
    };
    machine.ok("chmod 755 /home/dev");
    for (obstacle, said) in [
        ("umount /dev/fuse;", "modprobe fuse"),
        ("mount -o remount,bind,ro /sys/fs/cgroup;", "cgroups are mounted read-only"),
        ("umount /sys/fs/cgroup;", "cgroup v2 is not mounted"),
        ("setpriv --bounding-set=-sys_admin runuser -u dev", "docker run --privileged"),
        ("unshare --map-root-user", "user namespace"),
        ("mount -t tmpfs none /home/dev/rust;", "there is no Rust compiler"),
        ("mount -t tmpfs none /usr/local/bin;", "there is no C compiler"),
    ] {
        let output = demo(obstacle);
        assert!(output.code == 1 && output.stderr.contains(said), "{obstacle} {output:?}");
        machine.ok(&format!("! test -e {TARGET}"));
    }

    let output = demo("mkdir target;");
    assert!(output.stderr.contains("run: sudo chown -R dev target"), "{output:?}");
    let output = demo("chown dev target; mount --bind /bin/true /bin/ls;");
    assert!(output.code == 1 && output.stderr.contains("expected 'db_password'"), "{output:?}");
    assert!(output.stderr.contains("ready: serving"), "{output:?}");
}
