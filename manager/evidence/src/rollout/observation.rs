//! What the nodes and platforms have just said about one service. All times are by the manager's clock.

use std::collections::BTreeSet;

use keyhole_domain::{NodeId, Revision, TaskId, Timestamp};
use keyhole_state::ReplicaRef;

/// One look at a service.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// When the nodes were asked.
    pub now: Timestamp,
    /// The replicas that run.
    pub replicas: Vec<Replica>,
    /// The main processes that have exited within ten minutes of getting a version.
    pub exits: Vec<Exit>,
    /// The restarts that have not led to a running replica.
    pub failed_orders: Vec<FailedOrder>,
    /// Connected nodes that have not answered, or do not show the change yet.
    pub silent: BTreeSet<NodeId>,
    /// Nodes that have run the service, and are offline.
    pub offline: BTreeSet<NodeId>,
    /// Whether the managers may not read or evict some of its pods.
    pub is_without_pod_rights: bool,
}

/// What its platform says about a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// It works.
    Healthy,
    /// It has not been healthy yet, but may serve already.
    Starting,
    /// It does not work.
    Unhealthy,
    /// The platform does not answer, or has no verdict on a failing check yet.
    Unknown,
}

/// When a task was last notified, or first read a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Receipt {
    /// The revision that its node showed. Unlike a time, it can be compared with a change exactly.
    pub revision: Revision,
    pub at: Timestamp,
}

/// A replica that runs.
#[derive(Debug, Clone)]
pub struct Replica {
    /// Which one it is.
    pub id: ReplicaRef,
    /// When its main process started.
    pub started_at: Timestamp,
    /// When its node looked.
    pub observed_at: Timestamp,
    /// Whether it works.
    pub health: Health,
    /// Since when it has had this health.
    pub health_since: Timestamp,
    /// The platform's words for any other health than [`Health::Healthy`].
    pub detail: Option<String>,
    /// When it got its newest version.
    pub receipt: Receipt,
    /// Whether it holds another version of a changed secret than its files show.
    pub is_outdated: bool,
    /// Whether it has read the shown version of a changed secret.
    pub has_read: bool,
}

/// How a process has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitStatus {
    /// By itself, with this code.
    Code(i32),
    /// By this signal.
    Signal(i32),
    /// The kernel has killed it for want of memory.
    OutOfMemory,
    /// Keyhole or somebody else has asked its platform to stop it.
    Stopped,
    /// Neither the kernel nor the platform tells.
    Unknown,
}

/// The exit of a main process.
#[derive(Debug, Clone)]
pub struct Exit {
    /// The run that is over.
    pub id: ReplicaRef,
    /// When it started.
    pub started_at: Timestamp,
    /// When it exited.
    pub at: Timestamp,
    /// How it exited.
    pub status: ExitStatus,
    /// When it got its newest version.
    pub receipt: Receipt,
    /// Whether a restart policy has started it again.
    pub is_restarted: bool,
    /// Whether it has not run since, and its platform could start it.
    pub can_start: bool,
}

/// A restart that has not led to a running replica.
#[derive(Debug, Clone)]
pub struct FailedOrder {
    /// The task of the run that was to be replaced.
    pub task: TaskId,
    /// That run.
    pub run: String,
    /// The platform's words. `None` if somebody has removed the unit or container.
    pub why: Option<String>,
}
