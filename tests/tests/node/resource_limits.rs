//! What a node does when it has reached a limit of the machine.

use std::fs;

use keyhole_tests::Machine;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

/// Changes how many files a process may have open.
pub(crate) fn limit_files(pid: i32, count: u64) {
    let limit = Rlimit { current: Some(count), maximum: getrlimit(Resource::Nofile).maximum };
    prlimit(Pid::from_raw(pid), Resource::Nofile, limit).expect("root may");
}

fn open_files(pid: i32) -> Vec<u64> {
    let numbers = fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs");
    numbers.map(|entry| entry.unwrap().file_name().to_str().unwrap().parse().unwrap()).collect()
}

#[test]
#[ignore = "needs root"]
fn a_task_costs_the_node_no_file_descriptor() {
    let machine = Machine::start();
    let first = machine.web("kept");
    let worker = machine.node.worker().expect("a worker runs");
    let run = |count| (0..count).map(|_| machine.task("web")).collect::<Vec<_>>();
    let mut tasks = run(2);
    let before = open_files(worker).len();
    tasks.extend(run(20));
    let more = open_files(worker).len().saturating_sub(before);
    assert!(more < 5, "{more} more files are open for 20 more tasks");
    drop((first, tasks));
}

#[test]
#[ignore = "needs root"]
fn at_the_descriptor_limit_running_tasks_keep_reading_and_new_ones_are_refused() {
    let machine = Machine::start();
    let task = machine.web("kept");
    let pw = machine.secret_path("pw");
    assert_eq!(task.text(&pw).as_deref(), Ok("kept"));
    let worker = machine.node.worker().expect("a worker runs");
    // The worker never closes these few descriptors, so it cannot get another one.
    limit_files(worker, 5);
    assert_eq!(task.run("/bin/cat", &[&pw]), Ok((0, b"kept".to_vec())));

    // The worker opens files in the background, so the limit at which it can accept a connection,
    // but not add a task, is found by trying.
    let enough = open_files(worker).len() as u64 + 10;
    let refused = (5..enough).rev().any(|limit| {
        limit_files(worker, limit);
        for _ in 0..20 {
            // Each `cat` is a process that the node has not seen yet.
            assert_eq!(task.run("/bin/cat", &[&pw]), Ok((0, b"kept".to_vec())), "{limit}");
        }
        let output = machine.node.keyhole(["run", "--service", "web", "--", "true"]);
        output.code == 125 && output.stderr.contains("raise the node's limit of open files")
    });
    assert!(refused, "no task was refused");
    limit_files(worker, 1000);
    drop(machine.task("web"));
}
