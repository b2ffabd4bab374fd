//! Random commands test the crates `keyhole-state` and `keyhole-view` together (guarantees G1 to
//! G3). Commands change the state, the state gives assignments, and an assignment gives a view. The
//! result has to match one simple definition: **a task sees exactly its grants**, and a process
//! that belongs to no task sees nothing.
//!
//! [`Model`] is that definition. It only records what the accepted commands said, and never asks
//! the two crates. After each command, the test checks the names, listings, inodes and open files
//! in each node's view. It does so for every possible caller: tasks of this node, tasks of other
//! nodes, ended tasks, and processes outside.
//!
//! Two replicas apply the same log, and have to be equal byte for byte. As with real managers, a
//! node gets its new assignment only if the outcome of the command names the node.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    Constraint, FileMode, Labels, NodeId, SecretId, ServiceId, TaskId, Timestamp, Version,
};
use keyhole_manager::codec::encode_row;
use keyhole_state::*;
use keyhole_view::{Denial, Ino, InodeKind, MountProperties, TaskRefusal, View};
use proptest::prelude::*;
use prost::Message;

const SECRETS: u8 = 4;
const SERVICES: u8 = 3;
const NODES: u8 = 2;
const TASKS: u8 = 5;
const TARGETS: [&str; 6] = ["a", "b", "a/b", "tls/key", "tls/cert", "x/y/z"];
/// The names that the test looks up in each directory: every component of the targets above, and
/// three names that never exist.
const NAMES: [&str; 11] =
    ["a", "b", "tls", "key", "cert", "x", "y", "z", ".hidden", "s0", "nothing"];
const FACTS: MountProperties = MountProperties { mounted: Timestamp(5) };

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

/// A random step. Secrets, services, nodes and tasks are given by number.
#[derive(Debug, Clone)]
enum Step {
    Create(u8, u16),
    /// For each secret: its number, whether the command asks for the right next version, and the
    /// length of the value.
    Rotate(Vec<(u8, bool, u16)>),
    Rollback(u8, Option<u64>),
    RemoveSecret(u8),
    CreateService(u8, Vec<Granted>, Vec<Zone>),
    /// If the last field is `false`, the command expects another state of the service than the
    /// current one. Such a command is refused.
    UpdateService(u8, Vec<Granted>, Vec<Zone>, bool),
    RollbackService(u8),
    RemoveService(u8),
    Claim(u8, u8, u8),
    End(u8, u8),
    Sync(u8, Vec<u8>),
    Join(u8),
    Change(u8, Option<u8>, Option<Availability>),
    RemoveNode(u8),
    Deny(bool),
    /// A caller opens one of its files and keeps it open.
    Hold(u8, usize),
    /// All open files of a node are closed.
    Release(u8),
}

/// A grant: secret, target, uid and pinned version.
type Granted = (u8, usize, u32, Option<u64>);
/// A constraint on the label `zone`: the number in its value, and `true` for `==` or `false` for
/// `!=`.
type Zone = (u8, bool);

fn granted() -> impl Strategy<Value = Granted> {
    let pinned = prop::option::weighted(0.25, 1..4u64);
    (0..SECRETS, 0..TARGETS.len(), 0..2u32, pinned)
}

