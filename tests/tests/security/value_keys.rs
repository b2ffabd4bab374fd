//! The value keys of several managers (guarantee G19). After a manager has left, no value is
//! encrypted with a key that it knew. Old keys also disappear from the other managers' memory.

use std::fs;

use keyhole_tests::{Cluster, wait};
use rustix::process::Signal;

/// G19: a removed manager knew the keys, so none of them may open anything that is stored now.
#[test]
#[ignore = "needs root"]
fn keys_rotate_on_manager_removal_and_on_request() {
    let mut managers = Cluster::start_many(3);
    let node = managers[1].node();
    for (at, via) in managers.iter().enumerate() {
        via.create_secrets((at * 50..(at + 1) * 50).map(|at| format!("s{at}")), b"value");
    }
    managers[0].ok_with(["secret", "rotate", "s7", "-"], b"second");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "s7"]);
    let task = node.task("web");
    let token = managers[0].ok(["cluster", "join-token", "-q", "manager"]);
    let keys =
        |via: &Cluster| via.ok(["cluster", "status", "-f", "{{.KeyEpoch}} {{.UnderOldKeys}}"]);
    assert_eq!(keys(&managers[0]), "1 0\n");
    assert_eq!(managers[1].ok(["cluster", "rotate-keys", "--wait"]), "key epoch 2\n");
    assert_eq!(keys(&managers[2]), "2 0\n");
    assert_ne!(managers[0].ok(["cluster", "join-token", "-q", "manager"]), token);
    // Every manager can decrypt the values that were encrypted again with the new key, also after a
    // restart.
    task.text(node.path("s7")).unwrap();
    let gone = managers.pop().unwrap();
    managers[0].ok(["manager", "rm", &gone.address().to_string()]);
    wait::until("a new key, and all under it", || match keys(&managers[0]) {
        now if now == "3 0\n" => Ok(()),
        now => Err(now),
    });
    managers.iter_mut().for_each(|manager| manager.restart(Signal::KILL));
    let other = managers[1].node();
    let here = other.task("web");
    assert_eq!(here.text(other.path("s7")), Ok("second".to_owned()));
    managers[0].ok(["secret", "rollback", "s7"]);
    wait::until("the first version", || match here.text(other.path("s7")) {
        Ok(text) if text == "value" => Ok(()),
        now => Err(format!("{now:?}")),
    });
}

/// When the cluster drops a value key, each manager removes it from memory too. Each key is in a
/// locked page of its own, so the test measures the locked memory.
#[test]
#[ignore = "needs root"]
fn a_manager_keeps_no_value_key_that_the_cluster_has_dropped() {
    let mut manager = Cluster::start();
    manager.ok_with(["secret", "create", "pw", "-"], b"value");
    let status = format!("/proc/{}/status", manager.manager().pid());
    let locked = || -> u64 {
        let status = fs::read_to_string(&status).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    };
    manager.ok(["cluster", "rotate-keys", "--wait"]);
    let before = locked();
    for _ in 0..16 {
        manager.ok(["cluster", "rotate-keys", "--wait"]);
    }
    wait::until("no more memory to be locked than before", || match locked() {
        now if now <= before => Ok(()),
        now => Err(format!("{now} KiB, and {before} before")),
    });
}

/// When there is a new value key, the leader encrypts all values again. If the leader is killed
/// during this work, the next leader continues it (docs/ARCHITECTURE.md, "Key rotation after
/// membership changes").
#[test]
#[ignore = "needs root"]
fn a_new_leader_resumes_resealing() {
    const VALUES: usize = 40;
    for count in [1, 3] {
        let mut managers = Cluster::start_many(count);
        // Large values, so that each is encrypted again by a command of its own.
        let value = vec![7; 300 << 10];
        managers[0].create_secrets((0..VALUES).map(|at| format!("s{at}")), &value);
        let lead = Cluster::leader(&managers);
        managers[lead].ok(["cluster", "rotate-keys"]);
        wait::until("some to be sealed again", || match resealed(&managers[lead]) {
            0 => Err("none".to_owned()),
            _ => Ok(()),
        });
        managers[lead].stop(Signal::KILL);
        let done = resealed(&managers[lead]);
        assert!(done < VALUES / 2, "it was killed too late: {done} of {VALUES}");
        managers[lead].resume();
        wait::until("all to be sealed again", || {
            match managers[lead].ok(["cluster", "status", "-f", "{{.KeyEpoch}} {{.UnderOldKeys}}"])
            {
                now if now == "2 0\n" => Ok(()),
                now => Err(now),
            }
        });
    }
}

/// The number of values that were encrypted again, according to the manager's audit log.
fn resealed(manager: &Cluster) -> usize {
    let files = fs::read_dir(manager.data().join("audit")).unwrap();
    let lines = |path| fs::read_to_string(path).unwrap();
    let resealed = |file: String| file.matches("\"cluster.reseal\"").count();
    files.map(|file| resealed(lines(file.unwrap().path()))).sum()
}
