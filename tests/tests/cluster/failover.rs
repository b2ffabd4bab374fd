//! When a node's manager is killed, silent or without a quorum, the node connects to another
//! manager. Its tasks can read their files continuously (guarantees G17 and G20).

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use keyhole_tests::fake_node::FakeNode;
use keyhole_tests::{Cluster, wait};
use keyhole_wire::tls::connect_unverified;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

/// The only manager that still runs was offline when the node joined and got its task. It knows
/// neither the node nor the task, but must not make the node hide the task's files.
#[test]
#[ignore = "needs root"]
fn a_node_unknown_to_a_lagging_manager_keeps_its_files() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    managers[2].stop(Signal::TERM);
    let mut node = managers[0].node();
    let task = node.task("web");
    let mut others = managers.split_off(1);
    others[0].stop(Signal::KILL);
    managers[0].stop(Signal::KILL);
    others[1].resume();
    let put_off = format!("{}: this manager is not the leader", others[1].address());
    // The status has only the last reason, which the next manager soon replaces.
    wait::until("the node to be put off by the one that is behind", || {
        let log = node.supervisor().log();
        if log.contains(&put_off) { Ok(()) } else { Err(log) }
    });
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"));
    managers[0].resume();
    others[0].resume();
    let trouble = || node.ok(["node", "status", "--format", "{{.Trouble}}"]);
    wait::until("the node to be back", || match trouble() {
        reason if reason == "\n" => Ok(()),
        reason => Err(reason),
    });
    others[1].ok_with(["secret", "rotate", "--wait", "pw", "-"], b"w");
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("w"));
}

/// A manager that hangs closes no connection, so its nodes have to notice the silence. When the
/// manager continues, the nodes return to it. The test pauses one manager after another, because a
/// single measurement can be wrong on a busy machine. The leader is paused last, and its nodes get
/// more time. No manager accepts them before there is a new leader.
#[test]
#[ignore = "needs root"]
fn nodes_fail_over_from_a_hung_manager_within_a_second_and_fail_back() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"none");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let nodes: Vec<_> = (0..6).map(|at| managers[at % 3].node()).collect();
    let tasks: Vec<_> = nodes.iter().map(|node| node.task("web")).collect();
    let on = |at: usize| nodes[at].ok(["node", "status", "--format", "{{.Manager}}"]);
    let homes: Vec<_> = (0..nodes.len()).map(on).collect();
    let read = || -> Vec<_> {
        nodes.iter().zip(&tasks).map(|(node, task)| task.text(node.path("pw")).unwrap()).collect()
    };
    // The manager with the fewest nodes has to lead, so that most nodes are connected to the other
    // two.
    let least = (0..3).min_by_key(|at| {
        let address = format!("{}\n", managers[*at].address());
        homes.iter().filter(|home| **home == address).count()
    });
    let least = least.unwrap();
    if Cluster::leader(&managers) != least {
        let address = managers[least].address().to_string();
        managers[0].ok(["manager", "transfer-leader", &address]);
    }
    let mut all = Vec::new();
    for silent in [(least + 1) % 3, (least + 2) % 3, least] {
        let leads = Cluster::leader(&managers) == silent;
        let lost = format!("{}\n", managers[silent].address());
        // The nodes that are connected to this manager now. Some of them may have come from a
        // manager that was paused before.
        let its: Vec<_> = (0..nodes.len()).filter(|at| on(*at) == lost).collect();
        if its.is_empty() {
            continue;
        }
        managers[silent].manager().signal(Signal::STOP);
        let started = Instant::now();
        let mut left = Vec::new();
        wait::until("its nodes to leave it", || {
            for at in &its {
                let now = on(*at);
                if now != lost && now != "\n" && !left.iter().any(|(gone, _)| gone == at) {
                    left.push((*at, started.elapsed()));
                }
            }
            if left.len() == its.len() { Ok(()) } else { Err(format!("{left:?} of {its:?}")) }
        });
        println!(
            "left after {left:?}{}",
            if leads { ", when there was a leader again" } else { "" }
        );
        let slowest = left.last().expect("it has some").1;
        if leads {
            // Two seconds are for the election of a leader, and one second is for the node itself.
            wait::assert_time_in_soak("leaving the leader", slowest, Duration::from_secs(3));
        } else {
            all.extend(left.iter().map(|(_, after)| *after));
        }
        let other = &managers[(silent + 1) % 3];
        let value = silent.to_string();
        wait::until("the others to take a change", || {
            match other.keyhole_with(["secret", "rotate", "pw", "-"], value.as_bytes()) {
                output if output.code == 0 => Ok(()),
                output => Err(output.stderr),
            }
        });
        wait::until("the change at all nodes", || match read() {
            now if now.iter().all(|now| *now == value) => Ok(()),
            now => Err(format!("{now:?}")),
        });
        managers[silent].manager().signal(Signal::CONT);
        let unreachable = ["manager", "ls", "-q", "-f", "status=unreachable"];
        wait::until("all managers", || match managers[(silent + 1) % 3].ok(unreachable) {
            none if none.is_empty() => Ok(()),
            some => Err(some),
        });
    }
    let before = read();
    wait::until_within(Duration::from_secs(60), "all nodes to go back", || {
        let now: Vec<_> = (0..nodes.len()).map(on).collect();
        if now == homes { Ok(()) } else { Err(format!("{now:?}")) }
    });
    assert_eq!(read(), before, "nothing goes back");
    all.sort();
    // On an idle machine, it takes less than a second.
    wait::assert_time_in_soak(
        "leaving a follower",
        all[all.len() / 2],
        Duration::from_millis(1500),
    );
}

