//! Several managers: joining, one common history, and work that continues when one manager is gone
//! (guarantees G17 and G18).

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use keyhole_tests::network::Network;
use keyhole_tests::operator::create_secrets;
use keyhole_tests::{Clock, Cluster, Relay, TestEnv, is_soak, run, wait};
use rustix::process::Signal;

/// The value of a field that manager `via` reports for `manager`.
fn reported_field(via: &Cluster, manager: &Cluster, field: &str) -> String {
    let format = format!("{{{{.Address}}}} {field}");
    let list = via.keyhole(["manager", "ls", "--format", &format]);
    let address = format!("{} ", manager.address());
    let line = list.stdout.lines().find_map(|line| line.strip_prefix(&address));
    line.map_or_else(|| format!("not listed: {}", list.stderr), str::to_owned)
}

#[track_caller]
fn wait_for_field(via: &Cluster, manager: &Cluster, field: &str, wanted: &str) {
    wait::until(&format!("{field} to be {wanted}"), || match reported_field(via, manager, field) {
        now if now == wanted => Ok(()),
        now => Err(now),
    });
}

fn create(via: &Cluster, name: &str) -> i32 {
    via.keyhole_with(["secret", "create", name, "-"], b"value").code
}

#[test]
#[ignore = "needs root"]
fn every_manager_accepts_requests_and_shows_the_same_state() {
    let managers = Cluster::start_many(3);
    for round in 0..6 {
        let writer = &managers[round % 3];
        let reader = &managers[(round + 1) % 3];
        let name = format!("s{round}");
        writer.ok_with(["secret", "create", &name, "-"], b"one");
        assert!(reader.ok(["secret", "ls", "--format", "{{.Name}}"]).contains(&name));
        reader.ok_with(["secret", "rotate", &name, "-"], b"two");
        assert_eq!(
            managers[(round + 2) % 3].ok(["secret", "inspect", "-f", "{{.CurrentVersion}}", &name]),
            "2\n"
        );
        // If the leader refuses a change, every manager reports this in the same words.
        let refused = reader.refused_with(["secret", "create", &name, "-"], b"x");
        assert!(refused.contains(&format!("secret {name} already exists")), "{refused}");
        writer.ok(["secret", "rm", &name]);
        let gone = reader.refused(["secret", "inspect", &name]);
        assert!(gone.contains("not found"), "{gone}");
    }
    for by in &managers {
        for of in &managers {
            assert_eq!(reported_field(by, of, "{{.Role}} {{.Trouble}}"), "Voter ");
        }
        assert_eq!(by.ok(["cluster", "status", "-f", "{{.Health}}"]), "ok\n");
    }
}

/// Three managers get changes of labels at the same time, one label in each command. No label may
/// be lost because a manager does not have another manager's change yet.
#[test]
#[ignore = "needs root"]
fn concurrent_label_updates_through_different_managers_are_not_lost() {
    let managers = Cluster::start_many(3);
    let _node = managers[0].node();
    let node = managers[0].ok(["node", "ls", "-q"]);
    let node = node.trim();
    managers[0].ok_with(["secret", "create", "pw", "-"], b"x");
    let rounds = 0..8;
    let changes = managers.iter().enumerate().map(|(number, by)| {
        let labels = rounds.clone().map(|round| format!("l{number}-{round}="));
        let change = |label: String| {
            [["node", node], ["secret", "pw"]]
                .map(|[kind, name]| by.command([kind, "update", "--label-add", &label, name]))
        };
        labels.flat_map(change).collect::<Vec<_>>()
    });
    let changes: Vec<_> = changes.collect();
    std::thread::scope(|scope| {
        for one_by_one in changes {
            scope.spawn(|| {
                for change in one_by_one {
                    let output = run(change, b"");
                    assert_eq!(output.code, 0, "{}", output.stderr);
                }
            });
        }
    });
    let count = "{{len .Spec.Labels}}";
    let all = format!("{}\n", rounds.len() * managers.len());
    assert_eq!(managers[1].ok(["node", "inspect", "-f", count, node]), all);
    assert_eq!(managers[2].ok(["secret", "inspect", "-f", count, "pw"]), all);
}

