//! Several managers rotate template inputs concurrently, each building its command from a stale
//! state. Whichever commands are accepted, each result must be rendered from the current versions
//! of its inputs.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    FileMode, Labels, NEWEST_LEVEL, ReadPattern, SecretId, ServiceId, Timestamp, ValueKey, Version,
};
use keyhole_state::*;
use proptest::prelude::*;

/// The secrets from this number on are results.
const INPUTS: u8 = 3;

fn id(n: u8) -> SecretId {
    SecretId::from_entropy([n; 16])
}

fn value(content: Vec<u8>) -> SealedValue {
    SealedValue {
        epoch: 1,
        salt: [0; 32],
        ciphertext: [content, vec![0; 16]].concat(),
        expires_at: None,
    }
}

/// What a manager would render from these versions. Like a field, it changes only with every second
/// one.
fn rendered(inputs: &[ValueKey]) -> SealedValue {
    let fields = Vec::from_iter(inputs.iter().map(|input| (input.secret, input.version.get() / 2)));
    value(format!("{fields:?}").into_bytes())
}

fn current(state: &State, inputs: &[SecretId], changed: &[ValueKey]) -> Option<Vec<ValueKey>> {
    inputs
        .iter()
        .map(|secret| {
            let new = changed.iter().find(|key| key.secret == *secret).copied();
            new.or(Some(ValueKey {
                secret: *secret,
                version: state.secrets().get(secret)?.current,
            }))
        })
        .collect()
}

fn next(state: &State, id: SecretId) -> Version {
    state.secrets().get(&id).map_or(Version::FIRST, |secret| secret.last.next())
}

fn results(state: &State, changed: &[ValueKey]) -> Vec<RenderedResult> {
    let templates: BTreeMap<SecretId, &Template> = changed
        .iter()
        .flat_map(|key| state.templates_of(key.secret))
        .map(|template| (template.secret, template))
        .collect();
    templates
        .into_iter()
        .map(|(id, template)| {
            let version = next(state, id);
            let value = rendered(&current(state, &template.inputs, changed).unwrap());
            if state.level() >= 3 && value == rendered(&state.current_inputs(id)) {
                RenderedResult::Unchanged(ValueKey { secret: id, version })
            } else {
                RenderedResult::Changed(RotateItem { id, version, value })
            }
        })
        .collect()
}

#[derive(Debug, Clone)]
enum Request {
    Create(u8),
    Rotate(BTreeSet<u8>),
    Rollback(u8),
    Write(u8, Vec<u8>),
    Remove(u8),
    Restore(u8),
    Purge(u8),
    Pin(u8, u64),
    Unpin,
}

