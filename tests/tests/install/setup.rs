//! How machines create and join a cluster: `keyhole cluster init` and `keyhole cluster join`.

use std::process::Command;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, run};

const PRERM: &str = include_str!("../../../packaging/scripts/prerm");
const POSTRM: &str = include_str!("../../../packaging/scripts/postrm");
const READ: &str = "keyhole run --service web -- cat /run/secrets/db_password";

/// Starts a cluster as the first page of the manual says.
fn init(machine: &Systemd) -> String {
    let said = machine.ok("keyhole cluster init");
    machine.ok("printf 'correct horse' | keyhole secret create db_password -");
    machine.ok("keyhole service create web --secret db_password");
    assert_eq!(machine.ok(READ), "correct horse");
    said
}

#[test]
#[ignore = "needs root"]
fn one_command_creates_a_cluster_and_another_adds_a_machine() {
    let first = TestEnv::new();
    let second = TestEnv::new();
    let one = Systemd::boot(&first, &[]);
    let two = Systemd::boot(&second, &[]);
    one.connect(&two);
    two.ok("hostname two");
    let said = init(&one);
    let join = "keyhole cluster join 10.0.0.1:7070";
    assert!(said.contains(&format!("\n    {join}\n")), "{said}");

    let wrong = two.run(&format!("echo KH-1-x | {join}"));
    assert_eq!(wrong.code, 1, "{wrong:?}");
    let token = one.ok("keyhole cluster join-token -q worker");
    let said = two.ok(&format!("printf '{token}' | {join}"));
    assert_eq!(said, "This machine has joined the cluster.\n");
    assert_ne!(two.run(READ).code, 0);
    one.ok("keyhole service update --node-add two web");
    assert_eq!(two.ok(READ), "correct horse");
    let again = two.run(&format!("printf '{token}' | {join}"));
    assert!(again.stderr.contains("this machine already belongs to a cluster"), "{again:?}");

    // A refused join leaves nothing behind that prevents the next one.
    let refused =
        two.run(&format!("printf '{token}' | keyhole cluster join --manager 10.0.0.1:7070"));
    assert!(refused.stderr.contains("token"), "{refused:?}");
    let token = one.ok("keyhole cluster join-token -q manager");
    two.ok(&format!("printf '{token}' | keyhole cluster join --manager 10.0.0.1:7070"));
    one.wait_until("two managers", "keyhole manager ls -q -f role=voter | wc -l | grep -x 2");
    assert_eq!(two.ok("keyhole secret ls --format '{{.Name}}'"), "db_password\n");
    let id = two.ok("keyhole cluster status --format '{{range .Managers}}{{if eq .Addr \"10.0.0.2:7070\"}}{{.NodeID}}{{end}}{{end}}'");
    one.ok(&format!("keyhole manager rm {id}"));
    two.wait_until(
        "the end of the removed manager",
        "systemctl show -P ActiveState keyhole-manager | grep -x inactive",
    );
    assert_eq!(two.ok("cat /var/lib/keyhole/manager/removed"), "an operator removed it\n");
}

#[test]
#[ignore = "needs root"]
fn a_manager_whose_disk_or_address_is_late_starts_by_itself_and_creates_no_cluster() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    // Whoever needs no volumes turns their socket off.
    machine.ok("systemctl mask keyhole-plugin.socket");
    init(&machine);
    let id = "keyhole cluster status --wait --format '{{.ID}}'";
    let cluster = machine.ok(id);

    machine
        .ok("systemctl stop keyhole-manager && mv /var/lib/keyhole/manager /var/lib/keyhole/away");
    // INSTALL once told people to set the variable. Others have the same in a file of options.
    machine.ok("printf '[manager.run]\\ninit = true\\n' > /etc/keyhole.toml");
    machine.ok("echo KEYHOLE_CONFIG=/etc/keyhole.toml >> /etc/default/keyhole");
    machine.ok("mkdir /var/lib/keyhole/manager; echo KEYHOLE_MANAGER_RUN_INIT=true >> /etc/default/keyhole");
    machine.ok("systemctl start --no-block keyhole-manager");
    let attempts = "[ $(systemctl show -P NRestarts keyhole-manager) -ge";
    machine.wait_until("more attempts than systemd's usual limit", &format!("{attempts} 6 ]"));
    assert_eq!(machine.ok("ls -A /var/lib/keyhole/manager"), "");
    machine
        .ok("rmdir /var/lib/keyhole/manager && mv /var/lib/keyhole/away /var/lib/keyhole/manager");
    assert_eq!(machine.ok(id), cluster);

    machine.ok("mv /var/lib/keyhole/manager/kek /run/kek && echo KEYHOLE_MANAGER_RUN_KEK_FILE=/key/kek >> /etc/default/keyhole");
    machine.ok("systemctl restart --no-block keyhole-manager");
    machine.wait_until("some attempts", &format!("{attempts} 3 ]"));
    machine.ok("mkdir /key && mv /run/kek /key");
    assert_eq!(machine.ok(id), cluster);

    machine.ok("echo KEYHOLE_MANAGER_RUN_LISTEN=10.9.9.9:7070 >> /etc/default/keyhole");
    machine.ok("systemctl stop keyhole-manager; systemctl start --no-block keyhole-manager");
    machine.wait_until("some attempts", &format!("{attempts} 6 ]"));
    machine.ok("ip addr add 10.9.9.9/32 dev lo");
    assert_eq!(machine.ok(id), cluster);
    assert_eq!(machine.ok(READ), "correct horse");

    std::fs::write(machine.dir().join("prerm"), PRERM).unwrap();
    machine.ok("sh /tmp/test/prerm remove && ! pgrep -x keyhole");
    std::fs::write(machine.dir().join("postrm"), POSTRM).unwrap();
    machine.ok("sh /tmp/test/postrm purge && grep KEK_FILE=/key/kek /etc/default/keyhole");
    machine.ok(
        "rm -r /var/lib/keyhole/manager && sh /tmp/test/postrm purge && ! ls /etc/default/keyhole",
    );
}

