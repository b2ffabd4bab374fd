//! The tables of the replicated state, and their conversion to and from database rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use keyhole_domain::{
    NodeId, Revision, SecretId, SecretName, ServiceId, ServiceName, TaskId, Version,
};

use crate::archive::Archive;
use crate::assignment::GrantCache;
use crate::keyring::ValueStats;
use crate::rollout::VersionSwitches;
use crate::service_table::ServiceTable;
use crate::task_table::TaskTable;
use crate::template_table::TemplateTable;
use crate::{
    Cluster, ExpiredNode, Member, Node, Operator, Rollout, Rotation, Row, RowKey, Secret,
    SecretVersion, Service, Task, TaskSelection, Versions,
};

/// The cluster's state at one log index. Managers that applied the same log have equal states.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct State {
    pub(crate) index: u64,
    pub(crate) level: u32,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) secrets: BTreeMap<SecretId, Secret>,
    pub(crate) secret_names: BTreeMap<SecretName, SecretId>,
    /// The secrets that have a canary version.
    pub(crate) canary_secrets: BTreeSet<SecretId>,
    /// The secrets with an expiry date or an external origin, which the list of problems checks.
    pub(crate) expiring_or_synced: BTreeSet<SecretId>,
    pub(crate) services: ServiceTable,
    pub(crate) service_names: BTreeMap<ServiceName, ServiceId>,
    pub(crate) tasks: TaskTable,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// The ids of `nodes` by host name, in lower case. No set is empty.
    pub(crate) node_names: BTreeMap<String, BTreeSet<NodeId>>,
    pub(crate) expired_nodes: BTreeMap<NodeId, ExpiredNode>,
    pub(crate) operators: BTreeMap<NodeId, Operator>,
    pub(crate) rotations: BTreeMap<SecretId, Rotation>,
    pub(crate) templates: TemplateTable,
    pub(crate) rollouts: BTreeMap<ServiceId, Rollout>,
    /// Empty between two commands.
    pub(crate) switches: VersionSwitches,
    /// The versions that were current until this command. Empty between two commands.
    pub(crate) replaced: BTreeMap<SecretId, Version>,
    /// The total size of all stored values, and the number of values under each value key. The size
    /// is for the quota, and the numbers are for key rotation.
    pub(crate) values: ValueStats,
    pub(crate) archive: Archive,
    pub(crate) resolved: GrantCache,
}

impl State {
    /// The log index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The revision of this state: the incarnation of the cluster and the log index.
    pub fn revision(&self) -> Revision {
        let incarnation = self.cluster.as_ref().map_or(0, |cluster| cluster.incarnation);
        Revision { incarnation, index: self.index }
    }

    /// The settings, keys and counters of the cluster. `None` before the cluster is initialised.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    /// The managers that are members, by Raft id.
    pub fn members(&self) -> &BTreeMap<u64, Member> {
        &self.members
    }

    /// All secrets, by id.
    pub fn secrets(&self) -> &BTreeMap<SecretId, Secret> {
        &self.secrets
    }

