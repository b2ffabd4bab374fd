//! Compares the holders with simulated nodes, which go offline, cache files and run processes.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    FileMode, HoldKind, Labels, NodeId, ReadPattern, Revision, SecretId, ServiceId, TaskId,
    Timestamp, Version,
};
use keyhole_evidence::*;
use keyhole_state::*;
use proptest::prelude::*;

const NODES: u8 = 2;
const SERVICES: u8 = 2;

#[derive(Debug, Clone)]
enum Step {
    Rotate,
    Grant { service: u8, is_pinned: bool },
    Revoke(u8),
    Exclude { service: u8, node: u8 },
    Remove(u8),
    Drain { node: u8, is_drained: bool },
    Start { service: u8, node: u8 },
    Read(u8),
    Stop(u8),
    Disconnect(u8),
    Connect(u8),
    ExpireCache(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let service = 0..SERVICES;
    let node = 0..NODES;
    prop_oneof![
        2 => Just(Step::Rotate),
        2 => (service.clone(), any::<bool>()).prop_map(|(service, is_pinned)| Step::Grant { service, is_pinned }),
        1 => service.clone().prop_map(Step::Revoke),
        1 => (service.clone(), node.clone()).prop_map(|(service, node)| Step::Exclude { service, node }),
        1 => service.clone().prop_map(Step::Remove),
        1 => (node.clone(), any::<bool>()).prop_map(|(node, is_drained)| Step::Drain { node, is_drained }),
        4 => (service, node.clone()).prop_map(|(service, node)| Step::Start { service, node }),
        2 => node.clone().prop_map(Step::Read),
        3 => node.clone().prop_map(Step::Stop),
        2 => node.clone().prop_map(Step::Disconnect),
        2 => node.clone().prop_map(Step::Connect),
        2 => node.prop_map(Step::ExpireCache),
    ]
}

#[derive(Debug)]
struct RunningTask {
    service: ServiceId,
    file: Option<Version>,
    memory: Option<Version>,
}

impl RunningTask {
    fn report(&self) -> TaskReads {
        let mut processes = Vec::new();
        if let Some(version) = self.memory
            && self.file != Some(version)
        {
            processes.push(Process {
                pid: Some(1),
                program: "app".to_owned(),
                version: Ok(version),
                kind: HoldKind::Read,
                read_at: Timestamp(1),
                more: 0,
            });
        }
        TaskReads {
            readers: Vec::new(),
            last_read: self.memory,
            service: Some(self.service.to_string()),
            files: self.file.map(Some).into_iter().collect(),
            processes,
            is_checked: true,
        }
    }
}

#[derive(Debug, Default)]
struct Machine {
    is_offline: bool,
    tasks: BTreeMap<TaskId, RunningTask>,
    cache: BTreeMap<ServiceId, Version>,
}

impl Machine {
    /// The versions that it serves now, or can give to a new task without a manager.
    fn files(&self, service: Option<ServiceId>) -> BTreeSet<Version> {
        let is_selected = |id: ServiceId| service.is_none_or(|service| service == id);
        let running = self.tasks.values().filter(|task| is_selected(task.service));
        let cached = self.cache.iter().filter(|(id, _)| self.is_offline && is_selected(**id));
        running.filter_map(|task| task.file).chain(cached.map(|(_, version)| *version)).collect()
    }
}

struct World {
    state: State,
    machines: BTreeMap<NodeId, Machine>,
    services: [ServiceId; SERVICES as usize],
    next_id: u8,
}

fn secret() -> SecretId {
    SecretId::from_entropy([1; 16])
}

fn node(number: u8) -> NodeId {
    NodeId::from_entropy([number + 1; 16])
}

fn value() -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None }
}

impl World {
    fn new() -> Self {
        let services = [ServiceId::MIN; SERVICES as usize];
        let mut world =
            Self { state: State::default(), machines: BTreeMap::new(), services, next_id: 0 };
        world.run(Command::Init(Box::new(fixture::init_cluster())));
        world.run(Command::RaiseLevel { level: keyhole_domain::NEWEST_LEVEL, members: [1].into() });
        let name = "pw".parse().unwrap();
        world.run(Command::CreateSecret {
            id: secret(),
            name,
            labels: Labels::default(),
            value: value(),
        });
        for number in 0..NODES {
            let hostname = format!("host{number}");
            world.run(Command::JoinNode(NewNode::new(node(number), hostname)));
            world.machines.insert(node(number), Machine::default());
        }
        for service in 0..SERVICES {
            world.create_service(service);
        }
        world
    }

    fn try_run(&mut self, command: Command) -> Result<CommandEffects, Rejection> {
        let index = self.state.index() + 1;
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        self.state.apply(index, &Envelope { at: Timestamp(index), actor, via: 1, command })
    }

