//! The level 2 features for Docker: retained grants, empty values, `in` constraints, and keeping
//! versions that were imported from a file.

use keyhole_domain::ImportedVersions;
use proptest::prelude::*;

use super::*;

const SECRETS: u8 = 4;

/// A cluster with the secrets 0 to 3 and the nodes 1 and 2. Its service 1 has the secret 0 as
/// `key`.
fn cluster(level: u32) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.run(Command::RaiseLevel { level, members: [1].into() }).unwrap();
    for secret in 0..SECRETS {
        cluster.create(secret, &format!("s{secret}")).unwrap();
    }
    cluster.join(1);
    cluster.join(2);
    cluster.create_service(1, vec![grant(0, "key", None)], &[]).unwrap();
    cluster
}

fn service(cluster: &Cluster) -> &Service {
    &cluster.state.services()[&ServiceId::from_entropy(id(1))]
}

fn update(
    cluster: &mut Cluster,
    grants: Vec<GrantRequest>,
    running: RunningTasks,
) -> Result<CommandEffects, Rejection> {
    let Service { id, index: expected, .. } = *service(cluster);
    let labels = Labels::default();
    cluster.run(Command::UpdateService {
        id,
        expected,
        running,
        spec: ServiceRequest {
            any_node: false,
            labels,
            grants,
            constraints: vec![],
            pods: Vec::new(),
            update: Default::default(),
        },
    })
}

fn end_task(cluster: &mut Cluster, task: u8, node: u8) -> Result<CommandEffects, Rejection> {
    let node = NodeId::from_entropy(id(node));
    cluster.run(Command::EndTask { id: TaskId::from_entropy(id(task)), node, reason: "end".into() })
}

