//! What operators read about a manager in trouble: in its log, in `manager ls` and in `cluster status`.

use std::sync::Arc;
use std::time::Duration;

use keyhole_tests::disk::{Shim, WatchedDir};
use keyhole_tests::{Cluster, TestEnv, wait};
use rustix::process::Signal;

/// Starts three managers. The first in the list leads.
fn three_managers() -> Vec<Cluster> {
    let mut managers = Cluster::start_many(3);
    let leader = Cluster::leader(&managers);
    managers.swap(0, leader);
    managers
}

/// Waits until the manager's log has a line with all these parts, and returns this line.
#[track_caller]
fn wait_for_log(manager: &mut Cluster, parts: &[&str]) -> String {
    let what = format!("a line with {parts:?}");
    wait::until(&what, || {
        let log = manager.manager().log();
        let line = log.lines().find(|line| parts.iter().all(|part| line.contains(part)));
        line.map(str::to_owned).ok_or(log)
    })
}

/// Waits until `cluster status` on this manager reports a problem with all these parts.
#[track_caller]
fn wait_for_problem(manager: &Cluster, parts: &[&str]) {
    wait::until(&format!("{parts:?}"), || {
        match manager.ok(["cluster", "status", "-f", "{{range .Managers}}{{.Trouble}}\n{{end}}"]) {
            text if parts.iter().all(|part| text.contains(part)) => Ok(()),
            text => Err(text),
        }
    });
}

/// Changes something until `cluster status` on this manager has this health. Only a change shows how
/// fast the disks are now.
#[track_caller]
fn wait_for_health(manager: &Cluster, wanted: &str) {
    wait::until_within(Duration::from_secs(60), wanted, || {
        manager.keyhole(["cluster", "join-token", "--rotate", "-q", "worker"]);
        match manager.ok(["cluster", "status", "-f", "{{.Health}}"]) {
            health if health.contains(wanted) => Ok(()),
            health => Err(health),
        }
    });
}

/// An offline manager causes one human-readable log line, and another when it returns.
#[test]
#[ignore = "needs root"]
fn an_offline_manager_is_reported_with_the_reason() {
    let mut managers = three_managers();
    let [leader, follower, off] = managers.as_mut_slice() else { panic!("three") };
    let address = off.address().to_string();
    let before = leader.manager().log().lines().count();
    off.stop(Signal::KILL);
    let line =
        wait_for_log(leader, &[&address, "has been unreachable since 2", "connection refused"]);
    assert!(line.contains(" WARN ") && line.contains("manager "), "{line}");
    for by in [&*leader, &*follower] {
        wait_for_problem(by, &["the leader cannot reach it: connection refused"]);
    }
    off.resume();
    wait_for_log(leader, &[&address, "is reachable again"]);
    let log = leader.manager().log();
    let new: Vec<_> = log.lines().skip(before).collect();
    assert!(new.len() <= 4, "{new:#?}");
    // Every manager logs the new leader.
    leader.stop(Signal::KILL);
    let address = leader.address().to_string();
    wait_for_log(follower, &[&address, "is now the leader"]);
    let at = Cluster::leader(&managers[1..]) + 1;
    let address = managers[at].address().to_string();
    managers[1..]
        .iter_mut()
        .for_each(|manager| drop(wait_for_log(manager, &[&address, "is now the leader"])));
    wait_for_log(&mut managers[at], &["has been unreachable since 2"]);
    // Without a quorum, the last manager reports which managers are missing.
    let mut last = managers.remove(3 - at);
    managers[1].stop(Signal::KILL);
    wait_for_log(&mut last, &[&address, "has been unreachable since 2", "connection refused"]);
    wait_for_problem(
        &last,
        &["can reach neither a leader", "nor this manager: connection refused"],
    );
}

#[test]
#[ignore = "needs root"]
fn clock_skew_is_reported() {
    let mut managers = three_managers();
    let [leader, _, wrong] = managers.as_mut_slice() else { panic!("three") };
    wrong.stop(Signal::TERM);
    wrong.set_days(3);
    wrong.resume();
    let address = wrong.address().to_string();
    wait_for_log(
        leader,
        &[&address, "has been unreachable since 2", "check the clocks of both machines"],
    );
    wait_for_problem(leader, &["check the clocks of both machines"]);
    let address = leader.address().to_string();
    wait_for_log(
        wrong,
        &[&address, "has been unreachable since 2", "check the clocks of both machines"],
    );
}

/// A slow disk looks like a bad network, so its manager reports it.
#[test]
#[ignore = "needs root"]
fn a_slow_disk_is_reported() {
    let shim = Shim::build();
    let test_env = Arc::new(TestEnv::new());
    let disk = WatchedDir::new(&shim, &test_env, &test_env.dir().join("m"));
    let first = Cluster::start_with_vars(test_env, &[], disk.environment(None));
    let others = [first.join(), first.join()];
    wait_for_health(&first, "ok");
    disk.delay_syncs(Duration::from_millis(1400));
    // The others confirm the changes of a slow leader.
    wait_for_health(&first, "the disk of manager 1 is slow: a write takes");
    wait_for_problem(&others[0], &["its disk is slow: a write takes "]);
    wait::until("another leader", || {
        let output =
            others[0].keyhole(["manager", "transfer-leader", &others[0].address().to_string()]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    wait_for_health(&others[0], "the disk of manager 1 is slow: a write takes");
    wait_for_problem(&others[0], &["its disk is slow: a write takes "]);
    disk.delay_syncs(Duration::ZERO);
    wait_for_health(&others[1], "ok");
}

#[test]
#[ignore = "needs root"]
fn a_slow_disk_can_vote_and_a_hung_one_is_named_as_the_reason_for_no_leader() {
    let shim = Shim::build();
    let test_env = Arc::new(TestEnv::new());
    let disk = WatchedDir::new(&shim, &test_env, &test_env.dir().join("m"));
    let mut slow = Cluster::start_with_vars(test_env, &[], disk.environment(None));
    let [mut leader, mut other] = [slow.join(), slow.join()];
    let lead = |manager: &Cluster| {
        wait::until_within(Duration::from_secs(60), "another leader", || {
            let output =
                manager.keyhole(["manager", "transfer-leader", &manager.address().to_string()]);
            if output.code == 0 { Ok(()) } else { Err(output.stderr) }
        })
    };
    wait::until("three voters", || match slow.ok(["manager", "ls", "--format", "{{.Role}}"]) {
        roles if roles == "Voter\n".repeat(3) => Ok(()),
        roles => Err(roles),
    });
    lead(&leader);

    disk.delay_syncs(Duration::from_secs(2));
    leader.stop(Signal::KILL);
    wait::until_within(Duration::from_secs(90), "a change", || {
        let output = other.keyhole(["cluster", "join-token", "--rotate", "-q", "worker"]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });

    disk.delay_syncs(Duration::ZERO);
    lead(&other);
    disk.delay_syncs(Duration::from_secs(600));
    other.restart(Signal::KILL);
    wait::until_within(Duration::from_secs(60), "the reason", || {
        let health = other.ok(["cluster", "status", "-f", "{{.Health}}"]);
        let names_disk = health.contains("; the disk of manager 1 is slow: a write takes");
        if health.starts_with("no leader:") && names_disk { Ok(()) } else { Err(health) }
    });
    slow.stop(Signal::KILL);
}
