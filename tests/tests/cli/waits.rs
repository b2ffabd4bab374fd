//! A wait uses its time: it outlasts a manager's restart, an offline node and a late step.

use std::sync::Arc;

use keyhole_tests::{Clock, Cluster, Daemon, Machine, TestEnv};
use rustix::process::{Pid, Signal, kill_process};

use crate::status::old_versions::job;

/// Returns when the rotation is saved.
fn begin_rotation(cluster: &Cluster, options: &[&str]) -> Daemon {
    let command = cluster.command(["secret", "rotate", "--generate", "pw"].iter().chain(options));
    let mut rotation = Daemon::start(cluster.test_env(), "rotate", command);
    rotation.wait_for_word("version");
    rotation
}

/// The error of a wait without a timeout.
fn failed_wait(cluster: &Cluster, wait: &str) -> String {
    let output = cluster.keyhole(["secret", "status", wait, "pw"]);
    assert_eq!(output.code, 1, "{output:?}");
    output.stderr
}

fn machine() -> Machine {
    let machine = Machine::start();
    machine.secret("pw", "one");
    machine.service("web", &["pw"]);
    machine
}

#[test]
#[ignore = "needs root"]
fn a_wait_survives_the_restart_of_its_manager() {
    let mut machine = machine();
    let _task = machine.task("web");
    for signal in [Signal::TERM, Signal::KILL] {
        let worker = Pid::from_raw(machine.node.worker().unwrap()).unwrap();
        kill_process(worker, Signal::STOP).unwrap();
        let mut rotation = begin_rotation(&machine.cluster, &["--wait"]);
        machine.cluster.restart(signal);
        let _replaced_by_the_watchdog = kill_process(worker, Signal::CONT);
        assert!(
            rotation.wait().success() && rotation.log().contains("delivered to 1 node"),
            "{}",
            rotation.log()
        );
    }
}

#[test]
#[ignore = "needs root"]
fn an_explicit_timeout_waits_for_an_offline_node_to_return_or_be_removed() {
    let mut machine = machine();
    let _task = machine.task("web");
    for (wait, returns) in [("--wait", true), ("--wait=read", false)] {
        machine.node.stop(Signal::KILL);
        let mut rotation = begin_rotation(&machine.cluster, &[wait, "--wait-timeout=5m"]);
        let refusal = failed_wait(&machine.cluster, wait);
        assert!(refusal.contains("not delivered"), "without a timeout: {refusal}");
        assert_eq!(refusal.contains("was not checked"), wait == "--wait=read");
        if returns {
            machine.node.resume();
        } else {
            let node = machine.cluster.ok(["node", "ls", "-q"]);
            machine.cluster.ok(["node", "rm", "--force", node.trim()]);
        }
        assert!(rotation.wait().success(), "{}", rotation.log());
    }
}

#[test]
#[ignore = "needs root"]
fn a_late_step_ends_only_a_wait_without_a_timeout() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let cluster = Cluster::start_with_vars(test_env, &[], clock.environment());
    let machine = Machine { node: cluster.node(), cluster };
    machine.secret("pw", "one");
    machine.service("jobs", &["pw"]);
    machine.update("jobs", &["--on-rotate=signal:TERM", "--update-monitor=1s"]);
    let script = "trap exit TERM; read x <pw; echo ready; while :; do sleep 0.05; done";
    let mut first = job(&machine, script);
    let mut rotation = begin_rotation(&machine.cluster, &["--wait=read", "--wait-timeout=1h"]);
    first.wait();

    clock.set_seconds(400);
    let refusal = failed_wait(&machine.cluster, "--wait=read");
    assert!(refusal.contains("is late") && !refusal.contains("rollback"), "{refusal}");
    let mut successor = job(&machine, script);
    assert!(rotation.wait().success(), "{}", rotation.log());

    let mut rotation = begin_rotation(&machine.cluster, &["--wait=read", "--wait-timeout=1h"]);
    successor.wait();
    clock.set_seconds(800);
    assert!(failed_wait(&machine.cluster, "--wait=read").contains("service update --force jobs"));
    machine.update("jobs", &["--force"]);
    assert!(rotation.wait().success(), "{}", rotation.log());
}

#[test]
#[ignore = "needs root"]
fn the_wait_for_a_new_root_ca_names_who_has_not_renewed() {
    let cluster = keyhole_tests::Cluster::start();
    let file = cluster.test_env().dir().join("ann.toml").display().to_string();
    cluster.ok(["operator", "create", "ann", "--role", "auditor", "--out", &file]);
    let said = cluster.refused("cluster ca --rotate --wait --wait-timeout 0s".split(' '));
    assert!(said.contains("root CA 1 was created") && said.contains("of operator ann"), "{said}");
}
