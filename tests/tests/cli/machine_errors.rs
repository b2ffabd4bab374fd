//! Something is missing or wrong on the machine, so a command fails. The error is one line. It
//! names the cause, and says how to fix it.

use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_node_fs::serve::requirements::check_namespaces;
use keyhole_tests::{
    Cluster, Daemon, Machine, TestEnv, cgroup_root, free_address, keyhole_binary, move_clock,
    plain_command, run,
};
use rustix::process::Signal;

/// Runs a daemon that has to fail. Returns its error message, which must be one line.
fn startup_error(test_env: &TestEnv, command: Command) -> String {
    let mut daemon = Daemon::start(test_env, "failing", command);
    let status = daemon.wait();
    assert_eq!(status.code(), Some(1), "{status}: {}", daemon.log());
    let log = daemon.log();
    let complaints: Vec<&str> = log.lines().filter(|line| line.starts_with("keyhole: ")).collect();
    assert_eq!(complaints.len(), 1, "one line: {log}");
    complaints[0].to_owned()
}

#[track_caller]
fn assert_mentions(line: &str, parts: &[&str]) {
    for part in parts {
        assert!(line.to_lowercase().contains(&part.to_lowercase()), "{part:?} in {line:?}");
    }
}

fn manager(data: &Path, listen: &str, test_env: &TestEnv) -> Command {
    let mut command = plain_command();
    command.args(["manager", "run", "--init", "--listen", listen, "--data-dir"]).arg(data);
    command.arg("--socket").arg(test_env.dir().join("x.sock"));
    command
}

/// `keyhole node run` that joins with this token.
fn join_command(test_env: &TestEnv, address: &str, token: &str) -> Command {
    let mut command = plain_command();
    node_arguments(&mut command, test_env, address, token);
    command.arg("--mount").arg(test_env.dir().join("secrets"));
    command
}

fn node_arguments(command: &mut Command, test_env: &TestEnv, address: &str, token: &str) {
    let file = test_env.dir().join("token");
    std::fs::write(&file, token).unwrap();
    command.args(["node", "run", "--join", address, "--token-file"]).arg(file);
    command.arg("--data-dir").arg(test_env.dir().join("data"));
    command.arg("--control-socket").arg(test_env.dir().join("new.sock"));
}

/// `keyhole node run`, started by the command `before`, for example `unshare`. That command changes
/// what the node finds on the machine.
fn node(test_env: &TestEnv, before: &[&str]) -> Command {
    let mut words = before.iter().map(|word| (*word).to_owned());
    let mut command = match words.next() {
        Some(first) => Command::new(first),
        None => Command::new(keyhole_binary()),
    };
    if !before.is_empty() {
        command.args(words).arg(keyhole_binary());
    }
    node_arguments(&mut command, test_env, "127.0.0.1:1", "KH-1-x-y");
    command.arg("--mount").arg(test_env.dir().join("secrets"));
    command
}

#[test]
#[ignore = "needs root"]
fn reports_a_port_in_use() {
    let test_env = TestEnv::new();
    let address = free_address();
    let _taken = TcpListener::bind(address).unwrap();
    let line = startup_error(
        &test_env,
        manager(&test_env.dir().join("m"), &address.to_string(), &test_env),
    );
    assert_mentions(&line, &[&address.to_string(), "in use", "--listen"]);
}