#[test]
#[ignore = "needs root"]
fn without_systemd_two_commands_start_the_new_cluster() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok(
        "unshare -m sh -c 'mount -t tmpfs none /run/systemd && keyhole cluster init' > /tmp/test/said",
    );
    let said = machine.ok("cat /tmp/test/said");
    let commands: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("    ")).collect();
    assert_eq!(commands.len(), 2, "{said}");
    for command in commands {
        machine.ok(&format!("systemd-run -q {command}"));
    }
    machine.ok("keyhole cluster status --wait && keyhole node status --wait");
    assert_eq!(machine.ok("keyhole node ls -q | wc -l"), "1\n");
}

#[test]
#[ignore = "needs root"]
fn a_manager_joins_with_an_expiring_token_by_a_hostname_whose_first_address_is_unreachable() {
    let first = TestEnv::new();
    let second = TestEnv::new();
    let one = Systemd::boot(&first, &[]);
    let two = Systemd::boot(&second, &[]);
    one.connect(&two);
    one.ok("printf '[manager.run]\\nkek-file = \"/etc/kek\"' > /etc/keyhole.toml");
    one.ok("echo KEYHOLE_CONFIG=/etc/keyhole.toml >> /etc/default/keyhole");
    assert!(init(&one).contains("The key file is /etc/kek.\n"));
    // The resolver puts the address first that is most like the machine's own.
    two.ok("ip neigh add 10.0.0.3 lladdr 2:0:0:0:0:3 dev eth0; printf '10.0.0.3 mgr\\n10.0.0.1 mgr\\n' > /etc/hosts");
    two.ok("echo 'multi on' > /etc/host.conf; getent ahosts mgr | head -1 | grep 10.0.0.3");
    let token = |options: &str| one.ok(&format!("keyhole cluster join-token -q {options} manager"));
    let join = |token: &str| {
        two.run(&format!("printf '{token}' | keyhole cluster join --manager mgr:7070"))
    };
    let replaced = token("--expiry 1h");
    let short = token("--rotate --expiry 1s");
    assert!(join(&replaced).stderr.contains("is not valid (any more)"));
    one.wait_until(
        "its end",
        &format!("[ $(date +%s) -gt {} ]", one.ok("date -d '1 sec' +%s").trim()),
    );
    assert!(join(&short).stderr.contains("the join token has expired"));
    assert_eq!(join(&token("--expiry 1h")).stdout, "This machine has joined the cluster.\n");
}

#[test]
#[ignore = "needs root"]
fn settings_that_systemd_ignores_are_reported() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok("cp /etc/default/keyhole /tmp/clean || touch /tmp/clean");
    let add_line = "echo export KEYHOLE_MANAGER_RUN_KEK_FILE=/key/kek >> /etc/default/keyhole";
    machine.ok(add_line);
    let refused = machine.run("keyhole cluster init");
    assert!(refused.code == 1 && refused.stderr.contains("because of 'export'"), "{refused:?}");
    machine.ok("! ls /var/lib/keyhole/manager && cp /tmp/clean /etc/default/keyhole");
    init(&machine);
    machine.ok(add_line);
    for unit in ["keyhole-manager", "keyhole-node"] {
        machine.ok(&format!("systemctl restart {unit}"));
        machine
            .wait_until("a warning", &format!("journalctl -u {unit} | grep 'warning: .*export'"));
    }
}