    fn run(&mut self, command: Command) -> Outcome {
        self.try_run(command).unwrap().outcome
    }

    fn entropy(&mut self) -> [u8; 16] {
        self.next_id += 1;
        [self.next_id; 16]
    }

    fn current(&self) -> Version {
        self.state.secrets()[&secret()].current
    }

    fn spec(&self, is_pinned: bool) -> ServiceRequest {
        let grant = GrantRequest {
            secret: secret(),
            target: "pw".parse().unwrap(),
            uid: 0,
            gid: 0,
            mode: FileMode::DEFAULT,
            pinned: is_pinned.then(|| self.current()),
            reads: ReadPattern::Once,
            window: keyhole_domain::Window::OFF,
        };
        ServiceRequest { grants: vec![grant], any_node: true, ..Default::default() }
    }

    fn create_service(&mut self, number: u8) {
        let id = ServiceId::from_entropy(self.entropy());
        let name = format!("service{number}").parse().unwrap();
        self.run(Command::CreateService { id, name, spec: self.spec(false) });
        self.services[usize::from(number)] = id;
    }

    fn update(&mut self, number: u8, change: impl FnOnce(&mut ServiceRequest)) {
        let id = self.services[usize::from(number)];
        let service = &self.state.services()[&id];
        let expected = service.index;
        let mut spec = service.spec.request();
        change(&mut spec);
        self.run(Command::UpdateService { id, expected, spec, running: RunningTasks::default() });
    }

    fn claim(&mut self, id: TaskId, service: ServiceId, node: NodeId, is_running: bool) -> bool {
        let cgroup = String::new();
        let claim =
            Command::ClaimTask { id, service, node, cgroup, pod: None, is_running, succeeds: None };
        self.try_run(claim).is_ok_and(|done| done.outcome == Outcome::Claimed { rejected: None })
    }

    fn start(&mut self, service: ServiceId, node: NodeId) {
        let id = TaskId::from_entropy(self.entropy());
        let machine = &self.machines[&node];
        let file = if machine.is_offline {
            let Some(cached) = machine.files(Some(service)).pop_first() else { return };
            Some(cached)
        } else if self.claim(id, service, node, false) {
            None
        } else {
            return;
        };
        let task = RunningTask { service, file, memory: file };
        self.machines.get_mut(&node).unwrap().tasks.insert(id, task);
    }

    fn stop(&mut self, node: NodeId) {
        let machine = self.machines.get_mut(&node).unwrap();
        let Some((id, task)) = machine.tasks.pop_first() else { return };
        if let Some(version) = task.file {
            machine.cache.insert(task.service, version);
        }
        if !machine.is_offline {
            self.run(Command::EndTask { id, node, reason: String::new() });
        }
    }

    fn connect(&mut self, node: NodeId) {
        let machine = self.machines.get_mut(&node).unwrap();
        machine.is_offline = false;
        let tasks: Vec<_> = machine.tasks.iter().map(|(id, task)| (*id, task.service)).collect();
        let live: Vec<_> = tasks.iter().map(|(id, _)| *id).collect();
        if self.state.needs_sync(node, &live) {
            self.run(Command::SyncTasks { node, live, seen: None, ca_number: 0 });
        }
        for (id, service) in tasks {
            self.claim(id, service, node, true);
        }
    }

