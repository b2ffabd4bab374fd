//! Autolock and the keys of the managers' stores (guarantee G24). With autolock, a manager is
//! locked after each start. Until somebody enters the unlock key, it only answers that it is
//! locked.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use keyhole_manager::keys::Kek;
use keyhole_manager::store::Store;
use keyhole_tests::{Cluster, plain_command, scan, wait};
use keyhole_wire::unlock_key::parse_unlock_key;
use rustix::process::Signal;

pub(crate) fn status(manager: &Cluster, field: &str) -> String {
    manager
        .keyhole(["cluster", "status", "-f", &format!("{{{{.{field}}}}}")])
        .stdout
        .trim()
        .to_owned()
}

/// The addresses of the managers whose stores do not have the newest keys yet, as one manager
/// reports them.
fn managers_with_old_keys(manager: &Cluster) -> Vec<String> {
    let format = "{{range .Managers}}{{if .StoreBehind}}{{.Addr}} {{end}}{{end}}";
    let output = manager.keyhole(["cluster", "status", "-f", format]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    output.stdout.split_whitespace().map(str::to_owned).collect()
}

#[track_caller]
pub(crate) fn wait_for_new_keys(manager: &Cluster) {
    wait::until("all stores to be under the new keys", || match managers_with_old_keys(manager) {
        left if left.is_empty() => Ok(()),
        left => Err(left.join(" ")),
    });
}

pub(crate) fn lock(cluster: &Cluster) -> String {
    let told = cluster.ok(["cluster", "update", "--autolock=true"]);
    let key = told.lines().map(str::trim).find(|line| line.starts_with("KHKEY-1-"));
    key.unwrap_or_else(|| panic!("no key in {told}")).to_owned()
}

/// Returns the cluster's new unlock key. A removed or demoted manager still knows the old key, so
/// the cluster makes a new key by itself.
pub(crate) fn wait_for_new_unlock_key(cluster: &Cluster, old: &str) -> String {
    wait::until("a new unlock key", || match status(cluster, "UnlockKeyUnseen").as_str() {
        "true" => Ok(()),
        other => Err(other.to_owned()),
    });
    let key = cluster.ok(["cluster", "unlock-key", "-q"]).trim().to_owned();
    assert_ne!(key, old);
    key
}

pub(crate) fn unlock(cluster: &Cluster, key: &str) {
    cluster.ok_with(["cluster", "unlock"], key.as_bytes());
}

fn opens(data: &Path, key: &str) -> bool {
    let key = parse_unlock_key(key.as_bytes()).unwrap();
    Store::read_header(data).unwrap().opens_with(&Kek::from_key(key, "the unlock key"))
}

#[test]
#[ignore = "needs root"]
fn a_manager_starts_locked_and_requires_the_unlock_key() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"value");
    let key = lock(&managers[0]);
    wait_for_new_keys(&managers[0]);
    for manager in &managers {
        assert!(!manager.data().join("kek").exists(), "no key lies beside the store");
        assert_eq!(status(manager, "Autolock"), "true");
    }
    assert_eq!(managers[1].ok(["cluster", "unlock-key", "-q"]).trim(), key);
    managers[2].stop(Signal::KILL);
    assert!(opens(managers[2].data(), &key));
    managers[0].ok_with(["secret", "rotate", "pw", "-"], b"while it was away");
    managers[2].resume_locked();

    // The locked manager says that it is locked, and refuses every other request.
    let locked = &managers[2];
    assert_eq!(status(locked, "Locked"), "true");
    let told = locked.ok(["cluster", "status"]);
    assert!(told.contains("locked; unlock it with 'keyhole cluster unlock'"), "{told}");
    for request in [&["secret", "ls"][..], &["cluster", "unlock-key"], &["manager", "ls"]] {
        let refused = locked.refused(request);
        assert!(refused.contains("this manager is locked"), "{refused}");
    }
    assert!(TcpStream::connect(locked.address()).is_err(), "nothing listens at its port");
    assert_eq!(
        managers[0].ok(["secret", "ls", "--format", "{{.Name}}"]),
        "pw\n",
        "the others serve"
    );

    // Try a wrong key, and texts that are not keys.
    let other =
        keyhole_wire::unlock_key::unlock_key_text(&keyhole_secmem::Key32::generate().unwrap());
    let other = String::from_utf8(other.unwrap().as_slice().to_vec()).unwrap();
    let asked = Instant::now();
    let refused = locked.refused_with(["cluster", "unlock"], other.as_bytes());
    assert!(
        refused.contains("invalid key provided") && refused.contains("was rotated"),
        "{refused}"
    );
    assert!(asked.elapsed() > Duration::from_millis(900), "the next attempt has to wait");
    for (text, reason) in
        [("hunter2", "not an unlock key"), ("", "no unlock key"), (&key[..30], "cut off")]
    {
        let refused = locked.refused_with(["cluster", "unlock"], text.as_bytes());
        assert!(refused.contains(reason) && !refused.contains("hunter2"), "{refused}");
    }
    assert_eq!(status(locked, "Locked"), "true");
    // The audit log has the failed attempt even if nobody ever unlocks the manager.
    let audit = |manager: &Cluster| {
        fs::read_to_string(manager.data().join("audit/audit-000001.jsonl")).unwrap()
    };
    assert_eq!(audit(locked).matches("a wrong unlock key").count(), 1);
    managers[2].stop(Signal::KILL);
    managers[2].resume_locked();
    let locked = &managers[2];

    unlock(locked, &format!("{key}\n"));
    // The manager gets the missed changes by itself.
    wait::until("it to have what it missed", || {
        let version = locked.keyhole(["secret", "inspect", "-f", "{{.CurrentVersion}}", "pw"]);
        if version.stdout == "2\n" { Ok(()) } else { Err(version.stderr) }
    });
    let refused = locked.refused_with(["cluster", "unlock"], key.as_bytes());
    assert!(refused.contains("not locked"), "{refused}");
    let audit = audit(locked);
    let unlocked = audit.lines().filter(|line| line.contains("\"unlocked\":{")).count();
    let wrong = audit.lines().filter(|line| line.contains("a wrong unlock key")).count();
    assert_eq!((unlocked, wrong), (1, 1), "{audit}");
    assert!(audit.contains("cluster.unlock-key.show") && !audit.contains(&key), "{audit}");
}

