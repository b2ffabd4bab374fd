//! The inputs for the problem list besides the replicated state: the time, and fresh reports from
//! managers, nodes and rotators.

use std::collections::BTreeMap;

use keyhole_domain::{
    NodeId, SecretId, SecretName, SectionName, ServiceId, ServiceName, Target, Timestamp, ValueKey,
    Version,
};

use super::{FallbackOutlook, Problem};
use crate::raise::PendingRaise;

/// Everything gathered for one problem list.
#[derive(Debug, Clone, Default)]
pub struct ProblemFacts {
    pub now: Timestamp,
    /// `None` if the caller may not see the cluster as a whole.
    pub cluster: Option<ClusterFacts>,
    /// What the leader has found in Kubernetes. `None` outside Kubernetes.
    pub kubernetes: Option<Vec<Problem>>,
    /// How each node has answered.
    pub nodes: BTreeMap<NodeId, NodePollResult>,
    /// The addresses from which copies of connected nodes are being refused.
    pub clones: BTreeMap<NodeId, String>,
    /// The running tasks that see no files.
    pub without_files: Vec<TaskWithoutFiles>,
    /// The rollout problems of visible services.
    pub rollouts: Vec<Problem>,
    /// How the services that have fallen back fare, where their nodes were polled.
    pub fallbacks: BTreeMap<ServiceId, FallbackOutlook>,
    /// The recent starts whose services did not exist.
    pub unknown_services: Vec<RefusedStart>,
    pub late_opens: Vec<LateOpens>,
    /// The old versions that programs have.
    pub old_uses: Vec<OldVersionUse>,
    /// The programs whose version of a secret is unknown.
    pub unknown_uses: Vec<UnknownVersionUse>,
    /// When stored versions expire. Versions that expire far in the future may be omitted.
    pub expiries: Vec<Expiry>,
    /// The secrets for which a rotator has just reported.
    pub rotators: BTreeMap<SecretName, RotatorFacts>,
    /// Whether the unit of one of these rotators has fallen back to root.
    pub has_unsandboxed_rotator: bool,
    /// The sections that sync from an external store, or from which a visible secret comes.
    pub sections: BTreeMap<SectionName, SectionFacts>,
    /// The secrets that were rolled back, each with the version that their external store has.
    pub behind_store: Vec<(SecretName, Version)>,
    /// The secrets to which their external store has given a value that is marked as leaked.
    pub synced_leaks: Vec<SecretName>,
    /// The certificates that were written separately from their keys, each with that key.
    pub split_pairs: Vec<[SecretId; 2]>,
    /// The secrets that no visible service uses, least recently changed first.
    pub unused: Vec<String>,
}

/// The recent attempts on one node to open a file outside its window.
#[derive(Debug, Clone)]
pub struct LateOpens {
    pub node: NodeId,
    pub service: String,
    pub target: Target,
    pub count: u64,
    /// The name and pid of the last process.
    pub program: String,
    pub pid: u32,
    pub at: Option<Timestamp>,
}

/// When a version expires.
#[derive(Debug, Clone)]
pub struct Expiry {
    pub value: ValueKey,
    pub at: Timestamp,
    /// How long before that it is listed.
    pub warning_nanos: u64,
    /// For a certificate, another secret that has its private key.
    pub key: Option<SecretId>,
}

/// A rotator's report about a secret.
#[derive(Debug, Clone, Default)]
pub struct RotatorFacts {
    /// Whether the database's container is stopped.
    pub is_paused: bool,
    /// The maximum interval between rotations, in nanoseconds. `None` if they happen only on
    /// request.
    pub interval: Option<u64>,
    /// A version with which no login was seen, and when the old credential is revoked anyway.
    pub unproven: Option<(Version, Timestamp)>,
    /// Whether that version has had a login after all, but not one of each service.
    pub is_partly_proven: bool,
    /// Whether somebody has meanwhile logged in with the old credential.
    pub has_old_login: bool,
}

/// The rotators' reports about a section that syncs from an external store.
#[derive(Debug, Clone, Default)]
pub struct SectionFacts {
    /// Whether a rotator has just reported.
    pub has_rotator: bool,
    /// The sync interval, in nanoseconds.
    pub interval: u64,
    /// When a sync last covered the whole store. 0 if unknown.
    pub last_success: Timestamp,
    /// The error message, or empty.
    pub problem: String,
    /// The templates that do not accept a new value. They may be outside the viewer's scope.
    pub templates: Vec<SecretId>,
    /// Problems that do not stop the sync.
    pub warnings: Vec<String>,
}

/// The state of the managers.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    /// `ok`, or what is wrong.
    pub health: String,
    /// Whether there is a leader with a quorum.
    pub has_quorum: bool,
    pub managers: Vec<ManagerFacts>,
    /// When the root CA expires.
    pub ca_expiry: Timestamp,
    /// When this manager's certificate expires.
    pub certificate_expiry: Timestamp,
    /// `None` at the newest cluster level.
    pub raise: Option<PendingRaise>,
}

/// The state of one manager.
#[derive(Debug, Clone, Default)]
pub struct ManagerFacts {
    /// The manager's Raft id.
    pub member: u64,
    pub hostname: String,
    /// `None` if the manager is reachable.
    pub outage: Option<Outage>,
    /// The status of a pending database rewrite. Empty if there is none.
    pub store_work: String,
    /// Whether the manager counts as unreachable although it answers heartbeats.
    pub is_stalled: bool,
    /// The problems that the manager found on its own machine.
    pub problems: Vec<Problem>,
    /// Whether the manager runs with `--unlock-with`. `None` if it has not reported that.
    pub has_unlock_program: Option<bool>,
}

/// How long a machine has been unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    /// 0 if unknown.
    pub since: Timestamp,
}

/// The outcome of polling a node about its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodePollResult {
    /// The node reported everything.
    Complete,
    /// The report is incomplete, because a state file was damaged.
    LostRecords,
    /// The report was truncated at the size limit.
    Truncated,
    /// The node is older than the previous release, so it is not polled.
    TooOld,
    /// The node is connected, but timed out.
    TimedOut,
    /// The node is not connected.
    Offline(Outage),
}

/// A running task that sees no files.
#[derive(Debug, Clone)]
pub struct TaskWithoutFiles {
    pub node: NodeId,
    /// The name or id of its service, which may have been removed.
    pub service: String,
    /// Why the task has no files. `None` if it is waiting for them.
    pub refusal: Option<String>,
}

/// A task has asked for a service that does not exist.
#[derive(Debug, Clone)]
pub struct RefusedStart {
    pub node: NodeId,
    /// The name that it has asked for.
    pub service: ServiceName,
}

/// A program of a service has an old version.
#[derive(Debug, Clone)]
pub struct OldVersionUse {
    pub secret: SecretId,
    pub service: ServiceId,
    /// The node of its task.
    pub node: NodeId,
    pub version: Version,
}

/// A program of a service holds an unknown version.
#[derive(Debug, Clone)]
pub struct UnknownVersionUse {
    pub secret: SecretId,
    pub service: ServiceId,
    /// The node of its task.
    pub node: NodeId,
}
