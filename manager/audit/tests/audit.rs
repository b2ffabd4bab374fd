//! Applies random commands, and compares audit query results with the nodes' actual assignments.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

#[path = "../../state/tests/model/commands.rs"]
mod commands;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use keyhole_audit::{
    Decoder, DeliverySnapshot, Entry, EventActor, EventDraft, LineKinds, Log, Missing, Query,
    QueryFilter,
};
use keyhole_domain::NodeId;
use keyhole_state::*;
use proptest::prelude::*;

use commands::{NODES, cases, command, envelope, init, node};

/// Adjusts a random command to the state, since most would otherwise be refused. Also reuses the
/// name `s0`.
fn make_applicable(state: &State, mut command: Command, retains_grants: bool) -> Command {
    match &mut command {
        Command::UpdateService { id, expected, running, .. } => {
            *expected = state.services().get(id).map_or(0, |service| service.index);
            if retains_grants {
                *running = RunningTasks::Keep;
            }
        }
        Command::RotateSecrets { items, .. } => {
            for item in items {
                item.version =
                    state.secrets().get(&item.id).map_or(item.version, |secret| secret.last.next());
            }
        }
        Command::CreateSecret { name, .. } if name.as_str() == "s3" => {
            *name = "s0".parse().unwrap()
        }
        _ => {}
    }
    command
}

/// A state with its audit log.
struct AuditedState {
    state: State,
    lines: Vec<String>,
}

/// A node, a service, a secret's id and a version.
type Delivery = (NodeId, String, String, u64);

impl AuditedState {
    fn at_level(level: u32) -> Self {
        let mut state = State::default();
        state.apply(1, &init()).unwrap();
        state.apply(2, &envelope(Command::RaiseLevel { level, members: [1].into() })).unwrap();
        Self { state, lines: Vec::new() }
    }

