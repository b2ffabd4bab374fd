//! Applies random commands. After each command, the invariants must hold, and two replicas of the
//! state must be equal. Each node must get exactly the files that a simple model computes. In this
//! model, a task sees exactly the files that its service grants.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use keyhole_domain::{
    Constraint, FileMode, Labels, NodeId, Revision, SecretId, ServiceId, TaskId, Timestamp, Version,
};
use keyhole_evidence::audit::{
    Decoder, Draft, Entry, Log, Missing, Needs, Present, Query, Question,
};
use keyhole_state::*;
use proptest::prelude::*;

const NODES: u8 = 3;

fn secret(n: u8) -> SecretId {
    SecretId::from_entropy([n; 16])
}
fn service(n: u8) -> ServiceId {
    ServiceId::from_entropy([n; 16])
}
fn node(n: u8) -> NodeId {
    NodeId::from_entropy([n; 16])
}
fn task(n: u8) -> TaskId {
    TaskId::from_entropy([n; 16])
}

fn value(len: usize) -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; len + 16] }
}

fn seal() -> KeySeal {
    KeySeal { enc: vec![1], ciphertext: vec![2] }
}

fn zone(n: u8) -> Labels {
    Labels::new(BTreeMap::from([("zone".to_owned(), format!("z{n}"))])).unwrap()
}

fn init() -> Envelope {
    envelope(Command::Init(Box::new(fixture::init_cluster())))
}

fn envelope(command: Command) -> Envelope {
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
        }
    })
}

