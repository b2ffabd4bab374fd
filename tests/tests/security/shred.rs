//! After `keyhole cluster shred`, no existing key opens data that was deleted before the command
//! (guarantee G24). This also holds for older copies of the managers' directories.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use keyhole_manager::key_file::KeyFile;
use keyhole_manager::keys::Kek;
use keyhole_manager::store::{Store, StoreError};
use keyhole_tests::{Cluster, TestEnv, wait};
use keyhole_wire::unlock_key::parse_unlock_key;
use rustix::process::Signal;

fn copy(dir: &Path, to: &Path) -> PathBuf {
    fs::create_dir_all(to).unwrap();
    let mut entries = Vec::from_iter(fs::read_dir(dir).unwrap().map(Result::unwrap));
    // The manager goes on writing, and a log that is older than its mark counts as rolled back.
    entries.sort_by_key(|entry| !entry.file_name().to_string_lossy().starts_with("mark-"));
    for entry in entries {
        if entry.file_type().unwrap().is_dir() {
            drop(copy(&entry.path(), &to.join(entry.file_name())))
        } else {
            match fs::copy(entry.path(), to.join(entry.file_name())) {
                // The running manager has removed or renamed this file since the directory was listed.
                Err(gone) if gone.kind() == ErrorKind::NotFound => {}
                copied => drop(copied.unwrap()),
            }
        }
    }
    to.to_owned()
}

/// Copies the managers' directories without the key files. An attacker who copies a disk is assumed to
/// have no key file.
fn copies(managers: &[Cluster], when: &str) -> Vec<PathBuf> {
    let into = managers[0].test_env().dir().join(when);
    let copied = managers.iter().enumerate().map(|(at, manager)| {
        let copied = copy(manager.data(), &into.join(at.to_string()));
        let _ = fs::remove_file(copied.join("kek"));
        copied
    });
    copied.collect()
}

fn decrypt_rows(dir: &Path, kek: &Kek) -> Result<Vec<Vec<u8>>, StoreError> {
    let rows = std::sync::Mutex::new(Vec::new());
    let load = |key: &[u8], value: &[u8]| {
        rows.lock().unwrap().push([key, value].concat());
        Ok(())
    };
    let store = Store::open(dir, kek, Box::new(|_| ()), &load)?;
    let log = store.read_log(0..u64::MAX, u64::MAX)?;
    drop(store);
    let mut all = rows.into_inner().unwrap();
    all.extend(log.into_iter().map(|row| row.data.to_vec()));
    Ok(all)
}