    fn apply(&mut self, envelope: &Envelope) {
        let index = self.state.index() + 1;
        let draft = EventDraft::begin(&self.state, index, envelope);
        let result = self.state.apply(index, envelope);
        let event = draft.map(|draft| draft.finish(&self.state, &envelope.command, &result));
        for mut line in event.iter().flat_map(|event| event.lines()) {
            // Releases wrote no facts at these levels.
            if self.state.level() < 3 {
                line.replace_range(line.find(r#","facts":"#).unwrap().., "}");
            }
            self.lines.push(line);
        }
    }

    fn deliveries(&self) -> BTreeSet<Delivery> {
        let mut all = BTreeSet::new();
        for node_id in (0..NODES).map(node) {
            for task in self.state.assignment(node_id).tasks {
                for value in task.grants.iter().map(|grant| grant.value) {
                    all.insert((
                        node_id,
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
    fn exposed(&self, filter: QueryFilter) -> (BTreeSet<(String, String, u64)>, bool) {
        let query = Query::new(&self.state, filter, Scope::ALL);
        let mut answer =
            query.exposed(self, DeliverySnapshot::from_state(&self.state, None)).unwrap();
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

impl Log for AuditedState {
    fn scan<T>(
        &self,
        _since: u64,
        needs: LineKinds,
        _limit: usize,
        select: impl FnMut(Entry) -> Option<T>,
        consume: impl FnMut(T) -> ControlFlow<()>,
    ) -> std::io::Result<()> {
        let mut decoder = Decoder::new(needs);
        let entries = self.lines.iter().flat_map(|line| {
            let decoded = decoder.decode(line.as_bytes());
            assert!(!decoded.is_damaged, "{line}");
            decoded.entries.into_iter().flatten()
        });
        let selected: Vec<T> = entries.filter_map(select).collect();
        let _ = selected.into_iter().rev().try_for_each(consume);
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    #[test]
    fn exposure_includes_every_version_delivered_to_a_node(
        commands in prop::collection::vec(command(), 1..200),
        retains_grants in any::<bool>(),
        since in 0..100usize,
        level in 2..=3u32,
    ) {
        let mut audited = AuditedState::at_level(level);
        let mut delivered = BTreeSet::new();
        for (position, command) in commands.into_iter().enumerate() {
            if position >= since {
                delivered.extend(audited.deliveries());
            }
            audited.apply(&envelope(make_applicable(&audited.state, command, retains_grants)));
            if position < since {
                audited.lines.clear();
            }
        }
        delivered.extend(audited.deliveries());
        let mut found = BTreeSet::new();
        for node_id in (0..NODES).map(node) {
            let (rows, is_complete) = audited.exposed(QueryFilter { node: Some(node_id.to_string()), ..QueryFilter::default() });
            prop_assert!(is_complete);
            found.extend(rows.into_iter().map(|(service, secret, version)| (node_id, service, secret, version)));
        }
        prop_assert!(found.is_superset(&delivered), "{:?}", delivered.difference(&found));
        // Only a rolling update makes it find more.
        prop_assert!(retains_grants || found == delivered, "{:?}", found.difference(&delivered));
    }

    /// The test does not know which commands redirect secrets. It observes when a node starts
    /// receiving one.
    #[test]
    fn exposure_includes_all_deliveries_over_a_route_an_operator_opened(
        commands in prop::collection::vec((command(), 0..4u32), 1..200),
        level in 2..=3u32,
    ) {
        let mut audited = AuditedState::at_level(level);
        let mut opened = BTreeSet::new();
        let mut delivered = BTreeSet::new();
        for (command, uid) in commands {
            let routes = |audited: &AuditedState| -> BTreeSet<_> {
                audited.deliveries().into_iter().map(|(node_id, service, secret, _)| (node_id, service, secret)).collect()
            };
            let before = routes(&audited);
            let command = make_applicable(&audited.state, command, false);
            let actor = match command {
                Command::ClaimTask { node, .. } | Command::NoteLevel { node, .. } => Actor::Node(node),
                _ => Actor::Local { uid, gid: 0, pid: 1, login_uid: None },
            };
            let is_suspect = matches!(actor, Actor::Local { uid: 1, .. });
            audited.apply(&Envelope { actor, ..envelope(command) });
            if is_suspect {
                opened.extend(routes(&audited).difference(&before).map(|(node_id, service, _)| (*node_id, service.clone())));
            }
            for (node_id, service, secret, version) in audited.deliveries() {
                if opened.contains(&(node_id, service.clone())) {
                    delivered.insert((service, secret, version));
                }
            }
        }
        let (found, is_complete) = audited.exposed(QueryFilter { actor: Some("1".into()), ..QueryFilter::default() });
        prop_assert!(is_complete || level < 3);
        prop_assert!(!is_complete || found.is_superset(&delivered), "{:?}", delivered.difference(&found));
    }
}

/// Its line would be a new last line, which the manager would have to report again.
#[test]
fn an_audit_head_report_is_not_audited() {
    let report = envelope(Command::NoteAuditHead { member: 1, seq: 1, hash: [1; 32] });
    assert!(EventDraft::begin(&State::default(), 1, &report).is_none());
}

#[test]
fn legacy_lines_are_redacted_for_scoped_viewers_and_report_gaps() {
    let mut audited = AuditedState::at_level(2);
    let secret = keyhole_domain::SecretId::from_entropy([1; 16]);
    let value = SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None };
    let name = "web-db".parse().unwrap();
    audited.apply(&envelope(Command::CreateSecret {
        id: secret,
        name,
        labels: Default::default(),
        value,
    }));
    let grant = GrantRequest {
        secret,
        target: "db".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: keyhole_domain::FileMode::DEFAULT,
        pinned: None,
        reads: Default::default(),
        window: keyhole_domain::Window::OFF,
    };
    audited.apply(&envelope(Command::CreateService {
        id: keyhole_domain::ServiceId::from_entropy([1; 16]),
        name: "merger".parse().unwrap(),
        spec: ServiceRequest { grants: vec![grant], ..Default::default() },
    }));
    audited.apply(&envelope(Command::RemoveSecret { id: secret }));
    assert!(audited.lines.iter().all(|line| !line.contains("facts")));

    let texts = |scope| {
        let answer =
            Query::new(&audited.state, QueryFilter::default(), scope).changes(&audited).unwrap();
        let texts: Vec<String> = answer.found.into_iter().map(|row| row.text).collect();
        (texts, answer.gaps.iter().count())
    };
    assert!(texts(Scope::ALL).0[0].contains("service(s): merger"));
    let patterns = ["web*".to_owned()];
    let hidden = ["web-db: refused: only a viewer without a scope sees the reason", "web-db"];
    assert_eq!(
        texts(Scope::new(&patterns, &patterns).unwrap()),
        (hidden.map(Into::into).into(), 1)
    );

    let root_filter = QueryFilter { actor: Some("root".into()), ..QueryFilter::default() };
    assert!(audited.exposed(root_filter.clone()).1);
    audited.apply(&envelope(Command::ChangeCluster(ClusterChange::default())));
    assert!(!audited.exposed(root_filter.clone()).1);
    let later = QueryFilter { since: u64::MAX / 2, ..root_filter };
    assert!(!audited.exposed(later).1, "the change still applies in a later period");
}

#[test]
fn a_raise_lists_the_services_that_it_gives_pause() {
    for (level, is_listed) in [(4, true), (5, false)] {
        let mut audited = AuditedState::at_level(level);
        let label = (keyhole_domain::OnRotate::LABEL.to_owned(), "restart".to_owned());
        let labels = keyhole_domain::Labels::new([label].into()).unwrap();
        audited.apply(&envelope(Command::CreateService {
            id: keyhole_domain::ServiceId::from_entropy([1; 16]),
            name: "web".parse().unwrap(),
            spec: ServiceRequest { labels, ..Default::default() },
        }));
        audited.apply(&envelope(Command::RaiseLevel { level: 7, members: [1].into() }));
        let line = audited.lines.last().unwrap();
        assert_eq!(line.contains("web") && line.contains("pause"), is_listed, "{line}");
    }
}

#[test]
fn a_persons_access_ends_with_their_last_session() {
    let mut audited = AuditedState::at_level(5);
    let mut apply = |hour: u64, command| {
        let at = keyhole_domain::Timestamp::from_secs(1 + hour * 3600);
        audited.apply(&Envelope { at, ..envelope(command) });
    };
    let secret = keyhole_domain::SecretId::from_entropy([1; 16]);
    let service = keyhole_domain::ServiceId::from_entropy([1; 16]);
    let value =
        || SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None };
    let grant = GrantRequest {
        secret,
        target: "db".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: keyhole_domain::FileMode::DEFAULT,
        pinned: None,
        reads: Default::default(),
        window: keyhole_domain::Window::OFF,
    };
    let spec = ServiceRequest { grants: vec![grant], ..Default::default() };
    apply(
        0,
        Command::CreateSecret {
            id: secret,
            name: "db".parse().unwrap(),
            labels: Default::default(),
            value: value(),
        },
    );
    apply(0, Command::CreateService { id: service, name: "web".parse().unwrap(), spec });
    apply(0, Command::JoinNode(NewNode::new(node(0), "alpha".into())));
    apply(
        0,
        Command::ClaimTask {
            id: keyhole_domain::TaskId::MIN,
            service,
            node: node(0),
            cgroup: "/task".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        },
    );
    for (hour, number) in [(7, 2), (9, 3)] {
        let version = keyhole_domain::Version::new(number).unwrap();
        let items = vec![RotateItem { id: secret, version, value: value() }];
        apply(hour, Command::RotateSecrets { items, results: Vec::new(), mismatches: Vec::new() });
    }

    // The person has only created the service.
    let root = EventActor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
    let subject = Some(keyhole_domain::LoginSubject { id: "leaver".into(), name: None }.into());
    let person = EventActor::Operator { id: node(1).to_string(), name: "ops".into(), subject };
    let [root, person] = [root, person].map(|actor| serde_json::to_string(&actor).unwrap());
    audited.lines[1] = audited.lines[1].replace(&root, &person);
    let (found, _) =
        audited.exposed(QueryFilter { actor: Some("leaver".into()), ..QueryFilter::default() });
    assert_eq!(Vec::from_iter(found.into_iter().map(|(.., version)| version)), [1, 2]);
}