#[test]
#[ignore = "needs root"]
fn a_change_reaches_tasks_connected_to_any_manager() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"0");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let nodes: Vec<_> = managers.iter().map(Cluster::node).collect();
    let tasks: Vec<_> = nodes.iter().map(|node| node.task("web")).collect();
    let shown = |value: &str| {
        for (node, task) in nodes.iter().zip(&tasks) {
            assert_eq!(task.text(node.path("pw")).as_deref(), Ok(value));
        }
    };
    for (round, by) in (1..).zip(&managers) {
        let value = format!("{round}");
        // `--wait` also waits for the nodes that are connected to other managers.
        by.ok_with(["secret", "rotate", "--wait", "pw", "-"], value.as_bytes());
        shown(&value);
        let ready = "Ready\n".repeat(3);
        assert_eq!(by.ok(["node", "ls", "--format", "{{.Status}}"]), ready);
        let states = by.ok(["service", "ps", "--format", "{{.CurrentState}}", "web"]);
        assert_eq!(states.matches("Running").count(), 3, "{states}");
        let status = by.ok(["secret", "status", "--format", "{{.Version}}", "pw"]);
        assert_eq!(status, format!("{}\n", round + 1).repeat(3));
    }
    // A node whose manager is killed connects to another manager at once. Its tasks never see an
    // error.
    for lost in 0..3 {
        managers[lost].stop(Signal::KILL);
        let other = &managers[(lost + 1) % 3];
        let value = format!("without {lost}");
        wait::until("the others to take a change", || {
            match other.keyhole_with(["secret", "rotate", "pw", "-"], value.as_bytes()) {
                output if output.code == 0 => Ok(()),
                output => Err(output.stderr),
            }
        });
        wait::until("the change at all nodes", || {
            let now: Vec<_> = nodes
                .iter()
                .zip(&tasks)
                .map(|(node, task)| task.text(node.path("pw")).expect("it is never hidden"))
                .collect();
            if now.iter().all(|now| *now == value) { Ok(()) } else { Err(format!("{now:?}")) }
        });
        managers[lost].resume();
    }
}

#[test]
#[ignore = "needs root"]
fn demote_promote_and_remove_never_reuse_a_manager_number() {
    let mut managers = Cluster::start_many(3);
    let gone = managers.pop().unwrap();
    let address = |m: &Cluster| m.address().to_string();
    let [first, second] = &managers[..] else { unreachable!() };
    first.ok(["manager", "demote", &address(&gone)]);
    wait_for_field(second, &gone, "{{.Role}}", "Learner");
    // A demoted manager has no vote and no keys. So it refuses the request, and refers to the other
    // managers.
    let refused = gone.refused(["secret", "ls"]);
    assert!(refused.contains("was demoted and holds no keys; use another manager"), "{refused}");
    assert_eq!(gone.ok(["cluster", "status", "-f", "{{.Health}}"]), "ok\n");
    let mut gone = gone;
    gone.restart(Signal::TERM);
    wait_for_field(second, &gone, "{{.Role}} {{.Status}}", "Learner Reachable");
    first.ok(["manager", "promote", &address(&gone)]);
    wait_for_field(second, &gone, "{{.Role}}", "Voter");
    first.ok(["manager", "rm", &address(&gone)]);
    assert_eq!(gone.manager().wait().code(), Some(1), "it learns of it and stops");
    let log = gone.manager().log();
    assert!(log.contains("was removed from the cluster"), "{log}");
    assert!(reported_field(first, &gone, "").starts_with("not listed"));
    let third = first.join();
    wait_for_field(second, &third, "{{.Role}} {{.Member}}", "Voter 4");
    // If a manager is removed while it is offline, it learns of the removal at its next start.
    let mut third = third;
    third.stop(Signal::TERM);
    first.ok(["manager", "rm", &address(&third)]);
    third.resume();
    assert_eq!(third.manager().wait().code(), Some(1));
    assert!(third.manager().log().contains("was removed from the cluster"));
    first.ok_with(["secret", "create", "at-last", "-"], b"v");
    assert!(second.ok(["secret", "ls"]).contains("at-last"));
}