/// The encrypted bytes of a secret's version. They are the same in the rows of every manager.
fn sealed_value(dir: &Path, kek: &Kek, id: &str) -> Vec<u8> {
    let rows = decrypt_rows(dir, kek).unwrap();
    let row = rows.iter().find(|row| row.len() > 300 && contains(row, id.as_bytes()));
    let row = row.expect("the secret's version has a row");
    // The ciphertext is the longest part of the row, and stands at its end.
    row[row.len() - 250..row.len() - 20].to_vec()
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

fn keys_of(managers: &[Cluster]) -> Vec<Kek> {
    managers.iter().map(|manager| Kek::open(&manager.data().join("kek")).unwrap()).collect()
}

#[test]
#[ignore = "needs root"]
fn current_keys_cannot_decrypt_copies_from_before_a_shred() {
    let mut managers = Cluster::start_many(3);
    let id = managers[0].ok_with(["secret", "create", "gone", "-"], &[7; 400]);
    let id = id.trim();
    managers[0].ok_with(["secret", "create", "kept", "-"], b"kept");
    let before = copies(&managers, "before");
    // Check first that the search works: the old key opens the copy, and the copy contains the
    // value.
    let then = keys_of(&managers);
    let probe = copy(&before[0], &managers[0].test_env().dir().join("probe"));
    let needle = sealed_value(&probe, &then[0], id);
    managers[0].ok(["secret", "rm", "gone"]);
    let after = copies(&managers, "after");
    let probe = copy(&after[0], &managers[0].test_env().dir().join("probe-after"));
    let logged = decrypt_rows(&probe, &then[0]).unwrap();
    assert!(logged.iter().any(|row| contains(row, &needle)), "the log had it after the deletion");

    assert_eq!(managers[1].ok(["cluster", "shred", "--wait"]), "shredded\n");
    let told = managers[2].ok(["cluster", "status", "-f", "{{.Shredding}}"]);
    assert!(told.starts_with("done with what was deleted before 20"), "{told}");
    assert_eq!(managers[2].ok(["secret", "ls", "--format", "{{.Name}}"]), "kept\n");

    let now = keys_of(&managers);
    for copied in before.iter().chain(&after) {
        let sealed = Store::read_header(copied).unwrap();
        assert!(then.iter().any(|kek| sealed.opens_with(kek)), "the copy is of a store");
        for kek in &now {
            let opened = decrypt_rows(copied, kek).map(drop).unwrap_err();
            assert!(matches!(opened, StoreError::WrongKey { .. }), "{opened}");
        }
    }
    for manager in &mut managers {
        manager.stop(Signal::TERM);
    }
    for (manager, kek) in managers.iter().zip(&now) {
        // Opening the store would remove other files. So look for them first.
        let files = fs::read_dir(manager.data()).unwrap().map(|file| file.unwrap().file_name());
        let mut files = Vec::from_iter(files);
        files.sort();
        assert_eq!(files, ["audit", "kek", "log-2", "mark-2", "snapshot-2"]);
        let rows = decrypt_rows(manager.data(), kek).unwrap();
        assert!(rows.len() > 3, "{} rows", rows.len());
        for row in &rows {
            assert!(!contains(row, &needle), "the deleted value is in a row or an entry of now");
        }
    }
    for manager in &mut managers {
        manager.resume();
    }
    assert_eq!(managers[0].ok(["secret", "ls", "--format", "{{.Name}}"]), "kept\n");
}

/// Shredding replaces the unlock key too. The new unlock key opens no older copy.
#[test]
#[ignore = "needs root"]
fn the_current_unlock_key_cannot_decrypt_older_copies() {
    let managers = vec![Cluster::start()];
    let cluster = &managers[0];
    cluster.ok(["cluster", "update", "--autolock=true"]);
    let key = || {
        let key = cluster.ok(["cluster", "unlock-key", "-q"]);
        Kek::from_key(parse_unlock_key(key.as_bytes()).unwrap(), "the unlock key")
    };
    wait::until("its store to be locked", || {
        match Store::read_header(&copies(&managers, "look")[0]) {
            Ok(sealed) if sealed.is_locked() => Ok(()),
            _ => Err("not yet".to_owned()),
        }
    });
    let then = key();
    let copied = copies(&managers, "before");
    let output = cluster.keyhole(["cluster", "shred"]);
    assert!(output.code == 0 && output.stderr.contains("unlock key changes too"), "{output:?}");
    let status =
        |field: &str| cluster.ok(["cluster", "status", "-f", &format!("{{{{.{field}}}}}")]);
    wait::until("the new unlock key", || match status("UnlockKeyUnseen").trim() {
        "true" => Ok(()),
        _ => Err(status("Shredding")),
    });
    let now = key();
    wait::until("it to be done", || match status("Shredding") {
        done if done.starts_with("done") => Ok(()),
        left => Err(left),
    });
    let sealed = Store::read_header(&copied[0]).unwrap();
    assert!(sealed.opens_with(&then) && !sealed.opens_with(&now));
    assert!(Store::read_header(&copies(&managers, "after")[0]).unwrap().opens_with(&now));
}

/// A manager that is offline delays the shredding, and `cluster status` lists this manager. A
/// removed manager does not delay the shredding.
#[test]
#[ignore = "needs root"]
fn an_offline_manager_blocks_a_shred_until_it_returns_or_is_removed() {
    let mut managers = Cluster::start_many(3);
    managers[2].stop(Signal::KILL);
    let away = managers[2].address().to_string();
    managers[0].ok(["cluster", "shred"]);
    let waits = |managers: &[Cluster]| {
        wait::until("it to wait for the one that is away only", || {
            let told = managers[0].ok(["cluster", "status", "-f", "{{.Shredding}}"]);
            let only = told.trim().starts_with("waits for") && told.trim().ends_with(&away);
            if only && !told.contains(',') { Ok(()) } else { Err(told) }
        });
    };
    waits(&managers);
    managers[2].resume();
    let done = |managers: &[Cluster]| {
        wait::until("it to be done", || {
            let told = managers[0].ok(["cluster", "status", "-f", "{{.Shredding}}"]);
            if told.starts_with("done") { Ok(()) } else { Err(told) }
        });
    };
    done(&managers);
    managers[2].stop(Signal::KILL);
    managers[0].ok(["cluster", "shred"]);
    waits(&managers);
    managers[0].ok(["manager", "rm", &away]);
    done(&managers);
}

/// While a store is rewritten with a second key, an operator may ask for new keys again. The second
/// key already opens data that this request has to make unreadable. So the store needs a third key.
#[test]
#[ignore = "needs root"]
fn a_pending_key_is_not_reused_for_a_second_rotation() {
    let cluster = Cluster::start();
    for n in 0..40 {
        cluster.ok_with(["secret", "create", &format!("s{n}"), "-"], &[n; 500_000]);
    }
    let [present, next] = ["kek", "kek.next"].map(|name| cluster.data().join(name));
    let is_writing = || {
        let mut files = fs::read_dir(cluster.data()).unwrap().map(|file| file.unwrap().path());
        files.any(|file| file != next && file.extension() == next.extension())
    };
    let mut second = Vec::new();
    while second.is_empty() {
        cluster.ok(["cluster", "rotate-store-keys"]);
        wait::until("the store to be written", || {
            if is_writing() { Ok(()) } else { Err("not yet".to_owned()) }
        });
        let key = fs::read(&next).unwrap_or_default();
        cluster.ok(["cluster", "rotate-store-keys"]);
        // If the store was finished before the second command, try again.
        if is_writing() && fs::read(&next).is_ok_and(|now| now == key) {
            second = key;
        }
    }
    cluster.ok(["cluster", "rotate-store-keys", "--wait"]);
    assert_ne!(fs::read(present).unwrap(), second);
}

/// Rewriting a store must not take the last free space from the store itself. The manager keeps
/// working, says that space is missing, and rewrites the store when there is enough space.
#[test]
#[ignore = "needs root"]
fn a_database_rewrite_leaves_free_disk_space() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("m", 40);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    let free = || {
        let disk = rustix::fs::statvfs(disk.mount_point()).unwrap();
        disk.f_bavail * disk.f_frsize
    };
    // The log takes 16 MiB, and a snapshot would need 12 more. 5 are reserved for the log.
    cluster.create_secrets((0..24).map(|number| format!("s{number}")), &[7; 500_000]);
    fs::write(disk.mount_point().join("other"), vec![1; 10 << 20]).unwrap();
    cluster.ok(["cluster", "rotate-store-keys"]);
    let mut least = u64::MAX;
    wait::until("the manager to say what is missing", || {
        least = least.min(free());
        let status = cluster.ok(["cluster", "status"]);
        if status.contains("no space left") { Ok(()) } else { Err(status) }
    });
    assert!(least > 3 << 20, "{least} bytes were left");
    cluster.ok_with(["secret", "create", "more", "-"], b"v");
    disk.resize(256);
    cluster.ok(["cluster", "rotate-store-keys", "--wait"]);
}

