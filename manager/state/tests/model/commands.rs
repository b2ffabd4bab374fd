//! Random commands. The tests of `keyhole-audit` use them, too.

use std::collections::BTreeMap;

use keyhole_domain::{
    Constraint, FileMode, Labels, NodeId, Revision, SecretId, ServiceId, TaskId, Timestamp, Version,
};
use keyhole_state::*;
use proptest::prelude::*;

pub(crate) const NODES: u8 = 3;

fn secret(n: u8) -> SecretId {
    SecretId::from_entropy([n; 16])
}
fn service(n: u8) -> ServiceId {
    ServiceId::from_entropy([n; 16])
}
pub(crate) fn node(n: u8) -> NodeId {
    NodeId::from_entropy([n; 16])
}
fn task(n: u8) -> TaskId {
    TaskId::from_entropy([n; 16])
}

fn value(len: usize) -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; len + 16], expires_at: None }
}

fn seal() -> KeySeal {
    KeySeal { enc: vec![1], ciphertext: vec![2] }
}

fn zone(n: u8) -> Labels {
    Labels::new(BTreeMap::from([("zone".to_owned(), format!("z{n}"))])).unwrap()
}

pub(crate) fn init() -> Envelope {
    envelope(Command::Init(Box::new(fixture::init_cluster())))
}

pub(crate) fn envelope(command: Command) -> Envelope {
    Envelope {
        at: Timestamp(1),
        actor: Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None },
        via: 1,
        command,
    }
}

fn grant() -> impl Strategy<Value = GrantRequest> {
    let target = prop::sample::select(vec!["a", "b", "a/b", "tls/key", "tls/cert", ".env"]);
    (0..4u8, target, 0..2u32, prop::option::of(1..4u64)).prop_map(|(n, target, uid, pinned)| {
        GrantRequest {
            secret: secret(n),
            target: target.parse().unwrap(),
            uid,
            gid: 0,
            mode: FileMode::DEFAULT,
            pinned: pinned.and_then(Version::new),
            reads: keyhole_domain::ReadPattern::Once,
            window: keyhole_domain::Window::OFF,
        }
    })
}

fn constraints() -> impl Strategy<Value = Vec<Constraint>> {
    let constraint = (0..NODES, any::<bool>()).prop_map(|(zone, equal)| {
        let operator = if equal { "==" } else { "!=" };
        format!("node.labels.zone{operator}z{zone}").parse().unwrap()
    });
    prop::collection::vec(constraint, 0..2)
}

fn source_step() -> impl Strategy<Value = SourceStep> {
    let version = |number| Version::new(number).unwrap();
    let name = |n: u8| format!("s{n}").parse().unwrap();
    prop_oneof![
        (0..4u8).prop_map(move |n| SourceStep::Begin { name: name(n) }),
        (2..60u64, 1..6u64, 0..2u8).prop_map(move |(index, number, role)| SourceStep::Deliver {
            run: Revision { incarnation: 1, index },
            credential: format!("role{role}"),
            version: version(number),
            value: value(1),
            results: Vec::new(),
            mismatches: Vec::new(),
        }),
        (1..6u64, any::<bool>())
            .prop_map(move |(n, now)| SourceStep::Ending { version: version(n), now }),
        (1..6u64).prop_map(move |n| SourceStep::Ended {
            version: version(n),
            evidence: "x".into(),
            warnings: vec![]
        }),
        Just(SourceStep::Failed { problem: "down".into() }),
        Just(SourceStep::Proven { evidence: String::new() }),
    ]
}

