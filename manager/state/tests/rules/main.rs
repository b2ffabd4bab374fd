//! The rules of the managers that are visible to operators. Each rule has its own test.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

mod expiries;
mod fleet;
mod levels;
mod managers;
mod migration;
mod naming;
mod placement;
mod pods;
mod removals;
mod retained;
mod revocations;
mod rotations;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    FileMode, Labels, NodeId, Revision, SecretId, ServiceId, TaskId, Timestamp, Version,
};
use keyhole_state::*;

struct Cluster {
    state: State,
    index: u64,
}

fn id(n: u8) -> [u8; 16] {
    [n; 16]
}

fn value(len: usize) -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; len + 16], expires_at: None }
}

fn grant(secret: u8, target: &str, pinned: Option<u64>) -> GrantRequest {
    GrantRequest {
        secret: SecretId::from_entropy(id(secret)),
        target: target.parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: FileMode::DEFAULT,
        pinned: pinned.and_then(Version::new),
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    }
}

fn seal() -> KeySeal {
    KeySeal { enc: vec![1], ciphertext: vec![2] }
}

fn keys(epochs: &[u32]) -> MemberKeys {
    MemberKeys {
        ca: seal(),
        keyring: epochs.iter().map(|epoch| (*epoch, seal())).collect(),
        ca_number: 0,
        unlock: None,
    }
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self { state: State::default(), index: 0 };
        cluster.run(Command::Init(Box::new(fixture::init_cluster()))).unwrap();
        cluster
    }

    fn run(&mut self, command: Command) -> Result<CommandEffects, Rejection> {
        let result = self.run_unchecked(command);
        self.state.check_invariants().unwrap();
        result
    }

    /// Runs a command without checking the invariants. A test with thousands of commands needs
    /// this, because each check goes through the whole state.
    fn run_unchecked(&mut self, command: Command) -> Result<CommandEffects, Rejection> {
        self.index += 1;
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        self.state
            .apply(self.index, &Envelope { at: Timestamp(self.index), actor, via: 1, command })
    }

    fn add_manager(&mut self, number: u64, epochs: &[u32]) -> Result<CommandEffects, Rejection> {
        let member = fixture::member(u8::try_from(number).unwrap());
        self.run(Command::AddMember { member, keys: keys(epochs) })
    }

    fn create(&mut self, n: u8, name: &str) -> Result<CommandEffects, Rejection> {
        let id = SecretId::from_entropy(id(n));
        let name = name.parse().unwrap();
        self.run(Command::CreateSecret { id, name, labels: Labels::default(), value: value(1) })
    }

    fn rotate(&mut self, n: u8, to: u64) -> Result<CommandEffects, Rejection> {
        let item = RotateItem {
            id: SecretId::from_entropy(id(n)),
            version: Version::new(to).unwrap(),
            value: value(1),
        };
        self.run(Command::RotateSecrets {
            items: vec![item],
            results: Vec::new(),
            mismatches: Vec::new(),
        })
    }

    fn create_service(
        &mut self,
        n: u8,
        grants: Vec<GrantRequest>,
        constraints: &[&str],
    ) -> Result<CommandEffects, Rejection> {
        self.run(Command::CreateService {
            id: ServiceId::from_entropy(id(n)),
            name: format!("service{n}").parse().unwrap(),
            spec: ServiceRequest {
                any_node: false,
                labels: Labels::default(),
                grants,
                constraints: constraints.iter().map(|text| text.parse().unwrap()).collect(),
                pods: Vec::new(),
                update: Default::default(),
            },
        })
    }

    fn update(&mut self, n: u8, grants: Vec<GrantRequest>) -> Result<CommandEffects, Rejection> {
        let id = ServiceId::from_entropy(id(n));
        let expected = self.state.services()[&id].index;
        let labels = Labels::default();
        self.run(Command::UpdateService {
            running: RunningTasks::default(),
            id,
            expected,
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

    fn claim(&mut self, task: u8, service: u8, node: u8) -> Result<CommandEffects, Rejection> {
        self.run(Command::ClaimTask {
            id: TaskId::from_entropy(id(task)),
            service: ServiceId::from_entropy(id(service)),
            node: NodeId::from_entropy(id(node)),
            cgroup: "/x".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        })
    }

    fn join(&mut self, n: u8) {
        let id = NodeId::from_entropy(id(n));
        self.run(Command::JoinNode(NewNode::new(id, format!("host{n}")))).unwrap();
    }

    fn remove(&mut self, n: u8) -> Result<CommandEffects, Rejection> {
        self.run(Command::RemoveSecret { id: SecretId::from_entropy(id(n)) })
    }

    fn secret(&self, n: u8) -> &Secret {
        &self.state.secrets()[&SecretId::from_entropy(id(n))]
    }
}

#[test]
fn a_secret_in_use_cannot_be_removed_and_the_error_lists_the_services() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![grant(1, "a", None)], &[]).unwrap();
    cluster.create_service(2, vec![grant(1, "b", None)], &[]).unwrap();
    let error = cluster.remove(1).unwrap_err();
    assert_eq!(error.kind(), RejectionKind::FailedPrecondition);
    let text = error.to_string();
    assert!(text.contains("'db'") && text.contains("service1, service2"), "{text}");
}

