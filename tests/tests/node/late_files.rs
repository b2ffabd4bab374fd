//! No application starts without its secrets, however late the manager is: its first access waits. The
//! engine, systemd and the machine never wait.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use keyhole_tests::engine::{Docker, PLUGINS};
use keyhole_tests::systemd::Systemd;
use keyhole_tests::{Machine, NodeOptions, TestEnv, in_task_directories, wait};
use rustix::process::Signal;

/// An engine may wait 3 s for the files. The rest is for a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A machine that knows the volume `web`. Its manager is offline, and the node has just started.
fn booted_early() -> (Machine, Docker) {
    let args = vec!["--volume-plugin".to_owned(), format!("{PLUGINS}/keyhole.sock")];
    let mut machine = Machine::start_with(NodeOptions { args, ..NodeOptions::default() });
    machine.secret("pw", "hunter2");
    machine.service("web", &["pw"]);
    let docker = Docker::start(machine.node.test_env());
    docker.ok(["volume", "create", "-d", "keyhole", "web"]);
    machine.node.stop(Signal::TERM);
    machine.cluster.stop(Signal::TERM);
    machine.node.resume();
    (machine, docker)
}

fn start(docker: &Docker, name: &str, script: &str) {
    let begun = Instant::now();
    let options = ["run", "-d", "--name", name, "--network=none", "-v", "web:/run/secrets:ro"];
    docker.ok(options.iter().chain(&["bb", "sh", "-c", script]));
    assert!(begun.elapsed() < START_TIMEOUT, "the engine waited {:?}", begun.elapsed());
}

fn volumes(machine: &Machine) -> Vec<PathBuf> {
    let dir = machine.node.socket().with_file_name("volumes");
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
#[ignore = "needs root"]
fn a_container_waits_for_its_files_and_nobody_else_does() {
    in_task_directories(|| {
        Docker::hide_others();
        let (mut machine, docker) = booted_early();
        start(&docker, "app", "cat /run/secrets/pw; echo; exec sleep 1000");
        start(&docker, "lists", "ls /run/secrets; exec sleep 1000");
        start(&docker, "ends", "trap 'echo ended; exit' TERM; read x </run/secrets/pw; sleep 1000");
        start(&docker, "dies", "cat /run/secrets/pw");
        wait::until("four waiting tasks", || match machine.node.supervisor().log() {
            log if log.matches("processes are waiting for their").count() == 4 => Ok(()),
            log => Err(log),
        });
        let tasks = machine.node.ok(["task", "ls", "--format", "{{.State}} {{.Error}}"]);
        assert!(
            tasks.lines().all(|task| task.starts_with("Pending no manager is reachable")),
            "{tasks}"
        );
        // The machine and the engine see the directories at any time.
        for volume in volumes(&machine) {
            assert_eq!(std::fs::read_dir(&volume).unwrap().count(), 1, "the placeholder");
            assert!(std::fs::metadata(&volume).unwrap().is_dir());
        }
        docker.ok(["cp", "app:/run", "-"]);
        // Signals reach a waiting process.
        let begun = Instant::now();
        docker.ok(["stop", "ends"]);
        assert!(docker.ok(["logs", "ends"]).ends_with("ended"));
        docker.ok(["rm", "-f", "dies"]);
        assert!(begun.elapsed() < START_TIMEOUT, "{:?}", begun.elapsed());
        // The next worker resumes the same requests.
        machine.node.ok(["node", "reload"]);
        let worker = machine.node.worker().and_then(rustix::process::Pid::from_raw).unwrap();
        rustix::process::kill_process(worker, Signal::KILL).unwrap();
        let mut late = docker.command(["exec", "app", "cat", "/run/secrets/pw"]);
        let late = late.stdout(Stdio::piped()).spawn().unwrap();
        assert_eq!(docker.ok(["logs", "app"]), "");

        machine.cluster.resume();
        assert_eq!(late.wait_with_output().unwrap().stdout, b"hunter2");
        for (name, seen) in [("app", "hunter2\n"), ("lists", "pw\n")] {
            wait::until(name, || match docker.run(["logs", name]) {
                logs if logs.stdout == seen => Ok(()),
                logs => Err(format!("{logs:?}")),
            });
        }
    });
}

/// The unit sees `/run/secrets` through a mount of its own, which systemd makes before the program runs.
const BOUND: &str = "[Service]
Type=oneshot
TemporaryFileSystem=/run
BindReadOnlyPaths=/run/secrets
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/cat /run/secrets/pw
StandardOutput=append:/tmp/test/bound
";
const PLAIN: &str = "[Unit]
StartLimitIntervalSec=0
[Service]
DynamicUser=yes
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/sh -c 'cat /run/secrets/pw; exec sleep 1000'
ExecStartPost=/bin/true
StandardOutput=append:/tmp/test/plain
";

#[test]
#[ignore = "needs root"]
fn a_unit_waits_for_its_files_and_systemd_does_not() {
    let test_env = TestEnv::new();
    let units = [("bound.service", BOUND), ("plain.service", PLAIN)];
    let systemd = Systemd::boot(&test_env, &units);
    let written = |name: &str| std::fs::read_to_string(systemd.dir().join(name));
    systemd.start_manager("one");
    let until_written = |name: &str, text: &str| {
        wait::until(name, || match written(name) {
            Ok(seen) if seen == text => Ok(()),
            other => {
                let status = systemd.run(&format!("systemctl status {name}")).stdout;
                Err(format!("{other:?}: {status}"))
            }
        });
    };
    systemd.ok("systemctl start keyhole-node plain");
    until_written("plain", "one");
    systemd.ok("systemctl stop plain");
    systemd.ok("systemctl stop keyhole-manager keyhole-node && systemctl start keyhole-node");

    systemd.ok("systemctl start plain && systemctl start --no-block bound");
    wait::until("two waiting units", || {
        match systemd.ok("keyhole task ls --format '{{.State}}'") {
            tasks if tasks == "Pending\nPending\n" => Ok(()),
            tasks => Err(tasks),
        }
    });
    // Others see the same directory at any time.
    systemd.ok("test -z \"$(ls -A /run/secrets)\" && stat /run/secrets && df");
    systemd.ok("systemctl restart plain");
    assert_eq!(written("plain").unwrap(), "one");
    systemd.ok("systemctl start keyhole-manager");
    until_written("plain", "oneone");
    until_written("bound", "one");
}

/// A busy node may learn that a unit has stopped only after the same unit has started again.
#[test]
#[ignore = "needs root"]
fn a_unit_that_restarts_while_the_node_is_busy_has_its_files() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("plain.service", PLAIN)]);
    systemd.start_manager("one");
    systemd.ok("systemctl start keyhole-node plain");
    let cgroup = "stat -c %i /sys/fs/cgroup/system.slice/plain.service";
    let seen = || std::fs::read_to_string(systemd.dir().join("plain"));
    for turn in 1..=10 {
        wait::until("the secret", || match seen() {
            Ok(text) if text == "one".repeat(turn) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let before = systemd.ok(cgroup);
        systemd.ok("kill -STOP $(pgrep -f '[n]ode worker') && systemctl restart --no-block plain");
        wait::until("the new cgroup", || match systemd.run(cgroup) {
            output if output.code == 0 && output.stdout != before => Ok(()),
            output => Err(output.stdout),
        });
        systemd.ok("kill -CONT $(pgrep -f '[n]ode worker')");
    }
}