#[test]
#[ignore = "needs root"]
fn requests_that_would_lose_the_quorum_or_need_a_missing_one_are_refused() {
    let mut managers = Cluster::start_many(3);
    let only = Cluster::start();
    let refused = only.refused(["manager", "rm", &only.address().to_string()]);
    assert!(refused.contains("the only one that votes"), "{refused}");
    let refused = only.refused(["manager", "transfer-leader"]);
    assert!(refused.contains("no other voting manager"), "{refused}");
    let refused = only.refused(["manager", "demote", "nobody"]);
    assert!(refused.contains("manager nobody not found"), "{refused}");

    let lost = (Cluster::leader(&managers) + 1) % 3;
    managers[lost].stop(Signal::KILL);
    let at = Cluster::leader(&managers);
    let other = 3 - at - lost;
    let address = managers[other].address().to_string();
    // The leader must refuse this even if it has not noticed yet that the killed manager is gone.
    let refused = managers[at].refused(["manager", "rm", &address]);
    assert!(refused.contains("would lose the quorum"), "{refused}");
    wait_for_field(&managers[at], &managers[lost], "{{.Status}}", "Unreachable");
    let status = managers[at].ok(["cluster", "status", "-f", "{{.Health}}"]);
    assert_eq!(status, "unreachable voting managers: 1; the cluster can lose 0 more\n");
    for verb in ["rm", "demote"] {
        let refused = managers[at].refused(["manager", verb, &address]);
        assert!(refused.contains("would lose the quorum"), "{refused}");
    }
    // One of three managers alone can decide nothing, and the error says so.
    managers[other].stop(Signal::KILL);
    let started = Instant::now();
    let refused = managers[at].refused_with(["secret", "create", "x", "-"], b"v");
    assert!(refused.contains("there is no leader"), "{refused}");
    assert!(started.elapsed() < Duration::from_secs(20));
    wait::until("the loss to be seen", || {
        match managers[at].ok(["cluster", "status", "-f", "{{.Health}}"]) {
            health if health.contains("no quorum") || health.contains("no leader:") => Ok(()),
            health => Err(health),
        }
    });
    let gave_up = managers[at].refused(["cluster", "status", "--wait", "--wait-timeout", "1s"]);
    assert!(gave_up.contains("gave up after 1s"), "{gave_up}");
    managers[other].resume();
    wait::until("writes again", || match create(&managers[other], "again") {
        0 => Ok(()),
        code => Err(format!("exit {code}")),
    });
}

/// G17: writes succeed again soon after the leader was killed.
#[test]
#[ignore = "needs root"]
fn a_killed_leader_is_replaced_within_two_seconds() {
    let rounds = if is_soak() { 20 } else { 5 };
    let mut managers = Cluster::start_many(3);
    let mut took = Vec::new();
    for round in 0..rounds {
        let lost = Cluster::leader(&managers);
        let other = &managers[(lost + 1) % 3];
        create(other, &format!("before{round}"));
        let name = format!("after{round}");
        managers[lost].stop(Signal::KILL);
        let started = Instant::now();
        let other = &managers[(lost + 1) % 3];
        wait::until("a write", || match create(other, &name) {
            0 => Ok(()),
            code => Err(format!("exit {code}")),
        });
        took.push(started.elapsed());
        managers[lost].resume();
        wait_for_field(
            &managers[(lost + 1) % 3],
            &managers[lost],
            "{{.Status}} {{.Behind}}",
            "Reachable 0",
        );
        for by in &managers {
            assert!(by.ok(["secret", "ls", "--format", "{{.Name}}"]).contains(&name));
        }
    }
    took.sort();
    println!("writes again after {took:?}");
    wait::assert_time_in_soak("the median failover", took[took.len() / 2], Duration::from_secs(2));
}

