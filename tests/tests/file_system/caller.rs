//! Tests of docs/spec/file-system.md, "Identifying the caller".

use std::fs;
use std::os::unix::fs::PermissionsExt;

use keyhole_tests::{
    EACCES, ENOENT, Machine, NodeOptions, Probe, ProbeRequest, in_both_views, in_task_directories,
    probe_binary, uses_task_directories,
};

/// The node has two ways to ask the kernel about the caller. Runs the check once with each of them,
/// and then in task directories.
fn with_each_caller_lookup(check: fn(Machine)) {
    for identity in ["auto", "proc"] {
        let args = vec!["--identity".to_owned(), identity.to_owned()];
        eprintln!("--identity {identity}");
        check(Machine::start_with(NodeOptions { args, ..NodeOptions::default() }));
    }
    eprintln!("in task directories");
    in_task_directories(move || check(Machine::start()));
}

#[test]
#[ignore = "needs root"]
fn s01_the_cgroup_identifies_the_task() {
    with_each_caller_lookup(s01);
}

fn s01(machine: Machine) {
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    assert_eq!(task.text(&pw), Ok("hunter2".into()));
    let inner = task.cgroup().join("inner");
    fs::create_dir(&inner).unwrap();
    fs::create_dir(inner.join("innermost")).unwrap();
    for cgroup in [inner.join("innermost"), inner] {
        let below = Probe::in_cgroup(machine.node.test_env(), &cgroup);
        assert_eq!(below.text(&pw), Ok("hunter2".into()), "{}", cgroup.display());
    }
    // A cgroup in another place with the same name is not the task's cgroup.
    let name = task.cgroup().file_name().unwrap().to_string_lossy().into_owned();
    let forged = machine.node.test_env().cgroup().child(&name);
    let forger = Probe::in_cgroup(machine.node.test_env(), &forged);
    assert_eq!(forger.text(&pw), Err(ENOENT));
}

#[test]
#[ignore = "needs root"]
fn s02_everyone_else_sees_an_empty_directory() {
    in_both_views(s02);
}

fn s02() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    assert_eq!(task.names(machine.node.mount()), Ok(vec!["pw".into()]));
    let outsider = machine.node.outsider();
    let elsewhere = machine.node.test_env().cgroup().child("elsewhere");
    let other = Probe::in_cgroup(machine.node.test_env(), &elsewhere);
    for probe in [&outsider, &other] {
        let entries = probe.entries(machine.node.mount()).unwrap();
        let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        assert_eq!(names, [".", ".."], "host root is nobody");
        assert_eq!(probe.stat(machine.secret_path("pw")), Err(ENOENT));
        assert_eq!(probe.slurp(machine.secret_path("pw")), Err(ENOENT));
        assert_eq!(probe.access(machine.secret_path("pw"), libc::F_OK), Err(ENOENT));
    }
    other.become_user(1000, 1000, &[]);
    assert_eq!(other.slurp(machine.secret_path("pw")), Err(ENOENT));
    assert_eq!(other.names(machine.node.mount()), Ok(vec![]));
}

#[test]
#[ignore = "needs root"]
fn s03_access_follows_the_current_cgroup() {
    with_each_caller_lookup(s03);
}

fn s03(machine: Machine) {
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    let mover = machine.node.outsider();
    assert_eq!(mover.slurp(&pw), Err(ENOENT));
    mover.join(&task.cgroup());
    assert_eq!(mover.text(&pw), Ok("hunter2".into()));
    let open = mover.open(&pw, libc::O_RDONLY).unwrap();
    let out = machine.node.test_env().cgroup().child("out");
    mover.join(&out);
    assert_eq!(mover.slurp(&pw), Err(ENOENT));
    assert_eq!(mover.names(machine.node.mount()), Ok(vec![]));
    assert_eq!(mover.read(open, 100), Ok(b"hunter2".to_vec()), "what was opened stays open");
}

#[test]
#[ignore = "needs root"]
fn s04_the_nearest_task_decides() {
    with_each_caller_lookup(s04);
}