fn steps() -> impl Strategy<Value = Step> {
    let grants = || prop::collection::vec(granted(), 0..4);
    let zones = || prop::collection::vec((0..2u8, any::<bool>()), 0..2);
    let often = || prop::bool::weighted(0.9);
    let availability =
        prop::sample::select(vec![Availability::Active, Availability::Pause, Availability::Drain]);
    let rotation = (0..SECRETS, often(), 1..500u16);
    prop_oneof![
        4 => (0..SECRETS, 0..500u16).prop_map(|(n, len)| Step::Create(n, len)),
        8 => prop::collection::vec(rotation, 1..3).prop_map(Step::Rotate),
        2 => (0..SECRETS, prop::option::of(1..5u64)).prop_map(|(n, to)| Step::Rollback(n, to)),
        1 => (0..SECRETS).prop_map(Step::RemoveSecret),
        4 => (0..SERVICES, grants(), zones()).prop_map(|(n, g, z)| Step::CreateService(n, g, z)),
        5 => (0..SERVICES, grants(), zones(), often())
            .prop_map(|(n, g, z, fresh)| Step::UpdateService(n, g, z, fresh)),
        1 => (0..SERVICES).prop_map(Step::RollbackService),
        1 => (0..SERVICES).prop_map(Step::RemoveService),
        6 => (0..TASKS, 0..SERVICES, 0..NODES).prop_map(|(n, of, on)| Step::Claim(n, of, on)),
        1 => (0..TASKS, 0..NODES).prop_map(|(n, on)| Step::End(n, on)),
        1 => (0..NODES, prop::collection::vec(0..TASKS, 0..4)).prop_map(|(n, t)| Step::Sync(n, t)),
        3 => (0..NODES).prop_map(Step::Join),
        2 => (0..NODES, prop::option::of(0..2u8), prop::option::of(availability))
            .prop_map(|(n, zone, availability)| Step::Change(n, zone, availability)),
        1 => (0..NODES).prop_map(Step::RemoveNode),
        1 => prop::bool::weighted(0.3).prop_map(Step::Deny),
        4 => (0..TASKS, any::<usize>()).prop_map(|(n, at)| Step::Hold(n, at)),
        1 => (0..NODES).prop_map(Step::Release),
    ]
}

fn sealed(len: u16) -> SealedValue {
    SealedValue {
        epoch: 1,
        salt: [0; 32],
        ciphertext: vec![0; usize::from(len) + 16],
        expires_at: None,
    }
}

fn requests(grants: &[Granted]) -> Vec<GrantRequest> {
    let request = |(n, target, uid, pinned): &Granted| GrantRequest {
        secret: secret(*n),
        target: TARGETS[*target].parse().unwrap(),
        uid: *uid,
        gid: 7,
        mode: FileMode::DEFAULT,
        pinned: pinned.and_then(Version::new),
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    };
    grants.iter().map(request).collect()
}

fn constraints(zones: &[Zone]) -> Vec<Constraint> {
    let text = |(zone, equal): &Zone| {
        format!("node.labels.zone{}z{zone}", if *equal { "==" } else { "!=" })
    };
    zones.iter().map(|zone| text(zone).parse().unwrap()).collect()
}

/// The command of a step. `None` for steps in which only callers do something.
fn command(step: &Step, state: &State) -> Option<Command> {
    let name = |kind: &str, n: u8| format!("{kind}{n}");
    Some(match step {
        Step::Create(n, len) => Command::CreateSecret {
            id: secret(*n),
            name: name("s", *n).parse().unwrap(),
            labels: Labels::default(),
            value: sealed(*len),
        },
        Step::Rotate(items) => Command::RotateSecrets {
            items: items.iter().map(|item| rotation(item, state)).collect(),
            results: Vec::new(),
            mismatches: Vec::new(),
        },
        Step::Rollback(n, to) => Command::RollbackSecret {
            id: secret(*n),
            to: to.and_then(Version::new),
            results: Vec::new(),
        },
        Step::RemoveSecret(n) => Command::RemoveSecret { id: secret(*n) },
        Step::CreateService(n, grants, zones) => Command::CreateService {
            id: service(*n),
            name: name("v", *n).parse().unwrap(),
            spec: ServiceRequest {
                any_node: false,
                labels: Labels::default(),
                grants: requests(grants),
                constraints: constraints(zones),
                pods: Vec::new(),
                update: Default::default(),
            },
        },
        Step::UpdateService(n, grants, zones, fresh) => {
            let index = state.services().get(&service(*n)).map_or(0, |service| service.index);
            Command::UpdateService {
                running: keyhole_state::RunningTasks::default(),
                id: service(*n),
                expected: index + u64::from(!fresh),
                spec: ServiceRequest {
                    any_node: false,
                    labels: Labels::default(),
                    grants: requests(grants),
                    constraints: constraints(zones),
                    pods: Vec::new(),
                    update: Default::default(),
                },
            }
        }
        Step::RollbackService(n) => Command::RollbackService { id: service(*n) },
        Step::RemoveService(n) => Command::RemoveService { id: service(*n) },
        Step::Claim(n, of, on) => Command::ClaimTask {
            id: task(*n),
            service: service(*of),
            node: node(*on),
            cgroup: "/x".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        },
        Step::End(n, on) => {
            Command::EndTask { id: task(*n), node: node(*on), reason: "over".into() }
        }
        Step::Sync(on, live) => {
            let live = live.iter().map(|n| task(*n)).collect();
            Command::SyncTasks { node: node(*on), live, seen: Some(state.revision()), ca_number: 0 }
        }
        Step::Join(n) => Command::JoinNode(NewNode::new(node(*n), name("h", *n))),
        Step::Change(n, zone, availability) => Command::ChangeNode {
            id: node(*n),
            change: NodeChange {
                labels: zone.map(|zone| {
                    Labels::new([("zone".to_owned(), format!("z{zone}"))].into()).unwrap()
                }),
                availability: *availability,
                ..NodeChange::default()
            },
        },
        Step::RemoveNode(n) => {
            Command::RemoveNode { id: node(*n), is_forced: false, successor: None }
        }
        Step::Deny(deny) => Command::ChangeCluster(ClusterChange {
            unconstrained: Some(if *deny {
                UnconstrainedPolicy::Deny
            } else {
                UnconstrainedPolicy::Allow
            }),
            ..ClusterChange::default()
        }),
        Step::Hold(..) | Step::Release(_) => return None,
    })
}

