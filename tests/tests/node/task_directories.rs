//! Tests of what a task directory is for: cheap opens, and a mount that no other task sees.

use std::path::Path;
use std::process::Child;

use keyhole_tests::{
    Machine, Probe, bench_binary, in_both_views, in_task_directories, probe_binary,
    uses_task_directories,
};
use rustix::process::Signal;

/// Opens, reads and closes the file `pw` this often, as a new task.
fn reader(machine: &Machine, service: &str, cycles: u32) -> Child {
    let spec = serde_json::json!({
        "files": [machine.secret_path("pw")], "cpu": null, "windows": 1, "cycles": cycles,
    });
    let mut command = machine.node.command(["run", "--service", service, "--"]);
    command.arg(bench_binary()).arg("cycle").arg(spec.to_string());
    command.stdout(std::process::Stdio::null()).spawn().unwrap()
}

/// The threads that serve the mount make one write(2) for each answer, and few others. Their reads also go to `/proc`.
fn fuse_replies(machine: &Machine) -> f64 {
    let worker = machine.node.worker().unwrap();
    let writes = |thread: std::fs::DirEntry| {
        let text = |name| std::fs::read_to_string(thread.path().join(name)).ok();
        text("comm").filter(|name| name.starts_with("fuser"))?;
        text("io")?.lines().find_map(|line| line.strip_prefix("syscw: "))?.parse::<f64>().ok()
    };
    std::fs::read_dir(format!("/proc/{worker}/task")).unwrap().flatten().filter_map(writes).sum()
}

#[test]
#[ignore = "needs root"]
fn a_repeated_open_costs_two_requests_even_with_a_concurrent_reader_of_the_same_name() {
    in_task_directories(|| {
        let machine = Machine::start();
        drop(machine.web("hunter2"));
        machine.secret("other", "of api");
        machine.service("api", &["source=other,target=pw"]);
        let before = fuse_replies(&machine);
        let cycles = 5000;
        for mut reader in [reader(&machine, "web", cycles), reader(&machine, "api", cycles)] {
            assert!(reader.wait().unwrap().success());
        }
        let each = (fuse_replies(&machine) - before) / f64::from(2 * cycles);
        assert!((2.0..2.2).contains(&each), "{each} requests for an open, a read and a close");
    });
}

#[test]
#[ignore = "needs root"]
fn all_other_mounts_are_shared_with_the_host() {
    in_task_directories(|| {
        let machine = Machine::start();
        let task = machine.web("hunter2");
        let ours = task.scratch().join("ours");
        let theirs = task.scratch().join("theirs");
        for dir in [&ours, &theirs] {
            std::fs::create_dir(dir).unwrap();
        }
        let mounted = task.run("/bin/mount", &["-t", "tmpfs", "kht", theirs.to_str().unwrap()]);
        assert_eq!(mounted.unwrap().0, 0);
        let flags = rustix::mount::MountFlags::empty();
        rustix::mount::mount("kht", &ours, "tmpfs", flags, None).unwrap();
        std::fs::write(theirs.join("a"), "from the host").unwrap();
        std::fs::write(ours.join("b"), "from the host").unwrap();
        assert_eq!(task.text(theirs.join("a")), Ok("from the host".into()));
        assert_eq!(task.text(ours.join("b")), Ok("from the host".into()));
        // Only the task sees its own directory.
        let mounts = keyhole_tests::mounts();
        let here = mounts.iter().filter(|mount| mount.at == machine.node.mount()).count();
        assert_eq!(here, 1, "{mounts:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn after_a_restart_of_the_node_a_running_task_has_its_files_again() {
    in_both_views(|| {
        let mut machine = Machine::start();
        let task = machine.web("hunter2");
        // What is mounted on the machine does not appear in this one.
        let mut command = machine.node.command(["run", "--service", "web", "--", "unshare"]);
        command.args(["--mount", "--propagation", "private"]).arg(probe_binary());
        let private = Probe::start(machine.node.test_env(), "private", command).unwrap();
        for signal in [Signal::TERM, Signal::KILL] {
            for task in [&task, &private] {
                assert_eq!(task.text(machine.secret_path("pw")), Ok("hunter2".into()));
            }
            machine.node.stop(signal);
            machine.node.resume();
            machine.wait_until("the files to be back", || {
                [&task, &private].iter().all(|task| task.text(machine.secret_path("pw")).is_ok())
            });
        }
        let views = machine.node.ok(["task", "ls", "--format", "{{.View}}"]);
        let view = if uses_task_directories() { "directory" } else { "caller" };
        assert_eq!(views, format!("{view}\n{view}\n"));
        machine.rotate("pw", "rotated");
        for task in [&task, &private] {
            assert_eq!(task.text(machine.secret_path("pw")), Ok("rotated".into()));
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_dead_worker_or_mounter_loses_no_rotation() {
    in_task_directories(|| {
        let machine = Machine::start();
        let task = machine.web("hunter2");
        assert_eq!(task.text(machine.secret_path("pw")), Ok("hunter2".into()));
        for turn in 0..20 {
            let worker = machine.node.worker().unwrap();
            // A worker starts its mounter when it needs one for the first time.
            let mounter = mounter(Path::new(&format!("/proc/{worker}/task")));
            let killed = if turn % 2 == 1 { mounter.unwrap_or(worker) } else { worker };
            let pid = rustix::process::Pid::from_raw(killed).unwrap();
            // The node gets the rotation at about the same time.
            let value = format!("turn {turn}");
            machine.cluster.ok_with(["secret", "rotate", "pw", "-"], value.as_bytes());
            rustix::process::kill_process(pid, Signal::KILL).unwrap();
            machine.wait_until("the new value", || {
                task.text(machine.secret_path("pw")).as_ref() == Ok(&value)
            });
        }
    });
}

/// The child process of a worker. Any thread of the worker may have started it.
fn mounter(threads: &Path) -> Option<i32> {
    std::fs::read_dir(threads).unwrap().flatten().find_map(|thread| {
        let children = std::fs::read_to_string(thread.path().join("children")).ok()?;
        children.split_whitespace().next()?.parse().ok()
    })
}