#[test]
fn the_previous_spec_keeps_a_secret_in_use_so_that_rollback_never_breaks() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![grant(1, "a", None)], &[]).unwrap();
    cluster.update(1, vec![]).unwrap();
    assert!(matches!(cluster.remove(1), Err(Rejection::InUse { .. })));
    cluster.run(Command::RollbackService { id: ServiceId::from_entropy(id(1)) }).unwrap();
    cluster.update(1, vec![]).unwrap();
    cluster.update(1, vec![]).unwrap();
    cluster.remove(1).unwrap();
}

#[test]
fn names_are_unique_and_case_sensitive() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    assert_eq!(cluster.create(2, "db").unwrap_err().kind(), RejectionKind::AlreadyExists);
    cluster.create(2, "DB").unwrap();
}

#[test]
fn a_value_sealed_for_another_version_is_refused() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    assert!(matches!(cluster.rotate(1, 3), Err(Rejection::VersionRaced { .. })));
    assert!(matches!(cluster.rotate(1, 1), Err(Rejection::VersionRaced { .. })));
    cluster.rotate(1, 2).unwrap();
    assert_eq!(cluster.secret(1).current.get(), 2);
}

#[test]
fn several_rotations_in_one_command_are_atomic() {
    let mut cluster = Cluster::new();
    cluster.create(1, "a").unwrap();
    cluster.create(2, "b").unwrap();
    let item = |n: u8, to: u64| RotateItem {
        id: SecretId::from_entropy(id(n)),
        version: Version::new(to).unwrap(),
        value: value(1),
    };
    let both = |b: u64| Command::RotateSecrets {
        items: vec![item(1, 2), item(2, b)],
        results: Vec::new(),
        mismatches: Vec::new(),
    };
    assert!(cluster.run(both(9)).is_err());
    assert_eq!(cluster.secret(1).current, Version::FIRST);
    cluster.run(both(2)).unwrap();
    assert_eq!((cluster.secret(1).current.get(), cluster.secret(2).current.get()), (2, 2));
}

#[test]
fn rollback_moves_current_and_numbers_are_never_reused() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    cluster.rotate(1, 2).unwrap();
    let rollback =
        |to| Command::RollbackSecret { id: SecretId::from_entropy(id(1)), to, results: Vec::new() };
    cluster.run(rollback(None)).unwrap();
    assert_eq!(cluster.secret(1).current, Version::FIRST);
    assert!(matches!(cluster.run(rollback(None)), Err(Rejection::NoPreviousVersion { .. })));
    let missing = cluster.run(rollback(Version::new(7))).unwrap_err();
    assert!(missing.to_string().contains("kept versions: 1, 2"), "{missing}");
    assert!(matches!(cluster.rotate(1, 2), Err(Rejection::VersionRaced { .. })));
    cluster.rotate(1, 3).unwrap();
    assert_eq!(cluster.secret(1).current.get(), 3);
}

#[test]
fn the_last_ten_versions_the_current_and_the_pinned_are_kept() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    cluster.rotate(1, 2).unwrap();
    cluster.create_service(1, vec![grant(1, "a", Some(2))], &[]).unwrap();
    for to in 3..=20 {
        cluster.rotate(1, to).unwrap();
    }
    let kept: Vec<u64> = cluster.secret(1).versions.numbers().map(|v| v.get()).collect();
    assert_eq!(kept, [2, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20]);
    cluster.update(1, vec![]).unwrap();
    assert!(cluster.secret(1).versions.contains(Version::new(2).unwrap()));
    cluster.update(1, vec![]).unwrap();
    assert!(!cluster.secret(1).versions.contains(Version::new(2).unwrap()));
}

