//! Labelled tokens, contested names, and nodes that leave (guarantee G41).

use std::time::Duration;

use keyhole_domain::JoinTerms;

use super::*;

fn node(n: u8) -> NodeId {
    NodeId::from_entropy(id(n))
}

/// Node 1 has joined with a labelled token, and runs task 9 of service 1.
fn group() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.run(Command::RaiseLevel { level: 5, members: [1].into() }).unwrap();
    let terms = JoinTerms::from_bytes(b"60\nrole=web");
    cluster
        .run(Command::JoinNode(NewNode { terms, ..NewNode::new(node(1), "web".into()) }))
        .unwrap();
    cluster.create(1, "pw").unwrap();
    cluster.create_service(1, vec![grant(1, "pw", None)], &["node.labels.role==web"]).unwrap();
    cluster.claim(9, 1, 1).unwrap();
    cluster
}

fn may_serve(cluster: &Cluster, n: u8, service: u8) -> bool {
    let service = &cluster.state.services()[&ServiceId::from_entropy(id(service))];
    cluster.state.may_serve(node(n), service)
}

#[test]
fn a_labelled_node_gets_only_what_requires_its_label_or_id() {
    let by_id = format!("node.id=={}", node(1));
    for (constraints, is_admitted) in [
        (&[][..], false),
        (&["node.hostname==web"], false),
        (&["node.labels.role!=db"], false),
        (&["node.id!=x"], false),
        (&["node.labels.role==db"], false),
        (&["node.labels.role in db,web"], true),
        (&["node.labels.role==web", "node.hostname==web"], true),
        (&[by_id.as_str()], true),
    ] {
        let mut cluster = group();
        cluster.create_service(2, vec![], constraints).unwrap();
        assert_eq!(may_serve(&cluster, 1, 2), is_admitted, "{constraints:?}");
    }
}

#[test]
fn only_an_operators_choice_of_one_node_releases_a_name() {
    let mut cluster = group();
    cluster.create_service(2, vec![], &["node.hostname==web"]).unwrap();
    let join = |n| {
        Command::JoinNode(NewNode { is_name_withheld: true, ..NewNode::new(node(n), "WEB".into()) })
    };
    let remove = |n| Command::RemoveNode { id: node(n), is_forced: false, successor: None };
    for command in [join(2), Command::ExpireNode { id: node(1) }, join(3), remove(1)] {
        cluster.run(command).unwrap();
        assert!(!may_serve(&cluster, 2, 2));
    }
    assert!(cluster.run(remove(3)).unwrap().nodes.contains(&node(2)));
    assert!(may_serve(&cluster, 2, 2));
}

#[test]
fn a_shutdown_ends_tasks_and_revocations_unless_the_machine_has_booted_again() {
    let mut cluster = group();
    let before_boot = cluster.state.revision();
    cluster.claim(8, 1, 1).unwrap();
    cluster.update(1, vec![]).unwrap();
    for (announced, left) in [(before_boot, (2, 1)), (cluster.state.revision(), (0, 0))] {
        cluster.run(Command::NoteNodeShutdown { node: node(1), announced }).unwrap();
        assert_eq!(
            (cluster.state.tasks().running().count(), cluster.state.revocations().len()),
            left
        );
    }
    assert!(cluster.state.needs_sync(node(1), &[]));
    cluster
        .run(Command::SyncTasks { node: node(1), live: vec![], seen: None, ca_number: 0 })
        .unwrap();
    assert!(!cluster.state.has_departed(node(1)));
}

#[test]
fn a_returning_node_learns_what_was_revoked_meanwhile() {
    for is_revoked in [false, true] {
        let mut cluster = group();
        cluster.run(Command::ExpireNode { id: node(1) }).unwrap();
        if is_revoked {
            cluster.run(Command::RemoveService { id: ServiceId::from_entropy(id(1)) }).unwrap();
        }
        assert!(cluster.state.revocations().is_empty());
        cluster.run(Command::ReturnNode { node: node(1) }).unwrap();
        assert_eq!(cluster.state.revocations().len(), usize::from(is_revoked));
        assert!(cluster.state.nodes()[&node(1)].is_restricted);
    }
}

#[test]
fn only_an_operators_removal_is_final_and_suspicious() {
    let mut cluster = group();
    cluster.run(Command::ExpireNode { id: node(1) }).unwrap();
    assert_eq!(cluster.secret(1).on_removed_node, None);
    cluster.run(Command::RemoveNode { id: node(1), is_forced: true, successor: None }).unwrap();
    assert_eq!(cluster.secret(1).on_removed_node, Some(Version::FIRST));
    assert!(cluster.run(Command::ReturnNode { node: node(1) }).is_err());
}

#[test]
fn only_the_time_that_this_leader_has_counted_expires_a_node() {
    let mut cluster = group();
    cluster.join(2);
    let mut times = OfflineTimes::default();
    let mut poll = |since_contact: Option<u64>| {
        times.advance(&cluster.state, Duration::from_secs(30), |_| {
            since_contact.map(Duration::from_secs)
        })
    };
    // It was offline before the election, and later connects between two polls.
    for since_contact in [Some(9000), Some(9030), Some(5), None] {
        assert_eq!(poll(since_contact), []);
    }
    assert_eq!(poll(None), [node(1)]);
}
