//! `keyhole dev` (guarantee G14): a command finds its secrets, and nothing is left behind, however
//! `keyhole dev` exits.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use keyhole_tests::dev::{Dev, Resources, dev_command, kill};
use keyhole_tests::systemd::Systemd;
use keyhole_tests::{CommandOutput, Daemon, TestCgroup, TestEnv, cgroup_root, run, wait};
use rustix::process::{Pid, Signal, kill_process_group};

/// Shell code for a command under `keyhole dev`. It prints the paths of the control socket and the
/// mount, and the inodes of the directory and the cgroup.
fn print_resources_script() -> String {
    let cgroup = cgroup_root().join("keyhole-dev-");
    let dir = "${KEYHOLE_NODE_SOCKET%/*}";
    let cgroup = cgroup.display();
    format!(
        "echo started $KEYHOLE_NODE_SOCKET $KEYHOLE_SECRETS $(stat -c %i {dir} {cgroup}$(basename {dir}))"
    )
}

fn dev(args: &[&str]) -> CommandOutput {
    run(dev_command(args), b"")
}

/// Reads the line that the code of [`print_resources_script`] has printed.
fn resources(line: &str) -> Resources {
    let words: Vec<&str> = line.split_whitespace().collect();
    let inode = |at: usize| words[at].parse().unwrap();
    Resources::find(Path::new(words[1]), Path::new(words[2])).with_inodes(inode(3), inode(4))
}

fn start_dev(test_env: &TestEnv, args: &[&str], then: &str) -> (Daemon, Resources) {
    start_dev_with(test_env, args, &format!("{}; {then}", print_resources_script()))
}

fn start_dev_with(test_env: &TestEnv, args: &[&str], script: &str) -> (Daemon, Resources) {
    let mut command = dev_command(args);
    command.args(["--", "sh", "-c", script]).process_group(0);
    let mut daemon = Daemon::start(test_env, "dev", command);
    let line = daemon.wait_for_word("started");
    let resources = resources(&line);
    // The script's short-lived children come and go, so processes are not counted.
    let others = resources.leftovers().into_iter().filter(|left| !left.starts_with("process "));
    assert_eq!(others.count(), 3, "folder, cgroup, mount");
    (daemon, resources)
}

fn interrupt(daemon: &Daemon) {
    kill_process_group(Pid::from_raw(daemon.pid()).unwrap(), Signal::INT).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_command_gets_its_secrets_and_its_exit_code_is_propagated() {
    let test_env = TestEnv::new();
    let file = test_env.dir().join("pw");
    std::fs::write(&file, "hunter2").unwrap();
    let secret = format!("db_password={}", file.display());
    let script = format!("{}; cat $KEYHOLE_SECRETS/db_password; exit 7", print_resources_script());
    let output = dev(&["--secret", &secret, "--", "sh", "-c", &script]);
    assert_eq!((output.code, output.stderr.as_str()), (7, ""), "nothing but the command speaks");
    let (line, value) = output.stdout.split_once('\n').unwrap();
    assert_eq!(value, "hunter2");
    assert_eq!(resources(line).leftovers(), [""; 0]);
    assert_eq!(dev(&["--", "true"]).code, 0);
    assert_eq!(dev(&["--", "sh", "-c", "kill -TERM $$"]).code, 128 + 15);
    let output = dev(&["--", "keyhole-no-such-command"]);
    assert_eq!(output.code, 127);
    assert!(output.stderr.contains("keyhole-no-such-command"), "{}", output.stderr);
}

#[test]
#[ignore = "needs root"]
fn the_command_has_its_own_run_secrets_with_or_without_a_real_node() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let dev = |value: &str, script: &str| {
        let output = machine
            .log_in(&format!("printf {value} | keyhole dev --secret pw=- -- sh -ec '{script}'"));
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
        output.stdout
    };
    let read = "cat /run/secrets/pw";

    // The instance that has created the mount point exits first.
    let wait_for = |file| format!("until [ -e /tmp/{file} ]; do sleep 0.1; done");
    let script = format!("touch /tmp/first; {}; {read}", wait_for("second"));
    machine.log_in(&format!(
        "(printf one | keyhole dev --secret pw=- -- sh -ec '{script}'; touch /tmp/exited) >/tmp/said 2>&1 &"
    ));
    machine.wait_until("the first instance", "test -e /tmp/first");
    assert_eq!(machine.ok("ls -A /run/secrets"), "");
    assert_eq!(dev("two", &format!("touch /tmp/second; {}; {read}", wait_for("exited"))), "two");
    assert_eq!(machine.ok("cat /tmp/said"), "one");
    machine.ok("! test -e /run/secrets && ! test -e /run/keyhole-dev");

    machine.start_manager("real");
    machine.ok("systemctl start keyhole-node && keyhole node status --wait");
    let mounts = machine.ok("grep fuse /proc/self/mountinfo");
    let nested = "keyhole service create web --secret source=pw,target=inner >/dev/null 2>&1; \
                  keyhole run --service web -- cat /run/secrets/inner";
    assert_eq!(dev("dev", &format!("{nested}; {read}")), "devdev");
    assert_eq!(machine.ok("grep fuse /proc/self/mountinfo"), mounts);
    assert_eq!(machine.log_in(&format!("keyhole run --service web -- {read}")).stdout, "real");
}