impl Request {
    fn command(&self, state: &State) -> Option<Command> {
        let service = ServiceId::from_entropy([1; 16]);
        Some(match self {
            Self::Create(n) => Command::CreateSecret {
                id: id(*n),
                name: format!("s{n}").parse().unwrap(),
                labels: Labels::default(),
                value: value(vec![1]),
            },
            Self::Rotate(all) => {
                let changed: Vec<_> = all
                    .iter()
                    .map(|n| ValueKey { secret: id(*n), version: next(state, id(*n)) })
                    .collect();
                let items = changed.iter().map(|key| RotateItem {
                    id: key.secret,
                    version: key.version,
                    value: value(vec![1]),
                });
                Command::RotateSecrets {
                    items: items.collect(),
                    results: results(state, &changed),
                    mismatches: Vec::new(),
                }
            }
            Self::Rollback(n) => {
                let version = state.rollback_target(id(*n))?;
                let results = results(state, &[ValueKey { secret: id(*n), version }]);
                Command::RollbackSecret { id: id(*n), to: Some(version), results }
            }
            Self::Write(n, inputs) => {
                let inputs = current(state, &Vec::from_iter(inputs.iter().copied().map(id)), &[])?;
                Command::WriteTemplate(Box::new(NewTemplate {
                    name: format!("s{n}").parse().unwrap(),
                    labels: Labels::default(),
                    expected: state.secrets().get(&id(*n)).map_or(0, |secret| secret.index),
                    text: value(vec![1]),
                    field: None,
                    result: RotateItem {
                        id: id(*n),
                        version: next(state, id(*n)),
                        value: rendered(&inputs),
                    },
                    inputs,
                }))
            }
            Self::Remove(n) => Command::RemoveSecret { id: id(*n) },
            Self::Purge(n) => {
                Command::PurgeSecret { id: id(*n), name: format!("s{n}").parse().unwrap() }
            }
            Self::Restore(n) => {
                let removed = &state.removed_secret(id(*n))?.secret;
                let rendered = match state.removed_template(id(*n)) {
                    None => None,
                    Some((_, inputs)) => {
                        let inputs = current(state, &inputs, &[])?;
                        Some(Box::new(NewTemplate {
                            name: removed.name.clone(),
                            labels: Labels::default(),
                            expected: removed.index,
                            text: value(vec![1]),
                            field: None,
                            result: RotateItem {
                                id: id(*n),
                                version: removed.last.next(),
                                value: rendered(&inputs),
                            },
                            inputs,
                        }))
                    }
                };
                Command::RestoreSecret { id: id(*n), name: removed.name.clone(), rendered }
            }
            Self::Pin(n, version) => {
                let target = "a".parse().unwrap();
                let pinned = Version::new(*version);
                let grant = GrantRequest {
                    secret: id(*n),
                    target,
                    uid: 0,
                    gid: 0,
                    mode: FileMode::DEFAULT,
                    pinned,
                    reads: ReadPattern::Once,
                    window: keyhole_domain::Window::OFF,
                };
                let spec = ServiceRequest {
                    any_node: false,
                    labels: Labels::default(),
                    grants: vec![grant],
                    constraints: vec![],
                    pods: vec![],
                    update: Default::default(),
                };
                Command::CreateService { id: service, name: "web".parse().unwrap(), spec }
            }
            Self::Unpin => Command::RemoveService { id: service },
        })
    }
}

fn request() -> impl Strategy<Value = Request> {
    let any = || 0..INPUTS + 2;
    prop_oneof![
        8 => prop::collection::btree_set(0..INPUTS, 1..3).prop_map(Request::Rotate),
        1 => any().prop_map(|n| Request::Rotate([n].into())),
        3 => any().prop_map(Request::Rollback),
        3 => (INPUTS..INPUTS + 2, prop::collection::vec(0..INPUTS + 1, 0..3)).prop_map(|(n, inputs)| Request::Write(n, inputs)),
        3 => any().prop_map(Request::Remove),
        4 => any().prop_map(Request::Restore),
        1 => any().prop_map(Request::Purge),
        1 => (any(), 1..6u64).prop_map(|(n, version)| Request::Pin(n, version)),
        1 => Just(Request::Unpin),
    ]
}

#[derive(Default)]
struct Cluster {
    state: State,
    /// The rows as the database would store them.
    rows: BTreeMap<RowKey, Row>,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::default();
        cluster.run(Command::Init(Box::new(fixture::init_cluster()))).unwrap();
        cluster.run(Command::RaiseLevel { level: 2, members: [1].into() }).unwrap();
        (0..INPUTS).for_each(|n| cluster.submit(Request::Create(n)).unwrap());
        cluster
    }

    fn run(&mut self, command: Command) -> Result<(), Rejection> {
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        let envelope = Envelope { at: Timestamp(1), actor, via: 1, command };
        for key in self.state.apply(self.state.index() + 1, &envelope)?.rows {
            self.rows.remove(&key);
            self.rows.extend(self.state.row(key).map(|row| (key, row)));
        }
        Ok(())
    }

    fn submit(&mut self, request: Request) -> Result<(), Rejection> {
        self.run(request.command(&self.state).unwrap())
    }

    /// Writes a template whose result has this size.
    fn write(&mut self, n: u16, inputs: &[u8], size: usize) -> Result<(), Rejection> {
        let Some(Command::WriteTemplate(mut new)) =
            Request::Write(9, inputs.into()).command(&self.state)
        else {
            panic!()
        };
        let mut entropy = [200; 16];
        entropy[..2].copy_from_slice(&n.to_be_bytes());
        new.name = format!("t{n}").parse().unwrap();
        new.result = RotateItem {
            id: SecretId::from_entropy(entropy),
            version: Version::FIRST,
            value: value(vec![0; size]),
        };
        self.run(Command::WriteTemplate(new))
    }
}

