//! Units and containers have their secrets, in whatever order things start and stop. These tests boot a
//! real systemd.

use keyhole_tests::engine::{READER, reads};
use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, is_soak, wait};

const WEB: &str = "[Service]
Type=oneshot
DynamicUser=yes
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/cat /run/secrets/pw
StandardOutput=append:/tmp/test/web
";
/// Between its commands, the cgroup of such a unit is empty.
const COMMANDS: &str = "[Service]
Type=oneshot
RemainAfterExit=yes
LoadCredential=web:/run/keyhole/credentials.sock
ExecStartPre=/bin/true
ExecStartPre=/bin/sleep 0.2
ExecStart=/bin/cat /run/secrets/pw
ExecStop=+keyhole run --service web -- cat /run/secrets/pw
StandardOutput=append:/tmp/test/commands
";
const UNKNOWN: &str = "[Service]
LoadCredential=nosuch:/run/keyhole/credentials.sock
ExecStart=/bin/sleep 1000
";
const TWO: &str = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
LoadCredential=api:/run/keyhole/credentials.sock
ExecStart=/bin/sleep 1000
";
const RUN: &str = "[Service]
ExecStart=/usr/bin/keyhole run --service web -- /bin/sh -c 'cat /run/secrets/pw /proc/self/cgroup; exec sleep 1000'
StandardOutput=file:/tmp/test/run
";

const TASK: &str = "[Service]
ExecStart=/usr/bin/keyhole run --service web -- /bin/sh /tmp/test/reader
StandardOutput=file:/tmp/test/task
StandardError=inherit
KillMode=mixed
";
/// Prints the executables of the node's processes, each once. Fails if the node does not answer.
const NODE_PROGRAMS: &str = "keyhole node status > /dev/null
main=$(systemctl show -P MainPID keyhole-node); children=$(pgrep -P $main)
for pid in $main $children; do readlink /proc/$pid/exe; done | sort -u";

const DOCKER_RUN: &str =
    "docker run --rm --network none -v web:/run/secrets:ro bb cat /run/secrets/pw";
const PLUGIN: &str = "/run/docker/plugins/keyhole.sock";

#[test]
#[ignore = "needs root"]
fn an_engine_finds_its_volumes_whether_the_node_runs_or_not() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("one");
    let state = |unit: &str| systemd.run(&format!("systemctl is-active {unit}")).stdout;

    // As after a boot: the sockets are there, and the node is not.
    systemd.ok("systemctl start keyhole-plugin.socket && systemctl stop keyhole-manager");
    systemd.start_docker();
    assert_eq!(state("keyhole-node"), "inactive\n");
    // The engine asks each plugin for a new volume. The node waits for a manager, but the engine does not.
    systemd.ok("timeout 10 docker run --rm --network none -v other:/x bb ls");
    let refused = systemd.run("docker volume create -d keyhole web").stderr;
    assert!(refused.contains("the node has not joined a cluster yet"), "{refused}");
    systemd.ok("systemctl start keyhole-manager && keyhole node status --wait");
    systemd.ok("docker volume create -d keyhole web");
    assert_eq!(systemd.ok(DOCKER_RUN), "one");

    // A restart of the node closes no socket, because requests wait there.
    let since =
        || systemd.ok("systemctl show -P ActiveEnterTimestampMonotonic keyhole-plugin.socket");
    let before = since();
    systemd.ok("systemctl restart keyhole-node");
    assert_eq!(since(), before);

    // The same after the node was stopped, and the machine booted without it.
    systemd.ok("systemctl stop keyhole-node docker.socket docker");
    systemd.wait_until("the socket to go", &format!("! ls {PLUGIN}"));
    assert_eq!(state("keyhole-node"), "inactive\n");
    systemd.ok("systemctl start keyhole-plugin.socket docker");
    systemd.wait_for_docker();
    assert_eq!(systemd.ok(DOCKER_RUN), "one");
    assert_eq!(
        systemd.ok("docker volume ls --format '{{.Driver}} {{.Name}}' | grep web"),
        "keyhole web\n"
    );
}

