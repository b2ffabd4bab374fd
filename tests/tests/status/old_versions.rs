//! Who still has an old version of a secret: `secret status` and `rotate --wait=read`.

use keyhole_proto::v1;
use keyhole_tests::operator::Operator;
use keyhole_tests::{Daemon, Machine, wait};
use rustix::process::Signal;

use crate::access::operators::RemoteOperator;

/// Starts a shell script as a task of the service `jobs`, in the directory of its secrets, and waits until it
/// says `ready`.
pub(crate) fn job(machine: &Machine, script: &str) -> Daemon {
    let script = format!("cd {}; {script}", machine.node.mount().display());
    let command = machine.node.command(["run", "--service", "jobs", "--", "sh", "-c", &script]);
    let mut job = Daemon::start(machine.node.test_env(), "job", command);
    job.wait_for_word("ready");
    job
}

/// State and last read of each task, in the order of their ids.
fn status(machine: &Machine) -> Vec<String> {
    let format = "{{.State}}: {{.LastRead}}";
    let list = machine.cluster.ok(["secret", "status", "--format", format, "pw"]);
    list.lines().map(str::to_owned).collect()
}

/// Waits until one task has this state, and this text in its last read.
#[track_caller]
fn wait_for_state(machine: &Machine, state: &str, text: &str) {
    wait::until(&format!("{state} with {text}"), || {
        let all = status(machine);
        let found = all.iter().any(|line| line.starts_with(state) && line.contains(text));
        if found { Ok(()) } else { Err(all.join("\n")) }
    });
}

fn machine() -> Machine {
    let machine = Machine::start();
    machine.secret("pw", "one");
    machine.service("jobs", &["pw"]);
    machine
}

/// Each script uses version 1 after the rotation, and a health check beside it reads version 2. The
/// text is what the status shows.
#[test]
#[ignore = "needs root"]
fn every_way_of_holding_an_old_version_is_detected() {
    for (script, program) in [
        ("read x <pw; echo ready; sleep 100; true", "sh"),
        ("x=$(cat pw); echo ready; sleep 100; true", "sh"),
        ("x=$(cat pw | cat); export x; echo ready; exec tail -f /dev/null", "tail"),
        ("exec 5<pw; echo ready; exec tail -f /dev/null", "tail"),
        // The program has only inherited the descriptor. The shell reads new versions.
        (
            "exec 5<pw; tail -f /dev/null & exec 5<&-; echo ready; while :; do read x <pw; sleep 0.1; done",
            "tail",
        ),
        (
            "exec python3 -c 'import os, threading, time; \
             t = threading.Thread(target=lambda: open(\"pw\").read()); t.start(); t.join(); \
             print(\"ready\", flush=True); time.sleep(100)'",
            "python3",
        ),
        (
            "exec python3 -c 'import mmap, os, time; f = os.open(\"pw\", 0); m = mmap.mmap(f, 0, prot=1); \
             os.close(f); print(\"ready\", flush=True); time.sleep(100)'",
            "python3",
        ),
    ] {
        let machine = machine();
        let health = "while :; do cat pw >/dev/null; sleep 0.1; done &";
        let mut child = job(&machine, &format!("{health} {script}"));
        machine.rotate("pw", "two");
        wait_for_state(&machine, "outdated", &format!("{program}, pid"));
        child.kill();
    }
}

