//! Tests of docs/spec/file-system.md, "Passing file descriptors", "Versions", "Revocation and
//! task termination", "Watching with inotify" and "Node restarts, removal and startup".

use keyhole_node_fs::kernel::mountinfo;
use keyhole_tests::{
    EACCES, EKEYREVOKED, ENOENT, ENOMEM, ESTALE, Fd, FileStat, Machine, Probe, ProbeRequest,
    ProbeResponse, in_both_views, uses_task_directories, wait,
};
use libc::{
    IN_ALL_EVENTS, IN_CLOSE_WRITE, IN_CREATE, IN_DELETE, IN_DELETE_SELF, IN_MODIFY, IN_MOVE,
    IN_MOVED_FROM, IN_MOVED_TO, IN_OPEN, MAP_PRIVATE, MAP_SHARED, O_RDONLY, PROT_READ, PROT_WRITE,
};
use rustix::param::page_size;
use rustix::process::Signal;

/// A value of three pages, all filled with the byte `mark`. So each page shows to which version it
/// belongs.
fn pages(mark: u8) -> Vec<u8> {
    vec![mark; 3 * page_size()]
}

fn wait_until_revoked(machine: &Machine, probe: &Probe, fd: Fd) {
    machine.wait_until("reading to fail", || probe.pread(fd, 10, 0) == Err(EKEYREVOKED));
    assert_eq!(probe.read(fd, 10), Err(EKEYREVOKED));
    assert_eq!(probe.bytes(ProbeRequest::Sendfile(fd.0, 10)), Err(EKEYREVOKED));
}

#[test]
#[ignore = "needs root"]
fn s56_a_passed_descriptor_grants_access() {
    in_both_views(s56);
}

fn s56() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    machine.secret("other", "other");
    machine.service("api", &["other"]);
    for other in [machine.node.outsider(), machine.task("api")] {
        other.become_user(1000, 1000, &[]);
        let fd = task.open(machine.secret_path("pw"), O_RDONLY).unwrap();
        let passed = task.send_fd(fd, &other);
        task.close(fd);
        assert_eq!(other.pread(passed, 100, 0), Ok(b"hunter2".to_vec()));
        let map = other.mmap(passed, 4096, PROT_READ, MAP_SHARED).unwrap();
        assert_eq!(other.peek(map, 0, 7), ProbeResponse::Bytes(b"hunter2".to_vec()));
        machine.rotate("pw", "rotated");
        assert_eq!(other.pread(passed, 100, 0), Ok(b"hunter2".to_vec()), "its version");
        machine.rotate("pw", "hunter2");
    }
}

#[test]
#[ignore = "needs root"]
fn s57_proc_pid_fd_is_a_new_open() {
    in_both_views(s57);
}

fn s57() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    machine.service("api", &["pw"]);
    let fd = task.open(machine.secret_path("pw"), O_RDONLY).unwrap();
    let way = format!("/proc/{}/fd/{}", task.pid(), fd.0);
    for other in [machine.node.outsider(), machine.task("api"), machine.task("web")] {
        assert_eq!(other.open(&way, O_RDONLY), Err(EACCES));
        assert_eq!(other.slurp(&way), Err(EACCES));
        let path = other.open(&way, libc::O_PATH).unwrap();
        assert_eq!(other.reopen(path, O_RDONLY), Err(EACCES));
        assert_eq!(other.stat(&way), task.fstat(fd));
    }
    let mate = task.spawn_sibling();
    assert_eq!(mate.text(&way), Ok("hunter2".into()));
}

#[test]
#[ignore = "needs root"]
fn s58_own_descriptors_can_be_opened_again() {
    in_both_views(s58);
}

fn s58() {
    let machine = Machine::start();
    let task = machine.web("one");
    let fd = task.open(machine.secret_path("pw"), O_RDONLY).unwrap();
    let again = task.reopen(fd, O_RDONLY).unwrap();
    assert_eq!(task.read(fd, 2), Ok(b"on".to_vec()));
    assert_eq!(task.read(again, 3), Ok(b"one".to_vec()), "with an offset of its own");
    let second = task.number(ProbeRequest::Dup(fd.0)).unwrap();
    assert_eq!(task.read(Fd(second as i32), 3), Ok(b"e".to_vec()), "dup shares the offset");
}

