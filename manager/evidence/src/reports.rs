//! Reports from nodes. Versions here refer to the granted secret, not to a template's inputs.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::{HoldKind, NodeId, Revision, SecretId, TaskId, Timestamp, Version};

/// The reports of the nodes that are connected. All other nodes are offline.
pub type Reports = BTreeMap<NodeId, NodeReport>;

#[derive(Debug, Clone, Default)]
pub struct NodeReport {
    /// The revision that the node has confirmed.
    pub confirmed: Revision,
    /// The node's response for each secret. Empty if the node timed out.
    pub answers: BTreeMap<SecretId, SecretReport>,
}

/// A node's report about one secret.
#[derive(Debug, Clone, Default)]
pub struct SecretReport {
    /// Whether `tasks` includes every task that has the file or has read it.
    pub is_complete: bool,
    pub tasks: BTreeMap<TaskId, TaskReads>,
    /// The last read of each service, also if its tasks have ended.
    pub service_reads: Vec<ServiceRead>,
    /// The node has lost its record of the services' reads before this time.
    pub reads_lost_at: Option<Timestamp>,
}

/// The versions of a secret that one task holds.
#[derive(Debug, Clone, Default)]
pub struct TaskReads {
    /// The name or id of the task's service, if the node reported it.
    pub service: Option<String>,
    /// The versions in the task's files. `None` is a version from before a restore.
    pub files: Vec<Option<Version>>,
    pub last_read: Option<Version>,
    /// The processes whose version may differ from that in the files.
    pub processes: Vec<Process>,
    /// Whether the node inspected all processes.
    pub is_checked: bool,
    /// The processes that have a version in the files. Only canaries report them.
    pub readers: Vec<Reader>,
}

/// A process that has a version which its task is shown.
#[derive(Debug, Clone)]
pub struct Reader {
    pub process: Process,
    /// The time since its start, or since the read that it has inherited.
    pub age: Option<Duration>,
}

/// A process that may have a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// `None` if the node could not identify the process.
    pub pid: Option<u32>,
    /// The name of its program.
    pub program: String,
    /// The version, or why it is unknown.
    pub version: Result<Version, UnknownVersion>,
    pub kind: HoldKind,
    /// When the version was read.
    pub read_at: Timestamp,
    /// How many further processes have the same version in the same way.
    pub more: u32,
}

/// Why the version of a process is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownVersion {
    /// The process is older than its node's record of reads.
    Unrecorded,
    /// The process read the file before the cluster was restored.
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