/// The log is due for a new generation, and has no room for its next step of 8 MiB either.
#[test]
#[ignore = "needs root"]
fn secrets_can_be_removed_on_a_disk_without_room_for_a_snapshot() {
    let test_env = Arc::new(TestEnv::new());
    let _disk = test_env.small_disk("m", 18);
    let mut cluster = Cluster::start_on(Arc::clone(&test_env));
    cluster.create_secrets((0..34).map(|number| format!("s{number}")), &[7; 500_000]);
    wait::until("the manager to say what is missing", || {
        let status = cluster.ok(["cluster", "status"]);
        if status.contains("its Raft log is growing, because there is no space") {
            Ok(())
        } else {
            Err(status)
        }
    });
    cluster.ok(["secret", "rm", "s0"]);
    cluster.restart(Signal::KILL);
    assert_eq!(cluster.ok(["secret", "ls", "-q"]).lines().count(), 33);
}

fn free_mib(disk: &Path) -> u64 {
    let stat = rustix::fs::statvfs(disk).unwrap();
    (stat.f_bavail * stat.f_frsize) >> 20
}

/// The log grows in steps of 8 MiB. A whole step would leave no room for the smallest snapshot.
#[test]
#[ignore = "needs root"]
fn the_log_takes_only_what_it_needs_from_the_reserve() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("m", 96);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    cluster.create_secrets(["first".to_owned()], b"one");
    let ballast = usize::try_from(free_mib(disk.mount_point()) - 11).unwrap() << 20;
    fs::write(disk.mount_point().join("ballast"), vec![1; ballast]).unwrap();

    cluster.create_secrets((0..18).map(|number| format!("s{number}")), &[7; 500_000]);

    wait::until("room for a snapshot", || match free_mib(disk.mount_point()) {
        8.. => Ok(()),
        free => Err(format!("{free} MiB are free")),
    });
}

