//! Tests of docs/spec/file-system.md, "Opening" and "Execution".

use keyhole_tests::{
    EACCES, EBADF, EEXIST, ENOENT, ENOTDIR, EPERM, EROFS, ESTALE, Machine, Probe, ProbeRequest,
    in_both_views,
};

#[test]
#[ignore = "needs root"]
fn s17_opening_for_reading() {
    in_both_views(s17);
}

fn s17() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    let all = libc::O_NONBLOCK | libc::O_NOFOLLOW | libc::O_NOCTTY | libc::O_NOATIME;
    for flags in [0, libc::O_NONBLOCK, libc::O_NOFOLLOW, libc::O_NOCTTY, libc::O_NOATIME, all] {
        let fd = task.open(&pw, flags).unwrap_or_else(|errno| panic!("{flags:#o}: {errno:?}"));
        assert_eq!(task.read(fd, 100), Ok(b"hunter2".to_vec()), "{flags:#o}");
    }
    let direct = task.open(&pw, libc::O_DIRECT).unwrap();
    assert_eq!(task.read(direct, 4096), Ok(b"hunter2".to_vec()));
    assert_eq!(task.open(&pw, libc::O_DIRECTORY), Err(ENOTDIR));
    assert!(task.open(machine.node.mount(), libc::O_DIRECTORY).is_ok());
    task.become_user(1000, 1000, &[]);
    assert_eq!(task.open(&pw, libc::O_NOATIME), Err(EPERM));
    assert!(task.open(&pw, libc::O_RDONLY).is_ok());
}

#[test]
#[ignore = "needs root"]
fn s18_open_for_writing_is_erofs() {
    in_both_views(s18);
}

fn s18() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    for flags in [
        libc::O_WRONLY,
        libc::O_RDWR,
        libc::O_TRUNC,
        libc::O_WRONLY | libc::O_TRUNC,
        libc::O_WRONLY | libc::O_APPEND,
        libc::O_APPEND,
        libc::O_RDWR | libc::O_CREAT,
    ] {
        assert_eq!(task.open(&pw, flags), Err(EROFS), "{flags:#o}");
    }
    assert_eq!(task.text(&pw), Ok("hunter2".into()));
}

#[test]
#[ignore = "needs root"]
fn s19_open_never_creates() {
    in_both_views(s19);
}

fn s19() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let pw = machine.secret_path("pw");
    let new = machine.secret_path("new");
    let fd = task.open(&pw, libc::O_CREAT).unwrap();
    assert_eq!(task.read(fd, 100), Ok(b"hunter2".to_vec()));
    assert_eq!(task.open(&pw, libc::O_CREAT | libc::O_EXCL), Err(EEXIST));
    for flags in [libc::O_CREAT, libc::O_CREAT | libc::O_EXCL, libc::O_CREAT | libc::O_WRONLY] {
        assert_eq!(task.open(&new, flags), Err(EROFS), "{flags:#o}");
    }
    assert_eq!(task.open(machine.node.mount(), libc::O_TMPFILE | libc::O_RDWR), Err(EROFS));
    assert_eq!(task.names(machine.node.mount()), Ok(vec!["pw".into()]));
}

#[test]
#[ignore = "needs root"]
fn s20_o_path_opens_nothing() {
    in_both_views(s20);
}

fn s20() {
    let machine = Machine::start();
    let task = machine.web("hunter2");
    let fd = task.open(machine.secret_path("pw"), libc::O_PATH).unwrap();
    assert_eq!(task.read(fd, 10), Err(EBADF));
    assert_eq!(task.pread(fd, 10, 0), Err(EBADF));
    assert_eq!(task.fstat(fd).unwrap().size, 7);
    let open = task.reopen(fd, libc::O_RDONLY).unwrap();
    assert_eq!(task.read(open, 100), Ok(b"hunter2".to_vec()));
    assert_eq!(task.reopen(fd, libc::O_RDWR), Err(EROFS));
}

#[test]
#[ignore = "needs root"]
fn s21_owner_group_and_mode_are_enforced() {
    in_both_views(s21);
}

fn s21() {
    let machine = Machine::start();
    machine.secret("pw", "hunter2");
    let owned = "source=pw,target=owned,uid=1000,gid=2000,mode=0440";
    let owner_only = "source=pw,target=owner_only,uid=1000,gid=2000,mode=0400";
    let not_the_owner = "source=pw,target=not_the_owner,uid=1000,gid=2000,mode=0044";
    machine.service("web", &[owned, owner_only, not_the_owner]);
    let task = machine.task("web");
    let can = |probe: &Probe| {
        let names = ["owned", "owner_only", "not_the_owner"];
        names.map(|name| match probe.text(machine.secret_path(name)) {
            Ok(text) => {
                assert_eq!(text, "hunter2");
                true
            }
            Err(errno) => {
                assert_eq!(errno, EACCES);
                false
            }
        })
    };
    let as_user = |uid, gid, groups: &[u32]| {
        let mate = task.spawn_sibling();
        mate.become_user(uid, gid, groups);
        can(&mate)
    };
    assert_eq!(can(&task), [true; 3], "root passes by capability");
    assert_eq!(as_user(1000, 1000, &[]), [true, true, false], "the owner");
    assert_eq!(as_user(1001, 2000, &[]), [true, false, true], "its group");
    assert_eq!(as_user(1001, 1001, &[5, 2000]), [true, false, true], "a supplementary group");
    assert_eq!(as_user(1001, 1001, &[5]), [false, false, true], "another user");
    let bare = task.spawn_sibling();
    bare.call(ProbeRequest::DropCapabilities).unwrap();
    assert_eq!(can(&bare), [false, false, true], "root without CAP_DAC_OVERRIDE");
}

