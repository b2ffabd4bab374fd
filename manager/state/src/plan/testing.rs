//! A small cluster for the tests of plans.

use keyhole_domain::{Labels, NodeId, SecretId, ServiceId, TaskId, Timestamp, ValueKey, Version};

use super::PlanError;
use super::service_spec::{GrantArgs, UpdateArgs};
use crate::{
    Actor, Command, Envelope, NewNode, NewTemplate, Rejection, RotateItem, Scope, ScopedState,
    SealedValue, Service, ServiceRequest, State, fixture,
};

pub(super) struct TestCluster {
    pub(super) state: State,
}

pub(super) fn sealed() -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None }
}

pub(super) fn version(number: u64) -> Version {
    Version::new(number).unwrap()
}

pub(super) fn grant(source: &str) -> GrantArgs<'_> {
    GrantArgs { source, mode: 0o444, ..Default::default() }
}

pub(super) fn scope(secrets: &str, services: &str) -> Scope {
    Scope::new(&[secrets.to_owned()], &[services.to_owned()]).unwrap()
}

impl TestCluster {
    /// A cluster with these secrets.
    pub(super) fn with_secrets<const N: usize>(names: [&str; N]) -> (Self, [SecretId; N]) {
        let mut cluster = Self { state: State::default() };
        cluster.apply(Command::Init(Box::new(fixture::init_cluster())));
        cluster.apply(Command::RaiseLevel {
            level: keyhole_domain::NEWEST_LEVEL,
            members: [1].into(),
        });
        let ids = names.map(|name| {
            let id = SecretId::from_entropy(cluster.entropy());
            let name = name.parse().unwrap();
            cluster.apply(Command::CreateSecret {
                id,
                name,
                labels: Labels::default(),
                value: sealed(),
            });
            id
        });
        (cluster, ids)
    }

    pub(super) fn try_apply(&mut self, command: Command) -> Result<(), Rejection> {
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        let envelope = Envelope { at: Timestamp(1_000_000_000_000), actor, via: 1, command };
        self.state.apply(self.state.index() + 1, &envelope).map(drop)
    }

    pub(super) fn apply(&mut self, command: Command) {
        self.try_apply(command).unwrap();
    }

    pub(super) fn unscoped(&self) -> ScopedState<'_> {
        static ALL: Scope = Scope::ALL;
        self.state.scoped_to(&ALL)
    }

    fn entropy(&self) -> [u8; 16] {
        [u8::try_from(self.state.index()).unwrap(); 16]
    }

    pub(super) fn create_service(&mut self, name: &str, grants: &[GrantArgs<'_>]) -> ServiceId {
        let id = ServiceId::from_entropy(self.entropy());
        let grants = grants.iter().map(|grant| grant.resolve(self.unscoped()).unwrap()).collect();
        let spec = ServiceRequest { grants, any_node: true, ..Default::default() };
        self.apply(Command::CreateService { id, name: name.parse().unwrap(), spec });
        id
    }

    pub(super) fn update(
        &mut self,
        id: ServiceId,
        args: UpdateArgs<'_>,
    ) -> Result<&Service, PlanError> {
        self.try_apply(args.command(self.unscoped(), &self.state.services()[&id])?)?;
        Ok(&self.state.services()[&id])
    }

    /// Starts a task on a new node that supports the cluster level `level`.
    pub(super) fn start_task(&mut self, service: ServiceId, level: u32) -> TaskId {
        let node = NodeId::from_entropy(self.entropy());
        let id = TaskId::from_entropy(self.entropy());
        let hostname = format!("n{}", self.state.nodes().len());
        self.apply(Command::JoinNode(NewNode::new(node, hostname)));
        self.apply(Command::NoteLevel { node, level });
        self.apply(Command::ClaimTask {
            id,
            service,
            node,
            cgroup: "/task".to_owned(),
            pod: None,
            is_running: false,
            succeeds: None,
        });
        id
    }

    pub(super) fn create_template(
        &mut self,
        name: &str,
        inputs: &[SecretId],
        field: Option<&str>,
    ) -> SecretId {
        let id = SecretId::from_entropy(self.entropy());
        let inputs = inputs
            .iter()
            .map(|&secret| ValueKey { secret, version: self.state.secrets()[&secret].current })
            .collect();
        self.apply(Command::WriteTemplate(Box::new(NewTemplate {
            name: name.parse().unwrap(),
            labels: Labels::default(),
            expected: 0,
            text: sealed(),
            inputs,
            field: field.map(str::to_owned),
            result: RotateItem { id, version: version(1), value: sealed() },
        })));
        id
    }

    pub(super) fn next_version(&self, id: SecretId) -> RotateItem {
        RotateItem { id, version: self.state.secrets()[&id].last.next(), value: sealed() }
    }

    pub(super) fn rotate(&mut self, id: SecretId) {
        let items = vec![self.next_version(id)];
        self.apply(Command::RotateSecrets { items, results: Vec::new(), mismatches: Vec::new() });
    }

    pub(super) fn start_canary(&mut self, id: SecretId, task: TaskId) {
        self.apply(Command::BeginTrial {
            items: vec![self.next_version(id)],
            results: Vec::new(),
            tasks: [task].into(),
            mismatches: Vec::new(),
        });
    }
}