#[test]
fn a_grant_keeps_its_id_until_it_changes() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    let numbers = |cluster: &Cluster| -> Vec<u64> {
        let service = &cluster.state.services()[&ServiceId::from_entropy(id(1))];
        service.spec.grants.iter().map(|grant| grant.id.0).collect()
    };
    cluster.create_service(1, vec![grant(1, "a", None), grant(1, "b", None)], &[]).unwrap();
    assert_eq!(numbers(&cluster), [1, 2]);
    let moved = GrantRequest { uid: 7, ..grant(1, "a", None) };
    cluster.update(1, vec![moved, grant(1, "b", None)]).unwrap();
    assert_eq!(numbers(&cluster), [3, 2]);
    cluster.update(1, vec![grant(1, "a", None), grant(1, "b", None)]).unwrap();
    assert_eq!(numbers(&cluster), [4, 2]);
}

#[test]
fn targets_conflict_after_normalising() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    for (a, b) in [("foo", "/run/secrets/foo"), ("a//b", "a/b"), ("a", "a/b")] {
        let result = cluster.create_service(1, vec![grant(1, a, None), grant(1, b, None)], &[]);
        assert!(matches!(result, Err(Rejection::TargetConflict { .. })), "{a} {b}");
    }
    cluster.create_service(1, vec![grant(1, "a", None), grant(1, "b", None)], &[]).unwrap();
}

/// Commands, rows of the store and records of a backup are messages of limited size. A service must
/// fit into each of them, so its constraints need limits.
#[test]
fn constraints_have_a_limit_in_number_and_in_bytes() {
    let mut cluster = Cluster::new();
    let numbered: Vec<_> = (0..=128).map(|n| format!("node.hostname!=h{n}")).collect();
    let parse_all =
        |texts: &[String]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
    let long = format!("node.labels.{}==x", "k".repeat(64 * 1024));
    for (n, texts) in (1..).zip([&numbered[..], &[long][..]]) {
        let texts: Vec<_> = texts.iter().map(String::as_str).collect();
        let refused = cluster.create_service(n, vec![], &texts).unwrap_err();
        assert!(matches!(refused, Rejection::TooManyConstraints { .. }), "{refused}");
    }
    let texts: Vec<_> = numbered[..128].iter().map(String::as_str).collect();
    cluster.create_service(1, vec![], &texts).unwrap();
    let id = ServiceId::from_entropy(id(1));
    let refused = cluster.run(Command::UpdateService {
        running: RunningTasks::default(),
        id,
        expected: cluster.state.services()[&id].index,
        spec: ServiceRequest {
            any_node: false,
            labels: Labels::default(),
            grants: vec![],
            constraints: parse_all(&numbered),
            pods: Vec::new(),
            update: Default::default(),
        },
    });
    assert!(matches!(refused, Err(Rejection::TooManyConstraints { count: 129, .. })));
}

#[test]
fn a_node_that_may_not_hold_a_service_gets_nothing_and_its_task_says_why() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![grant(1, "a", None)], &["node.hostname==other"]).unwrap();
    let applied = cluster.claim(1, 1, 1).unwrap();
    let Outcome::Claimed { rejected: Some(reason) } = applied.outcome else { panic!() };
    assert!(reason.contains("host1") && reason.contains("node.hostname==other"), "{reason}");
    assert!(cluster.state.assignment(NodeId::from_entropy(id(1))).tasks.is_empty());
    let task = &cluster.state.running_or_ended_task(&TaskId::from_entropy(id(1))).unwrap();
    assert_eq!(cluster.state.admission(task), TaskAdmission::Rejected(reason));
}

#[test]
fn a_running_task_loses_its_files_when_its_node_is_no_longer_admitted() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![grant(1, "a", None)], &["node.labels.zone!=eu"]).unwrap();
    cluster.claim(1, 1, 1).unwrap();
    let node = NodeId::from_entropy(id(1));
    assert_eq!(cluster.state.assignment(node).tasks[0].grants.len(), 1);
    let labels = Labels::new(BTreeMap::from([("zone".into(), "eu".into())])).unwrap();
    let change = NodeChange { labels: Some(labels), ..NodeChange::default() };
    let applied = cluster.run(Command::ChangeNode { id: node, change }).unwrap();
    assert!(applied.nodes.contains(&node));
    let assigned = &cluster.state.assignment(node).tasks[0];
    assert!(assigned.grants.is_empty() && assigned.rejected.is_some());
}

