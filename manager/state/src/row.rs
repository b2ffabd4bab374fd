//! A manager's database stores the replicated state as rows. Each command reports the rows that it
//! changed, so a snapshot in progress re-reads only those.

use keyhole_domain::{NodeId, SecretId, ServiceId, TaskId, ValueKey, Version};

use crate::{
    ArchivedVersion, Cluster, ExpiredNode, Member, Node, Operator, RemovedSecret, Rollout,
    Rotation, Secret, SecretVersion, Service, Task, Template,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RowKey {
    Cluster,
    Member(u64),
    Secret(SecretId),
    Version(SecretId, Version),
    Service(ServiceId),
    Task(TaskId),
    Node(NodeId),
    Operator(NodeId),
    Level,
    Rotation(SecretId),
    Template(SecretId),
    Rollout(ServiceId),
    ExpiredNode(NodeId),
    RemovedSecret(SecretId),
    ArchivedVersion(ValueKey),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    Cluster(Box<Cluster>),
    Member(Member),
    /// A secret without its versions. The versions have their own rows, so a rotation writes only
    /// the new value, not all values of the secret.
    Secret(Secret),
    Version(SecretId, Version, SecretVersion),
    Service(Service),
    Task(Task),
    Node(Node),
    Operator(Operator),
    /// The cluster level. There is no such row at level 0.
    Level(u32),
    Rotation(Rotation),
    Template(Template),
    Rollout(Box<Rollout>),
    ExpiredNode(ExpiredNode),
    RemovedSecret(Box<RemovedSecret>),
    ArchivedVersion(Box<ArchivedVersion>),
}

impl Row {
    pub fn key(&self) -> RowKey {
        match self {
            Self::Cluster(_) => RowKey::Cluster,
            Self::Member(member) => RowKey::Member(member.id),
            Self::Secret(secret) => RowKey::Secret(secret.id),
            Self::Version(id, version, _) => RowKey::Version(*id, *version),
            Self::Service(service) => RowKey::Service(service.id),
            Self::Task(task) => RowKey::Task(task.id),
            Self::Node(node) => RowKey::Node(node.id),
            Self::Operator(operator) => RowKey::Operator(operator.id),
            Self::Level(_) => RowKey::Level,
            Self::Rotation(rotation) => RowKey::Rotation(rotation.secret),
            Self::Template(template) => RowKey::Template(template.secret),
            Self::Rollout(rollout) => RowKey::Rollout(rollout.service),
            Self::ExpiredNode(record) => RowKey::ExpiredNode(record.node.id),
            Self::RemovedSecret(removed) => RowKey::RemovedSecret(removed.secret.id),
            Self::ArchivedVersion(version) => RowKey::ArchivedVersion(version.key),
        }
    }
}