fn rotation((n, right, len): &(u8, bool, u16), state: &State) -> RotateItem {
    let last = state.secrets().get(&secret(*n)).map(|secret| secret.last);
    let next = last.map_or(Version::FIRST, Version::next);
    let version = if *right { next } else { next.next() };
    RotateItem { id: secret(*n), version, value: sealed(*len) }
}

/// What a file is: its content and its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct File {
    secret: u8,
    version: u64,
    size: u16,
    uid: u32,
}

#[derive(Debug, Clone, Default)]
struct Spec {
    grants: Vec<Granted>,
    zones: Vec<Zone>,
}

#[derive(Debug, Default)]
struct ModelSecret {
    current: u64,
    sizes: BTreeMap<u64, u16>,
    /// The highest version so far.
    last: u64,
}

#[derive(Debug)]
struct ModelNode {
    zone: Option<u8>,
    availability: Availability,
}

/// The reference model: what the accepted commands said.
#[derive(Debug, Default)]
struct Model {
    deny: bool,
    secrets: BTreeMap<u8, ModelSecret>,
    services: BTreeMap<u8, (Spec, Option<Spec>)>,
    nodes: BTreeMap<u8, ModelNode>,
    /// The live tasks, each with its service and node.
    tasks: BTreeMap<u8, (u8, u8)>,
}