#[test]
#[ignore = "needs root"]
fn a_rotation_waits_for_the_last_reader() {
    let machine = machine();
    let mut child =
        job(&machine, "read x <pw; trap 'read x <pw' HUP; echo ready; while :; do sleep 0.1; done");
    wait_for_state(&machine, "current", "version 1");
    let rotate = ["secret", "rotate", "--wait=read", "--wait-timeout", "1s", "pw", "-"];
    let output = machine.cluster.keyhole_with(rotate, b"two");
    assert_eq!((output.code, output.stdout.as_str()), (1, "pw: version 2\n"));
    assert!(
        output.stderr.contains(&format!("sh, pid {} has version 1", child.pid())),
        "{}",
        output.stderr
    );

    let mut waits =
        machine.cluster.command(["secret", "rotate", "--wait=read", "pw", "/dev/stdin"]);
    let value = machine.node.test_env().dir().join("three");
    std::fs::write(&value, "three").unwrap();
    let mut waits = waits.stdin(std::fs::File::open(value).unwrap()).spawn().unwrap();
    wait_for_state(&machine, "outdated", "version 1");
    wait::until("version 3", || match status(&machine) {
        _ if waits.try_wait().unwrap().is_some() => Err("it did not wait".to_owned()),
        _ => match machine.cluster.ok(["secret", "inspect", "-f", "{{.CurrentVersion}}", "pw"]) {
            version if version == "3\n" => Ok(()),
            version => Err(version),
        },
    });
    child.signal(Signal::HUP);
    assert!(waits.wait().unwrap().success());
    child.kill();
}

#[test]
#[ignore = "needs root"]
fn readers_are_known_after_a_restart_and_unknown_while_their_node_is_offline() {
    let mut machine = machine();
    let mut child = job(&machine, "x=$(cat pw); echo ready; sleep 100; true");
    wait_for_state(&machine, "current", "version 1");
    machine.node.stop(Signal::TERM);
    let rotate = ["secret", "rotate", "--wait=read", "--wait-timeout", "2s", "pw", "-"];
    let output = machine.cluster.keyhole_with(rotate, b"two");
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("offline nodes get it"), "{}", output.stderr);
    assert_eq!(status(&machine), ["unreachable: unknown"]);
    machine.node.resume();
    wait_for_state(&machine, "outdated", &format!("sh, pid {}", child.pid()));
    let all = machine.cluster.ok(["status"]);
    assert!(all.contains("STILL IN USE   pw"), "{all}");
    let words = Vec::from_iter(all.split_whitespace()).join(" ");
    assert!(words.contains("still uses version 1; version 2 has been current"), "{all}");
    child.kill();
}

#[test]
#[ignore = "needs root"]
fn setting_a_grants_read_mode_disturbs_no_open_file() {
    let machine = machine();
    let regrant = |reads: &str| {
        let grant = format!("source=pw,reads={reads}");
        machine.update("jobs", &["--secret-rm", "pw", "--secret-add", &grant, "--wait"]);
    };
    let advice = || machine.cluster.keyhole(["secret", "status", "pw"]).stderr;
    let script =
        "read x <pw; trap 'read x <pw' HUP; sleep 100 & echo ready; while :; do wait; done";
    let mut parent = job(&machine, script);
    machine.rotate("pw", "two");
    wait_for_state(&machine, "outdated", &format!("sh, pid {}", parent.pid()));
    assert!(advice().contains("--on-rotate") && !advice().contains("each-use"), "{}", advice());
    regrant("each-use");
    wait_for_state(&machine, "current", "");
    regrant("ignore-forks");
    wait_for_state(&machine, "outdated", "sh, pid");
    parent.signal(Signal::HUP);
    wait_for_state(&machine, "current", "version 2");
    regrant("once");
    wait_for_state(&machine, "outdated", "(inherited)");
    assert!(advice().contains("source=pw,target=pw,reads=ignore-forks jobs"), "{}", advice());

    let probe = machine.task("jobs");
    let file = probe.open(machine.secret_path("pw"), libc::O_RDONLY).unwrap();
    let before = probe.fstat(file);
    regrant("each-use");
    assert_eq!(probe.stat(machine.secret_path("pw")), before);
    machine.rotate("pw", "three");
    wait_for_state(&machine, "outdated", &format!("pid {} (open)", probe.pid()));
    assert_eq!(probe.pread(file, 9, 0).unwrap(), b"two");
}

