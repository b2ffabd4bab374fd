//! Managers must not keep running with diverged state. If they diverge anyway, this is reported.

use std::path::Path;
use std::process::Command;

use keyhole_manager::keys::Kek;
use keyhole_manager::store::Store;
use keyhole_proto::v1;
use keyhole_tests::{Cluster, command_on, free_address, wait};
use prost::Message;
use rustix::process::Signal;

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

/// Two of three managers get yesterday's disks back, and have a majority together. The third manager
/// has the only copy of today's secrets.
#[test]
#[ignore = "needs root"]
fn a_manager_that_is_ahead_of_the_others_stops_and_keeps_its_data() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "yesterday", "-"], b"v");
    for manager in &mut managers[1..] {
        manager.stop(Signal::TERM);
        copy(manager.data(), &manager.data().with_extension("old"));
        manager.resume();
    }
    let leader = Cluster::leader(&managers);
    managers[leader].create_secrets((0..30).map(|n| format!("today{n}")), b"v");
    managers[0].ok(["cluster", "status", "--wait"]);
    for manager in &mut managers {
        manager.stop(Signal::KILL);
    }
    for manager in &mut managers[1..] {
        copy(&manager.data().with_extension("old"), manager.data());
        manager.resume();
    }
    managers[1].ok_with(["secret", "create", "after", "-"], b"v");

    managers[0].resume();
    let ahead = "this manager has changes that the other managers are missing";
    wait::until("the manager to stop", || match managers[0].keyhole(["cluster", "status"]) {
        output if output.code == 1 && output.stderr.contains(ahead) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    let check = managers[0].keyhole(["cluster", "status", "--check"]);
    assert_eq!((check.code, check.stderr.contains(ahead)), (2, true), "{check:?}");
    assert_eq!(managers[0].stop(Signal::TERM).code(), Some(0));
    assert_eq!(managers[1].ok(["secret", "ls", "--format", "{{.Name}}"]), "after\nyesterday\n");

    // The operator chooses today's secrets.
    for manager in &mut managers[1..] {
        manager.stop(Signal::TERM);
    }
    managers[0].resume_with(&["--force-new-cluster"]);
    assert_eq!(managers[0].ok(["secret", "ls", "-q"]).lines().count(), 31);
}

/// The directory of a manager is on a disk that is new after each start, as in a container without a volume.
/// If each start added a voter, the second one would cost the healthy managers their quorum.
#[test]
#[ignore = "needs root"]
fn a_manager_that_rejoins_with_an_empty_disk_replaces_its_old_membership() {
    let mut managers = Cluster::start_many(3);
    let token = managers[0].test_env().dir().join("token");
    let seed = managers[0].address().to_string();
    for _ in 0..2 {
        std::fs::write(&token, managers[0].ok(["cluster", "join-token", "-q", "manager"])).unwrap();
        managers[2].stop(Signal::KILL);
        std::fs::remove_dir_all(managers[2].data()).unwrap();
        managers[2].resume_with(&["--join", &seed, "--token-file", token.to_str().unwrap()]);
        wait::until("three voters in reach", || {
            match managers[1].ok(["manager", "ls", "--format", "{{.Role}} {{.Status}}"]) {
                all if all.lines().count() == 3
                    && all.matches("Voter ").count() == 3
                    && !all.contains("Unreachable") =>
                {
                    Ok(())
                }
                all => Err(all),
            }
        });
    }
    managers[1].stop(Signal::KILL);
    managers[2].ok_with(["secret", "create", "pw", "-"], b"v");
}

/// Somebody starts a copy of a manager's disk, for example a cloned VM, with an address of its own.
#[test]
#[ignore = "needs root"]
fn a_cloned_manager_does_not_displace_the_original() {
    let managers = Cluster::start_many(3);
    let data = managers[2].data().with_extension("copy");
    let real = managers[2].address();
    copy(managers[2].data(), &data);
    let socket = data.with_extension("copy.sock");
    let listen = free_address().to_string();
    let [data, at] = [&data, &socket].map(|path| path.to_str().unwrap());
    let run = ["manager", "run", "--data-dir", data, "--listen", &listen, "--socket", at];
    let mut process = managers[2].command(run).spawn().unwrap();
    let reason = format!("another copy of this manager runs at {real}");
    let host = format!("unix://{at}");
    wait::until("the copy to say what it is", || {
        let output = command_on(&[]).args(["--host", &host, "manager", "ls"]).output().unwrap();
        match String::from_utf8_lossy(&output.stderr) {
            said if said.contains(&reason) => Ok(()),
            said => Err(said.into_owned()),
        }
    });
    for turn in 0..20 {
        managers[2].ok_with(["secret", "create", &format!("pw{turn}"), "-"], b"v");
        let all = managers[0].ok(["manager", "ls", "--format", "{{.Address}} {{.Status}}"]);
        assert!(all.contains(&real.to_string()) && !all.contains("Unreachable"), "{all}");
    }
    process.kill().unwrap();
    process.wait().unwrap();
}

/// Whatever the cause is: one row of a manager's state has changed behind its back.
#[test]
#[ignore = "needs root"]
fn a_manager_with_diverged_state_is_reported() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "-l", "team=red", "pw", "-"], b"v");
    let health = |via: &Cluster| via.ok(["cluster", "status", "--format", "{{.Health}}"]);
    wait::until("a healthy cluster", || match health(&managers[0]).trim() {
        "ok" => Ok(()),
        other => Err(other.to_owned()),
    });
    managers[2].stop(Signal::TERM);
    relabel(managers[2].data());
    managers[2].resume();
    for via in [0, 2] {
        let odd = if via == 2 { "manager 1" } else { "manager 3" };
        wait::until("the difference to show", || match health(&managers[via]) {
            told if told.starts_with(&format!("{odd} and "))
                && told.contains("have different secrets or settings") =>
            {
                Ok(())
            }
            told => Err(told),
        });
    }
}

/// Changes a label in the store of a stopped manager.
fn relabel(data: &Path) {
    let kek = Kek::open(&data.join("kek")).unwrap();
    let store = Store::open(data, &kek, Box::new(|_| ()), &|_, _| Ok(())).unwrap();
    let mut log = store.read_log(0..u64::MAX, u64::MAX).unwrap();
    for row in &mut log {
        let mut entry = v1::LogEntry::decode(&*row.data).unwrap();
        if let Some(v1::log_entry::Payload::Command(envelope)) = &mut entry.payload
            && let Some(v1::envelope::Command::CreateSecret(secret)) = &mut envelope.command
        {
            secret.labels.insert("team".to_owned(), "blue".to_owned());
            row.data = entry.encode_to_vec().into();
        }
    }
    store.truncate_after(None, Box::new(Result::unwrap));
    store.append(log, Box::new(Result::unwrap));
}
