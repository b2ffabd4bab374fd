//! Tests of docs/spec/file-system.md, "Directories".

use std::collections::BTreeSet;

use keyhole_tests::{
    DirEntry, EACCES, ENOENT, Fd, Machine, Probe, ProbeRequest, in_both_views,
    uses_task_directories,
};

fn names(entries: &[DirEntry]) -> Vec<&str> {
    entries.iter().map(|entry| entry.name.as_str()).collect()
}

/// Calls getdents64 until there are no more entries.
fn remaining_entries(probe: &Probe, dir: Fd, size: usize) -> Vec<DirEntry> {
    let mut all = Vec::new();
    loop {
        let some = probe.getdents(dir, size).unwrap();
        if some.is_empty() {
            return all;
        }
        all.extend(some);
    }
}

#[test]
#[ignore = "needs root"]
fn s28_listings_are_per_caller() {
    in_both_views(s28);
}

fn s28() {
    let machine = Machine::start();
    machine.web("hunter2");
    let grants = ["pw", "source=pw,target=tls/key", "source=pw,target=tls/old/key"];
    machine.service("deep", &grants);
    let web = machine.task("web");
    let deep = machine.task("deep");
    assert_eq!(web.names(machine.node.mount()), Ok(vec!["pw".into()]));
    for (dir, want) in [("", ["pw", "tls"]), ("tls", ["key", "old"])] {
        let entries = deep.entries(machine.secret_path(dir)).unwrap();
        let listed: BTreeSet<&str> = names(&entries).into_iter().collect();
        assert_eq!(listed, BTreeSet::from([".", "..", want[0], want[1]]));
        assert_eq!(entries.len(), 4, "each once");
        for entry in entries.iter().filter(|entry| entry.name != "." && entry.name != "..") {
            let stat = deep.stat(machine.node.path(dir).join(&entry.name)).unwrap();
            assert_eq!(entry.ino, stat.ino, "{}", entry.name);
            assert_eq!(entry.is_dir, stat.mode & libc::S_IFMT == libc::S_IFDIR, "{}", entry.name);
        }
        assert!(entries.iter().all(|entry| entry.name != ".set"));
    }
}

#[test]
#[ignore = "needs root"]
fn s29_listings_resume_at_their_offset() {
    in_both_views(s29);
}

fn s29() {
    let machine = Machine::start();
    machine.secret("pw", "hunter2");
    let grants: Vec<String> = (0..60).map(|n| format!("source=pw,target=t{n:02}")).collect();
    machine.service("web", &grants.iter().map(String::as_str).collect::<Vec<_>>());
    let task = machine.task("web");
    let flags = libc::O_RDONLY | libc::O_DIRECTORY;
    let dir = task.open(machine.node.mount(), flags).unwrap();
    let whole = remaining_entries(&task, dir, 64 * 1024);
    assert_eq!(whole.len(), 62);
    for size in [64, 200, 1000] {
        task.number(ProbeRequest::Seek(dir.0, 0, libc::SEEK_SET)).unwrap();
        assert_eq!(remaining_entries(&task, dir, size), whole, "in pieces of {size}");
    }
    for at in [0, 1, 2, 30, 61] {
        task.number(ProbeRequest::Seek(dir.0, whole[at].offset, libc::SEEK_SET)).unwrap();
        assert_eq!(remaining_entries(&task, dir, 300), whole[at + 1..], "from position {at}");
    }
    // Read a part of the listing. Then remove a third of the names, and add a new name.
    task.number(ProbeRequest::Seek(dir.0, 0, libc::SEEK_SET)).unwrap();
    let first = task.getdents(dir, 1000).unwrap();
    assert!(first.len() > 5 && first.len() < 57, "{}", first.len());
    let gone: Vec<String> = (0..60).step_by(3).map(|n| format!("t{n:02}")).collect();
    let remove = gone.iter().flat_map(|name| ["--secret-rm", name.as_str()]);
    let update: Vec<&str> = remove.chain(["--secret-add", "source=pw,target=new"]).collect();
    machine.update("web", &update);
    machine.wait_until("the new name", || task.stat(machine.secret_path("new")).is_ok());
    let mut seen = names(&first);
    let second = remaining_entries(&task, dir, 1000);
    seen.extend(names(&second));
    for stays in (0..60).filter(|n| n % 3 != 0).map(|n| format!("t{n:02}")) {
        assert_eq!(seen.iter().filter(|name| **name == stays).count(), 1, "{stays}");
    }
    task.number(ProbeRequest::Seek(dir.0, 0, libc::SEEK_SET)).unwrap();
    let again = remaining_entries(&task, dir, 4096);
    assert_eq!(again.len(), 2 + 40 + 1, "rewound, it shows what is there");
}

#[test]
#[ignore = "needs root"]
fn s30_a_directory_descriptor_grants_no_access() {
    in_both_views(s30);
}

fn s30() {
    let machine = Machine::start();
    machine.secret("pw", "hunter2");
    machine.service("web", &["pw", "source=pw,target=tls/key"]);
    machine.service("api", &["source=pw,target=tls/key"]);
    let web = machine.task("web");
    let flags = libc::O_RDONLY | libc::O_DIRECTORY;
    for other in [machine.node.outsider(), machine.task("api")] {
        for (dir_name, name) in [("", "pw"), ("tls", "key")] {
            let dir = web.open(machine.secret_path(dir_name), flags).unwrap();
            let passed = web.send_fd(dir, &other);
            // At MOUNT itself, another task sees its own files through the descriptor, so its
            // listing is not empty.
            let foreign = dir_name == "tls"
                || uses_task_directories()
                || other.names(machine.node.mount()) == Ok(vec![]);
            if foreign {
                assert_eq!(
                    names(&remaining_entries(&other, passed, 4096)),
                    [".", ".."],
                    "{dir_name:?}"
                );
            }
            assert!(web.openat(dir, name, libc::O_RDONLY).is_ok());
            // In a task directory, the kernel remembers the names that the task has used.
            let refused = if uses_task_directories() { EACCES } else { ENOENT };
            assert_eq!(other.openat(passed, name, libc::O_RDONLY), Err(refused), "{dir_name:?}");
            let again = other.reopen(passed, flags);
            match dir_name {
                "" => assert!(again.is_ok(), "MOUNT is everyone's"),
                _ => assert_eq!(again, Err(EACCES)),
            }
        }
    }
}
