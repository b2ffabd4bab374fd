//! The users and the sandbox of the packaged manager and rotator, in a real systemd.

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

const RESTART: &str = "systemctl restart keyhole-manager && keyhole cluster status --wait";
const NEW_KEYS: &str = "keyhole cluster rotate-store-keys --wait";

fn user(machine: &Systemd, unit: &str) -> String {
    // The process is root for a moment after the fork.
    let process = format!("/proc/$(systemctl show -P MainPID {unit})");
    let user =
        format!("grep -qx keyhole {process}/comm && ps -o user:20= -p $(basename {process})");
    machine.wait_until("the unit's program", &user).trim().to_owned()
}

#[track_caller]
fn assert_low_exposure(machine: &Systemd, unit: &str) {
    machine.ok(&format!("systemd-analyze security --threshold=25 {unit}"));
}

#[track_caller]
fn assert_runs_as_root(machine: &Systemd, unit: &str, reason: &str) {
    assert_eq!(user(machine, unit), "root");
    machine.wait_until(
        reason,
        &format!("journalctl -u {unit} | grep 'without its own user.*{reason}'"),
    );
    machine.wait_until(
        "the note",
        &format!("keyhole status | grep 'journalctl -u {unit} -g sandbox'"),
    );
}

#[track_caller]
fn assert_refuses_to_start(machine: &Systemd, unit: &str, reason: &str) {
    assert_ne!(machine.run(&format!("systemctl restart {unit}")).code, 0);
    machine.wait_until(
        reason,
        &format!("journalctl -u {unit} | grep 'cannot start in its sandbox.*{reason}'"),
    );
    machine.ok(&format!("systemctl stop {unit} && systemctl show -P User {unit} | grep -x {unit}"));
}

#[test]
#[ignore = "needs root"]
fn the_manager_has_its_own_user_and_callers_have_the_groups_of_their_process() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok("umask 077; keyhole cluster init");
    assert_eq!(user(&machine, "keyhole-manager"), "keyhole-manager");
    assert_low_exposure(&machine, "keyhole-manager");
    machine.ok(NEW_KEYS);
    let as_manager = "setpriv --reuid keyhole-manager --regid keyhole-manager --clear-groups";
    assert_ne!(machine.run(&format!("{as_manager} touch /run/keyhole/node.sock.new")).code, 0);

    // No file says that this user is in the group.
    let stranger = "env -u HOME setpriv --reuid 4711 --regid 4711";
    machine.ok(&format!("{stranger} --groups 7,keyhole keyhole secret ls"));
    machine.ok("chmod 666 /run/keyhole/manager.sock");
    let refused = machine.run(&format!("{stranger} --groups 7 keyhole secret ls"));
    assert!(refused.stderr.contains("neither root nor in the group"), "{refused:?}");

    // A compromised manager must not gain privileges through a link.
    machine.ok("mkdir -p /etc/precious && systemctl stop keyhole-manager && ! ls /run/keyhole/manager.sock");
    machine.ok(&format!(
        "cd /var/lib/keyhole/manager && mv audit kept && {as_manager} ln -s /etc/precious audit"
    ));
    machine.ok("systemctl start keyhole-manager; systemctl stop keyhole-manager");
    assert_eq!(machine.ok("stat -c %U /etc/precious"), "root\n");
    machine.ok("cd /var/lib/keyhole/manager && rm audit && mv kept audit");

    // Root can still run it by hand, and the unit takes over what root has written.
    machine.ok(&format!("keyhole manager run --force-new-cluster 2> /dev/null & keyhole cluster status --wait && {NEW_KEYS} && kill $! && wait $!"));
    machine.ok(&format!("{RESTART} && {NEW_KEYS}"));
}

#[test]
#[ignore = "needs root"]
fn a_custom_key_file_path_works_with_or_without_the_sandbox() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let option = |line: &str| {
        machine.ok(&format!("echo KEYHOLE_MANAGER_RUN_{line} >> /etc/default/keyhole"))
    };
    option("KEK_FILE=/etc/kek");
    option("METRICS=127.0.0.1:80");
    machine.ok(&format!("keyhole cluster init && {NEW_KEYS}"));
    assert_runs_as_root(&machine, "keyhole-manager", "/etc/kek is in a shared directory");
    assert_eq!(machine.ok("stat -c %U /etc"), "root\n");

    machine.ok(
        "mkdir -m 700 '/mnt/a key' && mv /etc/kek '/mnt/a key' && ln -s '/mnt/a key/kek' /etc/kek",
    );
    machine.ok(&format!("{RESTART} && {NEW_KEYS} && curl -fs 127.0.0.1/metrics"));
    assert_eq!(user(&machine, "keyhole-manager"), "keyhole-manager");
    assert_low_exposure(&machine, "keyhole-manager");

    machine.ok("echo a long passphrase > /tmp/words && keyhole cluster backup --passphrase-file /tmp/words /tmp/backup");
    machine.ok("systemctl stop keyhole-manager && rm -r /var/lib/keyhole/manager");
    machine.ok("keyhole cluster restore --from /tmp/backup --passphrase-file /tmp/words --data-dir /var/lib/keyhole/manager");
    machine.ok(RESTART);

    machine.ok("mkdir /etc/systemd/system/keyhole-manager.service.d");
    machine.ok("printf '[Service]\\nExecStart=\\nExecStart=/usr/bin/keyhole manager run --data-dir /root/m\\n' > /etc/systemd/system/keyhole-manager.service.d/override.conf");
    machine.ok("systemctl stop keyhole-manager && mv /var/lib/keyhole/manager /root/m && systemctl daemon-reload");
    machine.ok(&format!("{RESTART} && {NEW_KEYS}"));
    assert_runs_as_root(&machine, "keyhole-manager", "overrides ExecStart=");
}