/// The caller reads an object, changes it and writes it back. The write must fail if somebody else
/// has changed the object since the caller read it.
#[test]
fn stale_label_and_spec_updates_are_refused() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![], &[]).unwrap();
    let node = NodeId::from_entropy(id(1));
    let secret = SecretId::from_entropy(id(1));
    let service = ServiceId::from_entropy(id(1));
    let labels = |zone: &str| Labels::new([("zone".to_owned(), zone.to_owned())].into()).unwrap();
    let label_node = |expected, zone| {
        let change = NodeChange { labels: Some(labels(zone)), expected, availability: None };
        Command::ChangeNode { id: node, change }
    };
    let label_secret =
        |expected, zone| Command::SetSecretLabels { id: secret, expected, labels: labels(zone) };
    let label_service = |expected, zone| Command::UpdateService {
        running: RunningTasks::default(),
        id: service,
        expected,
        spec: ServiceRequest {
            any_node: false,
            labels: labels(zone),
            grants: vec![],
            constraints: vec![],
            pods: Vec::new(),
            update: Default::default(),
        },
    };
    let indexes = |state: &State| {
        let node = &state.nodes()[&node];
        let secret = &state.secrets()[&secret];
        [node.index, secret.index, state.services()[&service].index]
    };
    let base_indexes = indexes(&cluster.state);
    let change = |zone| {
        let [node, secret, service] = base_indexes;
        [label_node(node, zone), label_secret(secret, zone), label_service(service, zone)]
    };
    for (kind, (first, second)) in
        ["node", "secret", "service"].into_iter().zip(change("eu").into_iter().zip(change("us")))
    {
        cluster.run(first).unwrap();
        let refused = cluster.run(second).unwrap_err();
        assert!(matches!(refused, Rejection::OutOfSequence { .. }), "{refused}");
        assert!(refused.to_string().contains(kind), "{refused}");
    }
    let state = &cluster.state;
    assert_eq!(state.nodes()[&node].labels.value("zone"), Some("eu"));
    assert_eq!(state.secrets()[&secret].labels.value("zone"), Some("eu"));
    assert_eq!(state.services()[&service].spec.labels.value("zone"), Some("eu"));
    assert_eq!(indexes(state).iter().filter(|index| base_indexes.contains(index)).count(), 0);
    // Index 0 skips the check.
    cluster.run(label_node(0, "us")).unwrap();
    cluster.run(label_secret(0, "us")).unwrap();
}

#[test]
fn a_removed_node_gets_nothing() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![grant(1, "a", None)], &[]).unwrap();
    cluster.claim(1, 1, 1).unwrap();
    let node = NodeId::from_entropy(id(1));
    let applied =
        cluster.run(Command::RemoveNode { id: node, is_forced: false, successor: None }).unwrap();
    assert!(applied.nodes.contains(&node));
    assert!(cluster.state.assignment(node).tasks.is_empty());
    assert!(matches!(cluster.claim(2, 1, 1), Err(Rejection::NotAMember { .. })));
}

#[test]
fn a_node_cannot_end_or_claim_another_nodes_task() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.join(2);
    cluster.create_service(1, vec![], &[]).unwrap();
    cluster.claim(1, 1, 1).unwrap();
    let task = TaskId::from_entropy(id(1));
    let other = NodeId::from_entropy(id(2));
    let end = Command::EndTask { id: task, node: other, reason: "mine".into() };
    assert!(matches!(cluster.run(end), Err(Rejection::TaskOnOtherNode { .. })));
    assert!(matches!(cluster.claim(1, 1, 2), Err(Rejection::IdTaken { .. })));
}

/// A node's list of its tasks may be applied late. By then, the node may have claimed more tasks.
/// These later tasks are not in the list, but they must not lose their files.
#[test]
fn a_stale_task_list_does_not_end_later_claims() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create_service(1, vec![], &[]).unwrap();
    let node = NodeId::from_entropy(id(1));
    cluster.claim(1, 1, 1).unwrap();
    let before = cluster.state.revision();
    cluster.claim(2, 1, 1).unwrap();
    let sync = |seen| Command::SyncTasks { node, live: vec![], seen: Some(seen), ca_number: 0 };
    let live = |cluster: &Cluster| {
        let tasks = cluster.state.assignment(node).tasks.clone();
        tasks.iter().map(|task| task.id).collect::<Vec<_>>()
    };
    let one = TaskId::from_entropy(id(1));
    let two = TaskId::from_entropy(id(2));
    let another = Revision { incarnation: before.incarnation + 1, ..cluster.state.revision() };
    for seen in [Revision::default(), another] {
        cluster.run(sync(seen)).unwrap();
        assert_eq!(live(&cluster), [one, two], "{seen}: it can't be told");
    }
    cluster.run(sync(before)).unwrap();
    assert_eq!(live(&cluster), [two]);
    // A second claim of the same task counts like a new claim.
    let late = cluster.state.revision();
    cluster.claim(2, 1, 1).unwrap();
    cluster.run(sync(late)).unwrap();
    assert_eq!(live(&cluster), [two]);
    cluster.run(sync(cluster.state.revision())).unwrap();
    assert_eq!(live(&cluster), []);
}

