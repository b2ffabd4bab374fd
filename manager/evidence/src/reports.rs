//! What nodes have said. All versions here are those of the secret that a task has as a file.

use std::collections::BTreeMap;

use keyhole_domain::{HoldKind, NodeId, Revision, SecretId, TaskId, Timestamp, Version};

/// The reports of the nodes that are connected. All other nodes are offline.
pub type Reports = BTreeMap<NodeId, NodeReport>;

/// What a connected node has said.
#[derive(Debug, Clone, Default)]
pub struct NodeReport {
    /// The revision that the node has confirmed.
    pub confirmed: Revision,
    /// Its answer about each secret. A node that has not answered in time has none.
    pub answers: BTreeMap<SecretId, Answer>,
}

/// A node's answer about one secret.
#[derive(Debug, Clone, Default)]
pub struct Answer {
    /// Whether no task was left out that shows the secret or has read it.
    pub is_complete: bool,
    /// What each task has.
    pub tasks: BTreeMap<TaskId, TaskReads>,
    /// The last read of each service, also if its tasks have ended.
    pub service_reads: Vec<ServiceRead>,
    /// The node has lost its record of the services' reads before this time.
    pub reads_lost_at: Option<Timestamp>,
}

/// What one task has of a secret.
#[derive(Debug, Clone, Default)]
pub struct TaskReads {
    /// The name or id of the task's service, if the node has said it.
    pub service: Option<String>,
    /// The versions in the task's files. `None` is a version from before a restore.
    pub files: Vec<Option<Version>>,
    /// The processes that may have another version than the files.
    pub processes: Vec<Process>,
    /// Whether the node has looked at all processes.
    pub is_checked: bool,
}

/// A process that may have a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// `None` if the node could not identify the process.
    pub pid: Option<u32>,
    /// The name of its program.
    pub program: String,
    /// The version, or why it is unknown.
    pub version: Result<Version, Doubt>,
    /// How it has got the version.
    pub kind: HoldKind,
    /// When the version was read.
    pub read_at: Timestamp,
    /// How many further processes have the same version in the same way.
    pub more: u32,
}

/// Why the version of a process is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// The process is older than its node's record of reads.
    Unrecorded,
    /// It has read before the cluster was restored.
    Restored,
    /// It has a result of a template whose inputs are no longer known.
    Pruned,
}

/// The version that a service has read last on a node.
#[derive(Debug, Clone)]
pub struct ServiceRead {
    /// The service's name or id.
    pub service: String,
    pub version: Version,
    /// The time of the first read of this version.
    pub at: Timestamp,
}
