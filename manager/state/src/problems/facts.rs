//! What the list of problems needs beside the replicated state: the time, and what the managers, nodes
//! and rotators have just said.

use std::collections::BTreeMap;

use keyhole_domain::{
    NodeId, SecretId, SecretName, SectionName, ServiceId, ServiceName, Timestamp, ValueKey,
    Verdict, Version,
};

use super::Problem;

/// All that was found out for one list.
#[derive(Debug, Clone, Default)]
pub struct ProblemFacts {
    /// The time of the list.
    pub now: Timestamp,
    /// `None` if the caller may not see the cluster as a whole.
    pub cluster: Option<ClusterFacts>,
    /// What the leader has found in Kubernetes. `None` outside Kubernetes.
    pub kubernetes: Option<Vec<Problem>>,
    /// How each node has answered.
    pub nodes: BTreeMap<NodeId, NodeAnswer>,
    /// The running tasks that see no files.
    pub without_files: Vec<TaskWithoutFiles>,
    /// The lines about the rollouts of visible services.
    pub rollouts: Vec<Problem>,
    /// The recent starts whose services did not exist.
    pub unknown_services: Vec<RefusedStart>,
    /// The services that nodes have not restarted.
    pub restarts: Vec<StoppedRestart>,
    /// The recent ends after current versions.
    pub ends: Vec<ProgramEnd>,
    /// The old versions that programs have.
    pub old_uses: Vec<OldUse>,
    /// The secrets of which programs may have any version.
    pub doubtful_uses: Vec<DoubtfulUse>,
    /// When stored versions expire. Those that last long may be left out.
    pub expiries: Vec<(ValueKey, Timestamp)>,
    /// The secrets for which a rotator has just reported.
    pub rotators: BTreeMap<SecretName, RotatorFacts>,
    /// Whether the unit of one of these rotators has fallen back to root.
    pub has_unsandboxed_rotator: bool,
    /// The sections that follow an external store, or from which a visible secret comes.
    pub sections: BTreeMap<SectionName, SectionFacts>,
    /// The secrets that were rolled back, each with the version that their external store has.
    pub behind_store: Vec<(SecretName, Version)>,
    /// The secrets that no visible service has. What was not changed for the longest time comes first.
    pub unused: Vec<String>,
}

/// What a rotator has said about a secret.
#[derive(Debug, Clone, Default)]
pub struct RotatorFacts {
    /// Whether the database's container is stopped.
    pub is_paused: bool,
    /// The most nanoseconds between two rotations. `None` if they happen only on request.
    pub every: Option<u64>,
    /// A version with which no login was seen, and when the old credential is revoked anyway.
    pub unproven: Option<(Version, Timestamp)>,
}

/// What rotators have said about a section that follows an external store.
#[derive(Debug, Clone, Default)]
pub struct SectionFacts {
    /// Whether a rotator has just reported.
    pub is_followed: bool,
    /// The nanoseconds between two runs.
    pub every: u64,
    /// When a run has last gone through the whole store. 0 if none is known.
    pub last_success: Timestamp,
    /// What is wrong.
    pub problem: String,
    /// The templates that do not accept a new value. They may be outside the viewer's scope.
    pub templates: Vec<SecretId>,
    /// What does not stop the sync.
    pub warnings: Vec<String>,
}

/// The state of the managers.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    /// `ok`, or what is wrong.
    pub health: String,
    /// Whether there is a leader with a quorum.
    pub can_change: bool,
    /// All managers.
    pub managers: Vec<ManagerFacts>,
    /// When the root CA expires.
    pub ca_ends: Timestamp,
    /// When this manager's certificate expires.
    pub certificate_ends: Timestamp,
}

/// The state of one manager.
#[derive(Debug, Clone, Default)]
pub struct ManagerFacts {
    /// Its Raft id.
    pub member: u64,
    /// Its host name.
    pub hostname: String,
    /// `None` if it answers.
    pub away: Option<Absence>,
    /// What it does to its store, or what that waits for. Empty if there is nothing to do.
    pub store_work: String,
    /// Whether it counts as away although it answers heartbeats.
    pub is_stalled: bool,
    /// What it has found on its own machine.
    pub problems: Vec<Problem>,
    /// Whether it runs with `--unlock-with`. `None` if it has not said so.
    pub has_unlock_program: Option<bool>,
}

/// A machine is away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    /// 0 if nobody knows.
    pub since: Timestamp,
}

/// How a node has answered the question about its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeAnswer {
    /// With all that it knows.
    Complete,
    /// With what is left after one of its state files was damaged.
    LostRecords,
    /// With as much as fits into an answer.
    Cut,
    /// As releases before 0.3 do, which miss some processes.
    TooOld,
    /// Not in time, although it is connected.
    Silent,
    /// It is not connected.
    Away(Absence),
}

/// A running task that sees no files.
#[derive(Debug, Clone)]
pub struct TaskWithoutFiles {
    pub node: NodeId,
    /// The name or id of its service, which may have been removed.
    pub service: String,
    /// Why it has none. `None` if it waits for them.
    pub refusal: Option<String>,
}

/// A task has asked for a service that does not exist.
#[derive(Debug, Clone)]
pub struct RefusedStart {
    pub node: NodeId,
    /// The name that it has asked for.
    pub service: ServiceName,
}

/// A node has not restarted tasks as their service asks.
#[derive(Debug, Clone)]
pub struct StoppedRestart {
    pub node: NodeId,
    /// The name or id of the service.
    pub service: String,
    /// What has happened.
    pub why: String,
}

/// A task's main process has ended just after it got the current version of a secret.
#[derive(Debug, Clone)]
pub struct ProgramEnd {
    pub service: ServiceId,
    pub secret: SecretId,
    /// Whether it ended with another exit code than 0.
    pub has_failed: Verdict,
    /// Whether it ran before the rotation.
    pub ran_before: bool,
    /// Whether the service asks for its end at each rotation.
    pub is_restart: bool,
}

/// A program of a service has an old version.
#[derive(Debug, Clone)]
pub struct OldUse {
    pub secret: SecretId,
    pub service: ServiceId,
    /// The node of its task.
    pub node: NodeId,
    /// The old version.
    pub version: Version,
}

/// It is not known which version a program of a service has.
#[derive(Debug, Clone)]
pub struct DoubtfulUse {
    pub secret: SecretId,
    pub service: ServiceId,
    /// The node of its task.
    pub node: NodeId,
}