/// A store uses a new unlock key only after an operator has seen that key. The answer with the key
/// may be lost, and all managers may be killed. The operator still has a key that opens the stores.
#[test]
#[ignore = "needs root"]
fn an_unlock_key_is_used_only_after_an_operator_has_seen_it() {
    let mut managers = Cluster::start_many(3);
    let unseen = |manager: &Cluster| {
        wait::until("all three to wait", || {
            let told = manager.ok(["cluster", "status"]);
            let waits = told.contains("databases keep their old keys until you view");
            if waits && told.matches("until an operator views").count() == 3 {
                Ok(())
            } else {
                Err(told)
            }
        });
    };
    // The command cannot write its answer, so nobody sees the key.
    let told = run_with_full_stdout(&managers[0], &["cluster", "update", "--autolock=true"]);
    assert!(told.contains("No space left"), "{told}");
    unseen(&managers[0]);
    for manager in &mut managers {
        manager.stop(Signal::KILL);
    }
    for manager in &mut managers {
        manager.resume();
    }
    unseen(&managers[1]);
    let first = managers[1].ok(["cluster", "unlock-key", "-q"]).trim().to_owned();
    wait_for_new_keys(&managers[1]);

    let told = managers[0].keyhole(["cluster", "rotate-store-keys"]);
    assert!(told.stderr.contains("databases keep their old keys until you view"), "{told:?}");
    assert!(!told.stdout.contains("KHKEY"), "it may go to a log");
    run_with_full_stdout(&managers[2], &["cluster", "unlock-key", "--rotate"]);
    unseen(&managers[2]);
    for manager in &mut managers {
        manager.stop(Signal::KILL);
    }
    for manager in &mut managers {
        manager.resume_locked();
        unlock(manager, &first);
    }
    let second = managers[0].ok(["cluster", "unlock-key"]);
    let second = second.lines().map(str::trim).find(|line| line.starts_with("KHKEY-1-")).unwrap();
    wait_for_new_keys(&managers[0]);
    for manager in &mut managers {
        manager.stop(Signal::KILL);
        assert!(opens(manager.data(), second) && !opens(manager.data(), &first));
    }
    let audit = fs::read_to_string(managers[0].data().join("audit/audit-000001.jsonl")).unwrap();
    assert_eq!(audit.matches("\"cluster.unlock-key.seen\"").count(), 2, "{audit}");
}