    fn deliver(&mut self, node: NodeId) {
        let machine = self.machines.get_mut(&node).unwrap();
        if machine.is_offline {
            return;
        }
        let assignment = self.state.assignment(node);
        for (id, task) in &mut machine.tasks {
            let grant = assignment.find(*id).and_then(|task| task.grants.first());
            task.file = grant.map(|grant| grant.value.version);
        }
        let revocations = &self.state.nodes()[&node].revocations;
        for revocation in revocations.iter().filter(|revocation| revocation.unconfirmed.is_some()) {
            machine.cache.remove(&revocation.service);
        }
        let running = machine.tasks.values().map(|task| &task.service);
        let listed = running.chain(machine.cache.keys());
        let names: BTreeSet<&str> =
            listed.filter_map(|id| Some(self.state.services().get(id)?.name.as_str())).collect();
        let revision = assignment.revision;
        let services = self.state.dropped_from_cache(node, revision, |name| names.contains(name));
        self.run(Command::ConfirmRevocations { node, revision });
        self.run(Command::ForgetCache { node, revision, services });
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Rotate => {
                let version = self.current().next();
                let items = vec![RotateItem { id: secret(), version, value: value() }];
                self.run(Command::RotateSecrets {
                    items,
                    results: Vec::new(),
                    mismatches: Vec::new(),
                });
            }
            Step::Grant { service, is_pinned } => {
                let wanted = self.spec(is_pinned);
                self.update(service, |spec| *spec = wanted);
            }
            Step::Revoke(service) => self.update(service, |spec| spec.grants.clear()),
            Step::Exclude { service, node } => self.update(service, |spec| {
                spec.constraints = vec![format!("node.hostname!=host{node}").parse().unwrap()];
            }),
            Step::Remove(service) => {
                self.run(Command::RemoveService { id: self.services[usize::from(service)] });
                self.create_service(service);
            }
            Step::Drain { node: number, is_drained } => {
                let availability =
                    Some(if is_drained { Availability::Drain } else { Availability::Active });
                let change = NodeChange { availability, ..Default::default() };
                self.run(Command::ChangeNode { id: node(number), change });
            }
            Step::Start { service, node: number } => {
                self.start(self.services[usize::from(service)], node(number));
            }
            Step::Read(number) => {
                for task in self.machines.get_mut(&node(number)).unwrap().tasks.values_mut() {
                    task.memory = task.file.or(task.memory);
                }
            }
            Step::Stop(number) => self.stop(node(number)),
            Step::Disconnect(number) => {
                self.machines.get_mut(&node(number)).unwrap().is_offline = true
            }
            Step::Connect(number) => self.connect(node(number)),
            Step::ExpireCache(number) => {
                self.machines.get_mut(&node(number)).unwrap().cache.clear()
            }
        }
    }

    /// Only the nodes in [`nodes_to_poll`] answer.
    fn holders(&self, confirmed: Revision) -> Vec<Holder> {
        let polled = nodes_to_poll(&self.state, secret()).remove(&secret()).unwrap_or_default();
        let mut reports = Reports::new();
        for node in polled {
            let machine = &self.machines[&node];
            if !machine.is_offline {
                let tasks = machine.tasks.iter().map(|(id, task)| (*id, task.report())).collect();
                let answer = SecretReport { is_complete: true, tasks, ..Default::default() };
                reports
                    .insert(node, NodeReport { confirmed, answers: [(secret(), answer)].into() });
            }
        }
        holders(&self.state, &reports, &self.state.secrets()[&secret()])
    }

    fn check_holders(&self) {
        let holders = self.holders(self.state.revision());
        for (node, machine) in &self.machines {
            let in_memory = machine.tasks.values().filter_map(|task| task.memory);
            for version in in_memory.chain(machine.files(None)) {
                for caller in [HolderCheck::ReadWait, HolderCheck::Rotator] {
                    let is_listed = holders.iter().any(|holder| {
                        holder.node == Some(*node)
                            && holder.version.may_be(version)
                            && caller.is_blocked_by(&holder.reason)
                    });
                    assert!(
                        is_listed,
                        "{caller:?} misses version {version} in {machine:?}: {holders:?}"
                    );
                }
            }
        }
    }

    /// A node that serves a secret without the right to it is awaited, and a node that has never
    /// had it is not.
    fn check_waits(&self, services: [ServiceId; SERVICES as usize]) {
        for (number, service) in (0..).zip(services) {
            let awaited = awaited_nodes(&self.state, &service_change(number));
            for (node, machine) in &self.machines {
                let is_stale = !machine.files(Some(service)).is_empty()
                    && !self.state.is_entitled(*node, service, secret());
                assert!(!is_stale || awaited.contains(node), "{machine:?} is not awaited");
                let known = &self.state.nodes()[node];
                assert!(
                    !awaited.contains(node)
                        || !known.served.is_empty()
                        || !known.revocations.is_empty()
                );
            }
        }
    }
}

proptest! {
    #[test]
    fn no_holder_is_missed_and_all_eventually_clear(steps in prop::collection::vec(step(), 0..50)) {
        let mut world = World::new();
        for step in &steps {
            let services = world.services;
            world.step(step);
            world.check_waits(services);
            (0..NODES).for_each(|number| world.deliver(node(number)));
            world.check_holders();
        }
        for number in 0..NODES {
            world.connect(node(number));
            world.deliver(node(number));
            while !world.machines[&node(number)].tasks.is_empty() {
                world.stop(node(number));
            }
        }
        prop_assert!(world.state.revocations().is_empty());
        let left = world.holders(world.state.revision());
        prop_assert!(left.iter().all(|holder| holder.reason == Reason::Pin), "{left:?}");
    }
}