#[test]
#[ignore = "needs root"]
fn reports_an_unusable_data_directory() {
    let test_env = TestEnv::new();
    let listen = free_address().to_string();
    let file = test_env.dir().join("file");
    std::fs::write(&file, "x").unwrap();
    let line = startup_error(&test_env, manager(&file, &listen, &test_env));
    assert_mentions(&line, &[file.to_str().unwrap(), "not a directory", "--data-dir"]);
    let closed = test_env.dir().join("closed");
    std::fs::create_dir(&closed).unwrap();
    std::fs::set_permissions(&closed, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
    let mut command = manager(&closed.join("data"), &listen, &test_env);
    command.uid(1000).gid(1000);
    assert_mentions(
        &startup_error(&test_env, command),
        &[closed.to_str().unwrap(), "permission denied"],
    );
}

#[test]
#[ignore = "needs root"]
fn reports_a_wrong_clock() {
    let mut machine = Machine::start();
    machine.node.stop(Signal::TERM);
    let test_env = Arc::clone(machine.node.test_env());
    // A clock may be corrected at any moment. So the node serves, and says what it waits for.
    machine.node.set_days(40);
    machine.node.resume();
    let trouble = || machine.node.ok(["node", "status", "--format", "{{.Trouble}}"]);
    machine.wait_until("the node to name its age", || trouble().contains("expired 39 days ago"));
    assert_mentions(&trouble(), &["clock", "join again"]);
    machine.node.stop(Signal::TERM);
    machine.node.set_days(-10);
    machine.node.resume();
    let trouble = || machine.node.ok(["node", "status", "--format", "{{.Trouble}}"]);
    machine.wait_until("the node to name the clock", || trouble().contains("not valid yet"));
    assert_mentions(&trouble(), &["clock", &machine.cluster.address().to_string()]);
    machine.node.stop(Signal::TERM);
    machine.node.set_days(0);
    // Let a new node join while its clock is ten days behind.
    let address = machine.cluster.address().to_string();
    let mut command = join_command(&test_env, &address, &machine.cluster.node_token());
    move_clock(&mut command, -10);
    assert_mentions(&startup_error(&test_env, command), &["not valid yet", "clock"]);

    machine.cluster.stop(Signal::TERM);
    for days in [-10, 36_500] {
        let mut command = manager(machine.cluster.data(), &address, &test_env);
        move_clock(&mut command, days);
        assert_mentions(
            &startup_error(&test_env, command),
            &["clock says", "valid from", "set the clock"],
        );
    }
    machine.cluster.resume();
    machine.node.resume();
}

#[test]
#[ignore = "needs root"]
fn reports_a_read_only_data_directory() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("m", 16);
    let mut cluster = Cluster::start_on(Arc::clone(&test_env));
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.stop(Signal::TERM);
    disk.make_read_only();
    let listen = cluster.address().to_string();
    let line = startup_error(&test_env, manager(disk.mount_point(), &listen, &test_env));
    assert_mentions(&line, &[disk.mount_point().to_str().unwrap(), "read-only file system"]);
    let line =
        startup_error(&test_env, manager(&disk.mount_point().join("new"), &listen, &test_env));
    assert_mentions(
        &line,
        &[disk.mount_point().to_str().unwrap(), "read-only file system", "--data-dir"],
    );
}

#[test]
#[ignore = "needs root"]
fn a_full_database_disk_loses_nothing_acknowledged() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("m", 8);
    let mut cluster = Cluster::start_on(Arc::clone(&test_env));
    let value = |number: usize| number.to_string().repeat(100_000);
    let mut kept = Vec::new();
    let refusal = loop {
        let name = format!("s{}", kept.len());
        let output =
            cluster.keyhole_with(["secret", "create", &name, "-"], value(kept.len()).as_bytes());
        if output.code != 0 {
            break output;
        }
        kept.push(name);
    };
    assert!(kept.len() > 5, "{kept:?}");
    assert_eq!(refusal.stderr.trim_end().lines().count(), 1, "{}", refusal.stderr);
    // A change that could not be saved is not acknowledged. The manager stops, because its store
    // has to be read again after a failed write.
    let status = cluster.manager().wait();
    assert_eq!(status.code(), Some(1));
    let log = cluster.manager().log();
    let line = log.lines().find(|line| line.starts_with("keyhole: ")).unwrap();
    assert_mentions(line, &["log-1", "no space left", "free space"]);
    disk.resize(64);
    cluster.resume();
    let shown = cluster.ok(["secret", "ls", "--format", "{{.Name}}"]);
    let shown: Vec<&str> = shown.lines().collect();
    assert!(kept.iter().all(|name| shown.contains(&name.as_str())), "{kept:?} of {shown:?}");
    let grants = kept.iter().flat_map(|name| ["--secret", name]);
    cluster.ok(["service", "create", "--any-node", "web"].into_iter().chain(grants));
    let node = cluster.node();
    let task = node.task("web");
    for (number, name) in kept.iter().enumerate() {
        assert_eq!(task.text(node.path(name)), Ok(value(number)));
    }
}

#[test]
#[ignore = "needs root"]
fn an_empty_data_directory_requires_init() {
    let test_env = TestEnv::new();
    let mut command = plain_command();
    let data = test_env.dir().join("m");
    command.args(["manager", "run", "--listen", &free_address().to_string(), "--data-dir"]);
    command.arg(&data).arg("--socket").arg(test_env.dir().join("x.sock"));
    assert_mentions(&startup_error(&test_env, command), &[data.to_str().unwrap(), "--init"]);
}