fn s04(machine: Machine) {
    let outer = machine.web("outer");
    machine.secret("inner", "inner");
    machine.service("inner", &["source=inner,target=pw", "inner"]);
    let cgroup = outer.cgroup().join("c");
    fs::create_dir(&cgroup).unwrap();
    let cgroup_arg = cgroup.display().to_string();
    machine.node.ok(["task", "add", "--service", "inner", "--cgroup", &cgroup_arg]);
    let inner = Probe::in_cgroup(machine.node.test_env(), &cgroup);
    assert_eq!(inner.text(machine.secret_path("pw")), Ok("inner".into()));
    assert_eq!(inner.names(machine.node.mount()), Ok(vec!["inner".into(), "pw".into()]));
    assert_eq!(outer.text(machine.secret_path("pw")), Ok("outer".into()));
    assert_eq!(outer.names(machine.node.mount()), Ok(vec!["pw".into()]));
}

#[test]
#[ignore = "needs root"]
fn s05_children_and_threads_belong_to_the_task() {
    with_each_caller_lookup(s05);
}

fn s05(machine: Machine) {
    let task = machine.web("hunter2");
    let pw = || ProbeRequest::Slurp(machine.node.path("pw"));
    assert_eq!(task.bytes(ProbeRequest::Forked(Box::new(pw()))), Ok(b"hunter2".to_vec()));
    let grandchild = ProbeRequest::Forked(Box::new(ProbeRequest::Forked(Box::new(pw()))));
    assert_eq!(task.bytes(grandchild), Ok(b"hunter2".to_vec()));
    assert_eq!(task.bytes(ProbeRequest::Threaded(Box::new(pw()))), Ok(b"hunter2".to_vec()));
    let cat = task.run("/bin/cat", &[&machine.secret_path("pw")]);
    assert_eq!(cat, Ok((0, b"hunter2".to_vec())), "after exec");
}

#[test]
#[ignore = "needs root"]
fn s06_uid_and_gid_do_not_identify_a_task() {
    in_both_views(s06);
}

fn s06() {
    let machine = Machine::start();
    machine.secret("pw", "hunter2");
    machine.service("web", &["pw", "source=pw,target=locked,mode=0400"]);
    let task = machine.task("web");
    let setuid = task.scratch().join("setuid-probe");
    fs::copy(probe_binary(), &setuid).unwrap();
    fs::set_permissions(&setuid, PermissionsExt::from_mode(0o4755)).unwrap();
    let outsider = machine.node.outsider();
    for probe in [&task, &outsider] {
        probe.become_user(1000, 1000, &[]);
    }
    let locked = machine.secret_path("locked");
    assert_eq!(task.text(machine.secret_path("pw")), Ok("hunter2".into()));
    assert_eq!(task.slurp(&locked), Err(EACCES));
    assert_eq!(task.run(&setuid, &["slurp", &locked]), Ok((0, b"hunter2".to_vec())));
    assert_eq!(outsider.run(&setuid, &["slurp", &locked]), Ok((libc::ENOENT, vec![])));
}

#[test]
#[ignore = "needs root"]
fn s07_another_pid_namespace_changes_nothing() {
    with_each_caller_lookup(s07);
}

fn s07(machine: Machine) {
    let task = machine.web("hunter2");
    let outsider = machine.node.outsider();
    for probe in [&task, &outsider] {
        probe.call(ProbeRequest::Unshare(libc::CLONE_NEWPID as u32)).unwrap();
    }
    let slurp = || ProbeRequest::Forked(Box::new(ProbeRequest::Slurp(machine.node.path("pw"))));
    assert_eq!(task.bytes(slurp()), Ok(b"hunter2".to_vec()));
    assert_eq!(outsider.bytes(slurp()), Err(ENOENT));
}

#[test]
#[ignore = "needs root"]
fn s08_another_mount_namespace_and_a_bind_change_nothing() {
    with_each_caller_lookup(s08);
}