#[test]
#[ignore = "needs root"]
fn a_container_that_starts_while_the_node_restarts_has_its_secrets() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("one");
    systemd.ok("systemctl start keyhole-node");
    systemd.start_docker();
    let restarts = [
        ("keyhole node reload", "reloading the node"),
        ("systemctl restart keyhole-node", "leaving the mount in place"),
    ];
    for (how, begun) in restarts {
        // The node has never had files of this service, so it has to wait for the manager.
        systemd.ok("keyhole service rm web; keyhole service create web --secret pw");
        systemd.ok("docker volume create -d keyhole web");
        systemd.ok("systemctl kill -s STOP keyhole-manager");
        let log = systemd.dir().join("run");
        systemd.ok(&format!("({DOCKER_RUN}) > /tmp/test/run 2>&1 &"));
        systemd.wait_until("the engine's request", "keyhole task ls -q | grep .");
        systemd.ok(&format!("({how}) > /dev/null 2>&1 &"));
        systemd.wait_until("the restart", &format!("journalctl -u keyhole-node | grep '{begun}'"));
        systemd.ok("systemctl kill -s CONT keyhole-manager");
        systemd.wait_until("the container", "test -s /tmp/test/run");
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "one", "{how}");
        systemd.wait_until("the container's end", "docker volume rm web");
    }
}

/// Reads a secret while it stops, first at once and then when everything else has had the time to stop.
const LAST: &str = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/sleep 1000
ExecStop=/bin/sh -c 'cat /run/secrets/pw; sleep 1; cat /run/secrets/pw'
StandardOutput=file:/tmp/test/last
StandardError=inherit
";
/// The same for a container.
const CONTAINER: &str = "exec > /test/container 2>&1
trap 'cat /run/secrets/pw; sleep 1; cat /run/secrets/pw; exit' TERM
echo ready; while :; do sleep 0.1; done
";

#[test]
#[ignore = "needs root"]
fn at_a_shutdown_units_and_containers_read_secrets_until_they_have_stopped() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("last.service", LAST)]);
    systemd.start_manager("one\\n");
    systemd.ok("systemctl start keyhole-node last");
    systemd.start_docker();
    systemd.ok("docker volume create -d keyhole web");
    std::fs::write(systemd.dir().join("script"), CONTAINER).unwrap();
    systemd.ok(
        "docker run -d --network none -v web:/run/secrets:ro -v /tmp/test:/test bb sh /test/script",
    );
    systemd.wait_until("the container", "test -s /tmp/test/container");
    let dir = systemd.dir().to_owned();
    systemd.power_off();
    let written = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    assert_eq!(written("last"), "one\none\n");
    assert_eq!(written("container"), "ready\none\none\n");
}

#[test]
#[ignore = "needs root"]
fn a_node_that_cannot_start_blocks_no_other_unit() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("one");
    // While no manager answers, a new node waits, but the units after it start.
    systemd.ok("systemctl stop keyhole-manager && systemctl start keyhole-node");
    assert_ne!(systemd.run("findmnt /run/secrets").code, 0, "it has joined without a manager");
    systemd.ok("systemctl start keyhole-manager && keyhole node status --wait");
    systemd.ok("findmnt /run/secrets");

    systemd.ok("mkdir -p /run/systemd/system/keyhole-node.timer.d");
    systemd.ok("printf '[Timer]\\nOnUnitInactiveSec=1s\\n' > /run/systemd/system/keyhole-node.timer.d/quick.conf");
    systemd.ok("systemctl daemon-reload; cp /etc/default/keyhole /run/options");
    systemd.ok("echo 'KEYHOLE_NODE_RUN_OFFLINE_GRACE=1 hour please' >> /etc/default/keyhole");
    assert_ne!(systemd.run("systemctl restart keyhole-node").code, 0);
    let output = systemd.run("timeout 20 ls /run/secrets");
    assert_eq!(output.code, 2, "it ends with an error: {output:?}");
    assert_ne!(systemd.run(&format!("ls {PLUGIN}")).code, 0, "engines would wait");
    systemd.ok("cp /run/options /etc/default/keyhole; systemctl reset-failed keyhole-node");
    systemd.wait_until("the node", "keyhole node status");
    systemd.ok("ls /run/secrets");
}