#[test]
#[ignore = "needs root"]
fn stdin_goes_to_the_command_or_to_a_secret() {
    let output = run(dev_command(&["--", "cat"]), b"input");
    assert_eq!((output.code, output.stdout.as_str()), (0, "input"), "{}", output.stderr);
    let words = ["--secret", "pw=-", "--", "sh", "-c", "cat $KEYHOLE_SECRETS/pw"];
    let output = run(dev_command(&words), b"value");
    assert_eq!((output.code, output.stdout.as_str()), (0, "value"), "{}", output.stderr);
}

#[test]
#[ignore = "needs root"]
fn the_printed_instructions_work_from_another_terminal() {
    let test_env = TestEnv::new();
    let dev = Dev::start(&test_env, &[]);
    dev.ok(&["secret", "create", "db_password", "-"], b"correct horse");
    let grant = "source=db_password,target=db/password";
    dev.ok(&["service", "create", "web", "--secret", grant], b"");
    let file = dev.mount().join("db/password");
    let words = ["run", "--service", "web", "--uid", "1000", "--", "cat", file.to_str().unwrap()];
    assert_eq!(dev.ok(&words, b""), "correct horse");
    assert!(std::fs::read(&file).is_err(), "an outsider, root");
    assert_eq!(std::fs::read_dir(dev.mount()).unwrap().count(), 0);
    // The directory contains no key, so a copy of it cannot be opened.
    let private = dev.resources().dir.join("private");
    let names = std::fs::read_dir(&private).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    assert_eq!(names, ["manager", "manager.log", "node", "node.log"]);
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(&private).unwrap().permissions(),
    );
    assert_eq!(mode & 0o777, 0o700);
    let kind = Command::new("stat").args(["-fc%T"]).arg(&private).output().unwrap();
    assert_eq!(String::from_utf8(kind.stdout).unwrap(), "tmpfs\n", "in memory only");
}