/// Runs a command whose standard output is full, and returns its error message.
fn run_with_full_stdout(manager: &Cluster, arguments: &[&str]) -> String {
    let full = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let mut command = plain_command();
    command.env("KEYHOLE_HOST", format!("unix://{}", manager.socket().display()));
    let output = command.args(arguments).stdout(full).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// The unlock key is in no log, audit log or other file of a manager.
#[test]
#[ignore = "needs root"]
fn the_unlock_key_is_written_nowhere() {
    let mut cluster = Cluster::start();
    let key = lock(&cluster);
    wait_for_new_keys(&cluster);
    let raw = parse_unlock_key(key.as_bytes()).unwrap().expose().to_vec();
    let dir = cluster.test_env().dir().to_owned();
    let needles =
        [scan::halves("the key", &raw), scan::halves("its text", key.as_bytes())].concat();
    let found = scan::files(&dir, &needles);
    assert!(found.hits.is_empty() && found.files > 3, "{found:?}");
    let log = cluster.manager().log();
    assert!(!log.contains(&key), "{log}");
}

#[test]
#[ignore = "needs root"]
fn a_manager_that_missed_a_key_rotation_unlocks_with_the_previous_key() {
    let mut managers = Cluster::start_many(3);
    let old = lock(&managers[0]);
    wait_for_new_keys(&managers[0]);
    managers[1].stop(Signal::KILL);
    let told = managers[0].ok(["cluster", "unlock-key", "--rotate"]);
    assert!(told.contains("still need the previous key"), "{told}");
    let new = managers[0].ok(["cluster", "unlock-key", "-q"]).trim().to_owned();
    assert!(new != old && told.contains(&new));
    let away = managers[1].address().to_string();
    wait::until("only the one that is away to be behind", || {
        match managers_with_old_keys(&managers[0]) {
            left if left == [away.clone()] => Ok(()),
            left => Err(left.join(" ")),
        }
    });
    let named = managers[0].ok(["cluster", "status"]);
    let line = named.lines().find(|line| line.contains(&away)).unwrap_or_default();
    assert!(line.contains("does not use the new keys"), "{named}");
    managers[1].resume_locked();
    let refused = managers[1].refused_with(["cluster", "unlock"], new.as_bytes());
    assert!(refused.contains("use the previous key"), "{refused}");
    unlock(&managers[1], &old);
    wait_for_new_keys(&managers[0]);
    managers[1].stop(Signal::KILL);
    assert!(opens(managers[1].data(), &new) && !opens(managers[1].data(), &old));
    managers[1].resume_locked();
    unlock(&managers[1], &new);

    // After autolock is turned off, each manager has a key file again.
    managers[2].ok(["cluster", "update", "--autolock=false"]);
    wait_for_new_keys(&managers[0]);
    let refused = managers[0].refused(["cluster", "unlock-key"]);
    assert!(refused.contains("autolock is not turned on"), "{refused}");
    for manager in &mut managers {
        manager.restart(Signal::KILL);
    }
    // A manager that joins while autolock is on is locked at its next start. A demoted manager is
    // not locked.
    let key = lock(&managers[0]);
    let joined = managers[0].join();
    managers.push(joined);
    wait_for_new_keys(&managers[0]);
    managers[3].stop(Signal::TERM);
    managers[3].resume_locked();
    unlock(&managers[3], &key);
    managers[0].ok(["manager", "demote", &managers[3].address().to_string()]);
    let new = wait_for_new_unlock_key(&managers[0], &key);
    wait_for_new_keys(&managers[0]);
    managers[3].restart(Signal::TERM);
    managers[0].stop(Signal::TERM);
    assert!(opens(managers[0].data(), &new) && !opens(managers[0].data(), &key));
}

#[test]
#[ignore = "needs root"]
fn a_manager_recovers_from_a_kill_during_a_database_rewrite() {
    let mut cluster = Cluster::start();
    let value = vec![7; 60_000];
    cluster.create_secrets((0..30).map(|number| format!("s{number}")), &value);
    for round in 1..=6u64 {
        let format = "{{.StoreKeys}}";
        cluster.ok(["cluster", "rotate-store-keys"]);
        // Kill the manager at another moment in each round.
        std::thread::sleep(Duration::from_millis(round * 17 % 90));
        cluster.restart(Signal::KILL);
        assert_eq!(cluster.ok(["cluster", "status", "-f", format]).trim(), round.to_string());
        wait_for_new_keys(&cluster);
    }
    assert_eq!(cluster.ok(["secret", "ls", "-q"]).lines().count(), 30);
    let mut left: Vec<_> = fs::read_dir(cluster.data())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    left.sort();
    assert_eq!(left, ["audit", "kek", "log-7", "mark-7", "snapshot-7"]);
}

/// With autolock, `--force-new-cluster` works only after the manager is unlocked. The new cluster
/// of one manager keeps autolock.
#[test]
#[ignore = "needs root"]
fn force_new_cluster_works_after_unlocking() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"value");
    let key = lock(&managers[0]);
    wait_for_new_keys(&managers[0]);
    managers[2].ok(["secret", "ls"]);
    for manager in &mut managers {
        manager.stop(Signal::KILL);
    }
    let mut third = managers.pop().unwrap();
    third.resume_locked_with(&["--force-new-cluster"]);
    assert!(third.refused(["secret", "ls"]).contains("this manager is locked"));
    assert!(!third.manager().log().contains("is now the cluster's only manager"));
    unlock(&third, &key);
    let served = |third: &Cluster| {
        wait::until("its secret", || {
            let output = third.keyhole(["secret", "ls", "--format", "{{.Name}}"]);
            if output.stdout == "pw\n" { Ok(()) } else { Err(output.stderr) }
        });
    };
    served(&third);
    assert_eq!(third.ok(["manager", "ls", "--format", "{{.Member}} {{.Role}}"]), "3 Voter\n");
    assert_eq!(status(&third, "Autolock"), "true");
    let key = wait_for_new_unlock_key(&third, &key);
    wait_for_new_keys(&third);
    third.stop(Signal::TERM);
    third.resume_locked();
    unlock(&third, &key);
    served(&third);
    assert!(!third.data().join("kek").exists());
}

