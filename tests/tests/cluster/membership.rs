//! Join tokens are replaced, nodes and managers are removed, and managers get new addresses.

use std::os::unix::fs::MetadataExt;

use keyhole_tests::{
    Cluster, Daemon, EKEYREVOKED, ENOENT, Machine, NodeOptions, free_address, scan, wait,
};
use rustix::process::Signal;

#[test]
#[ignore = "needs root"]
fn a_rotated_token_is_rejected_and_joined_nodes_remain() {
    let cluster = Cluster::start();
    let mut node = cluster.node();
    let old = cluster.lasting_node_token();
    let said = cluster.ok(["cluster", "join-token", "--rotate", "--expiry=never", "worker"]);
    assert!(said.contains("replaced") && !said.contains(&old), "{said}");
    let new = cluster.lasting_node_token();
    assert!(new != old && said.contains(&new));

    let test_env = cluster.test_env();
    let token = test_env.dir().join("token");
    std::fs::write(&token, &old).unwrap();
    let mut command = keyhole_tests::plain_command();
    command.args(["node", "run", "--join", &cluster.address().to_string(), "--token-file"]);
    command.arg(&token).arg("--data-dir").arg(test_env.dir().join("late"));
    command.arg("--mount").arg(test_env.dir().join("late-secrets"));
    command.arg("--control-socket").arg(test_env.dir().join("late.sock"));
    let mut late = Daemon::start(test_env, "late", command);
    assert_eq!(late.wait().code(), Some(1));
    let log = late.log();
    let complaints: Vec<&str> = log.lines().filter(|line| line.starts_with("keyhole: ")).collect();
    assert_eq!(complaints.len(), 1, "one line: {log}");
    for part in ["not valid", "keyhole cluster join-token node"] {
        assert!(complaints[0].contains(part), "{part:?} in {log}");
    }
    assert!(!log.contains(old.rsplit('-').next().unwrap()), "the token itself is never said");

    // The node that joined with the old token stays in the cluster. It can also be restarted,
    // because that needs no token.
    node.stop(Signal::TERM);
    node.resume();
    let _other = cluster.node();
    wait::until("both nodes to be connected", || {
        let listed = cluster.ok(["node", "ls", "--format", "{{.Status}}"]);
        if listed == "Ready\nReady\n" { Ok(()) } else { Err(listed) }
    });
}

/// The node joined when there was only the first manager. The others came later.
#[test]
#[ignore = "needs root"]
fn a_node_remembers_new_managers_across_a_reboot() {
    let mut managers = vec![Cluster::start()];
    let mut node = managers[0].node();
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    managers.extend([managers[0].join(), managers[0].join()]);
    let identity = node.data().join("identity");
    let address = managers[2].address().to_string();
    wait::until("the node to save the new address", || {
        let saved = std::fs::read(&identity).unwrap();
        let is_there = saved.windows(address.len()).any(|part| part == address.as_bytes());
        is_there.ok_or_else(|| "it is not there".to_owned())
    });
    wait::until("all to vote", || {
        match managers[0].ok(["manager", "ls", "--format", "{{.Role}}"]) {
            roles if roles == "Voter\n".repeat(3) => Ok(()),
            roles => Err(roles),
        }
    });
    node.stop(Signal::KILL);
    managers[0].stop(Signal::KILL);
    node.resume();
    assert_eq!(node.task("web").text(node.path("pw")).as_deref(), Ok("v"));
}

/// The number of bytes that the supervisor keeps for the next worker.
fn handover_size(supervisor: i32) -> u64 {
    let descriptors = std::fs::read_dir(format!("/proc/{supervisor}/fd")).expect("it lives");
    let memfds = descriptors.flatten().map(|entry| entry.path()).filter(|path| {
        let target = std::fs::read_link(path).unwrap_or_default();
        target.to_string_lossy().starts_with("/memfd:")
    });
    memfds.map(|path| std::fs::metadata(path).expect("a memfd").blocks() * 512).sum()
}

