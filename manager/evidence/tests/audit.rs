//! Applies random commands, and compares the answers from their lines with the assignments that nodes have got.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

#[path = "../../state/tests/model/commands.rs"]
mod commands;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use keyhole_domain::NodeId;
use keyhole_evidence::audit::{
    Decoder, Draft, Entry, Log, Missing, Needs, Present, Query, Question,
};
use keyhole_state::*;
use proptest::prelude::*;

use commands::{NODES, cases, command, envelope, init, node};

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

/// Its line would be a new last line, which the manager would have to report again.
#[test]
fn the_report_of_an_audits_last_line_has_no_event() {
    let report = envelope(Command::NoteAuditHead { member: 1, seq: 1, hash: [1; 32] });
    assert!(Draft::begin(&State::default(), 1, &report).is_none());
}

#[test]
fn an_old_line_hides_its_text_from_a_scope_and_admits_what_it_cannot_tell() {
    let mut audited = Audited::at_level(2);
    let secret = keyhole_domain::SecretId::from_entropy([1; 16]);
    let value = SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17] };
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
            Query::new(&audited.state, Question::default(), scope).changes(&audited).unwrap();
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

    let of_root = Question { actor: Some("root".into()), ..Question::default() };
    assert!(audited.exposed(of_root.clone()).1);
    audited.apply(&envelope(Command::ChangeCluster(ClusterChange::default())));
    assert!(!audited.exposed(of_root.clone()).1);
    let later = Question { since: u64::MAX / 2, ..of_root };
    assert!(!audited.exposed(later).1, "the change still applies in a later period");
}
