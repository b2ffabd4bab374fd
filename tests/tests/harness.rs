//! Checks the harness itself. The system calls of a probe have to work outside the mount. So if one
//! is refused inside the mount, the refusal comes from the mount. Everything that a test makes is
//! removed afterwards, even if the test panics.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{
    Daemon, EACCES, EBADF, ENOENT, Machine, Probe, ProbeRequest, ProbeResponse, TestCgroup,
    TestEnv, mounts, wait,
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

fn setup() -> (Arc<TestEnv>, Probe) {
    let test_env = Arc::new(TestEnv::new());
    let probe = Probe::outsider(&test_env);
    (test_env, probe)
}

#[test]
#[ignore = "needs root"]
fn calls_that_the_mount_rejects_work_outside_it() {
    let (test_env, probe) = setup();
    let at = |name: &str| test_env.dir().join(name);
    fs::write(at("file"), "hunter2").unwrap();
    for ask in [
        ProbeRequest::Mkdir(at("dir")),
        ProbeRequest::Symlink("file".into(), at("link")),
        ProbeRequest::Mkfifo(at("fifo")),
        ProbeRequest::BindSocket(at("socket")),
        ProbeRequest::Link(at("file"), at("hard")),
        ProbeRequest::Rename(at("hard"), at("renamed"), 0),
        ProbeRequest::Rename(at("renamed"), at("hard"), libc::RENAME_NOREPLACE),
        ProbeRequest::Rename(at("hard"), at("file"), libc::RENAME_EXCHANGE),
        ProbeRequest::Unlink(at("hard")),
        ProbeRequest::Rmdir(at("dir")),
        ProbeRequest::Truncate(at("file"), 5),
        ProbeRequest::Chmod(at("file"), 0o640),
        ProbeRequest::Chown(at("file"), 1000, 1000),
        ProbeRequest::Touch(at("file")),
        ProbeRequest::SetXattr(at("file"), "user.keyhole.test".into()),
        ProbeRequest::RemoveXattr(at("file"), "user.keyhole.test".into()),
        ProbeRequest::NameToHandle(at("file")),
    ] {
        assert_eq!(probe.call(ask.clone()), Ok(()), "{ask:?}");
    }
    let fd = probe.open(at("file"), libc::O_RDWR).unwrap();
    assert_eq!(probe.number(ProbeRequest::Write(fd.0, b"HU".to_vec())), Ok(2));
    assert_eq!(probe.call(ProbeRequest::Ftruncate(fd.0, 4)), Ok(()));
    assert_eq!(probe.text(at("file")), Ok("HUnt".into()));
    assert_eq!(probe.call(ProbeRequest::Fallocate(fd.0)), Ok(()));
    assert_eq!(probe.call(ProbeRequest::Fchmod(fd.0, 0o600)), Ok(()));
    let second = probe.open(at("second"), libc::O_RDWR | libc::O_CREAT).unwrap();
    probe.number(ProbeRequest::Seek(fd.0, 0, libc::SEEK_SET)).unwrap();
    assert_eq!(probe.number(ProbeRequest::CopyRange(fd.0, second.0)), Ok(10));
    assert!(probe.open(test_env.dir(), libc::O_TMPFILE | libc::O_RDWR).is_ok());
    assert!(probe.number(ProbeRequest::GetFlags(fd.0)).is_ok());
    let stat = probe.stat(at("file")).unwrap();
    let statx = probe.statx(at("file")).unwrap();
    assert_eq!((stat.uid, stat.mode), (1000, libc::S_IFREG | 0o600));
    assert_ne!(statx.0 & libc::STATX_BTIME, 0, "an ordinary file has a birth time");
    assert_eq!(probe.bytes(ProbeRequest::Readlink(at("link"))), Ok(b"file".to_vec()));
    probe.close(fd);
    assert_eq!(probe.read(fd, 1), Err(EBADF));
    assert_eq!(probe.stat(at("nothing")), Err(ENOENT));
}

#[test]
#[ignore = "needs root"]
fn the_probe_maps_forks_and_becomes_another_user() {
    let (test_env, probe) = setup();
    let file = test_env.dir().join("file");
    fs::write(&file, vec![7; 5000]).unwrap();
    fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    let fd = probe.open(&file, libc::O_RDWR).unwrap();
    let prot = libc::PROT_READ | libc::PROT_WRITE;
    let map = probe.mmap(fd, 4 * 4096, prot, libc::MAP_SHARED).unwrap();
    probe.call(ProbeRequest::Poke(map, 1, 9)).unwrap();
    assert_eq!(probe.peek(map, 0, 3), ProbeResponse::Bytes(vec![7, 9, 7]));
    assert_eq!(probe.peek(map, 8192, 1), ProbeResponse::Signal(libc::SIGBUS));
    let forked = ProbeRequest::Forked(Box::new(ProbeRequest::Pread(fd.0, 2, 0)));
    assert_eq!(probe.bytes(forked), Ok(vec![7, 9]));
    assert_eq!(probe.run("/bin/echo", &["hi"]), Ok((0, b"hi\n".to_vec())));
    let other = Probe::outsider(&test_env);
    let passed = probe.send_fd(fd, &other);
    assert_eq!(other.pread(passed, 2, 0), Ok(vec![7, 9]));
    let watcher = probe.watch(test_env.dir(), libc::IN_OPEN).unwrap();
    other.slurp(&file).unwrap();
    assert!(probe.events(watcher, 5000).contains(&(libc::IN_OPEN, "file".to_owned())));
    assert_eq!(probe.events(watcher, 0), []);
    other.become_user(1000, 1000, &[1001]);
    assert_eq!(other.slurp(&file), Err(EACCES));
    probe.call(ProbeRequest::DropCapabilities).unwrap();
    assert!(probe.slurp(&file).is_ok(), "root owns it");
    assert_eq!(probe.exit(), 0);
}