#[test]
#[ignore = "needs root"]
fn commands_work_in_the_dev_shell() {
    let test_env = TestEnv::new();
    // A real terminal also shows what is typed. So the test looks for text that is not in the typed
    // commands.
    let mut command = Command::new("script");
    let line = format!("{} dev", keyhole_tests::keyhole_binary().display());
    command.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh").env("PS1", "");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut shell = command.spawn().unwrap();
    let place = print_resources_script();
    let typed = format!(
        "printf 'correct horse' | keyhole secret create db_password - > /dev/null\n\
         keyhole service create web --secret db_password > /dev/null 2>&1\n\
         echo nested $(keyhole run --service web -- cat $KEYHOLE_SECRETS/db_password)\n\
         keyhole service update dev --secret-add db_password > /dev/null 2>&1\n\
         until cat $KEYHOLE_SECRETS/db_password > /dev/null 2>&1; do :; done\n\
         echo own $(cat $KEYHOLE_SECRETS/db_password)\n\
         {place}\n\
         exit 5\n"
    );
    shell.stdin.take().unwrap().write_all(typed.as_bytes()).unwrap();
    let output = shell.wait_with_output().unwrap();
    drop(test_env);
    let text = String::from_utf8_lossy(&output.stdout).replace('\r', "");
    assert_eq!(output.status.code(), Some(5), "{text}");
    for said in ["nested correct horse\n", "own correct horse\n", "export KEYHOLE_HOST=unix:///"] {
        assert!(text.contains(said), "{said:?} in {text}");
    }
    let line = text.lines().find(|line| line.starts_with("started /")).unwrap();
    assert_eq!(resources(line).leftovers(), [""; 0]);
}

#[test]
#[ignore = "needs root"]
fn ctrl_c_leaves_nothing() {
    let test_env = TestEnv::new();
    let (mut with_command, its) = start_dev(&test_env, &[], "exec sleep 1000");
    interrupt(&with_command);
    assert_eq!(with_command.wait().code(), Some(130), "as the command was ended");
    assert_eq!(its.leftovers(), [""; 0]);

    let mount = test_env.dir().join("made/here/secrets");
    let mut command = dev_command(&["--mount", mount.to_str().unwrap()]);
    command.process_group(0);
    let mut serving = Dev::start_with_command(&test_env, command);
    assert_eq!(serving.mount(), mount);
    let its = serving.resources();
    // Start a task as if from another terminal. It leaves a process that runs in a session of its
    // own.
    serving.ok(&["service", "create", "web"], b"");
    let script = "setsid sleep 1000 >/dev/null 2>&1 </dev/null & echo";
    serving.ok(&["run", "--service", "web", "--", "sh", "-c", script], b"");
    let later = serving.resources();
    assert_eq!(later.live_pids().len(), its.live_pids().len() + 1);
    interrupt(&serving.daemon);
    assert_eq!(serving.daemon.wait().code(), Some(0));
    assert_eq!(later.leftovers(), [""; 0]);
    assert!(!test_env.dir().join("made").exists(), "folders that it made for the mount");
}

