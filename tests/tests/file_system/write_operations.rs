//! Tests of docs/spec/file-system.md, "Write operations". Each operation is refused, and
//! nothing changes.

use std::path::PathBuf;

use keyhole_tests::{
    EACCES, EBADF, EEXIST, EINVAL, ENOENT, ENOTTY, EOPNOTSUPP, EROFS, EXDEV, Errno, Fd, Machine,
    Probe, ProbeRequest, in_both_views,
};

const EADDRINUSE: Errno = Errno(libc::EADDRINUSE);

/// A task with the files `pw` and `tls/key`. When this value is dropped, it checks that the files
/// are unchanged.
struct Fixture {
    task: Probe,
    machine: Machine,
}

impl Fixture {
    fn new() -> Self {
        let machine = Machine::start();
        machine.secret("pw", "hunter2");
        machine.service("web", &["pw", "source=pw,target=tls/key"]);
        let task = machine.task("web");
        Self { task, machine }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.machine.node.path(name)
    }

    fn outside(&self, name: &str) -> PathBuf {
        let path = self.task.scratch().join(name);
        std::fs::write(&path, "outside").unwrap();
        path
    }

    fn open(&self) -> Fd {
        self.task.open(self.at("pw"), libc::O_RDONLY).unwrap()
    }

    #[track_caller]
    fn assert_fails(&self, request: ProbeRequest, errno: Errno) {
        let words = format!("{request:?}");
        assert_eq!(self.task.request(&request).err(), Some(errno), "{words}");
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        assert_eq!(self.task.text(self.at("pw")), Ok("hunter2".into()));
        assert_eq!(self.task.names(self.at("")), Ok(vec!["pw".into(), "tls".into()]));
        assert_eq!(self.task.names(self.at("tls")), Ok(vec!["key".into()]));
        assert_eq!(self.task.stat(self.at("pw")).unwrap().mode & 0o7777, 0o444);
    }
}

#[test]
#[ignore = "needs root"]
fn s43_truncate_is_erofs() {
    in_both_views(s43);
}

fn s43() {
    let fixture = Fixture::new();
    fixture.assert_fails(ProbeRequest::Truncate(fixture.at("pw"), 0), EROFS);
    fixture.assert_fails(ProbeRequest::Truncate(fixture.at("pw"), 1000), EROFS);
    fixture.assert_fails(ProbeRequest::Ftruncate(fixture.open().0, 0), EINVAL);
}

#[test]
#[ignore = "needs root"]
fn s44_creating_is_erofs() {
    in_both_views(s44);
}

fn s44() {
    let fixture = Fixture::new();
    for new in ["new", "tls/new"] {
        fixture.assert_fails(ProbeRequest::Mkdir(fixture.at(new)), EROFS);
        fixture.assert_fails(ProbeRequest::Symlink("pw".into(), fixture.at(new)), EROFS);
        fixture.assert_fails(ProbeRequest::Mkfifo(fixture.at(new)), EROFS);
        fixture.assert_fails(ProbeRequest::BindSocket(fixture.at(new)), EROFS);
    }
    for there in ["pw", "tls"] {
        fixture.assert_fails(ProbeRequest::Mkdir(fixture.at(there)), EEXIST);
        fixture.assert_fails(ProbeRequest::Symlink("pw".into(), fixture.at(there)), EEXIST);
        fixture.assert_fails(ProbeRequest::Mkfifo(fixture.at(there)), EEXIST);
        fixture.assert_fails(ProbeRequest::BindSocket(fixture.at(there)), EADDRINUSE);
    }
}

#[test]
#[ignore = "needs root"]
fn s45_removing_is_erofs() {
    in_both_views(s45);
}

fn s45() {
    let fixture = Fixture::new();
    for name in ["pw", "tls/key", "tls", "nothing"] {
        fixture.assert_fails(ProbeRequest::Unlink(fixture.at(name)), EROFS);
        fixture.assert_fails(ProbeRequest::Rmdir(fixture.at(name)), EROFS);
    }
}

#[test]
#[ignore = "needs root"]
fn s46_renaming_is_erofs() {
    in_both_views(s46);
}