#[test]
#[ignore = "needs root"]
fn a_removed_node_is_wiped_immediately_and_reports_it_at_the_next_start() {
    let mut machine = Machine::start();
    let mut canary = vec![0; 300_000];
    getrandom::fill(&mut canary).unwrap();
    let task = machine.web(&canary);
    let pw = machine.secret_path("pw");
    let held = task.open(&pw, libc::O_RDONLY).unwrap();
    assert!(task.slurp(&pw).unwrap() == canary);
    let supervisor = machine.node.supervisor().pid();
    assert!(handover_size(supervisor) > 300_000, "sealed, for the next worker");
    let id = machine.cluster.ok(["node", "ls", "-q"]);

    let refused = machine.cluster.refused(["node", "rm", id.trim()]);
    assert!(refused.contains("connected") && refused.contains("--force"), "{refused}");
    machine.cluster.ok(["node", "rm", "--force", id.trim()]);
    machine.wait_until("the session to end", || task.open(&pw, libc::O_RDONLY) == Err(ENOENT));
    assert_eq!(task.names(machine.node.mount()), Ok(vec![]));
    machine.wait_until("reading to fail", || task.pread(held, 10, 0) == Err(EKEYREVOKED));
    let states = machine.node.ok(["task", "ls", "--format", "{{.State}} {{.Error}}"]);
    assert!(states.starts_with("Rejected"), "{states}");
    assert!(states.contains("this node was removed from the cluster"), "{states}");
    let needles = scan::halves("the value", &canary[..96]);
    let worker = machine.node.worker().expect("a worker runs");
    assert_eq!(scan::memory(worker, &needles).hits, [""; 0]);
    machine
        .wait_until("the values to go from the kept state", || handover_size(supervisor) < 100_000);

    let removed = |text: &str| {
        for part in ["removed from the cluster", "identity", "--join", "--token-file"] {
            assert!(text.contains(part), "{part:?} in {text}");
        }
    };
    let status = ["node", "status", "--format", "{{.Trouble}}"];
    removed(&machine.node.ok(status));
    machine.node.stop(Signal::TERM);
    machine.node.resume();
    machine.wait_until("it to be told", || !machine.node.ok(status).trim().is_empty());
    removed(&machine.node.ok(status));
    let log = machine.node.supervisor().log();
    removed(log.lines().find(|line| line.contains("WARN")).unwrap_or(&log));
    assert_eq!(task.slurp(&pw), Err(ENOENT));
    let refused = machine.node.try_task("web", &["--wait", "1s"]).unwrap_err();
    assert_eq!(refused.code, 125);

    // Do what the message says: remove the identity, and join again with a token. This has to work.
    machine.node.stop(Signal::TERM);
    std::fs::remove_file(machine.node.data().join("identity")).unwrap();
    let node = machine
        .cluster
        .node_with(NodeOptions { data: Some(machine.node.data()), ..NodeOptions::default() });
    let task = node.task("web");
    assert!(task.slurp(node.path("pw")).unwrap() == canary);
}

fn health(leader: &Cluster) -> String {
    leader.ok(["cluster", "status", "-f", "{{.Health}}"])
}

fn until_reached_by(leader: &Cluster) {
    wait::until("the leader to reach all", || match health(leader) {
        health if health == "ok\n" => Ok(()),
        health => Err(health),
    });
}

/// While a manager is offline, another manager becomes the leader. The first manager then starts at
/// a new address, but the leader calls it at the old one. So the manager at the new address has to
/// find the leader itself.
#[test]
#[ignore = "needs root"]
fn a_manager_that_changes_address_during_a_leader_change_reconnects() {
    let mut managers = Cluster::start_many(3);
    let leads = Cluster::leader(&managers);
    let moves = (leads + 1) % 3;
    let next = (leads + 2) % 3;
    managers[moves].stop(Signal::KILL);
    let next = managers[next].address().to_string();
    managers[leads].ok(["manager", "transfer-leader", &next]);
    managers[moves].set_address(free_address());
    managers[moves].resume();
    until_reached_by(&managers[leads]);
    managers[moves].ok_with(["secret", "create", "pw", "-"], b"v");
}