#[test]
#[ignore = "needs root"]
fn s59_open_files_keep_their_version_after_a_rotation() {
    in_both_views(s59);
}

fn s59() {
    let machine = Machine::start();
    let task = machine.web("one");
    let pw = machine.secret_path("pw");
    let mut held: Vec<(String, Fd, FileStat)> = Vec::new();
    for version in ["one", "two, longer", "3"] {
        if version != "one" {
            machine.rotate("pw", version);
        }
        assert_eq!(task.text(&pw), Ok(version.into()));
        let fd = task.open(&pw, O_RDONLY).unwrap();
        let stat = task.fstat(fd).unwrap();
        assert_eq!((stat.size, stat.nlink), (version.len() as i64, 1));
        assert!(held.iter().all(|(_, _, old)| old.ino != stat.ino), "another inode");
        held.push((version.to_owned(), fd, stat));
        for (was, fd, stat) in &held {
            assert_eq!(task.pread(*fd, 100, 0), Ok(was.clone().into_bytes()));
            let now = task.fstat(*fd).unwrap();
            assert_eq!((now.ino, now.size), (stat.ino, stat.size));
        }
    }
    let (_, last, _) = held.pop().unwrap();
    assert_eq!(task.fstat(last).unwrap().nlink, 1);
    for (was, fd, _) in held {
        machine.wait_until("the old inode to have no link", || task.fstat(fd).unwrap().nlink == 0);
        assert_eq!(task.pread(fd, 100, 0), Ok(was.into_bytes()));
    }
}

#[test]
#[ignore = "needs root"]
fn s60_a_mapping_keeps_its_version() {
    in_both_views(s60);
}

fn s60() {
    let machine = Machine::start();
    let task = machine.web(pages(b'1'));
    let fd = task.open(machine.secret_path("pw"), O_RDONLY).unwrap();
    let shared = task.mmap(fd, 3 * page_size(), PROT_READ, MAP_SHARED).unwrap();
    let private = task.mmap(fd, 3 * page_size(), PROT_READ, MAP_PRIVATE).unwrap();
    task.close(fd);
    assert_eq!(
        task.peek(shared, 0, 1),
        ProbeResponse::Bytes(vec![b'1']),
        "only the first page is touched"
    );
    machine.rotate("pw", pages(b'2'));
    for map in [shared, private] {
        assert_eq!(task.peek(map, 0, 3 * page_size()), ProbeResponse::Bytes(pages(b'1')));
    }
    assert_eq!(task.slurp(machine.secret_path("pw")), Ok(pages(b'2')));
}

#[test]
#[ignore = "needs root"]
fn stat_is_never_older_than_the_last_read() {
    in_both_views(|| {
        let machine = Machine::start();
        let task = machine.web("x");
        let pw = machine.secret_path("pw");
        let file = machine.node.test_env().dir().join("value");
        for version in 2..60 {
            // The size of each version is its number.
            std::fs::write(&file, "x".repeat(version)).unwrap();
            let mut rotate = machine.cluster.command(["secret", "rotate", "--wait", "pw"]);
            let mut rotate = rotate.arg(&file).stdout(std::process::Stdio::null()).spawn().unwrap();
            while rotate.try_wait().unwrap().is_none() {
                let read = task.text(&pw).unwrap().len();
                let size = usize::try_from(task.stat(&pw).unwrap().size).unwrap();
                assert!(size >= read, "stat shows version {size} after version {read} was read");
            }
            assert!(rotate.wait().unwrap().success());
        }
    });
}

#[test]
#[ignore = "needs root"]
fn s61_rollback_gives_the_old_inode() {
    in_both_views(s61);
}