#[test]
#[ignore = "needs root"]
fn restarts_upgrades_and_crashes_of_the_node_disturb_no_reader() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("task.service", TASK)]);
    std::fs::write(systemd.dir().join("reader"), READER).unwrap();
    systemd.ok("cp /usr/bin/keyhole /opt/old && cp /usr/bin/keyhole /opt/new");
    systemd.start_manager("one\\n");
    systemd.ok("systemctl start keyhole-node && systemctl start task");
    systemd.start_docker();
    systemd.ok("docker volume create -d keyhole web");
    systemd.ok("docker run -d --name app --network none -v web:/run/secrets:ro -v /tmp/test/reader:/reader bb sh /reader");
    let task = || std::fs::read_to_string(systemd.dir().join("task")).unwrap_or_default();
    let container = || systemd.run("docker logs app 2>&1").stdout;

    let wakeups = || {
        let status = systemd.ok("grep ^voluntary /proc/1/status");
        status.split_whitespace().last().unwrap().parse::<u32>().unwrap()
    };
    let before = wakeups();
    systemd.ok("keyhole run --service web -- sh -c 'for i in $(seq 2000); do read x < /run/secrets/pw; done'");
    let during = wakeups() - before;
    assert!(during < 1000, "2,000 opens woke systemd {during} times");

    let turns = if is_soak() { 10 } else { 2 };
    for turn in 1..=turns {
        systemd.ok("systemctl restart keyhole-node");
        assert_eq!((task(), container()), <_>::default(), "after restart {turn}");
    }
    for turn in 1..=turns {
        let program = if turn % 2 == 1 { "/opt/new" } else { "/opt/old" };
        let how = if turn % 4 < 2 { "reload" } else { "restart" };
        systemd.ok(&format!("ln -sf {program} /usr/bin/keyhole && systemctl {how} keyhole-node"));
        assert_eq!(systemd.ok(NODE_PROGRAMS), format!("{program}\n"));
        assert_eq!((task(), container()), <_>::default(), "after upgrade {turn}");
    }
    systemd.ok("kill -9 $(systemctl show -P MainPID keyhole-node)");
    systemd.wait_until("the node", "keyhole node status");
    systemd.ok("docker stop app && systemctl stop task");
    assert!(reads(&task()) > 100 && reads(&container()) > 100);
    systemd.ok("findmnt /run/secrets && systemctl stop keyhole-node && ! findmnt /run/secrets");
}