impl Model {
    /// Records what an accepted command has changed.
    fn record(&mut self, step: &Step, applied: &CommandEffects) {
        match step {
            Step::Create(n, len) => {
                let sizes = [(1, *len)].into();
                self.secrets.insert(*n, ModelSecret { current: 1, sizes, last: 1 });
            }
            Step::Rotate(items) => {
                for (n, _, len) in items {
                    let booked = self.secrets.get_mut(n).unwrap();
                    booked.last += 1;
                    booked.current = booked.last;
                    booked.sizes.insert(booked.last, *len);
                }
            }
            Step::Rollback(n, _) => {
                // The answer to the operator says which version is current now.
                let Outcome::Secrets(now) = &applied.outcome else { panic!("{applied:?}") };
                assert_eq!(now.len(), 1);
                self.secrets.get_mut(n).unwrap().current = now[0].1.get();
            }
            Step::RemoveSecret(n) => {
                self.secrets.remove(n);
            }
            Step::CreateService(n, grants, zones) => {
                let spec = Spec { grants: grants.clone(), zones: zones.clone() };
                self.services.insert(*n, (spec, None));
            }
            Step::UpdateService(n, grants, zones, _) => {
                let spec = Spec { grants: grants.clone(), zones: zones.clone() };
                let (now, before) = self.services.get_mut(n).unwrap();
                *before = Some(std::mem::replace(now, spec));
            }
            Step::RollbackService(n) => {
                let (now, before) = self.services.get_mut(n).unwrap();
                std::mem::swap(now, before.as_mut().unwrap());
            }
            Step::RemoveService(n) => {
                self.services.remove(n);
                self.tasks.retain(|_, (of, _)| of != n);
            }
            Step::Claim(n, of, on) => {
                if matches!(&applied.outcome, Outcome::Claimed { rejected: None }) {
                    self.tasks.insert(*n, (*of, *on));
                }
            }
            Step::End(n, on) => self.tasks.retain(|task, (_, node)| (task, &*node) != (n, on)),
            Step::Sync(on, live) => {
                self.tasks.retain(|task, (_, node)| node != on || live.contains(task));
            }
            Step::Join(n) => {
                let fresh = ModelNode { zone: None, availability: Availability::Active };
                self.nodes.insert(*n, fresh);
            }
            Step::Change(n, zone, availability) => {
                let booked = self.nodes.get_mut(n).unwrap();
                booked.zone = zone.or(booked.zone);
                booked.availability = availability.unwrap_or(booked.availability);
            }
            Step::RemoveNode(n) => {
                self.nodes.remove(n);
                self.tasks.retain(|_, (_, on)| on != n);
            }
            Step::Deny(deny) => self.deny = *deny,
            Step::Hold(..) | Step::Release(_) => {}
        }
    }

    /// The files that one task has to see, by path.
    fn expected_files(&self, n: u8) -> BTreeMap<String, File> {
        let Some((of, on)) = self.tasks.get(&n) else { return BTreeMap::new() };
        let (spec, _) = &self.services[of];
        let node = &self.nodes[on];
        let fits = |(zone, equal): &Zone| (node.zone == Some(*zone)) == *equal;
        let admitted = node.availability != Availability::Drain
            && spec.zones.iter().all(fits)
            && !(self.deny && spec.zones.is_empty());
        if !admitted {
            return Default::default();
        }
        let file = |(secret, target, uid, pinned): &Granted| {
            let booked = &self.secrets[secret];
            let version = pinned.unwrap_or(booked.current);
            let size = booked.sizes[&version];
            let file = File { secret: *secret, version, size, uid: *uid };
            (TARGETS[*target].to_owned(), file)
        };
        spec.grants.iter().map(file).collect()
    }
}

/// An open file, as it was when it was opened.
struct OpenFile {
    by: u8,
    ino: Ino,
    path: String,
    file: File,
}

/// A node: the view of its last assignment, and its open files.
struct Machine {
    number: u8,
    view: View,
    held: Vec<OpenFile>,
    /// Every inode that was ever seen on this node, with its task and file.
    seen: BTreeMap<Ino, (u8, File)>,
}

impl Machine {
    fn new(number: u8) -> Self {
        Self { number, view: View::empty(FACTS), held: Vec::new(), seen: BTreeMap::new() }
    }

    /// Gives the node its new assignment. The view is told that all tasks are running, so a task
    /// ends only when the state ends it.
    fn apply_assignment(&mut self, state: &State) {
        let assignment = state.assignment(node(self.number));
        let live: BTreeSet<TaskId> = (0..TASKS).map(task).collect();
        let held: BTreeSet<Ino> = self.held.iter().map(|held| held.ino).collect();
        let now = Timestamp(state.index());
        let (next, _) = self.view.next(&assignment, &live, now, |ino| held.contains(&ino));
        self.view = next;
        self.sweep();
        for (task, refusal) in self.view.refusals() {
            let of_manager = matches!(refusal, TaskRefusal::ByManager { .. });
            assert!(of_manager, "the state assigned what the view refuses: {task} {refusal}");
        }
    }

    fn sweep(&mut self) {
        let held: BTreeSet<Ino> = self.held.iter().map(|held| held.ino).collect();
        if let Some((view, _)) = self.view.sweep(|ino| held.contains(&ino)) {
            self.view = view;
        }
    }