fn s61() {
    let machine = Machine::start();
    let task = machine.web("one");
    let pw = machine.secret_path("pw");
    let first = task.stat(&pw).unwrap();
    let held = task.open(&pw, O_RDONLY).unwrap();
    machine.rotate("pw", "two");
    let second = task.open(&pw, O_RDONLY).unwrap();
    machine.cluster.ok(["secret", "rollback", "pw", "--to", "1"]);
    machine.wait_until("the old version", || task.text(&pw) == Ok("one".into()));
    assert_eq!(task.stat(&pw).unwrap().ino, first.ino);
    assert_eq!(task.fstat(held).unwrap().nlink, 1);
    assert!(task.reopen(held, O_RDONLY).is_ok(), "it is current again");
    assert_eq!(task.pread(second, 10, 0), Ok(b"two".to_vec()));
    assert_eq!(task.xattr(&pw, "user.keyhole.version"), Ok("1".into()));
    machine.rotate("pw", "three");
    assert_eq!(task.xattr(&pw, "user.keyhole.version"), Ok("3".into()), "a number is never reused");
}

#[test]
#[ignore = "needs root"]
fn s62_a_pinned_grant_ignores_rotations() {
    in_both_views(s62);
}

fn s62() {
    let machine = Machine::start();
    machine.secret("pw", "one");
    machine.service("web", &["pw", "source=pw,target=pinned,version=1"]);
    let task = machine.task("web");
    let before = task.stat(machine.secret_path("pinned")).unwrap();
    for value in ["two", "three"] {
        machine.rotate("pw", value);
        assert_eq!(task.text(machine.secret_path("pw")), Ok(value.into()));
        assert_eq!(task.text(machine.secret_path("pinned")), Ok("one".into()));
        assert_eq!(task.stat(machine.secret_path("pinned")), Ok(before));
    }
}

#[test]
#[ignore = "needs root"]
fn s63_a_changed_grant_is_a_new_one() {
    in_both_views(s63);
}

fn s63() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    let old = task.stat(&pw).unwrap();
    let held = task.open(&pw, O_RDONLY).unwrap();
    let add = "source=pw,uid=1000,gid=1000,mode=0400";
    machine.update("web", &["--secret-rm", "pw", "--secret-add", add]);
    machine.wait_until("the new owner", || task.stat(&pw).is_ok_and(|stat| stat.uid == 1000));
    let new = task.stat(&pw).unwrap();
    assert_eq!(new.mode & 0o7777, 0o400);
    assert_ne!(new.ino, old.ino);
    assert_eq!(task.text(&pw), Ok("hunter2".into()));
    wait_until_revoked(&machine, &task, held);
}

#[test]
#[ignore = "needs root"]
fn s64_two_grants_of_one_secret_are_two_files() {
    in_both_views(s64);
}