/// If a manager cannot write its next key file, an operator can provide this file. The manager
/// refuses a key file that other users can read.
#[test]
#[ignore = "needs root"]
fn the_next_key_file_can_be_supplied_but_must_be_private() {
    let mut cluster = Cluster::start();
    let next = cluster.data().join("kek.next");
    Kek::create(&next).unwrap();
    let brought = fs::read(&next).unwrap();
    let exposed = |file: &Path, mode| {
        use std::os::unix::fs::PermissionsExt;
        fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
    };
    exposed(&next, 0o644);
    cluster.ok(["cluster", "rotate-store-keys"]);
    wait::until("its trouble to be shown", || {
        let told = cluster.ok(["cluster", "status"]);
        let shown = told.contains("kek.next has mode 0644") && told.contains("chmod 600");
        if shown { Ok(()) } else { Err(told) }
    });
    exposed(&next, 0o600);
    wait_for_new_keys(&cluster);
    let kek = cluster.data().join("kek");
    assert!(fs::read(&kek).unwrap() == brought && !next.exists());
    cluster.restart(Signal::TERM);
    cluster.stop(Signal::TERM);
    exposed(&kek, 0o640);
    let log = cluster.fails_to_start();
    assert!(log.contains("has mode 0640") && log.contains("chmod 600"), "{log}");
}