proptest! {
    #[test]
    fn each_result_is_rendered_from_the_current_inputs(requests in prop::collection::vec((request(), 0..3usize), 1..80), level in prop::sample::select(vec![2, 3, NEWEST_LEVEL])) {
        let mut cluster = Cluster::new();
        cluster.run(Command::RaiseLevel { level, members: [1].into() }).unwrap();
        let mut past = vec![cluster.state.clone()];
        for (request, age) in requests {
            let Some(command) = request.command(&past[past.len().saturating_sub(1 + age)]) else { continue };
            let outcome = cluster.run(command);
            prop_assert!(age > 0 || outcome != Err(Rejection::ResultsRaced), "{request:?} was not overtaken");
            let state = &cluster.state;
            state.check_invariants().unwrap();
            // This also shows that a refused command has changed nothing.
            let stored = State::from_rows(state.index(), cluster.rows.values().cloned());
            prop_assert_eq!(stored.secrets(), state.secrets());
            prop_assert_eq!(state.row_keys(), cluster.rows.keys().copied().collect::<BTreeSet<_>>());
            for result in state.secrets().values() {
                let Some(template) = state.template(result.id) else { continue };
                let wanted = rendered(&current(state, &template.inputs, &[]).unwrap());
                prop_assert_eq!(&*result.versions.get(result.current).unwrap().value, &wanted);
            }
            past.push(state.clone());
        }
    }
}

#[test]
fn removing_an_input_drops_its_old_results_unless_one_is_pinned() {
    let mut cluster = Cluster::new();
    cluster.submit(Request::Write(3, vec![0, 1])).unwrap();
    assert!(matches!(cluster.submit(Request::Remove(0)), Err(Rejection::IsInput { .. })));
    cluster.submit(Request::Pin(3, 1)).unwrap();
    (0..15).for_each(|_| cluster.submit(Request::Rotate([0].into())).unwrap());
    assert!(
        cluster.state.secrets()[&id(0)].versions.contains(Version::FIRST),
        "the pin counts for the input"
    );
    cluster.submit(Request::Write(3, vec![1])).unwrap();
    assert!(matches!(cluster.submit(Request::Remove(0)), Err(Rejection::InUse { .. })));
    cluster.submit(Request::Unpin).unwrap();
    cluster.submit(Request::Remove(0)).unwrap();
    assert_eq!(
        Vec::from_iter(cluster.state.secrets()[&id(3)].versions.numbers().map(Version::get)),
        [17]
    );
}

#[test]
fn the_limits_keep_each_input_able_to_rotate() {
    let mut cluster = Cluster::new();
    (0..1000).for_each(|n| cluster.write(n, &[0], 1).unwrap());
    assert!(matches!(cluster.write(1000, &[0], 1), Err(Rejection::TooManyResults { .. })));
    (1000..1016).for_each(|n| cluster.write(n, &[1], 512_000).unwrap());
    assert!(matches!(cluster.write(1016, &[1], 512_000), Err(Rejection::TooManyResults { .. })));
    cluster.write(1016, &[1, 2], 1).unwrap();
    let Some(Command::RotateSecrets { items, mut results, .. }) =
        Request::Rotate([2].into()).command(&cluster.state)
    else {
        panic!()
    };
    let RenderedResult::Changed(result) = &mut results[0] else { panic!() };
    result.value = value(vec![0; 512_000]);
    assert_eq!(
        cluster.run(Command::RotateSecrets { items, results, mismatches: Vec::new() }),
        Err(Rejection::ResultsTooLarge)
    );
    (0..INPUTS).for_each(|n| cluster.submit(Request::Rotate([n].into())).unwrap());
}
