//! Commands and rows must be the same after encoding and decoding.

mod fallback;
mod fleet;
mod golden;
mod levels;
mod operators;
mod removals;
mod rollout;
mod services;
mod templates;

use super::*;
use crate::codec::{decode_row, encode_row};
use keyhole_domain::{Labels, NodeId, Revision, SecretId, ServiceId, TaskId, Timestamp, Version};
use keyhole_state::{
    Availability, FormerCa, GrantRequest, KeySeal, Member, MemberKeys, NewNode, Operator,
    RenderedResult, Role, RunningTasks, Scope, SealedKey, SealedValue, ServiceRequest, SourceStep,
    State, TokenRecord, TokenRole, UnconstrainedPolicy, UnlockSeal,
};
use prost::Message;

fn labels() -> Labels {
    Labels::new([("k".to_owned(), "v".to_owned())].into()).unwrap()
}

fn value(byte: u8) -> SealedValue {
    SealedValue { epoch: 1, salt: [byte; 32], ciphertext: vec![byte; 40], expires_at: None }
}

fn key() -> SealedKey {
    let seal = KeySeal { enc: vec![1; 32], ciphertext: vec![2; 48] };
    SealedKey { seals: [(1, seal)].into() }
}

fn third_key() -> SealedKey {
    SealedKey { seals: key().seals.into_values().map(|seal| (3, seal)).collect() }
}

fn grants(secret: SecretId) -> Vec<GrantRequest> {
    let grant = GrantRequest {
        secret,
        target: "tls/key".parse().unwrap(),
        uid: 1000,
        gid: 7,
        mode: "0440".parse().unwrap(),
        pinned: Version::new(1),
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    };
    let other = GrantRequest { target: "b".parse().unwrap(), pinned: None, ..grant.clone() };
    vec![grant, other]
}