fn s08(machine: Machine) {
    let task = machine.web("hunter2");
    let outsider = machine.node.outsider();
    let bind = task.scratch().join("bind");
    fs::create_dir(&bind).unwrap();
    for probe in [&task, &outsider] {
        probe.call(ProbeRequest::Unshare(libc::CLONE_NEWNS as u32)).unwrap();
        probe.call(ProbeRequest::MountsPrivate).unwrap();
        probe.call(ProbeRequest::Bind { from: machine.node.mount(), to: bind.clone() }).unwrap();
    }
    for path in [bind.clone(), machine.node.mount()] {
        assert_eq!(task.text(path.join("pw")), Ok("hunter2".into()));
        assert_eq!(task.names(&path), Ok(vec!["pw".into()]));
        assert_eq!(outsider.slurp(path.join("pw")), Err(ENOENT));
        assert_eq!(outsider.names(&path), Ok(vec![]));
    }
    // The bind mount itself gives no rights. The process sees the task's files there only after it
    // has joined the task.
    outsider.join(&task.cgroup());
    assert_eq!(outsider.text(bind.join("pw")), Ok("hunter2".into()));
}

#[test]
#[ignore = "needs root"]
fn s09_another_user_namespace_changes_only_how_owners_show() {
    with_each_caller_lookup(s09);
}

fn s09(machine: Machine) {
    machine.secret("pw", "hunter2");
    let shifted = "source=pw,target=shifted,uid=100000,gid=100000,mode=0400";
    let grants = ["pw", "source=pw,target=locked,mode=0400", shifted];
    machine.service("web", &grants);
    let task = machine.task("web");
    let outsider = machine.node.outsider();
    for probe in [&task, &outsider] {
        probe.call(ProbeRequest::Unshare(libc::CLONE_NEWUSER as u32)).unwrap();
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{}/{map}", probe.pid()), "0 100000 65536").unwrap();
        }
        probe.become_user(0, 0, &[]);
    }
    let stat = |name: &str| task.stat(machine.secret_path(name)).unwrap();
    assert_eq!((stat("shifted").uid, stat("shifted").gid), (0, 0));
    assert_eq!((stat("locked").uid, stat("locked").gid), (65534, 65534));
    assert_eq!(task.text(machine.secret_path("shifted")), Ok("hunter2".into()));
    assert_eq!(task.text(machine.secret_path("pw")), Ok("hunter2".into()), "0444: everyone's bits");
    assert_eq!(
        task.slurp(machine.secret_path("locked")),
        Err(EACCES),
        "root of the namespace is not ours"
    );
    assert_eq!(outsider.slurp(machine.secret_path("pw")), Err(ENOENT));
    assert_eq!(outsider.names(machine.node.mount()), Ok(vec![]));
}

#[test]
#[ignore = "needs root"]
fn s10_indirect_paths_show_only_the_callers_files() {
    in_both_views(s10);
}

fn s10() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    task.call(ProbeRequest::Chdir(machine.node.mount())).unwrap();
    let outsider = machine.node.outsider();
    // In a task directory, the kernel remembers the names that the task has used. So it gets as far
    // as asking whether the outsider may open the file.
    let refused = if uses_task_directories() { EACCES } else { ENOENT };
    assert_eq!(task.text(machine.secret_path("pw")), Ok("hunter2".into()));
    let of = |pid: i32, link: &str| format!("/proc/{pid}/{link}");
    let root = format!("{}{}", of(task.pid(), "root"), machine.node.mount().display());
    for dir in [root, of(task.pid(), "cwd")] {
        assert_eq!(outsider.names(&dir), Ok(vec![]), "{dir}");
        assert_eq!(outsider.slurp(format!("{dir}/pw")), Err(refused), "{dir}");
        assert_eq!(task.text(format!("{dir}/pw")), Ok("hunter2".into()), "{dir}");
    }
    let through = format!("{}{}", of(outsider.pid(), "root"), machine.secret_path("pw"));
    assert_eq!(task.text(through), Ok("hunter2".into()), "the outsider's way, the task's right");
}