#[test]
#[ignore = "needs root"]
fn status_detects_settings_that_would_break_the_next_start() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    init(&machine);
    let shows = |text: &str| {
        machine.wait_until(text, &format!("keyhole status --format json | grep '{text}'"));
    };
    machine.ok("touch /etc/default/keyhole && cp /etc/default/keyhole /tmp/clean && systemctl disable -q keyhole-manager");
    machine.ok("echo KEYHOLE_MANAGER_RUN_KEK_FILE=/key/kek >> /etc/default/keyhole");
    machine.ok("echo KEYHOLE_MANAGER_RUN_LISTNE=:1 >> /etc/default/keyhole");
    shows("it is now configured with the key file /key/kek");
    shows("did you mean KEYHOLE_MANAGER_RUN_LISTEN");
    machine.ok("cp /tmp/clean /etc/default/keyhole");
    machine.wait_until("a healthy cluster", "keyhole cluster status --check");
    shows("its unit is not enabled");
}

#[test]
#[ignore = "needs root"]
fn init_honours_the_key_file_path() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let init = "cd /mnt && keyhole cluster init --kek-file 'my stick/kek'";
    let refused = machine.run(init);
    assert!(refused.stderr.contains("its directory does not exist"), "{refused:?}");
    let said = machine.ok(&format!("mkdir '/mnt/my stick' && {init}"));
    assert!(said.contains("The key file is /mnt/my stick/kek"), "{said}");
    machine.ok("systemctl restart keyhole-manager && keyhole cluster status --wait --check");
    machine.ok("! ls /var/lib/keyhole/manager/kek");
}

#[test]
#[ignore = "needs root"]
fn the_hint_for_a_missing_manager_depends_on_the_machine() {
    let first = TestEnv::new();
    let second = TestEnv::new();
    let one = Systemd::boot(&first, &[]);
    let two = Systemd::boot(&second, &[]);
    one.connect(&two);
    let empty = one.run("keyhole status");
    assert!(empty.stderr.contains("'keyhole cluster init'"), "{empty:?}");
    init(&one);
    let token = one.ok("keyhole cluster join-token -q worker");
    two.ok(&format!("printf '{token}' | keyhole cluster join 10.0.0.1:7070"));
    let on_node = two.run("keyhole status --check");
    assert!(on_node.code == 2 && on_node.stdout.contains("10.0.0.1:7070"), "{on_node:?}");
    assert!(on_node.stderr.contains("this machine has only a node"), "{on_node:?}");

    // A timer sets no HOME.
    one.ok("keyhole operator create ci --role writer --out /tmp/test/ci.toml");
    std::fs::copy(one.dir().join("ci.toml"), two.dir().join("ci.toml")).unwrap();
    let use_context =
        "keyhole context create ci --from /tmp/test/ci.toml && keyhole context use ci";
    for machine in [&one, &two] {
        machine.ok(&format!("export HOME=$(getent passwd root | cut -d: -f6); {use_context}"));
    }
    two.ok(
        "systemd-run -q --wait keyhole operator renew && systemd-run -q --wait keyhole secret ls",
    );
    one.ok("systemd-run -q --wait keyhole cluster join-token -q worker");

    one.ok("systemctl stop keyhole-manager");
    let stopped = one.run("keyhole --context default status");
    assert!(stopped.stderr.contains("systemctl status keyhole-manager"), "{stopped:?}");
}