/// Every kind of command at least once, in an order in which the state accepts them all.
fn history() -> Vec<Command> {
    let secret = SecretId::from_entropy([1; 16]);
    let spare = SecretId::from_entropy([9; 16]);
    let service = ServiceId::from_entropy([2; 16]);
    let node = NodeId::from_entropy([3; 16]);
    let task = TaskId::from_entropy([4; 16]);
    let operator = NodeId::from_entropy([12; 16]);
    let token = TokenRecord { hash: [5; 32], salt: [6; 32], epoch: 1 };
    let member = Member {
        id: 1,
        node,
        hostname: String::new(),
        address: "a:1".into(),
        seal_key: [7; 32],
        voter: true,
    };
    let second = Member {
        id: 2,
        node: NodeId::from_entropy([10; 16]),
        hostname: "beta".into(),
        address: "b:2".into(),
        ..member.clone()
    };
    let third = Member { id: 3, node: NodeId::from_entropy([11; 16]), ..second.clone() };
    let restored = TokenRecord { hash: [12; 32], salt: [13; 32], epoch: 2 };
    let seal = KeySeal { enc: vec![3; 32], ciphertext: vec![4; 48] };
    let keys =
        MemberKeys { ca: seal.clone(), keyring: [(1, seal)].into(), ca_number: 0, unlock: None };
    let new_token = token.clone();
    let key_seal = keys.ca.clone();
    let fourth = Member { id: 4, node: NodeId::from_entropy([12; 16]), ..second.clone() };
    let constraints = vec!["node.labels.k==v".parse().unwrap()];
    let name = || "web".parse().unwrap();
    let mut commands = vec![
        Command::Init(Box::new(InitCluster {
            id: keyhole_domain::ClusterId::from_entropy([8; 16]),
            ca_certificate: vec![1, 2, 3],
            ca_key: key(),
            value_key: key(),
            worker_token: token.clone(),
            manager_token: token.clone(),
            certificate_seconds: 86_400,
            member,
        })),
        Command::CreateSecret {
            id: secret,
            name: "a".parse().unwrap(),
            labels: labels(),
            value: value(1),
        },
        Command::CreateSecret {
            id: spare,
            name: "b".parse().unwrap(),
            labels: labels(),
            value: value(2),
        },
        Command::SetSecretLabels { id: secret, expected: 2, labels: Labels::default() },
        Command::RotateSecrets {
            items: vec![RotateItem { id: secret, version: Version::FIRST.next(), value: value(3) }],
            results: Vec::new(),
            mismatches: Vec::new(),
        },
        Command::RollbackSecret { id: secret, to: Some(Version::FIRST), results: Vec::new() },
        Command::RemoveSecret { id: spare },
        Command::JoinNode(NewNode::new(node, "alpha".into())),
        Command::ChangeNode {
            id: node,
            change: NodeChange {
                labels: Some(labels()),
                expected: 8,
                availability: Some(Availability::Pause),
            },
        },
        Command::CreateService {
            id: service,
            name: name(),
            spec: ServiceRequest {
                any_node: false,
                labels: labels(),
                grants: grants(secret),
                constraints,
                pods: Vec::new(),
                update: Default::default(),
            },
        },
        Command::UpdateService {
            id: service,
            expected: 10,
            running: RunningTasks::default(),
            spec: ServiceRequest {
                any_node: false,
                labels: labels(),
                grants: grants(secret),
                constraints: vec![],
                pods: Vec::new(),
                update: Default::default(),
            },
        },
        Command::RollbackService { id: service },
        Command::ClaimTask {
            id: task,
            service,
            node,
            cgroup: "/x".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        },
        Command::SyncTasks {
            node,
            live: vec![task],
            seen: Some(Revision { incarnation: 1, index: 13 }),
            ca_number: 0,
        },
        Command::EndTask { id: task, node, reason: "gone".into() },
        Command::RotateToken { role: TokenRole::Manager, token },
        Command::ChangeCluster(ClusterChange {
            unconstrained: Some(UnconstrainedPolicy::Deny),
            quota_bytes: Some(1 << 20),
            certificate_seconds: Some(60),
            address: Some((1, "b:2".into())),
        }),
        Command::RemoveService { id: service },
        Command::RemoveNode { id: node, is_forced: false, successor: None },
        Command::AddMember { member: second, keys: keys.clone() },
        Command::DemoteMember { id: 2, voters: [].into() },
        Command::PromoteMember { id: 2, keys: keys.clone() },
        Command::RotateKeyring(Box::new(NewKey {
            epoch: 2,
            key: SealedKey { seals: [(1, keys.ca.clone()), (2, keys.ca)].into() },
            worker_token: TokenRecord { epoch: 2, ..new_token.clone() },
            manager_token: TokenRecord { epoch: 2, ..new_token },
        })),
        Command::Reseal {
            items: vec![ResealItem {
                id: secret,
                version: Version::FIRST,
                from: 1,
                value: SealedValue { epoch: 2, ..value(1) },
            }],
        },
        Command::RemoveMember { id: 2, voters: [].into() },
        Command::NoteAuditHead { member: 1, seq: 7, hash: [11; 32] },
        Command::NoteBackup { recipients: vec!["age1x".into()] },
        Command::Reseal {
            items: vec![ResealItem {
                id: secret,
                version: Version::FIRST.next(),
                from: 1,
                value: SealedValue { epoch: 2, ..value(3) },
            }],
        },
        Command::Restore(Box::new(Restoration {
            member: third,
            ca_certificate: vec![4, 5, 6],
            ca_key: third_key(),
            former: FormerCa {
                certificate: vec![1, 2, 3],
                cross: vec![7, 8],
                until: Timestamp(u64::MAX),
            },
            epoch: 2,
            value_key: third_key(),
            worker_token: restored.clone(),
            manager_token: restored,
        })),
        Command::ForceNewCluster { member: 3 },
        Command::RotateCa(Box::new(NewCa {
            number: 2,
            certificate: vec![14],
            key: third_key(),
            former: FormerCa {
                certificate: vec![4, 5, 6],
                cross: vec![15],
                until: Timestamp(u64::MAX),
            },
        })),
        Command::NoteCertificate { member: 3, ca_number: 2 },
        Command::ForgetFormerCas,
        Command::CreateOperator(Box::new(Operator {
            id: operator,
            name: "ann@example.org".parse().unwrap(),
            role: Role::Writer,
            scope: Scope::new(&["web-*".to_owned()], &["web".to_owned()]).unwrap(),
            public_key: [12; 32],
            created_at: Timestamp(7),
            seconds: 60,
            not_after: 67,
            recipients: Vec::new(),
            pods: None,
            login: None,
            renewed_for_ca: None,
            older_copy: None,
            ends_at: None,
        })),
        Command::RenewOperator {
            id: operator,
            not_after: 90,
            ca_number: 1,
            keeps_former_ca: false,
        },
        Command::RemoveOperator { id: operator },
        Command::RenewStoreKeys(Box::new(NewStoreKeys {
            number: 1,
            unlock: Some(third_key()),
            why: RenewalReason::Autolock,
        })),
        Command::NoteStore { member: 3, under: StoreKeyId { number: 1, locked: true } },
        Command::AddMember {
            member: fourth,
            keys: MemberKeys {
                keyring: [(2, key_seal.clone())].into(),
                ca: key_seal.clone(),
                ca_number: 2,
                unlock: Some(UnlockSeal { number: 1, seal: key_seal }),
            },
        },
        Command::ShowUnlockKey,
        Command::NoteUnlockKey { number: 1 },
        Command::Shred,
        Command::ShowToken { role: TokenRole::Worker, is_lasting: false },
        Command::TransferLeader { to: 2 },
        Command::DemoteMember { id: 4, voters: [3, 4].into() },
        Command::RemoveMember { id: 4, voters: [3].into() },
        // From here on, older managers cannot take part. See `levels`.
        Command::RaiseLevel { level: 1, members: [3].into() },
        Command::JoinNode(NewNode::new(node, "alpha".into())),
        Command::NoteLevel { node, level: 1 },
        Command::RotateSecrets {
            items: vec![RotateItem {
                id: secret,
                version: Version::new(3).unwrap(),
                value: SealedValue { epoch: 2, ..value(4) },
            }],
            results: Vec::new(),
            mismatches: Vec::new(),
        },
    ];
    let run = Revision { incarnation: 3, index: commands.len() as u64 + 1 };
    commands.extend(rotation(secret, run));
    let client = ServiceId::from_entropy([13; 16]);
    let each_use =
        |grant| GrantRequest { pinned: None, reads: keyhole_domain::ReadPattern::EachUse, ..grant };
    commands.extend([
        Command::RaiseLevel { level: 2, members: [3].into() },
        Command::CreateService {
            id: client,
            name: "client".parse().unwrap(),
            spec: ServiceRequest {
                any_node: false,
                labels: Labels::default(),
                grants: grants(secret).into_iter().map(each_use).collect(),
                constraints: vec![],
                pods: Vec::new(),
                update: Default::default(),
            },
        },
    ]);
    let created = commands.len() as u64;
    let update = |expected, running| Command::UpdateService {
        id: client,
        expected,
        running,
        spec: ServiceRequest {
            any_node: false,
            labels: Labels::default(),
            grants: vec![],
            constraints: vec!["node.hostname in alpha,beta".parse().unwrap()],
            pods: Vec::new(),
            update: Default::default(),
        },
    };
    let task = TaskId::from_entropy([14; 16]);
    commands.extend([
        Command::ChangeCluster(ClusterChange {
            unconstrained: Some(UnconstrainedPolicy::Allow),
            ..ClusterChange::default()
        }),
        Command::ClaimTask {
            id: task,
            service: client,
            node,
            cgroup: "/x".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        },
        update(created, RunningTasks::Keep),
        update(created + 3, RunningTasks::Follow { revoked: [keyhole_domain::GrantId(1)].into() }),
    ]);
    let run = Revision { incarnation: 3, index: commands.len() as u64 + 1 };
    commands.extend(rotation_with_warning(secret, run));
    commands.extend(pod_on_its_machine());
    let index = commands.len() as u64;
    commands.extend(templates::commands(index));
    let availability = Some(Availability::Pause);
    let id = TaskId::from_entropy([22; 16]);
    commands.extend([
        Command::NoteNodeCertificate { node, not_before: 5 },
        Command::ShowToken { role: TokenRole::Manager, is_lasting: true },
        Command::ChangeNode {
            id: node,
            change: NodeChange { availability, ..NodeChange::default() },
        },
        Command::ClaimTask {
            id,
            service: client,
            node,
            cgroup: "/x".into(),
            pod: None,
            is_running: true,
            succeeds: None,
        },
        Command::CreateOperator(Box::new(Operator {
            id: NodeId::from_entropy([23; 16]),
            name: "nightly".parse().unwrap(),
            role: Role::Backup,
            scope: Scope::ALL,
            public_key: [23; 32],
            created_at: Timestamp(1),
            seconds: 60,
            not_after: 61,
            recipients: vec!["age1x".into()],
            pods: None,
            login: None,
            renewed_for_ca: None,
            older_copy: None,
            ends_at: None,
        })),
    ]);
    commands.extend(templates::external_store(commands.len() as u64));
    commands.extend(canary_rotation());
    commands.push(Command::RaiseLevel { level: 3, members: [3].into() });
    commands.extend(revocation());
    commands.push(Command::RemoveNode { id: node, is_forced: true, successor: None });
    commands.extend(rollout::commands(commands.len() as u64));
    commands.push(Command::RaiseLevel { level: 4, members: [3].into() });
    commands.extend(services::node_cache());
    commands.extend(checked_values(commands.len() as u64));
    commands.extend(rollout::first_run());
    commands.extend(rollout::later_source_steps());
    commands.extend(operators::commands());
    commands.extend(services::window());
    commands.push(Command::RaiseLevel { level: 5, members: [3].into() });
    commands.push(rollout::step_states());
    commands.extend(fallback::commands(commands.len() as u64, 2));
    commands.extend(fleet::commands());
    commands.push(operators::update());
    commands
}