#[test]
#[ignore = "needs root"]
fn the_advice_for_repeated_opens_keeps_owner_and_mode() {
    let machine = Machine::start();
    machine.secret("pw", "one");
    machine.service("jobs", &["source=pw,target=db/pw,uid=7,mode=0400"]);
    let task = machine.task("jobs");
    let before = task.stat(machine.secret_path("db/pw"));
    let advice = wait::until("the advice", || {
        let began = std::time::Instant::now();
        machine.wait_until("opens on five occasions", || {
            task.text(machine.secret_path("db/pw")).is_ok() && began.elapsed().as_millis() > 5_000
        });
        machine.rotate("pw", format!("{began:?}"));
        let said = machine.cluster.keyhole(["secret", "status", "pw"]).stderr;
        said.split_once("go unreported: keyhole ")
            .map(|(_, command)| command.trim().to_owned())
            .ok_or(said)
    });
    machine.cluster.ok(advice.split(' ').chain(["--wait"]));
    wait_for_state(&machine, "current", "");
    let settings = |stat: keyhole_tests::FileStat| (stat.uid, stat.mode);
    assert_eq!(task.stat(machine.secret_path("db/pw")).map(settings), before.map(settings));
}

#[test]
#[ignore = "needs root"]
fn a_success_states_its_evidence_and_mentions_idle_services() {
    let machine = machine();
    machine.service("nightly", &["source=pw,version=1"]);
    let rotate = ["secret", "rotate", "--wait=read", "pw", "-"];
    let output = machine.cluster.keyhole_with(rotate, b"two");
    let expected = "pw: no task has read version 2\npw: nightly pins version 1, so its tasks still get that version\n";
    assert_eq!((output.code, output.stderr.as_str()), (0, expected));
    let scope = ["--role", "auditor", "--services", "jobs"];
    let auditor = RemoteOperator::new(&machine.cluster, "watch", &scope, None);
    let seen = auditor.keyhole(&["secret", "status", "pw"], b"").stderr;
    assert!(seen.contains("a service outside your scope pins another version"), "{seen}");

    let task = machine.task("jobs");
    task.text(machine.secret_path("pw")).unwrap();
    machine.rotate("pw", "three");
    let finish = ["secret", "status", "--wait=read", "--wait-timeout=11s", "pw"];
    let late = machine.cluster.keyhole(finish);
    assert!(late.code == 1 && late.stderr.contains("still waiting after 1"), "{late:?}");
    task.text(machine.secret_path("pw")).unwrap();
    let done = machine.cluster.keyhole(finish);
    assert!(done.code == 0 && done.stderr.contains("1 task has read version 3"), "{done:?}");
    assert!(!done.stderr.contains("no task uses"), "{done:?}");
}

#[test]
#[ignore = "needs root"]
fn the_pin_of_a_running_task_ends_the_wait() {
    let machine = machine();
    machine.service("nightly", &["source=pw,version=1,target=previous", "pw"]);
    let _task = machine.task("nightly");
    let output =
        machine.cluster.keyhole_with(["secret", "rotate", "--wait=read", "pw", "-"], b"two");
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("nightly on "), "{output:?}");
    assert!(output.stderr.contains("stay at version 1"), "{output:?}");
}

#[test]
#[ignore = "needs root"]
fn a_damaged_record_is_unknown_until_there_is_new_evidence() {
    let mut machine = machine();
    let run_job = |machine: &Machine| machine.task("jobs").text(machine.secret_path("pw")).unwrap();
    run_job(&machine);
    machine.wait_until("the job's end", || status(&machine).is_empty());
    machine.node.stop(Signal::TERM);
    std::fs::write(machine.node.data().join("service-reads"), "damaged").unwrap();
    machine.node.resume();
    machine.node.ok(["node", "status", "--wait"]);
    machine.rotate("pw", "two");
    let said = || {
        machine.cluster.keyhole(["secret", "status", "pw"]).stderr + &machine.cluster.ok(["status"])
    };
    machine.wait_until("both commands to report the loss", || {
        ["lost its record of what jobs last read", "has lost a record"]
            .iter()
            .all(|text| said().contains(text))
    });
    run_job(&machine);
    machine.wait_until("the loss to clear", || !said().contains("lost"));
}