    /// The secrets whose names sort after `after`, in name order. Yields all secrets if `after` is
    /// not a valid name.
    pub fn secrets_by_name(&self, after: &str) -> impl Iterator<Item = &Secret> + use<'_> {
        let start = after.parse::<SecretName>().map_or(Bound::Unbounded, Bound::Excluded);
        self.secret_names
            .range((start, Bound::Unbounded))
            .filter_map(|(_, id)| self.secrets.get(id))
    }

    /// As [`Self::secrets_by_name`], for services.
    pub fn services_by_name(&self, after: &str) -> impl Iterator<Item = &Service> + use<'_> {
        let start = after.parse::<ServiceName>().map_or(Bound::Unbounded, Bound::Excluded);
        self.service_names
            .range((start, Bound::Unbounded))
            .filter_map(|(_, id)| self.services.get(id))
    }

    /// All services, by id.
    pub fn services(&self) -> &BTreeMap<ServiceId, Service> {
        &self.services
    }

    /// The id of the service with this name.
    pub fn service_id(&self, name: &keyhole_domain::ServiceName) -> Option<ServiceId> {
        self.service_names.get(name).copied()
    }

    /// The tasks of all services.
    pub fn tasks(&self) -> TaskSelection<impl Iterator<Item = &Task>> {
        TaskSelection(self.tasks.values())
    }

    pub fn running_task(&self, id: &TaskId) -> Option<&Task> {
        TaskSelection(self.tasks.get(id).into_iter()).running().next()
    }

    pub fn running_or_ended_task(&self, id: &TaskId) -> Option<&Task> {
        self.tasks.get(id)
    }

    /// The services that use a secret, in the order of their ids. A service uses a secret if its
    /// current or its previous spec grants it, or if a task has retained it.
    pub fn users_of(&self, secret: SecretId) -> impl Iterator<Item = &Service> {
        self.services.users_of(secret)
    }

    /// The tasks of a service.
    pub fn tasks_of_service(
        &self,
        service: ServiceId,
    ) -> TaskSelection<impl Iterator<Item = &Task>> {
        TaskSelection(self.tasks.by_service(service))
    }

    /// The ended tasks of a service that the state still remembers.
    pub fn ended_tasks(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        self.tasks.ended_by_service(service)
    }

    /// The tasks of a node.
    pub fn tasks_of_node(&self, node: NodeId) -> TaskSelection<impl Iterator<Item = &Task>> {
        TaskSelection(self.tasks.by_node(node))
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }

    /// All operators, by id.
    pub fn operators(&self) -> &BTreeMap<NodeId, Operator> {
        &self.operators
    }

    /// The size of all stored values together, in bytes. This counts against the quota.
    pub fn value_bytes(&self) -> u64 {
        self.values.bytes
    }

    /// Builds the state at a log index from its rows. The rows may come in any order.
    ///
    /// A version whose secret has no row is skipped. A database never contains one.
    pub fn from_rows(index: u64, rows: impl IntoIterator<Item = Row>) -> Self {
        let mut state = Self { index, ..Self::default() };
        // Collect the rows in lists first. A `BTreeMap` that is built from a sorted list wastes no
        // memory. If the rows were inserted one by one, a third of the map's memory would be
        // unused. If they were also in order, half of the memory would be unused.
        let mut secrets = Vec::new();
        let mut versions = Vec::new();
        let mut services = Vec::new();
        let mut tasks = Vec::new();
        for row in rows {
            match row {
                Row::Cluster(cluster) => state.cluster = Some(*cluster),
                Row::Member(member) => {
                    state.members.insert(member.id, member);
                }
                Row::Secret(secret) => secrets.push((secret.id, secret)),
                Row::Version(id, number, version) => {
                    state.values.add(&version.value);
                    versions.push((id, number, version));
                }
                Row::Service(service) => services.push(service),
                Row::Task(task) => tasks.push(task),
                Row::Node(node) => state.insert_node(node),
                Row::ExpiredNode(record) => {
                    state.expired_nodes.insert(record.node.id, record);
                }
                Row::Operator(operator) => {
                    state.operators.insert(operator.id, operator);
                }
                Row::RemovedSecret(removed) => {
                    state.archive.removed.insert(removed.secret.id, *removed);
                }
                Row::ArchivedVersion(version) => state.archive.insert(*version),
                Row::Level(level) => state.level = level,
                Row::Rotation(rotation) => {
                    state.rotations.insert(rotation.secret, rotation);
                }
                Row::Rollout(rollout) => {
                    state.rollouts.insert(rollout.service, *rollout);
                }
                Row::Template(template) => {
                    state.values.add(&template.text);
                    state.templates.insert(template);
                }
            }
        }

        attach_versions(&mut secrets, versions);
        state.secret_names =
            secrets.iter().map(|(id, secret)| (secret.name.clone(), *id)).collect();
        state.canary_secrets = secrets
            .iter()
            .filter(|(_, secret)| secret.canary.is_some())
            .map(|(id, _)| *id)
            .collect();
        state.expiring_or_synced = secrets
            .iter()
            .filter(|(_, secret)| secret.is_expiring_or_synced())
            .map(|(id, _)| *id)
            .collect();
        state.secrets = secrets.into_iter().collect();
        state.service_names =
            services.iter().map(|service| (service.name.clone(), service.id)).collect();
        state.services = services.into_iter().collect();
        state.tasks = tasks.into_iter().collect();
        state
    }

    /// The current row for a key. `None` if there is no such row. The row of a secret does not
    /// contain the secret's versions, because the versions have their own rows.
    pub fn row(&self, key: RowKey) -> Option<Row> {
        match key {
            RowKey::Cluster => self.cluster.clone().map(Box::new).map(Row::Cluster),
            RowKey::Member(id) => self.members.get(&id).cloned().map(Row::Member),
            RowKey::Secret(id) => self.secrets.get(&id).map(|secret| {
                let bare = Secret {
                    versions: Versions::default(),
                    name: secret.name.clone(),
                    labels: secret.labels.clone(),
                    origin: secret.origin.clone(),
                    canary: secret.canary.clone(),
                    former_users: secret.former_users.clone(),
                    ..*secret
                };
                Row::Secret(bare)
            }),
            RowKey::Version(id, version) => {
                let stored = self.secrets.get(&id)?.versions.get(version)?;
                Some(Row::Version(id, version, stored.clone()))
            }
            RowKey::Service(id) => self.services.get(&id).cloned().map(Row::Service),
            RowKey::Task(id) => self.tasks.get(&id).cloned().map(Row::Task),
            RowKey::Node(id) => self.nodes.get(&id).cloned().map(Row::Node),
            RowKey::ExpiredNode(id) => self.expired_nodes.get(&id).cloned().map(Row::ExpiredNode),
            RowKey::Operator(id) => self.operators.get(&id).cloned().map(Row::Operator),
            RowKey::RemovedSecret(id) => {
                self.archive.removed.get(&id).cloned().map(Box::new).map(Row::RemovedSecret)
            }
            RowKey::ArchivedVersion(key) => {
                self.archive.versions.get(&key).cloned().map(Box::new).map(Row::ArchivedVersion)
            }
            RowKey::Level => (self.level > 0).then_some(Row::Level(self.level)),
            RowKey::Rotation(id) => self.rotations.get(&id).cloned().map(Row::Rotation),
            RowKey::Template(id) => self.templates.get(&id).cloned().map(Row::Template),
            RowKey::Rollout(id) => self.rollouts.get(&id).cloned().map(Box::new).map(Row::Rollout),
        }
    }

    /// The keys of all rows, sorted.
    pub fn row_keys(&self) -> BTreeSet<RowKey> {
        self.row_keys_after(None).collect()
    }

    /// The keys of all rows after the key `after`, sorted. The row `after` need not exist. Finding
    /// the first key takes logarithmic time.
    pub fn row_keys_after(&self, after: Option<RowKey>) -> impl Iterator<Item = RowKey> {
        macro_rules! from {
            ($table:expr, $kind:path) => {
                match after {
                    Some($kind(id, ..)) => $table.range(id..),
                    _ => $table.range(..),
                }
            };
        }
        // If a table does not begin at `after` and has an earlier key, all its keys are earlier.
        macro_rules! keys {
            ($table:expr, $kind:path) => {
                from!($table, $kind)
                    .map(|(id, _)| $kind(*id))
                    .take_while(move |key| Some(*key) >= after)
            };
        }
        let versions = from!(self.secrets, RowKey::Version)
            .flat_map(|(id, secret)| secret.versions.numbers().map(|n| RowKey::Version(*id, n)))
            .take_while(move |key| {
                Some(*key) >= after || matches!(after, Some(RowKey::Version(..)))
            });
        (self.cluster.iter().map(|_| RowKey::Cluster))
            .chain(keys!(self.members, RowKey::Member))
            .chain(keys!(self.secrets, RowKey::Secret))
            .chain(versions)
            .chain(keys!(self.services, RowKey::Service))
            .chain(keys!(self.tasks, RowKey::Task))
            .chain(keys!(self.nodes, RowKey::Node))
            .chain(keys!(self.operators, RowKey::Operator))
            .chain((self.level > 0).then_some(RowKey::Level))
            .chain(keys!(self.rotations, RowKey::Rotation))
            .chain(keys!(self.templates, RowKey::Template))
            .chain(keys!(self.rollouts, RowKey::Rollout))
            .chain(keys!(self.expired_nodes, RowKey::ExpiredNode))
            .chain(keys!(self.archive.removed, RowKey::RemovedSecret))
            .chain(keys!(self.archive.versions, RowKey::ArchivedVersion))
            .filter(move |key| Some(*key) > after)
    }
}

/// Sorts the secrets by id and moves each version into its secret. Versions without one are dropped.
fn attach_versions(
    secrets: &mut [(SecretId, Secret)],
    mut versions: Vec<(SecretId, Version, SecretVersion)>,
) {
    versions.sort_unstable_by_key(|(id, number, _)| (*id, *number));
    let mut versions = versions.into_iter().peekable();
    secrets.sort_unstable_by_key(|(id, _)| *id);
    for (id, secret) in secrets {
        while versions.next_if(|(owner, ..)| owner < id).is_some() {}
        while let Some((_, number, version)) = versions.next_if(|(owner, ..)| owner == id) {
            secret.versions.insert(number, version);
        }
    }
}