/// It needs the node and the template of `canary_rotation`.
fn revocation() -> Vec<Command> {
    let node = NodeId::from_entropy([35; 16]);
    let service = ServiceId::from_entropy([39; 16]);
    let grant = GrantRequest {
        secret: SecretId::from_entropy([34; 16]),
        target: "login".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: keyhole_domain::FileMode::DEFAULT,
        pinned: None,
        reads: keyhole_domain::ReadPattern::EachUse,
        window: keyhole_domain::Window::OFF,
    };
    let constraints = vec!["node.hostname==delta".parse().unwrap()];
    let spec = ServiceRequest { grants: vec![grant], constraints, ..Default::default() };
    vec![
        Command::CreateService { id: service, name: "revoked".parse().unwrap(), spec },
        Command::ClaimTask {
            id: TaskId::from_entropy([40; 16]),
            service,
            node,
            cgroup: "/z".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        },
        Command::RemoveService { id: service },
        Command::ConfirmRevocations { node, revision: Revision { incarnation: 3, index: 1_000 } },
    ]
}

/// `index` is that of the command before these.
fn checked_values(index: u64) -> Vec<Command> {
    let id = SecretId::from_entropy([63; 16]);
    let value = || SealedValue { epoch: 2, expires_at: Some(Timestamp(5)), ..value(9) };
    let name = || "expiring".parse().unwrap();
    let pair = ValueKey { secret: id, version: Version::FIRST.next() };
    let mismatch = keyhole_state::Mismatch {
        certificate: pair,
        key: pair,
        matching_certificate: Version::FIRST,
        matching_key: Version::FIRST,
        is_forced: false,
    };
    let deliver = SourceStep::Deliver {
        run: Revision { incarnation: 3, index: index + 3 },
        credential: "b".into(),
        version: pair.version,
        value: value(),
        results: Vec::new(),
        mismatches: vec![mismatch],
    };
    vec![
        Command::CreateSecret { id, name: name(), labels: Labels::default(), value: value() },
        Command::SetExpiry { id, version: Version::FIRST, at: Timestamp(6) },
        Command::RotateAtSource { id, step: SourceStep::Begin { name: name() } },
        Command::RotateAtSource { id, step: deliver },
    ]
}