fn constraints() -> impl Strategy<Value = Vec<Constraint>> {
    let one = (0..NODES, any::<bool>()).prop_map(|(zone, equal)| {
        let operator = if equal { "==" } else { "!=" };
        format!("node.labels.zone{operator}z{zone}").parse().unwrap()
    });
    prop::collection::vec(one, 0..2)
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
            results: Vec::new()
        }),
        (1..6u64, any::<bool>())
            .prop_map(move |(n, now)| SourceStep::Ending { version: version(n), now }),
        (1..6u64).prop_map(move |n| SourceStep::Ended {
            version: version(n),
            evidence: "x".into(),
            warnings: vec![]
        }),
        Just(SourceStep::Failed { problem: "down".into() }),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    let grants = || prop::collection::vec(grant(), 0..3);
    let name = |n: u8| format!("s{n}");
    prop_oneof![
        3 => (0..4u8, 0..3usize).prop_map(move |(n, len)| Command::CreateSecret {
            id: secret(n), name: name(n).parse().unwrap(), labels: Labels::default(), value: value(len),
        }),
        6 => prop::collection::vec((0..4u8, 1..6u64), 1..3).prop_map(|items| Command::RotateSecrets {
            items: items.into_iter().map(|(n, version)| RotateItem {
                id: secret(n), version: Version::new(version).unwrap(), value: value(1),
            }).collect(), results: Vec::new() }),
        2 => (0..4u8, prop::option::of(1..5u64)).prop_map(|(n, to)| Command::RollbackSecret {
            id: secret(n), to: to.and_then(Version::new), results: Vec::new() }),
        1 => (0..4u8).prop_map(|n| Command::RemoveSecret { id: secret(n) }),
        4 => (0..4u8, source_step()).prop_map(move |(n, step)| Command::RotateAtSource { id: secret(n), step }),
        1 => (0..4u8, any::<bool>()).prop_map(|(n, now)| Command::AskRotation { ids: vec![secret(n)], now }),
        3 => (0..3u8, grants(), constraints()).prop_map(move |(n, grants, constraints)| {
            Command::CreateService {
                id: service(n), name: name(n).parse().unwrap(),
                spec: ServiceRequest { labels: Labels::default(), grants, constraints, pods: Vec::new() },
            }
        }),
        3 => (0..3u8, 1..60u64, grants(), constraints()).prop_map(|(n, expected, grants, constraints)| {
            Command::UpdateService {
                id: service(n), expected, running: RunningTasks::default(),
                spec: ServiceRequest { labels: Labels::default(), grants, constraints, pods: Vec::new() },
            }
        }),
        1 => (0..3u8).prop_map(|n| Command::RollbackService { id: service(n) }),
        1 => (0..3u8).prop_map(|n| Command::RemoveService { id: service(n) }),
        4 => (0..8u8, 0..3u8, 0..NODES).prop_map(|(n, of, on)| Command::ClaimTask {
            id: task(n), service: service(of), node: node(on), cgroup: "/x".into(), pod: None, is_running: false, succeeds: None,}),
        1 => (0..8u8, 0..NODES).prop_map(|(n, on)| Command::EndTask {
            id: task(n), node: node(on), reason: "end".into(),
        }),
        1 => (0..NODES, prop::collection::vec(0..8u8, 0..3), 0..60u64).prop_map(|(on, live, index)| Command::SyncTasks {
            node: node(on), live: live.into_iter().map(task).collect(), ca_number: 0,
            seen: Some(Revision { incarnation: 1, index }),
        }),
        3 => (0..NODES).prop_map(|n| Command::JoinNode { id: node(n), hostname: format!("h{n}"), machine: String::new() }),
        2 => (0..NODES, 0..NODES, 0..3u8).prop_map(|(n, z, a)| Command::ChangeNode {
            id: node(n),
            change: NodeChange {
                labels: Some(zone(z)),
                expected: 0,
                availability: Some([Availability::Active, Availability::Pause, Availability::Drain][a as usize]),
            },
        }),
        1 => (0..NODES).prop_map(|n| Command::RemoveNode { id: node(n), is_forced: false }),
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

/// The files on one node. For each task and path, this is the secret and the version in the file.
type Files = BTreeMap<(TaskId, String), (SecretId, Version)>;

fn oracle(state: &State, on: NodeId) -> Files {
    let mut files = Files::new();
    let Some(machine) = state.nodes().get(&on) else {
        return files;
    };
    let deny = state.cluster().unwrap().unconstrained == UnconstrainedPolicy::Deny;
    for one in state.tasks().values().filter(|t| t.node == on && t.end.is_none()) {
        let spec = &state.services()[&one.service].spec;
        let admitted = machine.availability != Availability::Drain
            && !(deny && spec.constraints.is_empty())
            && !(machine.level == 0 && spec.grants.iter().any(|grant| grant.target.is_hidden()))
            && spec.constraints.iter().all(|c| c.admits(&machine.facts(), state.level()));
        if !admitted {
            continue;
        }
        for grant in &spec.grants {
            let version = grant.pinned.unwrap_or(state.secrets()[&grant.secret].current);
            files.insert((one.id, grant.target.to_string()), (grant.secret, version));
        }
    }
    files
}

fn assigned(state: &State, on: NodeId) -> Files {
    let assignment = state.assignment(on);
    let mut files = Files::new();
    for task in &assignment.tasks {
        assert!(task.rejected.is_none() || task.grants.is_empty(), "rejected, yet with grants");
        for grant in task.grants.iter() {
            let value = (grant.value.secret, grant.value.version);
            assert_eq!(files.insert((task.id, grant.target.to_string()), value), None);
        }
    }
    let values: BTreeSet<_> = assignment.values().iter().map(|v| (v.secret, v.version)).collect();
    assert_eq!(values, files.values().copied().collect(), "values beyond the files");
    files
}

/// Updates a copy of the rows from the changes that a command reports, as the store does.
fn mirror(rows: &mut BTreeMap<RowKey, Row>, state: &State, applied: &CommandEffects) {
    for key in &applied.rows {
        match state.row(*key) {
            Some(row) => rows.insert(*key, row),
            None => rows.remove(key),
        };
    }
}

fn cases() -> u32 {
    if std::env::var_os("KEYHOLE_SOAK").is_some() { 4000 } else { 100 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    #[test]
    fn assignments_are_exactly_the_grants(commands in prop::collection::vec(command(), 1..60)) {
        let mut one = State::default();
        let mut two = State::default();
        let mut ever = std::collections::BTreeSet::new();
        let mut rows = BTreeMap::new();
        let applied = one.apply(1, &init()).unwrap();
        two.apply(1, &init()).unwrap();
        mirror(&mut rows, &one, &applied);
        for (at, command) in commands.into_iter().enumerate() {
            let index = at as u64 + 2;
            let envelope = envelope(command);
            let before = one.clone();
            let result = one.apply(index, &envelope);
            prop_assert_eq!(&result, &two.apply(index, &envelope));
            prop_assert_eq!(&one, &two, "two replicas of one log differ");
            prop_assert_eq!(one.invariants(), Ok(()));
            match &result {
                Ok(applied) => {
                    mirror(&mut rows, &one, applied);
                    // `applied` names the nodes that the command affects. All other nodes must keep
                    // their tasks and files.
                    for on in (0..NODES).map(node).filter(|on| !applied.nodes.contains(on)) {
                        let old = before.assignment(on);
                        let new = one.assignment(on);
                        prop_assert_eq!(old.tasks, new.tasks, "{:?} not named: {:?}", on, envelope);
                    }
                }
                Err(_) => {
                    let mut same = before.clone();
                    same.skip(index);
                    prop_assert_eq!(&same, &one, "a refused command changed something");
                }
            }
            for on in (0..NODES).map(node) {
                prop_assert_eq!(assigned(&one, on), oracle(&one, on));
            }
            let loaded = State::from_rows(one.index(), rows.values().cloned());
            prop_assert_eq!(&loaded, &one, "the mirrored rows are not the state");
            ever.extend(rows.keys().copied());
        }
        // A snapshot goes on after the last row that it has read, even if this row is gone.
        for after in ever.into_iter().map(Some).chain([None]) {
            let expected = rows.keys().copied().filter(|key| Some(*key) > after);
            prop_assert!(one.row_keys_after(after).eq(expected), "after {:?}", after);
        }
    }
}

/// Random commands seldom fit each other. These do, and then use the name `s0` again.
fn fitting(state: &State, mut command: Command, keeps: bool) -> Command {
    match &mut command {
        Command::UpdateService { id, expected, running, .. } => {
            *expected = state.services().get(id).map_or(0, |service| service.index);
            if keeps {
                *running = RunningTasks::Keep;
            }
        }
        Command::RotateSecrets { items, .. } => {
            for item in items {
                item.version =
                    state.secrets().get(&item.id).map_or(item.version, |it| it.last.next());
            }
        }
        Command::CreateSecret { name, .. } if name.as_str() == "s3" => {
            *name = "s0".parse().unwrap()
        }
        _ => {}
    }
    command
}

/// A state with the lines of its commands.
struct Audited {
    state: State,
    lines: Vec<String>,
}

/// A node, a service, a secret's id and a version.
type Delivery = (NodeId, String, String, u64);

impl Audited {
    fn at_level(level: u32) -> Self {
        let mut state = State::default();
        state.apply(1, &init()).unwrap();
        state.apply(2, &envelope(Command::RaiseLevel { level, members: [1].into() })).unwrap();
        Self { state, lines: Vec::new() }
    }

    fn apply(&mut self, envelope: &Envelope) {
        let index = self.state.index() + 1;
        let draft = Draft::begin(&self.state, index, envelope);
        let result = self.state.apply(index, envelope);
        if let Some(draft) = draft {
            self.lines.extend(draft.finish(&self.state, &envelope.command, &result).lines());
        }
    }

    fn deliveries(&self) -> BTreeSet<Delivery> {
        let mut all = BTreeSet::new();
        for on in (0..NODES).map(node) {
            for task in self.state.assignment(on).tasks {
                for value in task.grants.iter().map(|grant| grant.value) {
                    all.insert((
                        on,
                        task.service.to_string(),
                        value.secret.to_string(),
                        value.version.get(),
                    ));
                }
            }
        }
        all
    }

    /// Each service, secret and version in the answer, and whether it is complete.
    fn exposed(&self, question: Question) -> (BTreeSet<(String, String, u64)>, bool) {
        let query = Query::new(&self.state, question, Scope::ALL);
        let mut answer = query.exposed(self, Present::of(&self.state, None)).unwrap();
        let mut found = BTreeSet::new();
        for row in answer.found.rows(&self.state, &query, &mut answer.gaps) {
            let service = row.service.unwrap_or_default();
            let secret = row.secret_id.unwrap();
            found.extend(
                row.versions.iter().map(|version| (service.clone(), secret.clone(), *version)),
            );
        }
        (found, answer.gaps.iter().all(|gap| gap.missing == Missing::Reads))
    }
}

impl Log for Audited {
    fn scan<T>(
        &self,
        _since: u64,
        needs: Needs,
        _most: usize,
        pick: impl FnMut(Entry) -> Option<T>,
        take: impl FnMut(T) -> ControlFlow<()>,
    ) -> std::io::Result<()> {
        let mut decoder = Decoder::new(needs);
        let entries = self.lines.iter().flat_map(|line| {
            let decoded = decoder.decode(line.as_bytes());
            assert!(!decoded.is_damaged, "{line}");
            decoded.entries.into_iter().flatten()
        });
        let picked: Vec<T> = entries.filter_map(pick).collect();
        let _ = picked.into_iter().rev().try_for_each(take);
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    #[test]
    fn exposure_has_every_version_that_a_node_has_got(
        commands in prop::collection::vec(command(), 1..200),
        keeps in any::<bool>(),
        since in 0..100usize,
        level in 2..=3u32,
    ) {
        let mut audited = Audited::at_level(level);
        let mut given = BTreeSet::new();
        for (at, command) in commands.into_iter().enumerate() {
            if at >= since {
                given.extend(audited.deliveries());
            }
            audited.apply(&envelope(fitting(&audited.state, command, keeps)));
            if at < since {
                audited.lines.clear();
            }
        }
        given.extend(audited.deliveries());
        let mut found = BTreeSet::new();
        for on in (0..NODES).map(node) {
            let (rows, is_complete) = audited.exposed(Question { node: Some(on.to_string()), ..Question::default() });
            prop_assert!(is_complete);
            found.extend(rows.into_iter().map(|(service, secret, version)| (on, service, secret, version)));
        }
        prop_assert!(found.is_superset(&given), "{:?}", given.difference(&found));
        // Only a rolling update makes it find more.
        prop_assert!(keeps || found == given, "{:?}", found.difference(&given));
    }

    /// The test does not know which commands redirect secrets. It sees that a node has begun to get one.
    #[test]
    fn exposure_has_all_that_follows_a_new_way_that_an_operator_has_opened(
        commands in prop::collection::vec((command(), 0..4u32), 1..200),
        level in 2..=3u32,
    ) {
        let mut audited = Audited::at_level(level);
        let mut opened = BTreeSet::new();
        let mut given = BTreeSet::new();
        for (command, uid) in commands {
            let ways = |audited: &Audited| -> BTreeSet<_> {
                audited.deliveries().into_iter().map(|(on, service, secret, _)| (on, service, secret)).collect()
            };
            let before = ways(&audited);
            let command = fitting(&audited.state, command, false);
            let actor = match command {
                Command::ClaimTask { node, .. } | Command::NoteLevel { node, .. } => Actor::Node(node),
                _ => Actor::Local { uid, gid: 0, pid: 1, login_uid: None },
            };
            let is_theirs = matches!(actor, Actor::Local { uid: 1, .. });
            audited.apply(&Envelope { actor, ..envelope(command) });
            if is_theirs {
                opened.extend(ways(&audited).difference(&before).map(|(on, service, _)| (*on, service.clone())));
            }
            for (on, service, secret, version) in audited.deliveries() {
                if opened.contains(&(on, service.clone())) {
                    given.insert((service, secret, version));
                }
            }
        }
        let (found, is_complete) = audited.exposed(Question { actor: Some("1".into()), ..Question::default() });
        prop_assert!(is_complete || level < 3);
        prop_assert!(!is_complete || found.is_superset(&given), "{:?}", given.difference(&found));
    }
}