/// The name of a test's cgroup contains the pid of the test process. If an earlier test process
/// with the same pid was killed, its cgroup may still be there. The test then has to take another
/// name.
#[test]
#[ignore = "needs root"]
fn a_leftover_cgroup_is_skipped() {
    let first = TestCgroup::create();
    let name = first.path().file_name().unwrap().to_str().unwrap();
    let (start, number) = name.rsplit_once('-').unwrap();
    let next = format!("{start}-{}", number.parse::<u32>().unwrap() + 1);
    let left = first.path().with_file_name(next);
    fs::create_dir(&left).unwrap();
    let left = TestCgroup::adopt(&left);
    assert_ne!(TestCgroup::create().path(), left.path());
}

#[test]
#[ignore = "needs root"]
fn a_test_leaves_nothing_behind_when_it_panics() {
    let left = std::sync::Mutex::new(None);
    let panic = std::panic::catch_unwind(|| {
        let test_env = Arc::new(TestEnv::new());
        let cgroup = test_env.cgroup().child("busy");
        fs::create_dir(cgroup.join("below")).unwrap();
        let probe = Probe::in_cgroup(&test_env, &cgroup.join("below"));
        let target = test_env.dir().join("mounted");
        fs::create_dir(&target).unwrap();
        let none = rustix::mount::MountFlags::empty();
        rustix::mount::mount("none", &target, "tmpfs", none, None).unwrap();
        let facts = (test_env.dir().to_owned(), test_env.cgroup().path().to_owned(), probe.pid());
        *left.lock().unwrap() = Some(facts);
        panic!("as a failing test does");
    });
    assert!(panic.is_err());
    let (dir, cgroup, pid) = left.lock().unwrap().take().expect("it got that far");
    assert!(!dir.exists() && !cgroup.exists());
    assert!(mounts().iter().all(|mount| !mount.at.starts_with(&dir)));
    assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
}

#[test]
#[ignore = "needs root"]
fn a_node_that_hangs_is_torn_down() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let worker = machine.node.worker().expect("it has a worker");
    let Machine { mut node, cluster } = machine;
    let mount = node.mount();
    let cgroup = node.test_env().cgroup().path().to_owned();
    let pids = [node.supervisor().pid(), worker, task.pid()];
    node.supervisor().signal(Signal::STOP);
    kill_process(Pid::from_raw(worker).unwrap(), Signal::STOP).unwrap();
    // The probe waits in the kernel for an answer that never comes. It cannot even be killed.
    task.send(&ProbeRequest::Slurp(mount.join("pw")));
    drop(node);
    drop(task);
    drop(cluster);
    assert!(mounts().iter().all(|found| found.at != mount));
    assert!(!cgroup.exists());
    for pid in pids {
        wait::until("its processes to be gone", || {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // A zombie has exited too. Only its parent process can remove it.
            if stat.is_empty() || stat.contains(") Z ") { Ok(()) } else { Err(stat) }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_cgroup_with_a_stubborn_process_is_removed() {
    let test_env = Arc::new(TestEnv::new());
    let cgroup = TestCgroup::create();
    let inner = cgroup.child("inner");
    let probe = Probe::in_cgroup(&test_env, &inner);
    let path = cgroup.path().to_owned();
    drop(cgroup);
    assert!(!path.exists());
    drop(probe);
}

/// The test runs itself a second time, and ends that copy as nextest does after a timeout.
#[test]
#[ignore = "needs root"]
fn a_killed_test_leaves_no_machine_running() {
    const IS_COPY: &str = "KEYHOLE_TEST_TO_KILL";
    let test_env = TestEnv::new();
    if std::env::var_os(IS_COPY).is_some() {
        let _machine = Systemd::boot(&test_env, &[]);
        println!("\nbooted {}", test_env.cgroup().path().display());
        loop {
            std::thread::park();
        }
    }

    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--nocapture", "a_killed_test_leaves_no_machine_running"]);
    command.env(IS_COPY, "1").env("TMPDIR", test_env.dir()).process_group(0);
    let copy = Daemon::start(&test_env, "copy", command);
    let path = wait::until_started("the machine", || {
        let log = copy.log();
        let line = log.lines().find_map(|line| line.strip_prefix("booted "));
        line.map(str::to_owned).ok_or(log.clone())
    });
    let cgroup = TestCgroup::adopt(Path::new(&path));
    let events = || fs::read_to_string(cgroup.path().join("cgroup.events")).unwrap();
    assert!(events().contains("populated 1"));

    kill_process_group(Pid::from_raw(copy.pid()).unwrap(), Signal::KILL).unwrap();
    wait::until("the machine's end", || match events() {
        events if events.contains("populated 0") => Ok(()),
        events => Err(events),
    });
}

#[test]
#[ignore = "needs root"]
fn nothing_on_a_machine_may_set_the_shared_clock() {
    const CAP_SYS_TIME: u64 = 1 << 25;
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let script = "grep -hE '^Cap(Bnd|Prm)' /proc/1/status /proc/self/status | cut -f 2";
    let sets = machine.ok(script) + &machine.log_in(script).stdout;
    let sets = Vec::from_iter(sets.lines().map(|set| u64::from_str_radix(set, 16).unwrap()));
    assert!(sets.len() == 8 && sets.iter().all(|set| set & CAP_SYS_TIME == 0), "{sets:x?}");
}