/// It needs the secrets of `external_store`.
fn canary_rotation() -> Vec<Command> {
    let [user, result] = [30, 34].map(|n| SecretId::from_entropy([n; 16]));
    let node = NodeId::from_entropy([35; 16]);
    let service = ServiceId::from_entropy([36; 16]);
    let [canary, successor] = [37, 38].map(|n| TaskId::from_entropy([n; 16]));
    let value = || SealedValue { epoch: 2, ..value(9) };
    let item =
        |id, number| RotateItem { id, version: Version::new(number).unwrap(), value: value() };
    let grant = GrantRequest {
        secret: user,
        target: "user".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: keyhole_domain::FileMode::new(0o444).unwrap(),
        pinned: None,
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    };
    let spec = ServiceRequest {
        any_node: false,
        labels: Labels::new([("keyhole.on-rotate".into(), "restart".into())].into()).unwrap(),
        grants: vec![grant],
        constraints: vec!["node.hostname==delta".parse().unwrap()],
        pods: Vec::new(),
        update: Default::default(),
    };
    let claim = |id, succeeds| Command::ClaimTask {
        id,
        service,
        node,
        cgroup: "/y".into(),
        pod: None,
        is_running: false,
        succeeds,
    };
    let begin = |number, task| Command::BeginTrial {
        items: vec![item(user, number)],
        results: vec![RenderedResult::Changed(item(result, number))],
        tasks: [task].into(),
        mismatches: Vec::new(),
    };
    let end = |number, has_passed| Command::EndTrial {
        id: user,
        version: Version::new(number).unwrap(),
        has_passed,
        reason: "why".into(),
    };
    vec![
        Command::WriteTemplate(Box::new(keyhole_state::NewTemplate {
            name: "login".parse().unwrap(),
            labels: Labels::default(),
            expected: 0,
            text: value(),
            inputs: vec![keyhole_domain::ValueKey { secret: user, version: Version::FIRST }],
            field: None,
            result: item(result, 1),
        })),
        Command::JoinNode(NewNode::new(node, "delta".into())),
        Command::NoteLevel { node, level: 2 },
        Command::CreateService { id: service, name: "tried".parse().unwrap(), spec },
        claim(canary, None),
        begin(2, canary),
        claim(successor, Some(canary)),
        end(2, false),
        begin(3, successor),
        end(3, true),
    ]
}