/// The holders when node 0 reports these `(version, time)` reads for service 0.
fn copies(
    world: &World,
    reads: &[(u64, u64)],
    reads_lost_at: Option<u64>,
) -> Vec<(HeldVersion, Reason)> {
    let read = |(version, at): &(u64, u64)| ServiceRead {
        service: "service0".to_owned(),
        version: Version::new(*version).unwrap(),
        at: Timestamp(*at),
    };
    let answer = SecretReport {
        is_complete: true,
        service_reads: reads.iter().map(read).collect(),
        reads_lost_at: reads_lost_at.map(Timestamp),
        ..Default::default()
    };
    let report =
        NodeReport { confirmed: world.state.revision(), answers: [(secret(), answer)].into() };
    let found =
        holders(&world.state, &[(node(0), report)].into(), &world.state.secrets()[&secret()]);
    found.into_iter().map(|holder| (holder.version, holder.reason)).collect()
}

#[test]
fn an_offline_node_without_a_cache_can_only_hide_a_copy() {
    let mut world = World::new();
    let reasons = |world: &World| -> Vec<Reason> {
        world.holders(world.state.revision()).into_iter().map(|holder| holder.reason).collect()
    };
    let run_job = |world: &mut World, is_expired| {
        for step in [Step::Connect(0), Step::Start { service: 0, node: 0 }, Step::Stop(0)] {
            world.step(&step);
            world.deliver(node(0));
        }
        if is_expired {
            world.step(&Step::ExpireCache(0));
            world.deliver(node(0));
        }
        world.step(&Step::Disconnect(0));
        world.step(&Step::Rotate);
    };
    let before_the_claim = world.state.revision();
    run_job(&mut world, false);
    let services = vec![world.services[0]];
    world.run(Command::ForgetCache { node: node(0), revision: before_the_claim, services });
    assert_eq!(reasons(&world), [Reason::OfflineCache], "a late report clears nothing");

    run_job(&mut world, true);
    assert_eq!(reasons(&world), [Reason::ForgottenTask]);
    world.update(0, |spec| spec.grants[0].reads = ReadPattern::EachUse);
    assert_eq!(reasons(&world), []);
    world.step(&Step::Revoke(0));
    assert!(world.state.revocations().is_empty());
}

#[test]
fn a_job_may_have_a_copy_until_it_reads_a_newer_version() {
    let mut world = World::new();
    world.step(&Step::Start { service: 0, node: 0 });
    world.step(&Step::Stop(0));
    let before = world.state.index();
    world.step(&Step::Rotate);
    let [first, second] = [Version::FIRST, world.current()];
    assert_eq!(copies(&world, &[], None), []);
    assert_eq!(copies(&world, &[(1, before)], None), [(HeldVersion::Exactly(first), Reason::Copy)]);
    assert_eq!(copies(&world, &[], Some(before)), [(HeldVersion::UpTo(first), Reason::LostReads)]);
    let after_the_loss = copies(&world, &[(2, before + 5)], Some(before));
    assert_eq!(after_the_loss, [(HeldVersion::Exactly(second), Reason::Copy)]);
    world.update(0, |spec| spec.grants[0].reads = ReadPattern::EachUse);
    assert_eq!(copies(&world, &[(1, before)], Some(before)), []);
}

#[test]
fn an_offline_cache_delays_a_revocation_but_no_rotation() {
    let mut world = World::new();
    world.step(&Step::Start { service: 0, node: 0 });
    let rotation = Change::Secrets([secret()].into());
    assert_eq!(awaited_nodes(&world.state, &rotation), [node(0)].into());
    world.step(&Step::Stop(0));
    world.step(&Step::Disconnect(0));
    assert_eq!(awaited_nodes(&world.state, &rotation), [].into());
    world.step(&Step::Revoke(0));
    assert_eq!(awaited_nodes(&world.state, &rotation), [].into());
    let is_revocation = |holder: &Holder| holder.reason == Reason::Revocation { has_tasks: false };
    assert!(world.holders(world.state.revision()).iter().any(is_revocation));
    let resumed = Change::SecretsOrGrants([secret()].into());
    assert_eq!(awaited_nodes(&world.state, &resumed), [node(0)].into());
    let [revoked, foreign] = [0, 1].map(service_change);
    assert_eq!(awaited_nodes(&world.state, &revoked), [node(0)].into());
    assert_eq!(awaited_nodes(&world.state, &foreign), [].into());
}

fn service_change(service: u8) -> Change {
    Change::Services([format!("service{service}").parse().unwrap()].into())
}

#[test]
fn a_change_also_waits_for_the_removal_of_an_earlier_service_with_the_name() {
    let mut world = World::new();
    for step in
        [Step::Start { service: 0, node: 0 }, Step::Disconnect(0), Step::Remove(0), Step::Revoke(0)]
    {
        world.step(&step);
    }
    assert_eq!(awaited_nodes(&world.state, &service_change(0)), [node(0)].into());
}