/// G18: an operator sends a command to a follower. The operator learns the result even if the
/// leader is killed during the command.
#[test]
#[ignore = "needs root"]
fn clients_learn_the_outcome_when_the_leader_is_killed() {
    const WRITERS: usize = 4;
    let mut managers = Cluster::start_many(3);
    for writer in 0..WRITERS {
        managers[0].ok_with(["secret", "create", &format!("s{writer}"), "-"], b"0");
    }
    let written = AtomicUsize::new(0);
    for _ in 0..4 {
        let lost = Cluster::leader(&managers);
        let stop = AtomicBool::new(false);
        let host =
            |at: usize| format!("unix://{}", managers[(lost + 1 + at % 2) % 3].socket().display());
        let hosts: Vec<_> = (0..WRITERS).map(host).collect();
        std::thread::scope(|scope| {
            for (writer, host) in hosts.iter().enumerate() {
                let stop = &stop;
                let written = &written;
                scope.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let mut command = keyhole_tests::plain_command();
                        let name = format!("s{writer}");
                        command.args(["--host", host, "secret", "rotate", &name, "-"]);
                        let output = keyhole_tests::run(command, b"v");
                        assert_eq!(output.code, 0, "{}", output.stderr);
                        written.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            let until = |count: usize| {
                wait::until("writes", || match written.load(Ordering::Relaxed) {
                    now if now >= count => Ok(()),
                    now => Err(now.to_string()),
                });
            };
            until(written.load(Ordering::Relaxed) + 2 * WRITERS);
            managers[lost].stop(Signal::KILL);
            until(written.load(Ordering::Relaxed) + 2 * WRITERS);
            stop.store(true, Ordering::Relaxed);
        });
        managers[lost].resume();
    }
    let versions = managers[0].ok(["secret", "ls", "--format", "{{.Version}}"]);
    let versions: usize = versions.lines().map(|line| line.parse::<usize>().unwrap()).sum();
    assert_eq!(versions, WRITERS + written.into_inner(), "each once");
}

/// G17: all managers are restarted one after another while an operator writes and a task reads.
#[test]
#[ignore = "needs root"]
fn a_rolling_restart_loses_no_write_and_no_read() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"0");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = managers[0].node();
    let task = node.task("web");
    let sockets: Vec<_> = managers.iter().map(|m| m.socket().to_owned()).collect();
    let stop = AtomicBool::new(false);
    let path = node.path("pw");
    let (written, task) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut written = 0;
            while !stop.load(Ordering::Relaxed) {
                // Try one manager after another until a manager accepts the value. An accepted
                // value must not be lost.
                let value = (written + 1).to_string();
                let taken = sockets.iter().cycle().skip(written).take(6).any(|socket| {
                    let mut command = keyhole_tests::plain_command();
                    command.arg("--host").arg(format!("unix://{}", socket.display()));
                    command.args(["secret", "rotate", "pw", "-"]);
                    let output = keyhole_tests::run(command, value.as_bytes());
                    let away = output.stderr.contains("cannot reach the manager")
                        || output.stderr.contains("is stopping")
                        || output.stderr.contains("nothing was done");
                    assert!(output.code == 0 || away, "{}", output.stderr);
                    output.code == 0
                });
                assert!(taken, "somebody takes it");
                written += 1;
            }
            written
        });
        let stopping = &stop;
        let read = path.clone();
        let reader = scope.spawn(move || {
            let mut last = 0;
            while !stopping.load(Ordering::Relaxed) {
                let now: usize = task.text(&read).unwrap().parse().unwrap();
                assert!(now >= last, "{now} after {last}");
                last = now;
                wait::pause();
            }
            task
        });
        for _ in 0..2 {
            for at in 0..3 {
                managers[at].restart(Signal::TERM);
                let by = &managers[(at + 1) % 3];
                wait_for_field(
                    by,
                    &managers[at],
                    "{{.Status}}",
                    match Cluster::leader(&managers) {
                        leader if leader == at => "Leader",
                        _ => "Reachable",
                    },
                );
            }
        }
        stop.store(true, Ordering::Relaxed);
        let task = reader.join().unwrap();
        (writer.join().unwrap(), task)
    });
    assert!(written > 10, "{written}");
    let current = managers[0].ok(["secret", "inspect", "-f", "{{.CurrentVersion}}", "pw"]);
    assert_eq!(current, format!("{}\n", written + 1), "each write once");
    wait::until("the last one at the task", || match task.text(&path).unwrap() {
        now if now == written.to_string() => Ok(()),
        now => Err(now),
    });
}