    fn hold(&mut self, model: &Model, by: u8, at: usize) {
        let files = model.expected_files(by);
        if files.is_empty() || model.tasks[&by].1 != self.number {
            return;
        }
        let (path, file) = files.iter().nth(at % files.len()).unwrap();
        let ino = self.resolve(Some(task(by)), path).unwrap();
        assert!(self.view.open(Some(task(by)), ino, 0).is_ok());
        self.held.push(OpenFile { by, ino, path: path.clone(), file: *file });
    }

    fn resolve(&self, caller: Option<TaskId>, path: &str) -> Option<Ino> {
        path.split('/').try_fold(Ino::ROOT, |dir, name| {
            self.view.lookup(caller, dir, name.as_bytes()).ok().map(|entry| entry.attr.ino)
        })
    }

    /// Checks everything that any caller can ask.
    fn check(&mut self, model: &Model) {
        for n in 0..TASKS {
            let here = model.tasks.get(&n).is_some_and(|(_, on)| *on == self.number);
            let expected = if here { model.expected_files(n) } else { BTreeMap::new() };
            self.check_names(Some(n), &expected);
        }
        self.check_names(Some(TASKS + 9), &BTreeMap::new());
        self.check_names(None, &BTreeMap::new());
        self.check_inodes();
        self.check_held(model);
    }

    fn check_names(&mut self, number: Option<u8>, expected: &BTreeMap<String, File>) {
        let caller = number.map(task);
        let mut found = BTreeMap::new();
        let mut dirs = vec![(String::new(), Ino::ROOT)];
        while let Some((prefix, dir)) = dirs.pop() {
            assert_eq!(self.view.opendir(caller, dir), Ok(()));
            let listed: BTreeMap<String, (Ino, InodeKind)> = self
                .view
                .readdir(caller, dir, 0)
                .filter(|entry| !matches!(entry.name, "." | ".."))
                .map(|entry| (entry.name.to_owned(), (entry.ino, entry.kind)))
                .collect();
            for name in NAMES {
                let looked = self.view.lookup(caller, dir, name.as_bytes());
                match (listed.get(name), looked) {
                    (Some((ino, kind)), Ok(entry)) => {
                        assert_eq!((entry.attr.ino, entry.attr.kind), (*ino, *kind));
                        assert!(entry.name_ttl.is_zero(), "a name of the shared root was cached");
                    }
                    (None, Err(Denial::NoEntry)) => {}
                    (listed, looked) => panic!("{prefix}{name}: {listed:?} {looked:?}"),
                }
            }
            for (name, (ino, kind)) in listed {
                match kind {
                    InodeKind::Directory => dirs.push((format!("{prefix}{name}/"), ino)),
                    InodeKind::Link => panic!("the link is listed"),
                    InodeKind::File => {
                        assert!(found.insert(format!("{prefix}{name}"), ino).is_none())
                    }
                }
            }
        }
        let paths: Vec<&String> = found.keys().collect();
        assert_eq!(paths, expected.keys().collect::<Vec<_>>(), "task {number:?} sees its grants");
        for (path, ino) in found {
            self.check_file(number.unwrap(), ino, expected[&path]);
        }
    }

    fn check_file(&mut self, owner: u8, ino: Ino, file: File) {
        let opened = self.view.open(Some(task(owner)), ino, 0).unwrap();
        let value = self.view.value_for_read(ino).unwrap().key;
        assert_eq!(value, opened.value);
        assert_eq!((value.secret, value.version.get()), (secret(file.secret), file.version));
        let attr = self.view.attr(ino).unwrap();
        assert_eq!((attr.size, attr.uid, attr.gid), (u64::from(file.size), file.uid, 7));
        assert_eq!((attr.mode, attr.nlink), (0o444, 1));
        let before = self.seen.insert(ino, (owner, file));
        assert!(before.is_none_or(|before| before == (owner, file)), "one inode, one file");
    }