#[test]
#[ignore = "needs root"]
fn two_managers_cannot_share_a_data_directory() {
    let cluster = Cluster::start();
    let listen = free_address().to_string();
    let line =
        startup_error(cluster.test_env(), manager(cluster.data(), &listen, cluster.test_env()));
    assert_mentions(&line, &[cluster.data().to_str().unwrap(), "another"]);
}

#[test]
#[ignore = "needs root"]
fn reports_a_damaged_database_and_a_wrong_key() {
    let mut cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.stop(Signal::TERM);
    let test_env = Arc::clone(cluster.test_env());
    let listen = cluster.address().to_string();
    let data = cluster.data().to_owned();
    let store = data.join("snapshot-1");
    let whole = std::fs::read(&store).unwrap();
    std::fs::write(&store, &whole[..whole.len() / 2]).unwrap();
    assert_mentions(&startup_error(&test_env, manager(&data, &listen, &test_env)), &["snapshot-1"]);
    std::fs::write(&store, &whole).unwrap();
    let key = data.join("kek");
    let right = std::fs::read_to_string(&key).unwrap();
    let last = right.trim_end().chars().last().unwrap();
    let wrong = if last == '0' { '1' } else { '0' };
    std::fs::write(&key, format!("{}{wrong}\n", &right.trim_end()[..right.trim_end().len() - 1]))
        .unwrap();
    let line = startup_error(&test_env, manager(&data, &listen, &test_env));
    assert_mentions(&line, &["snapshot-1", "key"]);
    std::fs::write(&key, right).unwrap();
    cluster.resume();
    assert_eq!(cluster.ok(["secret", "ls", "--format", "{{.Name}}"]), "pw\n");
}

#[test]
#[ignore = "needs root"]
fn reports_missing_root_privileges() {
    let test_env = TestEnv::new();
    let mut command = node(&test_env, &[]);
    command.uid(1000).gid(1000);
    assert_mentions(&startup_error(&test_env, command), &["root", "1000"]);
}

#[test]
#[ignore = "needs root"]
fn reports_an_old_kernel() {
    let test_env = TestEnv::new();
    let command = node(&test_env, &["setarch", "--uname-2.6"]);
    assert_mentions(&startup_error(&test_env, command), &["kernel 2.6", "5.10"]);
}

#[test]
#[ignore = "needs root"]
fn reports_a_missing_fuse_device() {
    let test_env = TestEnv::new();
    let hide = "mount -t tmpfs none /dev && exec \"$@\"";
    let command = node(&test_env, &["unshare", "-m", "sh", "-c", hide, "sh"]);
    assert_mentions(&startup_error(&test_env, command), &["/dev/fuse", "modprobe fuse"]);
}

#[test]
#[ignore = "needs root"]
fn reports_missing_cgroup_v2() {
    let test_env = TestEnv::new();
    let hide = format!("umount -l {} && exec \"$@\"", cgroup_root().display());
    let command = node(&test_env, &["unshare", "-m", "sh", "-c", &hide, "sh"]);
    assert_mentions(&startup_error(&test_env, command), &["cgroup v2", "mount"]);
}

#[test]
#[ignore = "needs root"]
fn dev_reports_read_only_cgroups() {
    let protect = format!("mount -o remount,bind,ro {} && exec \"$@\"", cgroup_root().display());
    let mut command = Command::new("unshare");
    command
        .args(["-m", "sh", "-c", &protect, "sh"])
        .arg(keyhole_binary())
        .args(["dev", "--", "true"]);
    let output = run(command, b"");
    assert_eq!(output.code, 125);
    assert_mentions(&output.stderr, &["cannot create cgroups", "--privileged"]);
}