/// G17: a manager that was offline gets the missed log entries. If the leader no longer has them,
/// the manager gets a snapshot. The other managers accept changes continuously.
#[test]
#[ignore = "needs root"]
fn a_manager_that_was_offline_catches_up() {
    let mut managers = Cluster::start_many(3);
    let away = (Cluster::leader(&managers) + 1) % 3;
    let by = (away + 1) % 3;
    for (round, kib) in [(0, 1), (1, 450)] {
        managers[away].stop(Signal::TERM);
        // The second round writes more data than a leader keeps in its log.
        let value = vec![7; kib << 10];
        let name = |at| format!("s{round}-{at}");
        managers[by].create_secrets((0..60).map(name), &value);
        if round == 1 {
            for other in [by, (by + 1) % 3] {
                wait::until("a snapshot", || {
                    match managers[other].ok(["cluster", "status", "-f", "{{.Raft.Snapshot}}"]) {
                        none if none == "0\n" => Err(none),
                        _ => Ok(()),
                    }
                });
                // Until then, a manager can still read the entries before its snapshot for a while.
                managers[other].restart(Signal::TERM);
            }
        }
        managers[away].resume();
        managers[by].create_secrets((60..70).map(name), b"v");
        let names = managers[away].ok(["secret", "ls", "--format", "{{.Name}}"]);
        assert_eq!(names.lines().filter(|n| n.starts_with(&format!("s{round}-"))).count(), 70);
    }
    let log = managers[away].manager().log();
    assert!(log.contains("installing a snapshot"), "{log}");
    // The audit log of this manager says which changes came in a snapshot. The audit logs of the
    // other managers have a line for each of these changes.
    let verified =
        managers[by].ok(["audit", "verify", "--data-dir", managers[away].data().to_str().unwrap()]);
    let skipped = "came in a snapshot: see the other managers' audit logs";
    assert!(verified.contains(skipped), "{verified}");
    let other =
        managers[by].ok(["audit", "verify", "--data-dir", managers[by].data().to_str().unwrap()]);
    assert!(!other.contains(skipped), "{other}");
    // This manager can also decrypt the values that came in the snapshot, and send them to nodes.
    managers[away].ok(["service", "create", "--any-node", "web", "--secret", "s1-0"]);
    let node = managers[away].node();
    let task = node.task("web");
    assert_eq!(task.slurp(node.path("s1-0")).unwrap(), vec![7; 450 << 10]);
}

/// Half of the longest round trip that managers support between each other
/// (docs/operate/machines.md#managers).
const ONE_WAY_DELAY: Duration = Duration::from_millis(50);

/// More than three times as long as a follower waits for a heartbeat before it starts an election.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

fn leadership(via: &Cluster) -> String {
    via.ok(["cluster", "status", "-f", "{{.Raft.Term}} {{.Health}}"])
}