#[test]
#[ignore = "needs root"]
fn removing_secrets_frees_a_log_that_has_grown_into_the_reserve() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("m", 96);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    let free = || free_mib(disk.mount_point());
    let mut names = Vec::new();
    while free() >= 11 || !cluster.ok(["cluster", "status"]).contains("its Raft log is growing") {
        names.push(format!("s{}", names.len()));
        cluster.create_secrets(names.last().cloned(), &[7; 500_000]);
    }
    cluster
        .ok(["secret", "rm", "--purge"].into_iter().chain(names[1..].iter().map(String::as_str)));
    wait::until_within(Duration::from_secs(40), "the space", || {
        if free() > 40 { Ok(()) } else { Err(format!("{} MiB are free", free())) }
    });
}

/// In containers, a key file is often mounted as a single file. A new key file next to it would not
/// be in the mount, and would disappear with the container. So the manager changes nothing, and
/// says why.
#[test]
#[ignore = "needs root"]
fn a_bind_mounted_key_file_is_left_unchanged() {
    let test_env = Arc::new(TestEnv::new());
    let [real, place] = ["real", "kek"].map(|name| test_env.dir().join(name));
    drop(Kek::create(&real).unwrap());
    fs::write(&place, "").unwrap();
    let mut mount = Command::new("mount");
    assert!(mount.arg("--bind").args([&real, &place]).status().unwrap().success());
    let before = fs::read(&real).unwrap();
    let cluster = Cluster::start_with(test_env, &["--kek-file", place.to_str().unwrap()]);
    cluster.ok(["cluster", "rotate-store-keys"]);
    wait::until("the manager to say why it can't", || {
        let status = cluster.ok(["cluster", "status"]);
        if status.contains("the file itself is a mount point") { Ok(()) } else { Err(status) }
    });
    assert_eq!(fs::read(&real).unwrap(), before);
    assert!(!place.with_extension("next").exists());
}

/// The new key replaces the old key in the same file, and no other key file is left.
#[test]
#[ignore = "needs root"]
fn the_new_key_file_replaces_the_old_one() {
    let cluster = Cluster::start();
    let file = cluster.data().join("kek");
    let place = KeyFile::new(file.clone());
    let old = fs::read(&file).unwrap();
    let said = cluster.ok(["cluster", "rotate-store-keys", "--wait"]);
    assert_eq!(said, "store keys 1\n");
    assert_ne!(fs::read(&file).unwrap(), old);
    let copied = copy(cluster.data(), &cluster.test_env().dir().join("copy"));
    let sealed = Store::read_header(&copied).unwrap();
    assert!(sealed.opens_with(&place.key_for(&sealed).unwrap()));
    assert!(!file.with_extension("next").exists());
}