/// A task ends if it is missing in the node's list. The node may claim such a task again, because
/// the node knows best which tasks it has.
#[test]
fn an_unlisted_task_can_be_reclaimed_but_an_exited_one_cannot() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create_service(1, vec![], &[]).unwrap();
    let node = NodeId::from_entropy(id(1));
    let one = TaskId::from_entropy(id(1));
    cluster.claim(1, 1, 1).unwrap();
    let late = Command::SyncTasks { node, live: vec![], seen: None, ca_number: 0 };
    cluster.run(late.clone()).unwrap();
    assert!(cluster.state.assignment(node).tasks.is_empty());
    let again = cluster.claim(1, 1, 1).unwrap();
    assert_eq!(again.outcome, Outcome::Claimed { rejected: None });
    assert!(again.nodes.contains(&node) && again.rows.contains(&RowKey::Task(one)));
    assert_eq!(cluster.state.assignment(node).tasks.len(), 1);
    cluster.run(late).unwrap();
    cluster.join(2);
    assert!(matches!(cluster.claim(1, 1, 2), Err(Rejection::IdTaken { .. })), "it is not theirs");
    cluster.claim(1, 1, 1).unwrap();
    cluster.run(Command::EndTask { id: one, node, reason: "it is over".into() }).unwrap();
    assert!(matches!(cluster.claim(1, 1, 1), Err(Rejection::IdTaken { .. })));
}

/// Without a limit, somebody with a stolen node key could claim any number of tasks. All managers
/// would keep these tasks in memory.
#[test]
fn live_tasks_per_node_are_limited() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    cluster.create_service(1, vec![], &[]).unwrap();
    let node = NodeId::from_entropy(id(1));
    let service = *cluster.state.services().keys().next().unwrap();
    let number = |n: u16| TaskId::from_entropy([n.to_le_bytes(); 8].concat().try_into().unwrap());
    let claim = |n| Command::ClaimTask {
        id: number(n),
        service,
        node,
        cgroup: "/c".into(),
        pod: None,
        is_running: false,
        succeeds: None,
    };
    for n in 0..4096 {
        cluster.run_unchecked(claim(n)).unwrap();
    }
    let error = cluster.run(claim(4096)).unwrap_err();
    assert!(matches!(error, Rejection::TooManyTasks { limit: 4096, .. }), "{error}");
    cluster.run(claim(0)).expect("it has that one");
    let end = Command::EndTask { id: number(0), node, reason: String::new() };
    cluster.run(end).unwrap();
    cluster.run(claim(4096)).unwrap();
}

#[test]
fn the_quota_counts_every_kept_version() {
    let mut cluster = Cluster::new();
    cluster.create(1, "db").unwrap();
    let quota = |bytes| {
        Command::ChangeCluster(ClusterChange { quota_bytes: Some(bytes), ..Default::default() })
    };
    cluster.run(quota(2)).unwrap();
    cluster.rotate(1, 2).unwrap();
    let error = cluster.rotate(1, 3).unwrap_err();
    assert_eq!(error.kind(), RejectionKind::ResourceExhausted);
    assert!(matches!(cluster.run(quota(1)), Err(Rejection::QuotaBelowUse { .. })));
}

#[test]
fn sizes_are_checked_again_when_applied() {
    let mut cluster = Cluster::new();
    for (len, is_valid) in [(0, false), (1, true), (512_000, true), (512_001, false)] {
        let id = SecretId::from_entropy([len as u8; 16]);
        let name = format!("s{len}");
        let name = name.parse().unwrap();
        let labels = Labels::default();
        let result = cluster.run(Command::CreateSecret { id, name, labels, value: value(len) });
        assert_eq!(result.is_ok(), is_valid, "{len}");
    }
}