pub(crate) fn command() -> impl Strategy<Value = Command> {
    let grants = || prop::collection::vec(grant(), 0..3);
    let name = |n: u8| format!("s{n}");
    prop_oneof![
        3 => (0..4u8, 0..3usize).prop_map(move |(n, len)| Command::CreateSecret {
            id: secret(n), name: name(n).parse().unwrap(), labels: Labels::default(), value: value(len),
        }),
        6 => prop::collection::vec((0..4u8, 1..6u64), 1..3).prop_map(|items| Command::RotateSecrets {
            items: items.into_iter().map(|(n, version)| RotateItem {
                id: secret(n), version: Version::new(version).unwrap(), value: value(1),
            }).collect(), results: Vec::new(), mismatches: Vec::new() }),
        2 => (0..4u8, prop::option::of(1..5u64)).prop_map(|(n, to)| Command::RollbackSecret {
            id: secret(n), to: to.and_then(Version::new), results: Vec::new() }),
        1 => (0..4u8).prop_map(|n| Command::RemoveSecret { id: secret(n) }),
        4 => (0..4u8, source_step()).prop_map(move |(n, step)| Command::RotateAtSource { id: secret(n), step }),
        1 => (0..4u8, any::<bool>()).prop_map(|(n, now)| Command::AskRotation { ids: vec![secret(n)], now }),
        3 => (0..3u8, grants(), constraints()).prop_map(move |(n, grants, constraints)| {
            Command::CreateService {
                id: service(n), name: name(n).parse().unwrap(),
                spec: ServiceRequest { any_node: false, labels: Labels::default(), grants, constraints, pods: Vec::new(), update: Default::default() },
            }
        }),
        3 => (0..3u8, 1..60u64, grants(), constraints()).prop_map(|(n, expected, grants, constraints)| {
            Command::UpdateService {
                id: service(n), expected, running: RunningTasks::default(),
                spec: ServiceRequest { any_node: false, labels: Labels::default(), grants, constraints, pods: Vec::new(), update: Default::default() },
            }
        }),
        1 => (0..3u8).prop_map(|n| Command::RollbackService { id: service(n) }),
        1 => (0..3u8).prop_map(|n| Command::RemoveService { id: service(n) }),
        4 => (0..8u8, 0..3u8, 0..NODES).prop_map(|(n, service_n, node_n)| Command::ClaimTask {
            id: task(n), service: service(service_n), node: node(node_n), cgroup: "/x".into(), pod: None, is_running: false, succeeds: None,}),
        1 => (0..8u8, 0..NODES).prop_map(|(n, node_n)| Command::EndTask {
            id: task(n), node: node(node_n), reason: "end".into(),
        }),
        1 => (0..NODES, prop::collection::vec(0..8u8, 0..3), 0..60u64).prop_map(|(node_n, live, index)| Command::SyncTasks {
            node: node(node_n), live: live.into_iter().map(task).collect(), ca_number: 0,
            seen: Some(Revision { incarnation: 1, index }),
        }),
        3 => (0..NODES).prop_map(|n| Command::JoinNode(NewNode::new(node(n), format!("h{n}")))),
        2 => (0..NODES, 0..NODES, 0..3u8).prop_map(|(n, z, a)| Command::ChangeNode {
            id: node(n),
            change: NodeChange {
                labels: Some(zone(z)),
                expected: 0,
                availability: Some([Availability::Active, Availability::Pause, Availability::Drain][a as usize]),
            },
        }),
        1 => (0..NODES).prop_map(|n| Command::RemoveNode { id: node(n), is_forced: false, successor: None }),
        1 => (1..6u64).prop_map(|id| Command::AddMember {
            member: Member {
                id, node: node(200 + id as u8), hostname: format!("m{id}"), address: format!("m{id}:1"), seal_key: [0; 32],
                voter: true,
            },
            keys: MemberKeys { ca: seal(), keyring: [(1, seal())].into(), ca_number: 0, unlock: None },
        }),
        1 => (1..6u64).prop_map(|id| Command::PromoteMember {
            id,
            keys: MemberKeys { ca: seal(), keyring: [(1, seal())].into(), ca_number: 0, unlock: None },
        }),
        1 => (1..6u64).prop_map(|id| Command::DemoteMember { id, voters: [].into() }),
        1 => (1..6u64).prop_map(|id| Command::RemoveMember { id, voters: [].into() }),
        1 => (1..6u64, 1..60u64).prop_map(|(member, seq)| Command::NoteAuditHead { member, seq, hash: [1; 32] }),
        1 => (0..2u32).prop_map(|level| Command::RaiseLevel { level, members: [1].into() }),
        1 => (0..NODES, 0..2u32).prop_map(|(n, level)| Command::NoteLevel { node: node(n), level }),
        1 => any::<bool>().prop_map(|deny| Command::ChangeCluster(ClusterChange {
            unconstrained: Some(if deny { UnconstrainedPolicy::Deny } else { UnconstrainedPolicy::Allow }),
            ..ClusterChange::default()
        })),
    ]
}

pub(crate) fn cases() -> u32 {
    if std::env::var_os("KEYHOLE_SOAK").is_some() { 4000 } else { 100 }
}