/// The kernel truncates a program's name to 15 bytes, even inside a multi-byte character.
#[test]
#[ignore = "needs root"]
fn a_program_with_a_truncated_name_is_notified_and_reported() {
    let machine = machine();
    machine.update("jobs", &["--on-rotate", "signal:HUP"]);
    let script = "printf 'ääääääää' >/proc/self/comm; read x <pw; trap 'echo told' HUP; echo ready
        while :; do sleep 0.05; done";
    let mut child = job(&machine, script);
    machine.rotate("pw", "two");
    child.wait_for_word("told");
    wait_for_state(&machine, "outdated", &format!("pid {}", child.pid()));
}

#[test]
#[ignore = "needs root"]
fn a_mount_of_one_file_holds_its_version_without_a_read() {
    let machine = machine();
    let place = machine.node.test_env().dir().join("mounted");
    std::fs::write(&place, "").unwrap();
    let script = "exec unshare -m sh -c 'mount --bind pw \"$0\" && echo ready && exec sleep 100'";
    let mut child = job(&machine, &format!("{script} {}", place.display()));
    machine.rotate("pw", "two");
    wait_for_state(&machine, "outdated", &format!("pid {} (mounted)", child.pid()));
    child.kill();
}

/// The kernel keeps serving such a file from its cache.
#[test]
#[ignore = "needs root"]
fn files_open_or_mapped_across_a_node_stop_have_an_unknown_version() {
    for is_mapped in [false, true] {
        let mut machine = machine();
        let probe = machine.task("jobs");
        let file = probe.open(machine.secret_path("pw"), libc::O_RDONLY).unwrap();
        if is_mapped {
            probe.mmap(file, 3, libc::PROT_READ, libc::MAP_PRIVATE).unwrap();
            probe.close(file);
        }
        machine.node.stop(Signal::TERM);
        machine.cluster.ok_with(["secret", "rotate", "pw", "-"], b"two");
        machine.node.resume();
        machine.wait_until("the new version", || {
            probe.text(machine.secret_path("pw")) == Ok("two".into())
        });
        wait_for_state(&machine, "unknown", "has a file open from before");
        if !is_mapped {
            probe.close(file);
            probe.open(machine.secret_path("pw"), libc::O_RDONLY).unwrap();
            wait_for_state(&machine, "current", "version 2");
        }
    }
}

/// Without the CLI, the request often arrives within the clock tick of the read.
#[test]
#[ignore = "needs root"]
fn a_process_is_current_immediately_after_its_read() {
    let machine = machine();
    let task = machine.task("jobs");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut operator = runtime.block_on(Operator::connect(machine.cluster.socket())).unwrap();
    for round in 0..30 {
        machine.rotate("pw", round.to_string());
        assert_eq!(task.text(machine.secret_path("pw")), Ok(round.to_string()));
        let request = v1::ObjectRequest { object: "pw".to_owned() };
        let status = runtime.block_on(operator.api.secret_status(request)).unwrap().into_inner();
        assert_eq!(status.tasks[0].outdated(), v1::Verdict::No, "{status:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_pinned_previous_key_does_not_hide_an_outdated_current_one() {
    // An operator may pin the current version first, and rotate afterwards.
    for pin in [1, 2] {
        let machine = Machine::start();
        machine.secret("pw", "one\n");
        machine.rotate("pw", "two\n");
        machine.service("jobs", &["pw", &format!("source=pw,target=previous,version={pin}")]);
        let mut task = job(
            &machine,
            "load() { read x <pw; read y <previous; }; trap 'load; echo got $x' HUP
             load; echo ready; while :; do sleep 0.05; done",
        );
        let is_outdated = || status(&machine).iter().any(|row| !row.starts_with("current"));
        assert!(!is_outdated());
        machine.rotate("pw", "three\n");
        assert!(is_outdated(), "{pin}: {:?}", status(&machine));

        machine.update("jobs", &["--on-rotate", "signal:HUP", "--wait"]);
        machine.rotate("pw", "four\n");
        task.wait_for_word("four");
        assert!(!is_outdated());
    }
}