#[test]
#[ignore = "needs root"]
fn high_latency_causes_no_election_and_no_failed_write() {
    let managers = Cluster::start_with_latency(3, ONE_WAY_DELAY);
    let before = leadership(&managers[Cluster::leader(&managers)]);
    let mut written = 0;
    assert!(before.ends_with(" ok\n"), "{before}");
    for silence in [IDLE_PERIOD, Duration::ZERO] {
        for by in &managers {
            by.ok_with(["secret", "create", &format!("s{written}"), "-"], b"v");
            written += 1;
            for by in &managers {
                assert_eq!(by.ok(["secret", "ls", "-q"]).lines().count(), written);
            }
        }
        // New log entries also show the followers that the leader is alive. In this loop nobody
        // writes, so only heartbeats can show that.
        let quiet = Instant::now();
        while quiet.elapsed() < silence {
            for by in &managers {
                assert_eq!(leadership(by), before, "after {:?} without a write", quiet.elapsed());
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn high_latency_managers_fail_over_and_catch_up_by_log_and_snapshot() {
    let mut managers = Cluster::start_with_latency(3, ONE_WAY_DELAY);
    // While the last manager becomes a voter, the first two managers can decide nothing without
    // each other. That change is complete when these writes are answered.
    for by in &managers {
        by.ok_with(["secret", "create", &format!("by-{}", by.address().port()), "-"], b"v");
    }
    for kib in [1, 450] {
        let away = Cluster::leader(&managers);
        managers[away].stop(Signal::KILL);
        let by = &managers[(away + 1) % 3];
        // The second round writes more data than a leader keeps in its log.
        let value = vec![7; kib << 10];
        std::thread::scope(|scope| {
            for several in 0..4 {
                let names = (several * 15..(several + 1) * 15).map(|at| format!("s{kib}-{at}"));
                let socket = by.socket();
                let value = &value;
                scope.spawn(move || create_secrets(socket, names, value));
            }
        });
        if kib > 1 {
            wait::until("a snapshot", || {
                match by.ok(["cluster", "status", "-f", "{{.Raft.Snapshot}}"]) {
                    none if none == "0\n" => Err(none),
                    _ => Ok(()),
                }
            });
        }
        managers[away].resume();
        wait_for_field(
            &managers[(away + 1) % 3],
            &managers[away],
            "{{.Status}} {{.Behind}}",
            "Reachable 0",
        );
        let names = managers[away].ok(["secret", "ls", "--format", "{{.Name}}"]);
        assert_eq!(names.lines().filter(|n| n.starts_with(&format!("s{kib}-"))).count(), 60);
        let by_snapshot = managers[away].manager().log().contains("installing a snapshot");
        assert_eq!(by_snapshot, kib > 1);
    }
}

/// The leader sends up to 2 MiB of entries in one call. On this connection, that takes four
/// seconds.
#[test]
#[ignore = "needs root"]
fn a_manager_behind_a_slow_link_catches_up() {
    let managers = Cluster::start_many(2);
    let mut slow = managers[0].join_behind(&Relay::with_rate(512 << 10));
    wait_for_field(&managers[0], &slow, "{{.Role}} {{.Behind}}", "Voter 0");
    slow.stop(Signal::KILL);
    for at in 0..8 {
        managers[at % 2].ok_with(["secret", "create", &format!("s{at}"), "-"], &vec![7; 450 << 10]);
    }
    slow.resume();
    wait_for_field(&managers[0], &slow, "{{.Status}} {{.Behind}}", "Reachable 0");
    assert_eq!(slow.ok(["secret", "ls", "-q"]).lines().count(), 8);
    assert!(!slow.manager().log().contains("installing a snapshot"));
}

/// While a manager is offline, a new manager joins and becomes the leader. When the first manager
/// is back, it does not know that the leader is a member. It has to learn that from the leader
/// itself.
///
/// The first manager has no vote. Otherwise, the new one would get none while the first one is
/// offline.
#[test]
#[ignore = "needs root"]
fn a_manager_follows_a_leader_that_joined_while_it_was_offline() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok(["manager", "demote", &managers[2].address().to_string()]);
    wait_for_field(&managers[0], &managers[2], "{{.Role}}", "Learner");
    managers[2].stop(Signal::TERM);
    let newcomer = managers[0].join();
    wait_for_field(&managers[0], &newcomer, "{{.Role}}", "Voter");
    let address = newcomer.address().to_string();
    let leads = |via: &Cluster| {
        via.keyhole(["manager", "ls", "-f", "status=leader", "--format", "{{.Address}}"]).stdout
    };
    managers[0].ok(["manager", "transfer-leader", &address]);
    wait::until("the newcomer to lead", || match leads(&managers[0]) {
        leader if leader.trim() == address => Ok(()),
        other => Err(other),
    });
    let audit = fs::read_to_string(managers[0].data().join("audit/audit-000001.jsonl"));
    let line = "\"action\":\"manager.transfer-leader\"";
    assert_eq!(audit.expect("its audit").matches(line).count(), 1);
    newcomer.ok_with(["secret", "create", "meanwhile", "-"], b"v");
    managers[2].resume();
    wait_for_field(&newcomer, &managers[2], "{{.Status}} {{.Behind}}", "Reachable 0");
    assert_eq!(leads(&managers[0]).trim(), address, "still the newcomer");
}

/// After `manager rm` returns, the operator can stop the removed manager at once. The command
/// itself waits until Raft no longer needs the vote of this manager.
#[test]
#[ignore = "needs root"]
fn a_manager_can_be_stopped_as_soon_as_it_was_removed() {
    let mut first = Cluster::start();
    let votes_changed = |by: &mut Cluster| by.manager().log().matches("step=SetVoters").count();
    for removal in 0..9 {
        let before = votes_changed(&mut first);
        let mut gone = first.join();
        // In every third round, the manager is removed while it is still becoming a voter.
        if removal % 3 == 0 {
            wait::until("it to become a voter", || match votes_changed(&mut first) {
                now if now > before => Ok(()),
                _ => Err(String::new()),
            });
        } else {
            wait_for_field(&first, &gone, "{{.Role}}", "Voter");
        }
        let asked = if removal % 3 == 2 { &gone } else { &first };
        asked.ok(["manager", "rm", &gone.address().to_string()]);
        gone.stop(Signal::KILL);
        first.ok_with(["secret", "create", &format!("without-{removal}"), "-"], b"v");
    }
}

/// If the manager's vote is still needed, `manager demote` and `manager rm` say so. If the operator
/// stopped the manager too early, the cluster would have no quorum.
#[test]
#[ignore = "needs root"]
fn demote_and_rm_report_when_the_vote_is_still_needed() {
    for verb in ["demote", "rm"] {
        let mut managers = Cluster::start_many(2);
        let link = Relay::default();
        let third = managers[0].join_behind(&link);
        let [first, address] = [0, 1].map(|index| managers[index].address().to_string());
        let mut attempt = 0;
        // On a busy machine, the large value can cost the first manager its lead.
        let told = wait::until_within(Duration::from_secs(90), "a stuck third manager", || {
            attempt += 1;
            managers[0].keyhole(["manager", "transfer-leader", &first]);
            wait_for_field(&managers[0], &third, "{{.Role}} {{.Behind}}", "Voter 0");
            // The third manager has to confirm the change, but is stuck at the entry before it.
            link.blocking_large_transfers(|| {
                let create = ["secret", "create", &format!("large{attempt}"), "-"];
                let created = managers[0].keyhole_with(create, &vec![7; 300 << 10]);
                let leader = ["manager", "ls", "-f", "status=leader", "--format", "{{.Address}}"];
                if created.code != 0 || managers[0].ok(leader).trim() != first {
                    return Err(created.stderr);
                }
                Ok(managers[0].refused(["manager", verb, &address]))
            })
        });
        assert!(told.contains("its vote still counts: keep it running"), "{told}");
        if verb == "demote" {
            assert!(told.contains("'keyhole manager ls' shows it as a learner"), "{told}");
            wait_for_field(&managers[0], &managers[1], "{{.Role}}", "Learner");
            managers[1].stop(Signal::KILL);
        } else {
            assert!(told.contains("it stops by itself"), "{told}");
            assert_eq!(managers[1].manager().wait().code(), Some(1));
        }
        managers[0].ok_with(["secret", "create", "without", "-"], b"v");
    }
}

/// A manager was restarted, so another manager's connection to it is dead. The other manager
/// notices this only at its next request. It has to connect again and repeat the request.
#[test]
#[ignore = "needs root"]
fn a_manager_reconnects_to_a_restarted_peer() {
    let mut managers = Cluster::start_many(3);
    let node = managers[0].node();
    let on = || node.ok(["node", "status", "--format", "{{.Manager}}"]).trim().to_owned();
    let at = wait::until("the node to be on one of them", || {
        let home = on();
        managers.iter().position(|m| m.address().to_string() == home).ok_or(home)
    });
    let home = managers[at].address().to_string();
    let asked = (at + 1) % 3;
    let leads = (at + 2) % 3;
    let lead = managers[leads].address().to_string();
    managers[asked].ok(["manager", "transfer-leader", &lead]);
    let said = |via: &Cluster| via.ok(["node", "ls", "--format", "{{.Status}}"]);
    assert_eq!(said(&managers[asked]), "Ready\n");
    managers[at].restart(Signal::KILL);
    wait::until_within(Duration::from_secs(45), "the node to be back home", || match on() {
        now if now == home => Ok(()),
        now => Err(now),
    });
    assert_eq!(said(&managers[asked]), "Ready\n");
}

/// A manager that is promoted while it is offline gets its vote only when it is back. Otherwise the
/// cluster would lose its quorum at once, and could not take the vote back.
#[test]
#[ignore = "needs root"]
fn a_manager_promoted_while_offline_becomes_a_voter_on_return() {
    let mut managers = Cluster::start_many(2);
    let stays = Cluster::leader(&managers);
    let off = 1 - stays;
    let address = managers[off].address().to_string();
    managers[stays].ok(["manager", "demote", &address]);
    managers[off].stop(Signal::TERM);
    wait_for_field(&managers[stays], &managers[off], "{{.Status}}", "Unreachable");
    managers[stays].ok(["manager", "promote", &address]);
    managers[stays].ok_with(["secret", "create", "meanwhile", "-"], b"v");
    managers[off].resume();
    wait_for_field(&managers[stays], &managers[off], "{{.Role}}", "Voter");
    assert_eq!(managers[off].ok(["secret", "ls", "--format", "{{.Name}}"]), "meanwhile\n");
}

/// A manager is promoted while it is offline, and its certificate expires. It does not know about
/// the promotion, so it asks the other managers for a new certificate. Without a certificate,
/// nobody can tell it about the promotion. This must not become a deadlock.
#[test]
#[ignore = "needs root"]
fn a_manager_promoted_while_offline_becomes_a_voter_despite_an_expired_certificate() {
    let mut managers = Cluster::start_many(2);
    let stays = Cluster::leader(&managers);
    let off = 1 - stays;
    let address = managers[off].address().to_string();
    managers[stays].ok(["manager", "demote", &address]);
    wait::until("all to have certificates of the new root CA", || {
        let fields = "{{.CANumber}} {{.FormerCertificates}}";
        match managers[stays].ok(["cluster", "status", "-f", fields]) {
            now if now == "1 0\n" => Ok(()),
            now => Err(now),
        }
    });
    managers[off].stop(Signal::TERM);
    wait_for_field(&managers[stays], &managers[off], "{{.Status}}", "Unreachable");
    managers[stays].ok(["manager", "promote", &address]);
    managers[stays].stop(Signal::TERM);
    for manager in &mut managers {
        manager.set_days(3);
        manager.resume();
    }
    wait_for_field(&managers[stays], &managers[off], "{{.Role}}", "Voter");
}

/// A leader transfers leadership before it stops, so that the others need not wait for an election
/// timeout.
#[test]
#[ignore = "needs root"]
fn a_stopping_leader_transfers_leadership() {
    let args = ["--log-level", "info,openraft=info"];
    let first = Cluster::start_with(Arc::new(TestEnv::new()), &args);
    let second = first.join();
    let third = first.join();
    let mut managers = vec![first, second, third];
    for at in 0..3 {
        wait_for_field(&managers[0], &managers[at], "{{.Role}}", "Voter");
    }
    let asked = |manager: &mut Cluster| {
        let log = manager.manager().log();
        log.lines().filter(|line| line.contains("Transfer Leader from")).count()
    };
    let before: Vec<usize> = managers.iter_mut().map(asked).collect();
    let stopped = Cluster::leader(&managers);
    managers[stopped].stop(Signal::TERM);
    let next = Cluster::leader(&managers);
    assert_ne!(next, stopped);
    assert_eq!(asked(&mut managers[next]), before[next] + 1, "it found out by itself");
}

#[test]
#[ignore = "needs root"]
fn a_leader_whose_large_packets_are_dropped_is_replaced() {
    let test_env = Arc::new(TestEnv::new());
    let network = Network::new(3);
    let clocks = [0, 1, 2].map(|host| Clock::new(test_env.dir().join(format!("clock{host}"))));
    let managers = Cluster::start_on_network(&test_env, &network, &clocks);
    let leader = Cluster::leader(&managers);
    network.drop_large_packets(leader);
    managers[leader].keyhole_with(["secret", "create", "certificate", "-"], &[b'x'; 3000]);

    let other = &managers[(leader + 1) % 3];
    wait::until_within(Duration::from_secs(60), "a change", || {
        let output = other.keyhole_with(["secret", "apply", "large", "-"], &[b'y'; 3000]);
        (output.code == 0).ok_or(output.stderr)
    });
    wait::until("a report", || {
        let health = other.keyhole(["cluster", "status", "--check"]).stdout;
        assert!(!health.contains("remove"), "{health}");
        health.contains("unreachable voting managers: 1").ok_or(health)
    });
}

#[test]
#[ignore = "needs root"]
fn a_wait_does_not_count_a_manager_that_has_just_stopped() {
    let mut managers = Cluster::start_many(3);
    let leader = managers.swap_remove(Cluster::leader(&managers));
    leader.ok(["manager", "ls", "--wait", "3"]);
    managers[0].stop(Signal::KILL);
    let refused = leader.refused(["manager", "ls", "--wait", "3", "--wait-timeout", "1s"]);
    assert!(refused.contains("of 3 voting managers are reachable"), "{refused}");
}