fn pod_on_its_machine() -> [Command; 4] {
    let node = NodeId::from_entropy([15; 16]);
    let service = ServiceId::from_entropy([16; 16]);
    let pod = keyhole_domain::Pod {
        namespace: "shop".into(),
        name: "web-1".into(),
        uid: "7".into(),
        account: "web".into(),
    };
    let spec = ServiceRequest {
        any_node: false,
        labels: Labels::default(),
        grants: vec![],
        constraints: vec![],
        pods: vec!["shop/*".parse().unwrap()],
        update: Default::default(),
    };
    let id = TaskId::from_entropy([17; 16]);
    [
        Command::JoinNode(NewNode { machine: "9".into(), ..NewNode::new(node, "gamma".into()) }),
        Command::NoteLevel { node, level: 2 },
        Command::CreateService { id: service, name: "pods".parse().unwrap(), spec },
        Command::ClaimTask {
            id,
            service,
            node,
            cgroup: "/x".into(),
            pod: Some(pod),
            is_running: false,
            succeeds: None,
        },
    ]
}

/// A second rotation, at level 2. `run` is the revision after its first step.
fn rotation_with_warning(id: SecretId, run: Revision) -> Vec<Command> {
    let version = Version::new(6).unwrap();
    let source = |step| Command::RotateAtSource { id, step };
    let value = |byte| SealedValue { epoch: 2, ..value(byte) };
    let item = RotateItem { id, version: version.next(), value: value(8) };
    let warnings = vec!["a replica did not answer".into()];
    vec![
        source(SourceStep::Begin { name: "a".parse().unwrap() }),
        source(SourceStep::Deliver {
            run,
            credential: "shop_b".into(),
            version,
            value: value(7),
            results: Vec::new(),
            mismatches: Vec::new(),
        }),
        Command::RotateSecrets { items: vec![item], results: Vec::new(), mismatches: Vec::new() },
        source(SourceStep::Ending { version, now: true }),
        source(SourceStep::Ended { version, evidence: "none".into(), warnings }),
    ]
}