    /// Checks every inode that was ever seen, for every caller.
    fn check_inodes(&self) {
        for (ino, (owner, file)) in &self.seen {
            let callers = (0..TASKS).filter(|n| n != owner).map(|n| Some(task(n)));
            for caller in callers.chain([None]) {
                assert!(self.view.open(caller, *ino, 0).is_err(), "another task's file");
                assert!(self.view.getxattr(caller, *ino, b"user.keyhole.secret", 0).is_err());
            }
            // Also an older version, as long as it can be read.
            let opened = self.view.open(Some(task(*owner)), *ino, 0);
            assert_eq!(opened.is_ok(), self.view.value_for_read(*ino).is_ok(), "{file:?}");
        }
    }

    /// An open file shows its original bytes or an error, and never other bytes. It shows an error
    /// after the task has lost the secret.
    fn check_held(&self, model: &Model) {
        for held in &self.held {
            let OpenFile { by, ino, path, file } = held;
            let here = model.tasks.get(by).is_some_and(|(_, on)| *on == self.number);
            let sees = if here { model.expected_files(*by) } else { BTreeMap::new() };
            match self.view.value_for_read(*ino) {
                Ok(value) => {
                    let bytes = (value.key.secret, value.key.version.get());
                    assert_eq!(bytes, (secret(file.secret), file.version), "other bytes: {path}");
                    let entitled = sees.values().any(|now| now.secret == file.secret);
                    assert!(entitled, "{path} is readable after it was taken away");
                }
                Err(_) => assert_ne!(sees.get(path), Some(file), "{path} is not readable"),
            }
        }
    }
}

fn init() -> Command {
    Command::Init(Box::new(fixture::init_cluster()))
}

fn envelope(command: Command) -> Envelope {
    let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
    Envelope { at: Timestamp(1), actor, via: 1, command }
}

/// The encoded rows of the state, as in the store and in a snapshot.
fn bytes(state: &State) -> Vec<Vec<u8>> {
    let rows = state.row_keys().into_iter().filter_map(|key| state.row(key));
    rows.map(|row| encode_row(&row).encode_to_vec()).collect()
}

/// Two replicas of the state, the reference model, and the nodes.
struct World {
    one: State,
    two: State,
    model: Model,
    machines: Vec<Machine>,
}

impl World {
    fn new() -> Self {
        let one = State::default();
        let two = State::default();
        let machines = (0..NODES).map(Machine::new).collect();
        let mut world = Self { one, two, model: Model::default(), machines };
        world.apply(&envelope(init())).unwrap();
        for n in 0..NODES {
            world.run(&Step::Join(n));
        }
        world
    }

    fn apply(&mut self, envelope: &Envelope) -> Result<CommandEffects, Rejection> {
        let index = self.one.index() + 1;
        let result = self.one.apply(index, envelope);
        assert_eq!(result, self.two.apply(index, envelope), "two replicas answer differently");
        assert_eq!(self.one.check_invariants(), Ok(()));
        assert_eq!(self.one, self.two, "two replicas of one log differ");
        assert_eq!(bytes(&self.one), bytes(&self.two), "two replicas differ in their bytes");
        result
    }

    fn run(&mut self, step: &Step) {
        match (command(step, &self.one), step) {
            (Some(command), _) => {
                if let Ok(applied) = self.apply(&envelope(command)) {
                    self.model.record(step, &applied);
                    for machine in &mut self.machines {
                        if applied.nodes.contains(&node(machine.number)) {
                            machine.apply_assignment(&self.one);
                        }
                    }
                }
            }
            (None, Step::Hold(by, at)) => {
                for machine in &mut self.machines {
                    machine.hold(&self.model, *by, *at);
                }
            }
            (None, Step::Release(n)) => {
                let machine = &mut self.machines[usize::from(*n)];
                machine.held.clear();
                machine.sweep();
            }
            (None, step) => unreachable!("{step:?} is a command"),
        }
        for machine in &mut self.machines {
            machine.check(&self.model);
        }
    }
}

/// The number of random cases to try.
fn cases() -> u32 {
    if keyhole_tests::is_soak() { 20_000 } else { 200 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    #[test]
    #[ignore = "needs root"]
    fn a_task_sees_exactly_its_grants(steps in prop::collection::vec(steps(), 1..60)) {
        let mut world = World::new();
        for step in &steps {
            world.run(step);
        }
    }
}