fn s64() {
    let machine = Machine::start();
    machine.secret("pw", "one");
    let grants = ["source=pw,target=a,uid=1,mode=0400", "source=pw,target=b,uid=2,gid=3,mode=0440"];
    machine.service("web", &grants);
    let task = machine.task("web");
    let facts = |name: &str| {
        let stat = task.stat(machine.secret_path(name)).unwrap();
        (stat.uid, stat.gid, stat.mode & 0o7777)
    };
    for value in ["two", "three"] {
        machine.rotate("pw", value);
        assert_eq!((facts("a"), facts("b")), ((1, 0, 0o400), (2, 3, 0o440)));
        for name in ["a", "b"] {
            assert_eq!(task.text(machine.secret_path(name)), Ok(value.into()));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn s65_removing_a_grant_revokes_open_files() {
    in_both_views(s65);
}

fn s65() {
    let machine = Machine::start();
    machine.secret("pw", "hunter2");
    machine.secret("other", "other");
    machine.service("web", &["pw", "other"]);
    let task = machine.task("web");
    let pw = machine.secret_path("pw");
    let held = task.open(&pw, O_RDONLY).unwrap();
    let other = task.open(machine.secret_path("other"), O_RDONLY).unwrap();
    let path = task.open(&pw, libc::O_PATH).unwrap();
    assert_eq!(task.pread(held, 10, 0), Ok(b"hunter2".to_vec()), "its page is cached");
    machine.update("web", &["--secret-rm", "pw"]);
    machine.wait_until("the name to go", || task.open(&pw, O_RDONLY) == Err(ENOENT));
    wait_until_revoked(&machine, &task, held);
    assert_eq!(task.fstat(held).unwrap().size, 7);
    assert_eq!(task.reopen(path, O_RDONLY), Err(ESTALE));
    assert_eq!(task.names(machine.node.mount()), Ok(vec!["other".into()]));
    assert_eq!(task.pread(other, 10, 0), Ok(b"other".to_vec()), "the rest stays");
}

#[test]
#[ignore = "needs root"]
fn s66_revoked_mappings_raise_sigbus() {
    in_both_views(s66);
}

fn s66() {
    let machine = Machine::start();
    let task = machine.web(pages(b'1'));
    let fd = task.open(machine.secret_path("pw"), O_RDONLY).unwrap();
    let shared = task.mmap(fd, 3 * page_size(), PROT_READ, MAP_SHARED).unwrap();
    let own = task.mmap(fd, 3 * page_size(), PROT_READ | PROT_WRITE, MAP_PRIVATE).unwrap();
    for map in [shared, own] {
        assert_eq!(task.peek(map, 0, 3 * page_size()), ProbeResponse::Bytes(pages(b'1')));
    }
    task.call(ProbeRequest::Poke(own, 10, b'x')).unwrap();
    machine.update("web", &["--secret-rm", "pw"]);
    wait_until_revoked(&machine, &task, fd);
    for page in 0..3 {
        let at = page * page_size();
        assert_eq!(task.peek(shared, at, 1), ProbeResponse::Signal(libc::SIGBUS), "page {page}");
    }
    assert_eq!(task.peek(own, 9, 3), ProbeResponse::Bytes(b"1x1".to_vec()), "written: its own");
    assert_eq!(task.peek(own, page_size(), 1), ProbeResponse::Signal(libc::SIGBUS), "not written");
}

#[test]
#[ignore = "needs root"]
fn s67_a_removed_task_is_an_outsider() {
    in_both_views(s67);
}

fn s67() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    let held = task.open(&pw, O_RDONLY).unwrap();
    let id = machine.node.ok(["task", "ls", "-q"]);
    machine.node.ok(["task", "rm", id.trim()]);
    assert_eq!(task.open(&pw, O_RDONLY), Err(ENOENT), "from the moment that the command returned");
    assert_eq!(task.names(machine.node.mount()), Ok(vec![]));
    wait_until_revoked(&machine, &task, held);
}

#[test]
#[ignore = "needs root"]
fn s68_descriptors_are_revoked_when_their_task_exits() {
    in_both_views(s68);
}

fn s68() {
    let machine = Machine::start();
    let outsider = machine.node.outsider();
    machine.web("hunter2").exit();
    for gone_by_removal in [false, true] {
        let task = machine.task("web");
        let fd = task.open(machine.secret_path("pw"), O_RDONLY).unwrap();
        let passed = task.send_fd(fd, &outsider);
        assert_eq!(outsider.pread(passed, 10, 0), Ok(b"hunter2".to_vec()));
        let cgroup = task.cgroup();
        assert_eq!(task.exit(), 0);
        if gone_by_removal {
            // Ignore errors: the node may have removed the cgroup already.
            let _ = std::fs::remove_dir(&cgroup);
        }
        wait_until_revoked(&machine, &outsider, passed);
        machine.wait_until("the cgroup to be removed", || !cgroup.exists());
    }
    machine.wait_until("no task to be left", || machine.node.ok(["task", "ls", "-q"]).is_empty());
}

#[test]
#[ignore = "needs root"]
fn s69_watchers_of_the_shared_directory_see_names_of_opens() {
    in_both_views(s69);
}

fn s69() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let other = machine.task("web");
    other.become_user(1000, 1000, &[]);
    let watcher = other.watch(machine.node.mount(), IN_ALL_EVENTS).unwrap();
    task.slurp(machine.secret_path("pw")).unwrap();
    other.slurp(machine.secret_path("pw")).unwrap();
    let seen = other.events(watcher, 5000);
    let opens = seen.iter().filter(|event| **event == (IN_OPEN, "pw".into())).count();
    assert_eq!(opens, if uses_task_directories() { 1 } else { 2 }, "{seen:?}");
}

#[test]
#[ignore = "needs root"]
fn s70_only_a_task_directory_reports_a_rotation() {
    in_both_views(s70);
}

fn s70() {
    let machine = Machine::start();
    let task = machine.web("one");
    let elsewhere = task.spawn_sibling();
    elsewhere.call(ProbeRequest::Unshare(libc::CLONE_NEWNS as u32)).unwrap();
    elsewhere.call(ProbeRequest::MountsPrivate).unwrap();
    let pw = machine.secret_path("pw");
    if uses_task_directories() {
        let dir = task.watch(machine.node.mount(), IN_MOVED_TO).unwrap();
        machine.rotate("pw", "not even looked at");
        assert_eq!(task.events(dir, 5000), [(IN_MOVED_TO, "pw".into())]);

        machine.update("web", &["--wait", "--secret-add", "source=pw,target=copy"]);
        let dir = task.watch(machine.node.mount(), IN_ALL_EVENTS).unwrap();
        machine.rotate("pw", "two files at once");
        let events: Vec<u32> = task.events(dir, 5000).into_iter().map(|(mask, _)| mask).collect();
        assert_eq!(events, [IN_MOVED_FROM, IN_MOVED_TO, IN_MOVED_FROM, IN_MOVED_TO, IN_MODIFY]);
    }
    for (probe, value) in [(&task, "two"), (&elsewhere, "three")] {
        let dir = probe.watch(machine.node.mount(), IN_ALL_EVENTS).unwrap();
        let file = probe.watch(&pw, IN_ALL_EVENTS).unwrap();
        machine.rotate("pw", value);
        // Opening the new file certainly causes an event, so the test has something to wait for. Any
        // event of the rotation comes before it.
        assert_eq!(probe.text(&pw), Ok(value.into()));
        let in_dir = probe.events(dir, 5000);
        if uses_task_directories() {
            assert!(in_dir.contains(&(IN_MOVED_TO, "pw".into())), "{in_dir:?}");
            let of_file = probe.events(file, 5000);
            assert!(of_file.contains(&(IN_DELETE_SELF, String::new())), "{of_file:?}");
        } else {
            let changes = IN_MODIFY | IN_CREATE | IN_MOVE | IN_CLOSE_WRITE | IN_DELETE;
            assert!(!in_dir.is_empty());
            assert!(in_dir.iter().all(|(mask, _)| mask & changes == 0), "{in_dir:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn s71_a_worker_crash_is_invisible_to_readers() {
    in_both_views(s71);
}

fn s71() {
    let machine = Machine::start();
    let task = machine.web(pages(b'1'));
    let pw = machine.secret_path("pw");
    let stat = task.stat(&pw).unwrap();
    let held = task.open(&pw, O_RDONLY).unwrap();
    for _ in 0..3 {
        let worker = machine.node.worker().expect("it has a worker");
        let pid = rustix::process::Pid::from_raw(worker).unwrap();
        rustix::process::kill_process(pid, Signal::KILL).unwrap();
        assert_eq!(task.slurp(&pw), Ok(pages(b'1')), "it waits for the next worker");
        assert_eq!(task.stat(&pw), Ok(stat));
        assert_eq!(task.pread(held, 10, 4096), Ok(vec![b'1'; 10]));
        assert_eq!(machine.node.outsider().slurp(&pw), Err(ENOENT));
        machine.wait_until("another worker", || {
            machine.node.worker().is_some_and(|successor| successor != worker)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn s72_a_removed_node_shows_nothing() {
    in_both_views(s72);
}

fn s72() {
    let mut machine = Machine::start();
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    let held = task.open(&pw, O_RDONLY).unwrap();
    machine.cluster.restart(Signal::KILL);
    assert_eq!(task.text(&pw), Ok("hunter2".into()), "out of reach is not removed");
    let node = machine.cluster.ok(["node", "ls", "-q"]);
    machine.cluster.ok(["node", "rm", "--force", node.trim()]);
    machine.wait_until("the name to go", || task.open(&pw, O_RDONLY) == Err(ENOENT));
    assert_eq!(task.names(machine.node.mount()), Ok(vec![]));
    wait_until_revoked(&machine, &task, held);
}

#[test]
#[ignore = "needs root"]
fn s73_processes_wait_for_the_files_of_their_task() {
    in_both_views(s73);
}

fn s73() {
    let mut machine = Machine::start();
    let task = machine.web("hunter2");
    machine.service("gone", &["pw"]);
    let refused = machine.task("gone");
    machine.node.stop(Signal::TERM);
    machine.cluster.ok(["service", "rm", "gone"]);
    machine.cluster.stop(Signal::TERM);
    machine.node.resume();

    // In a task directory, the new mount replaces the dead one a moment after the node is ready.
    let connection = |process: &str| {
        let table = std::fs::read(format!("/proc/{process}/mountinfo")).unwrap();
        let mounts = mountinfo::parse(&table);
        mountinfo::top_mount_at(&mounts, &machine.node.mount()).map(|mount| mount.minor)
    };
    for task in [&task, &refused] {
        let pid = task.pid().to_string();
        machine.wait_until("the new mount", || connection(&pid) == connection("thread-self"));
    }
    let open =
        ProbeRequest::Open { dir: None, path: machine.secret_path("pw").into(), flags: O_RDONLY };
    for waiting in [&task, &refused] {
        waiting.send(&open);
    }
    wait::until("both to wait", || match machine.node.supervisor().log() {
        log if log.matches("processes are waiting for their").count() == 2 => Ok(()),
        log => Err(log),
    });
    let outsider = machine.node.outsider();
    assert_eq!(outsider.names(machine.node.mount()), Ok(vec![]));
    assert_eq!(outsider.open(machine.secret_path("pw"), O_RDONLY), Err(ENOENT));
    // They keep waiting when another worker serves (S71).
    machine.node.ok(["node", "reload"]);
    machine.cluster.resume();
    assert!(matches!(task.receive(&open), Ok(ProbeResponse::Number(_))));
    assert_eq!(refused.receive(&open), Err(EACCES));
    assert_eq!(task.text(machine.secret_path("pw")), Ok("hunter2".into()));
    let states = machine.node.ok(["task", "ls", "-f", "service=gone", "--format", "{{.State}}"]);
    assert_eq!(states, "Rejected\n");
}

#[test]
#[ignore = "needs root"]
fn s74_a_link_leads_each_task_to_its_own_directory() {
    in_both_views(s74);
}

fn s74() {
    let machine = Machine::start();
    let task = machine.web("one");
    machine.secret("other", "of api");
    machine.service("api", &["source=other,target=pw"]);
    let other = machine.task("api");
    let outsider = machine.node.outsider();
    let link = machine.node.path(".keyhole-self");
    assert_eq!(task.text(link.join("pw")), Ok("one".into()));
    assert_eq!(other.text(link.join("pw")), Ok("of api".into()));
    assert_eq!(outsider.stat(&link), Err(ENOENT));
    assert_eq!(task.names(&link), Ok(vec!["pw".into()]));
    assert_eq!(task.names(machine.node.mount()), Ok(vec!["pw".into()]));

    let watch = task.watch(&link, IN_MOVED_TO).unwrap();
    let others_watch = other.watch(&link, IN_MOVED_TO).unwrap();
    let id = machine.node.ok(["task", "ls", "--no-trunc", "-q", "-f", "service=web"]);
    let directory = machine.node.path(&format!(".keyhole.{}", id.trim()));
    assert_eq!(outsider.names(&directory), Err(ENOMEM));
    assert_eq!(other.names(&directory), Err(if uses_task_directories() { ENOENT } else { ENOMEM }));
    let passed = task.send_fd(task.open(&link, O_RDONLY).unwrap(), &other);
    assert_eq!(other.openat(passed, "pw", O_RDONLY), Err(EACCES));

    machine.rotate("pw", "two");
    assert_eq!(task.events(watch, 5000), [(IN_MOVED_TO, "pw".into())]);
    assert_eq!(task.text(link.join("pw")), Ok("two".into()));
    assert_eq!(other.events(others_watch, 0), []);
}
