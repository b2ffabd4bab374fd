//! What a node may still hold after its access was revoked.

use super::*;

const NODE: u8 = 7;

fn node() -> NodeId {
    NodeId::from_entropy(id(NODE))
}

/// Service 1 has secret 1, and its task 9 runs on the node.
fn running(level: u32) -> Cluster {
    let mut cluster = Cluster::new();
    raise(&mut cluster, level);
    cluster.join(NODE);
    cluster.join(NODE + 1);
    cluster.create(1, "pw").unwrap();
    cluster.create_service(1, vec![grant(1, "pw", None)], &[]).unwrap();
    cluster.claim(9, 1, NODE).unwrap();
    cluster
}

fn raise(cluster: &mut Cluster, level: u32) {
    cluster.run(Command::RaiseLevel { level, members: [1].into() }).unwrap();
}

fn confirm(cluster: &mut Cluster, revision: Revision) {
    cluster.run(Command::ConfirmRevocations { node: node(), revision }).unwrap();
}

fn end_task(cluster: &mut Cluster) {
    let id = TaskId::from_entropy(id(9));
    cluster.run(Command::EndTask { id, node: node(), reason: String::new() }).unwrap();
}

/// Whether each revocation is confirmed, and how many tasks it has.
fn revocations(cluster: &Cluster) -> Vec<(bool, usize)> {
    let all = cluster.state.revocations();
    assert!(all.iter().all(|(on, _)| *on == node()), "the other node has run nothing");
    all.iter()
        .map(|(_, revocation)| (revocation.unconfirmed.is_none(), revocation.tasks.len()))
        .collect()
}

#[test]
fn every_kind_of_revocation_is_recorded() {
    let service = ServiceId::from_entropy(id(1));
    let update = |change: fn(&mut ServiceRequest)| {
        let known = running(3).state.services()[&service].clone();
        let mut spec = known.spec.request();
        change(&mut spec);
        let running = RunningTasks::default();
        Command::UpdateService { id: service, expected: known.index, spec, running }
    };
    let drain = NodeChange { availability: Some(Availability::Drain), ..Default::default() };
    let deny =
        ClusterChange { unconstrained: Some(UnconstrainedPolicy::Deny), ..Default::default() };
    for command in [
        update(|spec| spec.grants.clear()),
        update(|spec| spec.constraints.push("node.hostname==other".parse().unwrap())),
        update(|spec| spec.pods.push("shop/web".parse().unwrap())),
        Command::RemoveService { id: service },
        Command::ChangeNode { id: node(), change: drain },
        Command::ChangeCluster(deny),
    ] {
        let mut cluster = running(3);
        let effects = cluster.run(command.clone()).unwrap();
        assert_eq!(revocations(&cluster), [(false, 1)], "{command:?}");
        assert!(effects.rows.contains(&RowKey::Node(node())) && effects.nodes.contains(&node()));
    }
    let mut cluster = running(3);
    cluster.run(update(|spec| spec.grants[0].uid = 5)).unwrap();
    assert_eq!(revocations(&cluster), []);
}

#[test]
fn a_revocation_stays_until_it_is_confirmed_and_its_tasks_have_ended() {
    let mut cluster = running(3);
    let before = cluster.state.revision();
    cluster.run(Command::RemoveService { id: ServiceId::from_entropy(id(1)) }).unwrap();
    let after = cluster.state.revision();
    confirm(&mut cluster, before);
    assert_eq!(revocations(&cluster), [(false, 1)]);
    confirm(&mut cluster, after);
    assert_eq!(revocations(&cluster), [(true, 1)]);
    end_task(&mut cluster);
    assert_eq!(revocations(&cluster), []);
    assert!(cluster.state.nodes()[&node()].served.is_empty());
}

#[test]
fn a_task_that_started_from_the_cache_keeps_a_revocation() {
    let mut cluster = running(3);
    end_task(&mut cluster);
    cluster.update(1, Vec::new()).unwrap();
    assert_eq!(revocations(&cluster), [(false, 0)]);
    let sync = |cluster: &mut Cluster, live: Vec<TaskId>| {
        assert!(cluster.state.needs_sync(node(), &live));
        cluster.run(Command::SyncTasks { node: node(), live, seen: None, ca_number: 0 }).unwrap();
    };
    sync(&mut cluster, vec![TaskId::from_entropy(id(10))]);
    let revision = cluster.state.revision();
    confirm(&mut cluster, revision);
    assert_eq!(revocations(&cluster), [(true, 1)]);
    sync(&mut cluster, Vec::new());
    assert_eq!(revocations(&cluster), []);
}

#[test]
fn level_2_stores_nothing_and_level_3_begins_with_the_estimate() {
    let mut cluster = running(2);
    let stored = cluster.state.nodes().clone();
    cluster.update(1, Vec::new()).unwrap();
    assert_eq!(*cluster.state.nodes(), stored);
    assert!(stored[&node()].served.is_empty());
    raise(&mut cluster, 3);
    assert_eq!(revocations(&cluster), [(false, 1)]);
    cluster.update(1, Vec::new()).unwrap();
    assert_eq!(revocations(&cluster), [(false, 1)]);
    assert_eq!(cluster.state.nodes()[&node()].served.len(), 1);
}