/// The test machine is like WSL2 and LXC: its systemd is not in the kernel's initial namespaces.
#[test]
#[ignore = "needs root"]
fn a_systemd_with_its_own_namespaces_is_a_machine_and_callers_from_outside_get_nothing() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    // WSL2 also leaves its mounts private.
    machine.ok("! test -s /etc/default/keyhole && mount --make-rprivate /");
    assert_eq!(machine.ok("stat -c '%a %G' /etc/default/keyhole"), "640 keyhole-manager\n");
    init(&machine);
    machine.ok("systemd-run -q keyhole run --service web -- sleep 999");
    let task = machine.wait_until("the task", "pgrep -x sleep");
    let task = task.trim();
    let cgroup = machine.ok(&format!("sed -n s/^0:://p /proc/{task}/cgroup"));
    let enter = format!("echo 0 > 'sys/fs/cgroup{}/cgroup.procs'", cgroup.trim());

    for root in [".".to_owned(), format!("proc/{task}/root")] {
        let read = format!("{enter} && cat {root}/run/secrets/db_password");
        assert_eq!(machine.log_in(&format!("cd / && {read}")).stdout, "correct horse");
        let mut outside = Command::new("sh");
        outside.current_dir(machine.root()).args(["-c", &read]);
        let output = run(outside, b"");
        assert!(output.stdout.is_empty() && output.stderr.contains("cat: "), "{output:?}");
    }

    for (options, kind) in [("-pf --mount-proc", "pid"), ("-pf", "pid"), ("-C", "cgroup")] {
        let refused = machine.log_in(&format!("unshare {options} keyhole node run"));
        assert!(refused.stderr.contains(&format!("its own {kind} namespace")), "{refused:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn init_and_join_change_nothing_if_the_node_cannot_start() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let changes =
        "set +e; find /var/lib/keyhole /etc/default/keyhole; systemctl is-enabled keyhole-manager";
    machine.ok("rm /etc/default/keyhole");
    let before = machine.run(changes).stdout;
    let option = |line| format!("echo KEYHOLE_NODE_RUN_{line} > /etc/default/keyhole");
    let join = "keyhole cluster join 127.0.0.1:7070";
    for (obstacle, undo, said) in [
        ("mount --bind /etc/hostname /dev/fuse", "umount /dev/fuse", "modprobe fuse"),
        (
            "mount -o bind,ro /sys/fs/cgroup /sys/fs/cgroup",
            "umount -l /sys/fs/cgroup",
            "mount it read-write",
        ),
        ("mount -o bind,ro /etc /etc", "umount -l /etc", "cannot write to /etc/systemd/system"),
        ("mount -t tmpfs -o size=4k none /var/lib", "umount /var/lib", "No space left"),
        (&option("MOUNT=/sys/secrets"), "rm /etc/default/keyhole", "cannot create /sys/secrets"),
        (&option("LOG_LEVEL=a=b"), "rm /etc/default/keyhole", "is not a level"),
        (&option("OFFLINE_GRACE=soon"), "rm /etc/default/keyhole", "OFFLINE_GRACE: invalid value"),
        (
            "mount --mkdir -t tmpfs none /run/secrets",
            "umount /run/secrets",
            "already a mount point",
        ),
        ("touch /run/secrets/other", "true", "KEYHOLE_NODE_RUN_MOUNT in /etc/default/keyhole"),
        ("systemctl mask keyhole-node", "systemctl unmask keyhole-node", "unmask keyhole-node"),
    ] {
        for command in ["keyhole cluster init", join] {
            machine.ok(obstacle);
            let refused = machine.run(command);
            machine.ok(undo);
            assert!(refused.code == 1 && refused.stderr.contains(said), "{obstacle} {refused:?}");
            assert!(!refused.stderr.contains("warning"), "{obstacle} {refused:?}");
            assert_eq!(machine.run(changes).stdout, before, "{obstacle} {command}");
        }
    }

    // These affect only the command, which goes on to ask for the token.
    for (sandbox, said) in [
        (r#"unshare -m sh -c 'umount /sys/fs/cgroup; "$@"' sh"#, "no cgroup v2 hierarchy"),
        ("unshare --user --map-root-user --mount", "privileged LXC"),
        ("setpriv --bounding-set=-dac_read_search,-sys_admin", "CAP_SYS_ADMIN"),
    ] {
        let warned = machine.run(&format!("{sandbox} {join}")).stderr;
        assert!(warned.contains("may not start") && warned.contains(said), "{sandbox} {warned}");
    }

    let init = "keyhole cluster init --advertise one:7070";
    let read_only = "mount -o bind,ro /etc/default /etc/default";
    let refused = machine.run(&format!("unshare -m sh -c '{read_only}; {init}'"));
    assert!(refused.stderr.contains("cannot write to /etc/default/keyhole"), "{refused:?}");

    // The command cannot know that a drop-in avoids the occupied directory.
    machine.ok("printf '[Service]\\nEnvironment=KEYHOLE_NODE_RUN_MOUNT=/run/other\\n' | systemctl edit --stdin keyhole-node");
    machine.ok("systemd-run -q --socket-property=ListenStream=0.0.0.0:7070 true");
    let refused = machine.run(init);
    assert!(refused.stderr.contains("KEYHOLE_MANAGER_RUN_LISTEN in /etc/default"), "{refused:?}");
    machine.ok("echo KEYHOLE_MANAGER_RUN_LISTEN=0.0.0.0:7071 > /etc/default/keyhole");
    machine.ok("keyhole cluster init && findmnt /run/other");
}

#[test]
#[ignore = "needs root"]
fn a_sandboxed_unit_can_set_up_the_machine() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let sandbox = "-p ProtectSystem=full -p ProtectControlGroups=yes";
    machine.ok(&format!("systemd-run --wait --pipe {sandbox} keyhole cluster init"));
    machine.ok("keyhole node status --wait");
}
