//! Applications can be restarted while no manager is reachable (guarantee G9).

use keyhole_tests::{Machine, NodeOptions, free_address, wait};
use rustix::process::{Pid, Signal, kill_process};

fn machine(args: &[&str]) -> Machine {
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    let machine = Machine::start_with(NodeOptions { args, ..NodeOptions::default() });
    machine.secret("pw", "v");
    machine.service("web", &["pw"]);
    machine.service("api", &["pw"]);
    machine
}

#[test]
#[ignore = "needs root"]
fn a_task_starts_offline_with_the_cached_files_of_its_service() {
    let mut machine = machine(&[]);
    drop(machine.task("web"));
    machine.wait_until("the task to end", || machine.node.ok(["task", "ls", "-q"]).is_empty());
    machine.cluster.stop(Signal::KILL);
    let refused = machine.node.try_task("api", &["--wait", "3s"]).unwrap_err();
    assert!(format!("{refused:?}").contains("no manager is reachable"), "{refused:?}");

    let first = machine.task("web");
    let second = machine.task("web");
    let path = machine.node.path("pw");
    let worker = machine.node.worker().unwrap();
    kill_process(Pid::from_raw(worker).unwrap(), Signal::KILL).unwrap();
    for task in [&first, &second] {
        assert_eq!(task.text(&path).as_deref(), Ok("v"));
    }

    machine.cluster.resume();
    let known = ["service", "ps", "web", "-f", "desired-state=running", "-q"];
    machine
        .wait_until("the managers to know both", || machine.cluster.ok(known).lines().count() == 2);
    machine.rotate("pw", "w");
    for task in [&first, &second] {
        assert_eq!(task.text(&path).as_deref(), Ok("w"));
    }
}

#[test]
#[ignore = "needs root"]
fn an_offline_task_is_revoked_as_soon_as_the_managers_reject_it() {
    let mut machine = machine(&[]);
    let before = machine.task("web");
    machine.cluster.stop(Signal::KILL);
    let task = machine.task("web");
    let path = machine.node.path("pw");
    assert_eq!(task.text(&path).as_deref(), Ok("v"));
    drop(before);
    machine.wait_until("the other to end", || {
        machine.node.ok(["task", "ls", "-q"]).lines().count() == 1
    });

    // The service is removed while the node does not find the manager. Another one gets its name.
    let address = machine.cluster.address();
    machine.cluster.set_address(free_address());
    machine.cluster.resume();
    machine.cluster.ok(["service", "rm", "web"]);
    machine.cluster.ok_with(["secret", "create", "other", "-"], b"of another team");
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "web",
        "--secret",
        "source=other,target=pw",
    ]);
    assert_eq!(task.text(&path).as_deref(), Ok("v"));
    machine.cluster.stop(Signal::TERM);
    machine.cluster.set_address(address);
    machine.cluster.resume();
    wait::until("the task to lose its files", || match task.text(&path) {
        Err(_) => Ok(()),
        Ok(text) => {
            assert_eq!(text, "v");
            Err(text)
        }
    });
    machine.cluster.stop(Signal::KILL);
    assert!(machine.node.try_task("web", &["--wait", "3s"]).is_err(), "its files are forgotten");
}

#[test]
#[ignore = "needs root"]
fn a_revocation_empties_the_cache_of_a_connected_node() {
    let mut machine = machine(&[]);
    drop(machine.task("web"));
    drop(machine.task("api"));
    let running = |service| ["service", "ps", service, "-f", "desired-state=running", "-q"];
    machine.wait_until("the tasks to end", || {
        ["web", "api"].iter().all(|service| machine.cluster.ok(running(service)).is_empty())
    });
    machine.cluster.ok(["service", "update", "--wait", "--secret-rm", "pw", "web"]);
    machine.cluster.stop(Signal::KILL);
    assert!(machine.node.try_task("web", &["--wait", "3s"]).is_err());
    assert_eq!(machine.task("api").text(machine.node.path("pw")).as_deref(), Ok("v"));
}

#[test]
#[ignore = "needs root"]
fn an_offline_node_blocks_a_wait_only_if_it_had_the_service_in_its_cache() {
    for (grace, is_cached, signal) in [
        ("1h", true, Signal::KILL),
        ("1h", true, Signal::TERM),
        ("0s", false, Signal::KILL),
        ("1s", false, Signal::KILL),
    ] {
        let mut machine = machine(&["--offline-grace", grace]);
        drop(machine.task("web"));
        let running = ["service", "ps", "web", "-f", "desired-state=running", "-q"];
        machine.wait_until("the task to end", || machine.cluster.ok(running).is_empty());
        let rotate = ["secret", "rotate", "--wait=read", "--wait-timeout=1s", "pw", "-"];
        // No command shows the record while the node is connected, so each attempt pauses the node.
        let worker = Pid::from_raw(machine.node.worker().unwrap()).unwrap();
        machine.wait_until("the managers to know the node's cache", || {
            kill_process(worker, Signal::STOP).unwrap();
            let status = machine.cluster.ok(["secret", "status", "pw"]);
            kill_process(worker, Signal::CONT).unwrap();
            status.contains("web") == is_cached
        });

        // An orderly stop erases the cache, and says so.
        let is_blocking = is_cached && signal == Signal::KILL;
        machine.node.stop(signal);
        let said = if signal == Signal::KILL { "is offline" } else { "was shut down" };
        machine.wait_until(said, || machine.cluster.ok(["status"]).contains(said));
        let output = machine.cluster.keyhole_with(rotate, b"new");
        assert_eq!(output.code, i32::from(is_blocking), "{grace}: {output:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn no_task_starts_offline_without_a_grace_period() {
    let mut machine = machine(&["--offline-grace", "0s"]);
    let _runs = machine.task("web");
    machine.cluster.stop(Signal::KILL);
    assert!(machine.node.try_task("web", &["--wait", "3s"]).is_err());
    let status = |machine: &Machine| machine.node.ok(["node", "status"]);
    machine
        .wait_until("the status", || status(&machine).contains("none; tasks keep their secrets"));
    machine.node.stop(Signal::TERM);
    machine.node.resume();
    machine.wait_until("the status", || {
        status(&machine).contains("none; tasks get their secrets when")
    });
}