#[test]
#[ignore = "needs root"]
fn s22_another_tasks_inode_is_eacces() {
    in_both_views(s22);
}

fn s22() {
    let machine = Machine::start();
    let web = machine.web("hunter2");
    machine.service("api", &["pw"]);
    let api = machine.task("api");
    let outsider = machine.node.outsider();
    let held = web.open(machine.secret_path("pw"), libc::O_PATH).unwrap();
    for other in [&api, &outsider, &machine.task("web")] {
        let passed = web.send_fd(held, other);
        assert_eq!(other.reopen(passed, libc::O_RDONLY), Err(EACCES));
        assert_eq!(other.reopen(passed, libc::O_RDWR), Err(EROFS), "the mount is read-only first");
    }
    let mate = web.spawn_sibling();
    let passed = web.send_fd(held, &mate);
    let open = mate.reopen(passed, libc::O_RDONLY).unwrap();
    assert_eq!(mate.read(open, 100), Ok(b"hunter2".to_vec()), "the same task's process");
}

#[test]
#[ignore = "needs root"]
fn s23_an_old_inode_can_be_opened_until_it_is_revoked() {
    in_both_views(s23);
}

fn s23() {
    let machine = Machine::start();
    let task = machine.web("one");
    let pw = machine.secret_path("pw");
    let path = task.open(&pw, libc::O_PATH).unwrap();
    let open = task.open(&pw, libc::O_RDONLY).unwrap();
    let bound = task.scratch().join("bound");
    std::fs::write(&bound, "").unwrap();
    task.call(ProbeRequest::Unshare(libc::CLONE_NEWNS as u32)).unwrap();
    task.call(ProbeRequest::MountsPrivate).unwrap();
    task.call(ProbeRequest::Bind { from: pw.clone().into(), to: bound.clone() }).unwrap();
    for turn in 0..50 {
        machine.rotate("pw", format!("turn {turn}"));
        assert_eq!(task.text(&pw), Ok(format!("turn {turn}")), "the name leads to the new version");
    }
    for held in [path, open] {
        let again = task.reopen(held, libc::O_RDONLY).unwrap();
        assert_eq!(task.read(again, 10), Ok(b"one".to_vec()), "never another version");
    }
    assert_eq!(task.text(&bound), Ok("one".into()));
    machine.update("web", &["--secret-rm", "pw"]);
    machine.wait_until("the file to be revoked", || task.slurp(&bound) == Err(ESTALE));
    for held in [path, open] {
        assert_eq!(task.reopen(held, libc::O_RDONLY), Err(ESTALE));
    }
}

#[test]
#[ignore = "needs root"]
fn s54_nothing_can_be_executed() {
    in_both_views(s54);
}

fn s54() {
    let machine = Machine::start();
    machine.secret("script", "#!/bin/sh\necho ran\n");
    machine.secret("program", std::fs::read("/bin/true").unwrap());
    let grants = ["source=script,mode=0555", "source=program,mode=0777"];
    machine.service("web", &grants);
    let task = machine.task("web");
    for name in ["script", "program"] {
        assert_eq!(task.run(machine.secret_path(name), &[]), Err(EACCES), "{name}");
    }
    let by_shell = task.run("/bin/sh", &[&machine.secret_path("script")]);
    assert_eq!(by_shell, Ok((0, b"ran\n".to_vec())), "reading is reading");
    let refused = machine.cluster.refused([
        "service",
        "create",
        "--any-node",
        "suid",
        "--secret",
        "source=program,mode=4555",
    ]);
    assert!(refused.contains("4555"), "{refused}");
    assert_eq!(machine.node.outsider().run(machine.secret_path("script"), &[]), Err(ENOENT));
}

#[test]
#[ignore = "needs root"]
fn s55_nothing_can_be_mapped_for_execution() {
    in_both_views(s55);
}

fn s55() {
    let machine = Machine::start();
    machine.secret("program", std::fs::read("/bin/true").unwrap());
    machine.service("web", &["source=program,mode=0777"]);
    let task = machine.task("web");
    let fd = task.open(machine.secret_path("program"), libc::O_RDONLY).unwrap();
    for sharing in [libc::MAP_PRIVATE, libc::MAP_SHARED] {
        let prot = libc::PROT_READ | libc::PROT_EXEC;
        assert_eq!(task.mmap(fd, 4096, prot, sharing), Err(EPERM));
        assert!(task.mmap(fd, 4096, libc::PROT_READ, sharing).is_ok());
    }
}