/// Such a node would start, but no task would see a secret.
#[test]
#[ignore = "needs root"]
fn a_node_refuses_to_run_outside_the_host_namespaces() {
    if let Err(refusal) = check_namespaces() {
        // The tests themselves run in such a container, so the node has to refuse this one.
        let test_env = TestEnv::new();
        return assert_mentions(
            &startup_error(&test_env, node(&test_env, &[])),
            &[&refusal.to_string()],
        );
    }
    for (before, wanted) in [
        (
            ["setpriv", "--bounding-set", "-dac_read_search"].as_slice(),
            ["CAP_DAC_READ_SEARCH", "--privileged", "CapabilityBoundingSet="],
        ),
        (&["unshare", "-p", "-f"], ["pid namespace", "--pid=host", "hostPID: true"]),
        (&["unshare", "-C"], ["cgroup namespace", "--cgroupns=host", "--own-namespaces"]),
    ] {
        let test_env = TestEnv::new();
        assert_mentions(&startup_error(&test_env, node(&test_env, before)), &wanted);
    }
    let cluster = Cluster::start();
    let test_env = cluster.test_env();
    let start = Instant::now();
    let mut joining = join_command(test_env, &cluster.address().to_string(), &cluster.node_token());
    let mut command = Command::new("unshare");
    command.arg("-m").arg(joining.get_program()).args(joining.get_args());
    assert_mentions(
        &startup_error(test_env, command),
        &["rshared", "Bidirectional", "PrivateTmp="],
    );
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    let mounts = |process: &str| std::fs::read(format!("/proc/{process}/mountinfo")).unwrap();
    if mounts("1") != mounts("self") {
        return assert_mentions(&startup_error(test_env, joining), &["rshared"]);
    }
    // The same node is ready if it has the machine's own namespaces.
    joining.arg("--volume-plugin=none");
    let mut node = Daemon::start(test_env, "node", joining);
    node.wait_for_word("ready");
}

#[test]
#[ignore = "needs root"]
fn reports_a_wrong_token() {
    let cluster = Cluster::start();
    let test_env = cluster.test_env();
    let right = cluster.node_token();
    let last = right.chars().last().unwrap();
    let wrong_secret =
        format!("{}{}", &right[..right.len() - 1], if last == 'a' { 'b' } else { 'a' });
    let other = Cluster::start();
    let told = "keyhole cluster join-token";
    for (token, part) in
        [("nonsense".to_owned(), "token"), (wrong_secret, told), (other.node_token(), told)]
    {
        let command = join_command(test_env, &cluster.address().to_string(), &token);
        let line = startup_error(test_env, command);
        assert_mentions(&line, &["token", part]);
        assert!(!line.contains(&token), "the token itself is never said: {line}");
    }
}

#[test]
#[ignore = "needs root"]
fn reports_an_unreachable_manager_at_the_first_join() {
    let mut cluster = Cluster::start();
    let test_env = Arc::clone(cluster.test_env());
    let address = cluster.address().to_string();
    let mut command = join_command(&test_env, &address, &cluster.node_token());
    command.args(["--own-namespaces", "--volume-plugin=none"]);
    cluster.stop(Signal::TERM);
    let mut node = Daemon::start(&test_env, "node", command);
    let line = node.wait_for_word("waiting");
    assert_mentions(&line, &[&address, "connection refused", "stopped, is waiting to be unlocked"]);
    cluster.resume();
    node.wait_for_word("ready");
}

#[test]
#[ignore = "needs root"]
fn reports_an_occupied_mount_point() {
    let machine = Machine::start();
    let test_env = machine.node.test_env();
    let full = test_env.dir().join("full");
    std::fs::create_dir(&full).unwrap();
    std::fs::write(full.join("file"), "x").unwrap();
    let file = full.join("file");
    let served = machine.node.mount();
    for (mount, what) in [(&full, "not empty"), (&file, "not a directory"), (&served, "another")] {
        let mut command = plain_command();
        let address = machine.cluster.address().to_string();
        node_arguments(&mut command, test_env, &address, &machine.cluster.node_token());
        command.arg("--mount").arg(mount);
        assert_mentions(&startup_error(test_env, command), &[mount.to_str().unwrap(), what]);
    }
    assert!(full.join("file").exists());
}

#[test]
#[ignore = "needs root"]
fn reports_that_no_daemon_is_listening() {
    let test_env = TestEnv::new();
    let nothing = test_env.dir().join("nothing.sock");
    for words in [["--host", "secret", "ls"], ["--node-socket", "task", "ls"]] {
        let mut command = plain_command();
        let place = match words[0] {
            "--host" => format!("unix://{}", nothing.display()),
            _ => nothing.display().to_string(),
        };
        command.arg(words[0]).arg(place).args(&words[1..]);
        let output = keyhole_tests::run(command, b"");
        assert_eq!(output.code, 1);
        assert_mentions(&output.stderr, &[nothing.to_str().unwrap(), "running"]);
        assert_eq!(output.stderr.trim_end().lines().count(), 1, "{}", output.stderr);
    }
}
