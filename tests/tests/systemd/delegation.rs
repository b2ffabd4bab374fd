//! Units that manage cgroups of their own, such as a user's service manager.

use keyhole_tests::TestEnv;
use keyhole_tests::engine::busybox;
use keyhole_tests::systemd::Systemd;

/// Each command runs in another cgroup below the unit's.
const DELEGATING: &str = "[Service]
Type=exec
User=nobody
Delegate=yes
DelegateSubgroup=main
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=sh -c 'cat /run/secrets/pw; exec sleep 1000'
ExecStartPost=cat /run/secrets/pw
ExecReload=cat /run/secrets/pw
ExecStopPost=cat /run/secrets/pw
StandardOutput=append:/tmp/test/output
";

const QUADLET: &str = r#"[Container]
Image=localhost/bb
Network=none
Volume=/run/secrets:/run/secrets:ro
Volume=%h:/home
StopSignal=KILL
Exec=sh -c 'cat /run/secrets/pw >/home/read; exec busybox sleep 1000'
[Install]
WantedBy=default.target
"#;

#[test]
#[ignore = "needs root"]
fn all_cgroups_of_a_unit_are_one_task() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("app.service", DELEGATING)]);
    systemd.start_manager("one");
    systemd.ok("systemctl start app && systemctl reload app");
    systemd.wait_until("three reads", "grep -x oneoneone /tmp/test/output");
    let cgroups = systemd.ok("keyhole task ls --format '{{.Cgroup}}'");
    assert_eq!(cgroups, "/sys/fs/cgroup/system.slice/app.service\n");

    // Release 0.6 registered the subgroup.
    systemd.ok("keyhole task rm $(keyhole task ls -q)");
    systemd.ok(
        "keyhole task add --allow-delegated --service web --pid $(systemctl show -P MainPID app)",
    );
    let unit = "/sys/fs/cgroup/system.slice/app.service";
    let greeting = systemd.log_in(&format!(
        r#"echo $$ >{unit}/main/cgroup.procs; python3 -c 'import socket; s = socket.socket(socket.AF_UNIX)
s.bind("\0x/unit/app.service/web"); s.connect("/run/keyhole/credentials.sock"); print(s.recv(99).decode())'"#
    ));
    assert!(greeting.stdout.starts_with("The secrets are in"), "{greeting:?}");

    systemd.ok("systemctl restart app && : >/tmp/test/output && systemctl stop app");
    assert!(systemd.ok("cat /tmp/test/output").ends_with("one"));
}

#[test]
#[ignore = "needs root"]
fn a_users_quadlet_reads_a_rotated_value_after_a_reboot_and_other_users_get_nothing() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 512);
    let drop_in = "[Service]\nLoadCredential=shop:/run/keyhole/credentials.sock\n";
    let units = [("user@1001.service.d/keyhole.conf", drop_in)];
    let systemd = Systemd::boot_on(&test_env, &disk, &units);
    systemd.ok("keyhole cluster init");
    systemd
        .ok("printf one | keyhole secret create pw - && keyhole service create shop --secret pw");
    systemd.ok("useradd -m -u 1001 shop && useradd -m -u 1002 other");
    assert_eq!(systemd.log_in("loginctl enable-linger shop other").code, 0);
    // A user may mount a container's /proc only if the machine has one that no mount covers in part.
    systemd.ok("echo 'proc /mnt proc defaults' >>/etc/fstab && mount /mnt");
    systemd.ok("systemctl start user@1001 user@1002");
    let as_user = |user: &str, command: &str| {
        systemd.log_in(&format!("systemd-run -q --user -M {user}@ --pipe --wait {command}"))
    };
    assert_eq!(as_user("shop", "cat /run/secrets/pw").stdout, "one");
    let other = as_user("other", "cat /run/secrets/pw");
    assert!(other.stderr.contains("No such file"), "{other:?}");
    let refusal = as_user("other", "keyhole run --service shop -- true").stderr;
    assert!(
        refusal.contains("Rootless Podman") && !refusal.contains("LoadCredential"),
        "{refusal}"
    );

    busybox(&systemd.dir().join("image"), &[]);
    std::fs::write(systemd.dir().join("web.container"), QUADLET).unwrap();
    systemd
        .ok("cp /tmp/test/image.tar /tmp/test/web.container /home/shop && chown shop /home/shop/*");
    // The machine's files are an overlay, on which Podman cannot put its own.
    std::fs::write(systemd.root().join("home/shop/storage.conf"), "[storage]\ndriver = 'vfs'\n")
        .unwrap();
    for command in [
        "install -D storage.conf .config/containers/storage.conf",
        "podman import image.tar bb",
        "install -D web.container .config/containers/systemd/web.container",
        "systemctl --user daemon-reload",
        "systemctl --user start web",
    ] {
        let output = as_user("shop", command);
        assert_eq!(output.code, 0, "{command}: {output:?}");
    }
    systemd.wait_until("the first read", "grep -x one /home/shop/read");
    systemd.ok("printf two | keyhole secret rotate --wait pw -");
    assert!(systemd.ok("keyhole secret status pw").contains("outdated"));

    systemd.power_off();
    let systemd = Systemd::boot_again(&test_env, &disk);
    systemd.wait_until("the rotated value", "grep -x two /home/shop/read");
}