#[test]
#[ignore = "needs root"]
fn a_restart_survives_the_loss_of_each_stored_descriptor() {
    let test_env = TestEnv::new();
    let unit = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=sh -c 'while sleep 0.1; do cat /run/secrets/pw >>/run/seen; done'
";
    let systemd = Systemd::boot(&test_env, &[("app.service", unit)]);
    systemd.start_manager("one\\n");
    systemd.ok("systemctl start keyhole-node && systemctl start app");
    let list = "systemd-analyze fdstore keyhole-node | tail -n +2 | cut -d ' ' -f 1 | sort";
    let count = systemd.ok(list).lines().count();
    assert!(count >= 10, "{count}");
    for position in 0..count {
        // The name of the device changes with each new mount.
        let name = systemd.ok(list).lines().nth(position).unwrap().to_owned();
        systemd.ok(&format!(
            "NOTIFY_SOCKET=/run/systemd/notify systemd-notify --no-block FDSTOREREMOVE=1 FDNAME={name} \
             --pid=$(systemctl show -P MainPID keyhole-node)"
        ));
        systemd.wait_until("the loss", &format!("[ $({list} | wc -l) -lt {count} ]"));
        systemd.ok("systemctl restart keyhole-node && rm -f /run/seen");
        systemd.wait_until(&format!("a read without {name}"), "grep -qx one /run/seen");
        let log = systemd.ok("journalctl --sync; journalctl -o cat -I -u keyhole-node");
        let kind = name.trim_end_matches(|digit: char| digit.is_ascii_digit());
        assert!(log.contains(&format!("lost=\"{kind}")), "{log}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_unit_has_its_secrets_before_its_program_starts() {
    let test_env = TestEnv::new();
    let units = [
        ("web@.service", WEB),
        ("commands.service", COMMANDS),
        ("unknown.service", UNKNOWN),
        ("two.service", TWO),
        ("run.service", RUN),
    ];
    let systemd = Systemd::boot(&test_env, &units);
    let written = |name: &str| std::fs::read_to_string(systemd.dir().join(name));
    systemd.start_manager("one");
    for turn in 1..=if is_soak() { 200 } else { 5 } {
        systemd.ok(&format!("systemctl start web@{turn}"));
        assert_eq!(written("web").unwrap(), "one".repeat(turn));
    }
    systemd.ok("systemctl start commands");
    assert_eq!(written("commands").unwrap(), "one");

    // systemd asks for the credentials of a unit in any order.
    systemd.ok("keyhole service create api --secret pw");
    for (unit, reason) in
        [("unknown", "not found"), ("two", "grant all its secrets to one service")]
    {
        systemd.run(&format!("systemctl start {unit}"));
        let failed = format!("systemctl show -P ExecMainStatus {unit} | grep -x 243");
        systemd.wait_until("the unit to fail", &failed);
        let log = format!(
            "journalctl -u keyhole-node | grep 'refusing to let the unit start.*{unit}.*{reason}'"
        );
        systemd.wait_until("the reason in the log", &log);
        systemd.wait_until(
            "the reason in the unit's log",
            &format!("journalctl -u {unit} | grep '{reason}'"),
        );
    }

    systemd.ok("systemctl start run");
    let text = wait::until("the program in the unit", || match written("run") {
        Ok(text) if text.contains("0::/") => Ok(text),
        other => Err(format!("{other:?}")),
    });
    assert!(text.starts_with("one"), "{text}");
    assert!(text.contains("0::/system.slice/run.service/keyhole-"), "it stays in the unit: {text}");
    systemd.ok("systemctl stop run commands");
    assert_eq!(written("commands").unwrap(), "oneone");
    wait::until("the tasks to end with their units", || match systemd.ok("keyhole task ls -q") {
        none if none.is_empty() => Ok(()),
        _ => Err(systemd.ok("keyhole task ls")),
    });
    assert_eq!(systemd.run("pgrep -x sleep").stdout, "", "systemctl stop ended the program");
}

/// Fails before it reads its secret, so that only systemd sees the exit.
const FRAGILE: &str = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/sh -c 'test ! -e /tmp/test/ran || exit 3; read x </run/secrets/pw; touch /tmp/test/ran; exec sleep 1000'
";

#[test]
#[ignore = "needs root"]
fn a_failed_restart_is_reported_with_the_exit_code_of_the_unit() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("fragile.service", FRAGILE)]);
    systemd.start_manager("one\\n");
    systemd.ok("systemctl start keyhole-node && keyhole service update web --on-rotate restart");
    systemd.ok("systemctl start fragile");
    systemd.wait_until("the read", "test -e /tmp/test/ran");

    systemd.ok("echo two | keyhole secret rotate pw -");
    wait::until("the exit code", || {
        let status = systemd.run("keyhole status").stdout;
        if status.contains("exit code 3") { Ok(()) } else { Err(status) }
    });
}