/// The files of a task, such as `key=s0:1`.
fn files(cluster: &Cluster, task: u8) -> Vec<String> {
    let assigned = cluster.state.assigned_task(
        cluster.state.running_or_ended_task(&TaskId::from_entropy(id(task))).unwrap(),
    );
    let grants = assigned.unwrap().grants;
    let files = grants
        .iter()
        .map(|grant| format!("{}={}:{}", grant.target, grant.name, grant.value.version));
    files.collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn a_running_task_keeps_its_grants_and_their_secrets_until_it_ends() {
    let mut cluster = cluster(2);
    cluster.claim(1, 1, 1).unwrap();
    update(&mut cluster, vec![grant(1, "key", None)], RunningTasks::Keep).unwrap();
    cluster.claim(2, 1, 2).unwrap();
    update(&mut cluster, vec![grant(2, "key", None)], RunningTasks::Keep).unwrap();
    cluster.claim(3, 1, 2).unwrap();
    let rotated = cluster.rotate(0, 2).unwrap();
    assert!(rotated.nodes.contains(&NodeId::from_entropy(id(1))));
    assert_eq!(
        [1, 2, 3].map(|task| files(&cluster, task)),
        [["key=s0:2"], ["key=s1:1"], ["key=s2:1"]]
    );
    assert!(matches!(cluster.remove(0), Err(Rejection::InUse { .. })));
    end_task(&mut cluster, 1, 1).unwrap();
    cluster.remove(0).unwrap();
    cluster
        .run(Command::RemoveNode {
            id: NodeId::from_entropy(id(2)),
            is_forced: false,
            successor: None,
        })
        .unwrap();
    assert_eq!(service(&cluster).retained, []);
}

#[test]
fn an_operators_change_reaches_the_tasks_that_keep_their_grants() {
    let mut cluster = cluster(2);
    cluster.update(1, vec![grant(0, "key", None), grant(2, "both", None)]).unwrap();
    cluster.claim(1, 1, 1).unwrap();
    update(&mut cluster, vec![grant(1, "key", None), grant(2, "moved", None)], RunningTasks::Keep)
        .unwrap();
    // The task does not get the untested secret, even if the operator pins it.
    cluster.update(1, vec![grant(1, "key", Some(1)), grant(3, "new", None)]).unwrap();
    assert_eq!(files(&cluster, 1), ["key=s0:1", "new=s3:1"]);
    let revoked = [service(&cluster).retained[0].grants[0].id].into();
    update(&mut cluster, vec![grant(3, "new", None)], RunningTasks::Follow { revoked }).unwrap();
    assert_eq!(files(&cluster, 1), ["new=s3:1"]);
    assert_eq!(service(&cluster).retained, []);
}

#[test]
fn imported_versions_are_kept_from_level_2_on() {
    for (level, is_supported) in [(1, false), (2, true)] {
        let mut cluster = cluster(level);
        let secret = SecretId::from_entropy(id(2));
        let labels =
            Labels::new([(ImportedVersions::LABEL.to_owned(), "1=web".to_owned())].into()).unwrap();
        cluster.run(Command::SetSecretLabels { id: secret, expected: 0, labels }).unwrap();
        for version in 2..20 {
            cluster.rotate(2, version).unwrap();
        }
        assert_eq!(
            cluster.state.secrets()[&secret].versions.contains(Version::FIRST),
            is_supported
        );
    }
}

#[derive(Debug, Clone)]
enum Step {
    Start(u8),
    End(u8),
    /// Docker gives the service these secrets at the targets `a`, `b` and `c`.
    Deploy([Option<u8>; 3]),
    /// An operator revokes this secret from the service.
    Revoke(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let secret = || prop::option::of(0..SECRETS);
    prop_oneof![
        (0..8u8).prop_map(Step::Start),
        (0..8u8).prop_map(Step::End),
        [secret(), secret(), secret()].prop_map(Step::Deploy),
        (0..SECRETS).prop_map(Step::Revoke),
    ]
}

proptest! {
    /// The model gives each task a copy of the list at its start.
    #[test]
    fn each_task_has_what_it_started_with_except_what_was_revoked(steps in prop::collection::vec(step(), 1..40)) {
        let mut cluster = cluster(2);
        let mut wanted = BTreeMap::from([("key", 0)]);
        let mut running: BTreeMap<u8, BTreeMap<&str, u8>> = BTreeMap::new();
        let requests = |wanted: &BTreeMap<&str, u8>| wanted.iter().map(|(target, secret)| grant(*secret, target, None)).collect();
        for step in steps {
            let before = cluster.state.clone();
            let applied = match step {
                Step::Start(task) => cluster.claim(task, 1, 1).inspect(|_| {
                    running.entry(task).or_insert_with(|| wanted.clone());
                }),
                Step::End(task) => end_task(&mut cluster, task, 1).inspect(|_| drop(running.remove(&task))),
                Step::Deploy(secrets) => {
                    wanted = ["a", "b", "c"].into_iter().zip(secrets).filter_map(|(target, secret)| Some((target, secret?))).collect();
                    update(&mut cluster, requests(&wanted), RunningTasks::Keep)
                }
                Step::Revoke(secret) => {
                    // The state itself has to find the retained grants of a secret that leaves the
                    // spec.
                    let is_in_spec = wanted.values().any(|granted| *granted == secret);
                    running.values_mut().chain([&mut wanted]).for_each(|files| files.retain(|_, granted| *granted != secret));
                    let is_named = |grant: &&Grant| !is_in_spec && grant.secret == SecretId::from_entropy(id(secret));
                    let revoked = service(&cluster).retained_grants().filter(is_named).map(|grant| grant.id).collect();
                    update(&mut cluster, requests(&wanted), RunningTasks::Follow { revoked })
                }
            };
            for (task, expected) in &running {
                let expected: Vec<_> = expected.iter().map(|(target, secret)| format!("{target}=s{secret}:1")).collect();
                prop_assert_eq!(files(&cluster, *task), expected);
            }
            let key = RowKey::Service(service(&cluster).id);
            let is_written = applied.is_ok_and(|applied| applied.rows.contains(&key));
            prop_assert!(is_written || before.row(key) == cluster.state.row(key));
        }
    }
}