#[test]
#[ignore = "needs root"]
fn ctrl_c_during_startup_leaves_nothing() {
    let test_env = TestEnv::new();
    for part in ["manager", "node"] {
        let mut command = dev_command(&["--", "echo", "started"]);
        command.process_group(0);
        let mut daemon = Daemon::start(&test_env, "dev", command);
        // `keyhole dev` creates the daemon's log file just before it starts the daemon. So the test
        // waits for this file.
        let dir = wait::until("a part to be started", || {
            let child = *daemon.children().first().ok_or("no child yet")?;
            let line = std::fs::read(format!("/proc/{child}/cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).into_owned();
            let words: Vec<&str> = line.split('\0').collect();
            let at = words.iter().position(|word| *word == "--socket").ok_or("no socket yet")?;
            let dir = Path::new(words[at + 1]).parent().unwrap().to_owned();
            let log = dir.join(format!("private/{part}.log"));
            if log.exists() { Ok(dir) } else { Err(format!("no {}", log.display())) }
        });
        let its = Resources::find(&dir.join("node.sock"), &dir.join("secrets"));
        interrupt(&daemon);
        assert_eq!(daemon.wait().code(), Some(130));
        assert_eq!(its.leftovers(), [""; 0]);
        assert!(!daemon.log().contains("started"));
    }
}

#[test]
#[ignore = "needs root"]
fn termination_signals_are_forwarded_to_the_command() {
    let test_env = TestEnv::new();
    let place = print_resources_script();
    let script = format!("trap 'exit 9' TERM; {place}; while :; do sleep 0.01; done");
    let (mut daemon, its) = start_dev_with(&test_env, &[], &script);
    assert_eq!(daemon.terminate().code(), Some(9));
    assert_eq!(its.leftovers(), [""; 0]);
}

#[test]
#[ignore = "needs root"]
fn killing_dev_kills_its_daemons() {
    let test_env = TestEnv::new();
    // This `keyhole dev` gets a private `/run` and `/dev/shm`. Otherwise the `keyhole dev` of
    // another test would find its directory and clean up.
    let mut command = Command::new("unshare");
    let alone = "mount -t tmpfs kht /run && mount -t tmpfs kht /dev/shm && exec \"$@\"";
    command.args(["-m", "sh", "-c", alone, "sh"]).arg(keyhole_tests::keyhole_binary());
    // A test machine may have a mount at the default path. The node would then start its mounter.
    command.args(["dev", "--mount"]).arg(test_env.dir().join("secrets"));
    command.args(["--", "sh", "-c", &format!("{}; exec sleep 1000", print_resources_script())]);
    let mut daemon = Daemon::start(&test_env, "dev", command);
    let its = resources(&daemon.wait_for_word("started"));
    // No later `keyhole dev` sees the private `/run`, and so none removes the cgroup. The test has
    // to do that itself.
    let _cgroup = TestCgroup::adopt(&its.cgroup);
    // The shell may have one more child for a moment.
    wait::until("manager, supervisor, worker and command only", || match its.live_pids() {
        alive if alive.len() == 4 => Ok(()),
        alive => Err(format!("{alive:?}")),
    });
    daemon.kill();
    wait::until("its daemons and its command to die", || match its.live_pids() {
        alive if alive.is_empty() => Ok(()),
        alive => Err(format!("{alive:?}")),
    });
}

#[test]
#[ignore = "needs root"]
fn the_next_run_cleans_up_after_a_killed_run() {
    let test_env = TestEnv::new();
    let mount = test_env.dir().join("made/secrets");
    let args = ["--mount", mount.to_str().unwrap()];
    let then = "setsid sleep 1000 >/dev/null 2>&1 </dev/null & echo; exec sleep 1000";
    let (mut daemon, its) = start_dev(&test_env, &args, then);
    daemon.kill();
    assert_eq!(dev(&["--", "true"]).code, 0);
    assert_eq!(its.leftovers(), [""; 0]);
    assert!(!test_env.dir().join("made").exists(), "folders that it made for the mount");
}

#[test]
#[ignore = "needs root"]
fn the_next_run_cleans_up_after_all_processes_were_killed() {
    let test_env = TestEnv::new();
    let mount = test_env.dir().join("made/secrets");
    for args in [&["--mount", mount.to_str().unwrap()][..], &[]] {
        let mut serving = Dev::start(&test_env, args);
        let its = serving.resources();
        // Kill all processes of this `keyhole dev`, so that nothing can clean up.
        kill(its.find_process("node run"));
        its.kill_all();
        serving.daemon.kill();
        assert_eq!(dev(&["--", "true"]).code, 0);
        assert_eq!(its.leftovers(), [""; 0]);
    }
    assert!(!test_env.dir().join("made").exists(), "folders that it made for the mount");
}

#[test]
#[ignore = "needs root"]
fn dev_exits_with_an_error_when_a_daemon_is_killed() {
    let test_env = TestEnv::new();
    for part in ["manager", "node"] {
        let (mut daemon, its) = start_dev(&test_env, &[], "exec sleep 1000");
        kill(its.find_process(&format!("{part} run")));
        assert_eq!(daemon.wait().code(), Some(125));
        assert_eq!(its.leftovers(), [""; 0]);
        let log = daemon.log();
        let complaints: Vec<&str> =
            log.lines().filter(|line| line.starts_with("keyhole: ")).collect();
        assert_eq!(complaints.len(), 1, "one line: {log}");
        assert!(complaints[0].contains(part) && complaints[0].contains("SIGKILL"), "{log}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_killed_worker_is_replaced_while_the_command_runs() {
    let test_env = TestEnv::new();
    let dev = Dev::start(&test_env, &[]);
    dev.ok(&["secret", "create", "pw", "-"], b"v");
    dev.ok(&["service", "create", "web", "--secret", "pw"], b"");
    let worker = dev.resources().find_process("node worker");
    kill(worker);
    let file = dev.mount().join("pw");
    let words = ["run", "--service", "web", "--", "cat", file.to_str().unwrap()];
    assert_eq!(dev.ok(&words, b""), "v");
}

#[test]
#[ignore = "needs root"]
fn concurrent_instances_are_isolated() {
    let test_env = TestEnv::new();
    let mut devs: Vec<Dev> = (0..2).map(|_| Dev::start(&test_env, &[])).collect();
    for (number, dev) in devs.iter().enumerate() {
        dev.ok(&["secret", "create", "pw", "-"], format!("of {number}").as_bytes());
        dev.ok(&["service", "create", "web", "--secret", "pw"], b"");
    }
    let read = |dev: &Dev| {
        let file = dev.mount().join("pw").display().to_string();
        dev.ok(&["run", "--service", "web", "--", "cat", &file], b"")
    };
    assert_eq!(devs.iter().map(read).collect::<Vec<_>>(), ["of 0", "of 1"]);
    let first = devs[0].resources();
    devs[0].daemon.kill();
    assert_eq!(dev(&["--", "true"]).code, 0, "which removes what the first left");
    first.wait_until_gone();
    assert_eq!(read(&devs[1]), "of 1");
    let second = devs[1].resources();
    assert_eq!(devs[1].daemon.terminate().code(), Some(0));
    assert_eq!(second.leftovers(), [""; 0]);
}

#[test]
#[ignore = "needs root"]
fn startup_errors_are_one_line_and_leave_nothing() {
    let test_env = TestEnv::new();
    let serving = Dev::start(&test_env, &[]);
    let full = test_env.dir().join("full");
    std::fs::create_dir(&full).unwrap();
    std::fs::write(full.join("file"), "x").unwrap();
    let file = full.join("file");
    let new = test_env.dir().join("new/secrets").display().to_string();
    let cases: [(Vec<String>, Vec<&str>); 5] = [
        (vec!["--mount".into(), full.display().to_string()], vec!["not empty", "--mount"]),
        (vec!["--mount".into(), file.display().to_string()], vec!["not a directory"]),
        (vec!["--mount".into(), serving.mount().display().to_string()], vec!["another", "--mount"]),
        (
            vec!["--mount".into(), new, "--secret".into(), "pw=/nonexistent".into()],
            vec!["pw", "No such file"],
        ),
        (vec!["--secret".into(), format!("p!w={}", file.display())], vec!["invalid secret name"]),
    ];
    for (args, parts) in cases {
        let mut words: Vec<&str> = args.iter().map(String::as_str).collect();
        words.extend(["--", "true"]);
        let output = dev(&words);
        assert_eq!(
            (output.code, output.stdout.as_str()),
            (125, ""),
            "{words:?}: {}",
            output.stderr
        );
        assert_eq!(output.stderr.trim_end().lines().count(), 1, "{}", output.stderr);
        for part in parts {
            assert!(output.stderr.contains(part), "{part:?} in {}", output.stderr);
        }
    }
    assert!(!test_env.dir().join("new").exists() && file.exists());
    assert_eq!(dev(&["--secret", "pw", "--", "true"]).code, 125, "no file is given");
    let mut other = dev_command(&["--", "true"]);
    other.uid(1000).gid(1000);
    let output = run(other, b"");
    assert!(output.stderr.contains("root") && output.code == 125, "{}", output.stderr);
    let dir: PathBuf = serving.resources().dir;
    assert!(dir.exists(), "the other dev goes on");
    serving.ok(&["secret", "ls"], b"");
}

#[test]
#[ignore = "needs root"]
fn the_removed_key_file_raises_no_alarm() {
    // No event shows that a check has not run. The restart check would report after six seconds.
    let program = keyhole_tests::keyhole_binary();
    let script = format!("sleep 8; {} cluster status --check", program.display());
    let output = dev(&["--", "sh", "-c", &script]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "ok\n"), "{output:?}");
}