/// The steps of a rotator after `history`. `run` is the revision after the first of them.
fn rotation(id: SecretId, run: Revision) -> Vec<Command> {
    let version = |number| Version::new(number).unwrap();
    let source = |step| Command::RotateAtSource { id, step };
    let value = |byte| SealedValue { epoch: 2, ..value(byte) };
    let item = RotateItem { id, version: version(5), value: value(6) };
    vec![
        source(SourceStep::Begin { name: "a".parse().unwrap() }),
        Command::AskRotation { ids: vec![id], now: true },
        source(SourceStep::Failed { problem: "the source is down".into() }),
        source(SourceStep::Deliver {
            run,
            credential: "shop_a".into(),
            version: version(4),
            value: value(5),
            results: Vec::new(),
            mismatches: Vec::new(),
        }),
        Command::RotateSecrets { items: vec![item], results: Vec::new(), mismatches: Vec::new() },
        source(SourceStep::Ending { version: version(4), now: true }),
        source(SourceStep::Ended {
            version: version(4),
            evidence: "none".into(),
            warnings: vec![],
        }),
    ]
}

fn actors() -> Vec<Actor> {
    let id = NodeId::from_entropy([3; 16]);
    vec![
        Actor::Local { uid: 1, gid: 2, pid: 3, login_uid: None },
        Actor::Operator { id, subject: None },
        Actor::Node(id),
        Actor::Joiner { address: "x".into() },
        Actor::Manager(1),
    ]
}

/// The same envelope, but from a local caller. No other kind of actor may send all of these
/// commands.
fn by_root(envelope: Envelope) -> Envelope {
    Envelope { actor: actors()[0].clone(), ..envelope }
}

#[test]
fn every_command_and_every_row_round_trips() {
    histories().into_iter().for_each(check_round_trips);
}

fn check_round_trips(history: Vec<Command>) {
    let mut state = State::default();
    for (at, command) in history.into_iter().enumerate() {
        let actor = actors()[at % 5].clone();
        let envelope = Envelope { at: Timestamp(at as u64), actor, via: at as u64, command };
        let bytes = encode_envelope(&envelope).encode_to_vec();
        let back = decode_envelope(v1::Envelope::decode(&*bytes).unwrap()).unwrap();
        assert_eq!(back, envelope);
        state.apply(at as u64 + 1, &by_root(envelope)).unwrap();
        state.check_invariants().unwrap();
        let rows: Vec<_> = state.row_keys().into_iter().filter_map(|key| state.row(key)).collect();
        let again = rows.iter().map(|row| decode_row(encode_row(row)).unwrap());
        assert_eq!(State::from_rows(state.index(), again), state);
    }
}

/// The bytes of each command of [`history`]. After each command come the rows that the state then
/// has. Each record has the cluster level at which it was written, and the name of its message.
fn encoded_records() -> Vec<(u32, &'static str, Vec<u8>)> {
    histories().into_iter().flat_map(encode_history).collect()
}

/// Each begins with a new cluster.
fn histories() -> [Vec<Command>; 3] {
    let mut newest = services::level_7();
    newest.extend(operators::fixed_end());
    newest.extend(removals::commands(newest.len() as u64));
    [history(), newest, fallback::level_7()]
}

fn encode_history(commands: Vec<Command>) -> Vec<(u32, &'static str, Vec<u8>)> {
    let mut records = Vec::new();
    let mut state = State::default();
    for (at, command) in commands.into_iter().enumerate() {
        let mut actor = actors()[at % 5].clone();
        if let Actor::Local { login_uid, .. } = &mut actor {
            *login_uid = (state.level() >= 2).then_some(4);
        }
        if let Actor::Operator { subject, .. } = &mut actor {
            *subject = (state.level() >= 4).then(operators::subject);
        }
        let via = u64::from(at % 5 == 4);
        let envelope = Envelope { at: Timestamp(at as u64), actor, via, command };
        let bytes = encode_envelope(&envelope).encode_to_vec();
        state.apply(at as u64 + 1, &by_root(envelope)).unwrap();
        records.push((state.level(), "Envelope", bytes));
        for row in state.row_keys().into_iter().filter_map(|key| state.row(key)) {
            records.push((state.level(), "Row", encode_row(&row).encode_to_vec()));
        }
    }
    records
}

#[test]
fn records_of_a_newer_version_are_refused() {
    assert!(decode_envelope(v1::Envelope::default()).is_err());
    assert!(decode_row(v1::Row::default()).is_err());
}