/// A connected node learns that its cluster has become large, and then pings less often. `--wait`
/// allows for that.
#[test]
#[ignore = "needs root"]
fn a_node_of_a_large_cluster_gives_a_silent_manager_some_seconds() {
    let mut managers = Cluster::start_many(3);
    let token = managers[0].node_token();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let join = |number| {
        runtime
            .block_on(FakeNode::join(managers[0].address(), &token, &format!("n{number}")))
            .unwrap();
    };
    (1..100).for_each(join);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"first");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let mut node = managers[0].node();
    let task = node.task("web");
    let mut streams = || node.supervisor().log().matches("stream of assignments open").count();
    let before = streams();
    join(100);
    wait::until(
        "a new stream",
        || if streams() > before { Ok(()) } else { Err("none".to_owned()) },
    );

    let earlier_log = node.supervisor().log().len();
    let current = || node.ok(["node", "status", "--format", "{{.Manager}}"]).trim().to_owned();
    let silent = wait::until("its manager", || {
        let address = current();
        managers.iter().position(|manager| manager.address().to_string() == address).ok_or(address)
    });
    // After a message, the node's next ping is as far away as it can be.
    managers[0].ok_with(["secret", "rotate", "--wait", "pw", "-"], b"second");
    let started = Instant::now();
    managers[silent].manager().signal(Signal::STOP);
    let rotation = managers[(silent + 1) % 3]
        .keyhole_with(["secret", "rotate", "--wait", "pw", "-"], b"third");
    if rotation.code == 0 {
        assert_eq!(task.text(node.path("pw")).as_deref(), Ok("third"));
    } else {
        // Only a busy machine may make it fail, and only after the node has had its time.
        assert!(started.elapsed() > Duration::from_secs(7), "{}", rotation.stderr);
    }
    wait::until("the node to leave it", || match current() {
        address if address == managers[silent].address().to_string() => Err(address),
        _ => Ok(()),
    });
    let took = started.elapsed();
    // On a busy machine, the node may have been about to change its manager anyway.
    let has_timed_out =
        node.supervisor().log()[earlier_log..].contains("cannot receive assignments");
    assert!(took > Duration::from_millis(1500) || !has_timed_out, "{took:?}");
    // The node has five seconds to leave, and then connects and gets the value.
    wait::assert_time_in_soak("leaving a silent manager", took, Duration::from_millis(5500));
}

/// G20: a manager without a quorum does not hear about revocations. So it sends its nodes to other
/// managers, and the tasks can still read.
#[test]
#[ignore = "needs root"]
fn a_manager_without_a_quorum_disconnects_its_nodes_and_tasks_keep_reading() {
    let mut managers = Cluster::start_many(3);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = managers[0].node();
    let task = node.task("web");
    let on = node.ok(["node", "status", "--format", "{{.Manager}}"]);
    let others = |managers: &mut [Cluster], signal| {
        let elsewhere = |manager: &&mut Cluster| manager.address().to_string() != on.trim();
        let others: Vec<_> = managers.iter_mut().filter(elsewhere).collect();
        assert_eq!(others.len(), 2, "the node is on one of them: {on}");
        others.into_iter().for_each(|other| other.manager().signal(signal));
    };
    others(&mut managers, Signal::STOP);
    let trouble = || node.ok(["node", "status", "--format", "{{.Trouble}}"]);
    wait::until("the node to be sent away", || match trouble() {
        reason if reason.contains("cannot reach a quorum") => Ok(()),
        reason => Err(reason),
    });
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"));
    others(&mut managers, Signal::CONT);
    wait::until("the node to be back", || match trouble() {
        reason if reason == "\n" => Ok(()),
        reason => Err(reason),
    });
    managers[0].ok_with(["secret", "rotate", "--wait", "pw", "-"], b"w");
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("w"));
}

/// Adds 101 nodes, which stay offline.
fn make_large(cluster: &Cluster) {
    let token = cluster.node_token();
    let joins = (0..101).map(async |number| {
        FakeNode::join(cluster.address(), &token, &format!("other-{number}")).await.unwrap()
    });
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for join in joins {
            join.await;
        }
    });
}

/// A connection cannot change its timeouts, so a node has to know the cluster's size before it connects.
#[test]
#[ignore = "needs root"]
fn a_node_of_a_large_cluster_connects_once_at_each_start() {
    // With a single manager, the timeouts are long at any size.
    let managers = Cluster::start_many(2);
    let cluster = &managers[0];
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    make_large(cluster);

    let mut node = cluster.node();
    let task = node.task("web");
    for value in ["after the join", "after a restart"] {
        cluster.ok_with(["secret", "rotate", "--wait", "pw", "-"], value.as_bytes());
        assert_eq!(task.text(node.path("pw")).as_deref(), Ok(value));
        let log = node.supervisor().log();
        assert_eq!(log.matches("stream of assignments open").count(), 1, "{log}");
        node.stop(Signal::TERM);
        node.resume();
    }
}

#[test]
#[ignore = "needs root"]
fn a_large_cluster_has_room_for_a_handshake_of_each_node() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let cluster = Cluster::start();
    make_large(&cluster);
    let connect = |count| {
        let silent = Vec::from_iter((0..count).map(|_| TcpStream::connect(cluster.address())));
        // The manager accepts in order, so it has them all when it answers a later caller.
        let address = cluster.address().to_string();
        tokio::runtime::Runtime::new().unwrap().block_on(connect_unverified(&address)).unwrap();
        silent
    };

    let within_limit = connect(1_100);
    let mut oldest = within_limit[0].as_ref().unwrap();
    oldest.set_nonblocking(true).unwrap();
    assert_eq!(oldest.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    let _beyond_limit = connect(200);
    assert_eq!(oldest.read(&mut [0]).unwrap(), 0);
}