fn s46() {
    let fixture = Fixture::new();
    for flags in [0, libc::RENAME_NOREPLACE, libc::RENAME_EXCHANGE] {
        fixture.assert_fails(
            ProbeRequest::Rename(fixture.at("pw"), fixture.at("tls/key"), flags),
            EROFS,
        );
        fixture
            .assert_fails(ProbeRequest::Rename(fixture.at("pw"), fixture.at("new"), flags), EROFS);
        fixture
            .assert_fails(ProbeRequest::Rename(fixture.at("tls"), fixture.at("new"), flags), EROFS);
        fixture.assert_fails(
            ProbeRequest::Rename(fixture.at("pw"), fixture.outside("o"), flags),
            EXDEV,
        );
        fixture.assert_fails(
            ProbeRequest::Rename(fixture.outside("o"), fixture.at("pw"), flags),
            EXDEV,
        );
    }
}

#[test]
#[ignore = "needs root"]
fn s47_linking_is_erofs() {
    in_both_views(s47);
}

fn s47() {
    let fixture = Fixture::new();
    fixture.assert_fails(ProbeRequest::Link(fixture.at("pw"), fixture.at("new")), EROFS);
    fixture.assert_fails(ProbeRequest::Link(fixture.at("pw"), fixture.at("tls/key")), EEXIST);
    fixture.assert_fails(
        ProbeRequest::Link(fixture.at("pw"), fixture.task.scratch().join("new")),
        EXDEV,
    );
    fixture.assert_fails(ProbeRequest::Link(fixture.outside("o"), fixture.at("new")), EROFS);
}

#[test]
#[ignore = "needs root"]
fn s48_changing_attributes_is_erofs() {
    in_both_views(s48);
}

fn s48() {
    let fixture = Fixture::new();
    for name in ["", "pw", "tls", "tls/key"] {
        fixture.assert_fails(ProbeRequest::Chmod(fixture.at(name), 0o777), EROFS);
        fixture.assert_fails(ProbeRequest::Chown(fixture.at(name), 1000, 1000), EROFS);
        fixture.assert_fails(ProbeRequest::Touch(fixture.at(name)), EROFS);
    }
    fixture.assert_fails(ProbeRequest::Fchmod(fixture.open().0, 0o777), EROFS);
}

#[test]
#[ignore = "needs root"]
fn s49_changing_extended_attributes_is_erofs() {
    in_both_views(s49);
}