#[test]
#[ignore = "needs root"]
fn the_rotator_has_its_own_user_unless_only_root_can_read_a_login() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let add = "keyhole rotator add --source postgres --host 127.0.0.1 --like";
    machine.ok(&format!(
        "umask 077; keyhole cluster init && {add} shop db && cp /etc/keyhole/rotator.operator /tmp/before"
    ));
    machine.ok("systemctl start keyhole-rotator");
    assert_eq!(user(&machine, "keyhole-rotator"), "keyhole-rotator");
    assert_low_exposure(&machine, "keyhole-rotator");
    machine.wait_until("a new certificate", "! cmp /etc/keyhole/rotator.operator /tmp/before");
    machine.wait_until("a call of psql", "keyhole rotator ls | grep -i 'connection refused'");

    machine.ok(&format!("{add} blog other && systemctl restart keyhole-rotator"));
    machine
        .wait_until("a call of psql", "keyhole rotator ls | grep -i 'other.*connection refused'");
    assert_eq!(user(&machine, "keyhole-rotator"), "keyhole-rotator");

    machine.ok("keyhole service update rotator --force --secret-rm rotator-db --secret-add source=rotator-db,mode=0400");
    assert_refuses_to_start(&machine, "keyhole-rotator", "cannot access /run/secrets/rotator-db");

    // A rotator of an older release has never run in its sandbox, and keeps working.
    machine.ok("rm /var/lib/keyhole/.keyhole-rotator.sandboxed && systemctl start keyhole-rotator");
    assert_runs_as_root(&machine, "keyhole-rotator", "cannot access /run/secrets/rotator-db");
}

#[test]
#[ignore = "needs root"]
fn the_user_of_a_unit_cannot_escalate_to_root() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let add = "keyhole rotator add --source postgres --host 127.0.0.1 --like shop db";
    machine.ok(&format!("keyhole cluster init && {add} && systemctl start keyhole-rotator"));
    let as_user = |unit: &str, command: &str| {
        machine.ok(&format!(
            "cd /var/lib/keyhole && setpriv --reuid {unit} --regid {unit} --clear-groups {command}"
        ));
    };
    as_user("keyhole-manager", "chmod 600 manager/audit manager");
    machine.ok(RESTART);
    assert_eq!(user(&machine, "keyhole-manager"), "keyhole-manager");

    machine.ok("systemctl stop keyhole-rotator");
    as_user("keyhole-rotator", "rm rotator/operator");
    machine.ok("systemctl start keyhole-rotator; systemctl stop keyhole-rotator");
    assert_eq!(machine.ok("systemctl show -P User keyhole-rotator"), "keyhole-rotator\n");

    // Root has made this link for something else.
    machine.ok("ln -s /var/log/keyhole /var/lib/keyhole/manager/logs");
    as_user("keyhole-manager", "mv manager/logs manager/kek");
    assert_refuses_to_start(&machine, "keyhole-manager", "is in a shared directory");
}

#[test]
#[ignore = "needs root"]
fn a_manager_waits_for_a_tpm_that_is_late() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok("keyhole cluster init && systemctl stop keyhole-manager");
    machine.ok("echo KEYHOLE_MANAGER_RUN_UNLOCK_WITH=tpm >> /etc/default/keyhole");
    // The unit's first step runs in a /dev of its own, where the device still belongs to root.
    let prepare = "/usr/bin/keyhole manager run --existing --data-dir /var/lib/keyhole/manager --prepare-unit";
    machine.ok(&format!(
        "unshare -m sh -c 'mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3 && touch /dev/tpmrm0 &&
        KEYHOLE_MANAGER_RUN_UNLOCK_WITH=tpm {prepare} 2>&1 | {{ grep -q waiting && chgrp 4711 /dev/tpmrm0; cat; }}'"
    ));
    let settings = machine.ok("systemctl show -p User -p SupplementaryGroups keyhole-manager");
    assert!(settings.contains("User=keyhole-manager") && settings.contains("=4711"), "{settings}");
}