/// A manager announces an address where nobody reaches it, and then starts at its previous address
/// again. Its own state still has the previous address, so it cannot see that the others have the
/// wrong one. It has to announce its address anyway.
#[test]
#[ignore = "needs root"]
fn a_manager_recovers_from_advertising_an_unreachable_address() {
    let mut managers = Cluster::start_many(3);
    let leads = Cluster::leader(&managers);
    let moves = (leads + 1) % 3;
    let before = managers[moves].address();
    let nowhere = free_address().to_string();
    managers[moves].stop(Signal::KILL);
    managers[moves].set_address(free_address());
    managers[moves].resume_with(&["--advertise", &nowhere]);
    wait::until("the others to call it there", || {
        let listed = managers[leads].ok(["manager", "ls", "--format", "{{.Address}}"]);
        listed.contains(&nowhere).ok_or(listed)
    });
    wait::until("it to be missed", || match health(&managers[leads]) {
        health if health == "ok\n" => Err(health),
        _ => Ok(()),
    });
    managers[moves].stop(Signal::KILL);
    managers[moves].set_address(before);
    managers[moves].resume();
    until_reached_by(&managers[leads]);
}

/// A node joins through one manager, but later this manager may fail. So the node has to learn
/// about managers that joined after it.
#[test]
#[ignore = "needs root"]
fn a_node_fails_over_to_managers_that_joined_later() {
    let mut managers = vec![Cluster::start()];
    managers[0].ok_with(["secret", "create", "pw", "-"], b"old");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = managers[0].node();
    let task = node.task("web");
    for votes in [2, 3] {
        let joined = managers[0].join();
        managers.push(joined);
        wait::until("it to vote", || {
            let listed = managers[0].ok(["manager", "ls", "--format", "{{.Role}}"]);
            (listed == "Voter\n".repeat(votes)).ok_or(listed)
        });
    }
    managers[0].stop(Signal::KILL);
    managers[1].ok_with(["secret", "rotate", "pw", "-"], b"new");
    wait::until("the node to have it from another manager", || match task.slurp(node.path("pw")) {
        Ok(value) if value == b"new" => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// A cluster of two managers can decide something only with both votes. This includes the removal
/// of one of them. So the removed manager must not stop too early.
#[test]
#[ignore = "needs root"]
fn either_of_two_managers_can_remove_itself_or_the_other() {
    for (gone, asked) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut managers = Cluster::start_many(2);
        let address = managers[gone].address().to_string();
        let stays = 1 - gone;
        managers[asked].ok(["manager", "rm", &address]);
        assert_eq!(managers[gone].manager().wait().code(), Some(1));
        managers[stays].ok_with(["secret", "create", "alone", "-"], b"v");
        assert_eq!(managers[stays].ok(["manager", "ls", "--format", "{{.Status}}"]), "Leader\n");
        assert_eq!(managers[stays].ok(["cluster", "status", "-f", "{{.Health}}"]), "ok\n");
    }
}

#[test]
#[ignore = "needs root"]
fn a_manager_that_has_missed_a_promotion_follows_the_promoted_leader() {
    let mut managers = Cluster::start_many(4);
    let address = managers[3].address().to_string();
    let all = managers[0].ok(["manager", "ls", "--format", "{{.Address}} {{.ID}}"]);
    let id = all.lines().find_map(|line| line.strip_prefix(&address)).unwrap().trim();
    managers[0].ok(["manager", "demote", id]);
    managers[0].ok(["cluster", "rotate-store-keys", "--wait"]);
    managers[2].ok(["secret", "ls"]);
    managers[2].stop(Signal::TERM);
    for verb in ["promote", "transfer-leader"] {
        wait::until(verb, || match managers[0].keyhole(["manager", verb, id]) {
            output if output.code == 0 => Ok(()),
            output => Err(output.stderr),
        });
    }
    managers[3].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[2].resume();
    wait::until("the secret", || match managers[2].keyhole(["secret", "inspect", "pw"]) {
        output if output.code == 0 => Ok(()),
        output => Err(output.stderr),
    });
    assert_eq!(Cluster::leader(&managers), 3);
}

#[test]
#[ignore = "needs root"]
fn a_changed_hostname_is_rejected_and_reported() {
    let cluster = Cluster::start();
    let args = vec!["--hostname".to_owned(), "before".to_owned()];
    let mut node = cluster.node_with(NodeOptions { args, ..NodeOptions::default() });
    assert_eq!(node.keyhole(["node", "status", "--wait"]).stderr, "");
    node.stop(Signal::TERM);
    let renamed =
        cluster.node_with(NodeOptions { data: Some(node.data()), ..NodeOptions::default() });
    wait::until("a warning", || match renamed.keyhole(["node", "status"]).stderr {
        said if said.contains("still know it as before") => Ok(()),
        said => Err(said),
    });
}