fn s49() {
    let fixture = Fixture::new();
    for name in ["", "pw", "tls"] {
        for attribute in ["user.keyhole.version", "user.other", "trusted.x"] {
            fixture.assert_fails(ProbeRequest::SetXattr(fixture.at(name), attribute.into()), EROFS);
            fixture
                .assert_fails(ProbeRequest::RemoveXattr(fixture.at(name), attribute.into()), EROFS);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn s50_a_read_only_descriptor_cannot_write() {
    in_both_views(s50);
}

fn s50() {
    let fixture = Fixture::new();
    let fd = fixture.open();
    let second = fixture.open();
    fixture.assert_fails(ProbeRequest::Write(fd.0, b"x".to_vec()), EBADF);
    fixture.assert_fails(ProbeRequest::Fallocate(fd.0), EBADF);
    fixture.assert_fails(ProbeRequest::CopyRange(second.0, fd.0), EBADF);
}

#[test]
#[ignore = "needs root"]
fn s51_ioctls() {
    in_both_views(s51);
}

fn s51() {
    let mut fixture = Fixture::new();
    let fd = fixture.open();
    fixture.assert_fails(ProbeRequest::SetFlags(fd.0), EROFS);
    fixture.assert_fails(ProbeRequest::GetFlags(fd.0), ENOTTY);
    // Some programs try this ioctl on each file that they open. If the node logged each attempt,
    // its log would fill the disk.
    let log = fixture.machine.node.supervisor().log();
    assert!(!log.contains("ioctl"), "{log}");
}

#[test]
#[ignore = "needs root"]
fn s52_permission_errors_may_precede_erofs() {
    in_both_views(s52);
}

fn s52() {
    let fixture = Fixture::new();
    let user = fixture.task.spawn_sibling();
    user.become_user(1000, 1000, &[]);
    let pw = fixture.at("pw");
    for flags in [libc::O_WRONLY, libc::O_RDWR, libc::O_WRONLY | libc::O_APPEND] {
        assert_eq!(user.open(&pw, flags), Err(EACCES), "{flags:#o}");
    }
    for flags in [libc::O_TRUNC, libc::O_WRONLY | libc::O_TRUNC] {
        assert_eq!(user.open(&pw, flags), Err(EROFS), "{flags:#o}");
    }
    // The order of the kernel's two checks depends on its version.
    let truncated = user.call(ProbeRequest::Truncate(pw.clone(), 0));
    assert!([Err(EACCES), Err(EROFS)].contains(&truncated), "{truncated:?}");
    assert_eq!(user.access(&pw, libc::W_OK), Err(EACCES));
    for request in [
        ProbeRequest::Unlink(pw.clone()),
        ProbeRequest::Chmod(pw.clone(), 0o777),
        ProbeRequest::Mkdir(fixture.at("new")),
        ProbeRequest::Rename(pw.clone(), fixture.at("new"), 0),
        ProbeRequest::Link(pw.clone(), fixture.at("new")),
        ProbeRequest::SetXattr(pw.clone(), "user.x".into()),
        ProbeRequest::Touch(pw),
    ] {
        assert_eq!(user.request(&request).err(), Some(EROFS), "{request:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn s53_writes_fail_after_a_read_write_remount() {
    in_both_views(s53);
}

fn s53() {
    let fixture = Fixture::new();
    let task = &fixture.task;
    let root = task.scratch().join("rw");
    std::fs::create_dir(&root).unwrap();
    task.call(ProbeRequest::Unshare(libc::CLONE_NEWNS as u32)).unwrap();
    task.call(ProbeRequest::MountsPrivate).unwrap();
    task.call(ProbeRequest::Bind { from: fixture.at(""), to: root.clone() }).unwrap();
    task.call(ProbeRequest::Remount { at: root.clone(), flags: 0 }).unwrap();
    let at = |name: &str| root.join(name);
    assert_eq!(task.statfs(&root).unwrap().flags & libc::ST_RDONLY, 0, "it is read-write now");
    let pw = at("pw");
    for flags in [
        libc::O_WRONLY,
        libc::O_RDWR,
        libc::O_TRUNC,
        libc::O_WRONLY | libc::O_TRUNC,
        libc::O_APPEND,
        libc::O_RDWR | libc::O_CREAT,
    ] {
        assert_eq!(task.open(&pw, flags), Err(EROFS), "{flags:#o}");
    }
    for flags in [libc::O_CREAT | libc::O_RDWR, libc::O_CREAT | libc::O_EXCL] {
        assert_eq!(task.open(at("new"), flags), Err(EROFS), "{flags:#o}");
    }
    assert_eq!(task.open(&root, libc::O_TMPFILE | libc::O_RDWR), Err(EOPNOTSUPP));
    for request in [
        ProbeRequest::Truncate(pw.clone(), 0),
        ProbeRequest::Mkdir(at("new")),
        ProbeRequest::Symlink("pw".into(), at("new")),
        ProbeRequest::Mkfifo(at("new")),
        ProbeRequest::BindSocket(at("new")),
        ProbeRequest::Unlink(pw.clone()),
        ProbeRequest::Rmdir(at("tls")),
        ProbeRequest::Rename(pw.clone(), at("new"), 0),
        ProbeRequest::Rename(pw.clone(), at("tls/key"), libc::RENAME_EXCHANGE),
        ProbeRequest::Link(pw.clone(), at("new")),
        ProbeRequest::Chmod(pw.clone(), 0o777),
        ProbeRequest::Chown(pw.clone(), 1000, 1000),
        ProbeRequest::Touch(pw.clone()),
        ProbeRequest::SetXattr(pw.clone(), "user.keyhole.version".into()),
        ProbeRequest::RemoveXattr(pw.clone(), "user.keyhole.version".into()),
    ] {
        assert_eq!(task.request(&request).err(), Some(EROFS), "{request:?}");
    }
    let outsider = fixture.machine.node.outsider();
    assert_eq!(outsider.call(ProbeRequest::Unlink(fixture.at("pw"))), Err(EROFS));
    assert_eq!(outsider.open(fixture.at("pw"), libc::O_WRONLY), Err(ENOENT));
}
