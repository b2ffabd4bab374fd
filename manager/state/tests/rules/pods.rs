//! Which pods may use a service, and how Kubernetes nodes are replaced.

use keyhole_domain::Pod;

use super::*;

/// A cluster of level 2 whose node 1 is the machine `one` of Kubernetes.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.run(Command::RaiseLevel { level: 2, members: [1].into() }).unwrap();
    cluster.create(1, "db").unwrap();
    join(&mut cluster, 1, "one").unwrap();
    cluster.run(Command::NoteLevel { node: NodeId::from_entropy(id(1)), level: 2 }).unwrap();
    cluster
}

fn join(cluster: &mut Cluster, n: u8, hostname: &str) -> Result<CommandEffects, Rejection> {
    let id = NodeId::from_entropy(id(n));
    cluster.run(Command::JoinNode(NewNode {
        machine: format!("uid-{n}"),
        ..NewNode::new(id, hostname.into())
    }))
}

fn spec(pods: &[&str]) -> ServiceRequest {
    ServiceRequest {
        any_node: false,
        labels: Labels::default(),
        grants: vec![grant(1, "db", None)],
        constraints: vec![],
        pods: pods.iter().map(|text| text.parse().unwrap()).collect(),
        update: Default::default(),
    }
}

fn create_service(
    cluster: &mut Cluster,
    n: u8,
    pods: &[&str],
) -> Result<CommandEffects, Rejection> {
    let name = format!("service{n}").parse().unwrap();
    cluster.run(Command::CreateService {
        id: ServiceId::from_entropy(id(n)),
        name,
        spec: spec(pods),
    })
}

/// Claims a task on node 1, which is a pod in the namespace `shop` if it has an account.
fn claim(cluster: &mut Cluster, task: u8, service: u8, account: Option<&str>) {
    let pod = account.map(|account| Pod {
        namespace: "shop".into(),
        name: format!("pod-{task}"),
        uid: task.to_string(),
        account: account.into(),
    });
    let claim = Command::ClaimTask {
        id: TaskId::from_entropy(id(task)),
        service: ServiceId::from_entropy(id(service)),
        node: NodeId::from_entropy(id(1)),
        cgroup: "/x".into(),
        pod,
        is_running: false,
        succeeds: None,
    };
    cluster.run(claim).unwrap();
}

fn has_files(cluster: &Cluster, task: u8) -> bool {
    let assignment = cluster.state.assignment(NodeId::from_entropy(id(1)));
    assignment.find(TaskId::from_entropy(id(task))).is_some_and(|task| !task.grants.is_empty())
}

#[test]
fn pod_patterns_admit_only_matching_pods_and_other_services_admit_none() {
    let mut cluster = cluster();
    create_service(&mut cluster, 1, &["bank/*", "shop/web"]).unwrap();
    create_service(&mut cluster, 2, &[]).unwrap();
    let cases = [
        (1, Some("web"), true),
        (1, Some("other"), false),
        (1, None, false),
        (2, Some("web"), false),
        (2, None, true),
    ];
    for (task, (service, account, is_admitted)) in (1..).zip(cases) {
        claim(&mut cluster, task, service, account);
        assert_eq!(has_files(&cluster, task), is_admitted, "{service} for {account:?}");
    }
}

#[test]
fn pod_patterns_count_as_a_constraint_and_apply_to_running_pods() {
    let mut cluster = cluster();
    let deny = ClusterChange {
        unconstrained: Some(UnconstrainedPolicy::Deny),
        ..ClusterChange::default()
    };
    cluster.run(Command::ChangeCluster(deny)).unwrap();
    create_service(&mut cluster, 1, &["shop/web"]).unwrap();
    claim(&mut cluster, 1, 1, Some("web"));
    assert!(has_files(&cluster, 1));
    let Service { id, index: expected, .. } =
        cluster.state.services()[&ServiceId::from_entropy(id(1))];
    let running = RunningTasks::Keep;
    cluster
        .run(Command::UpdateService { id, expected, running, spec: spec(&["shop/next"]) })
        .unwrap();
    assert!(!has_files(&cluster, 1));
}

#[test]
fn a_kubernetes_node_replaces_only_a_kubernetes_node_with_the_same_name() {
    let mut cluster = cluster();
    create_service(&mut cluster, 1, &["*/*"]).unwrap();
    claim(&mut cluster, 1, 1, Some("web"));
    cluster.join(2);
    join(&mut cluster, 3, "one").unwrap();
    join(&mut cluster, 4, "host2").unwrap();
    let left: BTreeSet<NodeId> = cluster.state.nodes().keys().copied().collect();
    assert_eq!(left, [2, 3, 4].map(|n| NodeId::from_entropy(id(n))).into());
    assert!(!has_files(&cluster, 1));
}

#[test]
fn nodes_are_found_by_their_name_in_any_case_until_they_are_replaced() {
    let mut cluster = cluster();
    join(&mut cluster, 2, "ONE").unwrap();
    join(&mut cluster, 3, "one").unwrap();
    let found = Vec::from_iter(cluster.state.namesakes("One").map(|node| node.id));
    assert_eq!(found, [2, 3].map(|n| NodeId::from_entropy(id(n))));
}
