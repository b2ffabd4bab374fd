//! What nodes and platforms report about one service. All times use the manager's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use keyhole_domain::{NodeId, Revision, TaskId, Timestamp, ValueKey};
use keyhole_state::{OwnerRef, Platform, ReplicaRef, RolloutChange, Step};

const SIGKILL: i32 = 9;
/// SIGINT, SIGKILL and SIGTERM, with which people and platforms stop programs.
const STOP_SIGNALS: [i32; 3] = [2, SIGKILL, 15];
/// A shell or an init process reports its child's signal as this number plus the signal.
const SIGNAL_CODE_BASE: i32 = 128;

/// The result of one poll.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// When the poll began.
    pub now: Timestamp,
    /// The replicas that run.
    pub replicas: Vec<Replica>,
    /// The main processes that have exited within ten minutes of getting a version.
    pub exits: Vec<Exit>,
    /// The orders for the latest change that have not led to a running replica.
    pub failed_restarts: Vec<FailedRestart>,
    /// Since when each program has been failing after its reads, on any node.
    pub failing_since: BTreeMap<String, Timestamp>,
    /// When each node has last refused the service a file outside its window.
    pub late_opens: BTreeMap<NodeId, Timestamp>,
    /// Connected nodes that have not responded, or have not applied the change yet.
    pub unresponsive: BTreeSet<NodeId>,
    /// Nodes that have run the service, and are offline.
    pub offline: BTreeSet<NodeId>,
    /// Whether the managers may not read or evict some of its pods.
    pub is_without_pod_rights: bool,
    /// The workloads of its pods, and of the pods that its rollout has stopped or lost.
    pub owners: BTreeMap<OwnerRef, Owner>,
}

/// What Kubernetes says about a workload. A deleted one has the default.
#[derive(Debug, Clone, Default)]
pub struct Owner {
    /// How many pods it wants.
    pub wanted: usize,
    /// How many of its pods are on nodes that do not report.
    pub unobserved: usize,
    /// Whether all its pods are ready, and its template has no volume of this service.
    pub is_ready_without_service: bool,
    /// Whether it is a CronJob whose next run will use the service.
    pub is_scheduled: bool,
    pub replacement: Replacement,
    /// Its pods that would return with another template, and are therefore never evicted.
    pub held_back: BTreeSet<TaskId>,
    /// Why Kubernetes refuses its new pods, such as a quota.
    pub creation_error: Option<String>,
    /// The log index of the last change for which Keyhole has let it roll.
    pub rolled_for: u64,
}

/// How the pods of a workload are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Replacement {
    #[default]
    Evict,
    /// It is a Deployment with one pod, and starts the new one first.
    Roll,
    /// Such a Deployment's pod is evicted, for this reason.
    CannotRoll(&'static str),
    /// Such a Deployment's pod is evicted, because the right or its policy is missing.
    MayNotRoll,
}

impl Observation {
    /// Whether only this pod serves, although its owner wants several. That can become true after its
    /// restart has been recorded.
    pub fn is_last_serving(&self, pod: &ReplicaRef) -> bool {
        let siblings = self.replicas.iter().filter(|other| other.id.owner == pod.owner);
        let serving = siblings.filter(|other| other.health == Health::Healthy);
        self.owner(pod).is_some_and(|(_, owner)| owner.wanted > 1 && owner.unobserved == 0)
            && serving.map(|other| other.id.task).eq([pod.task])
    }

    /// Whether the pod's owner is replacing it by itself.
    pub fn is_rolling(&self, step: &Step) -> bool {
        step.replica.platform == Platform::Pod
            && self.owner(&step.replica).is_some_and(|(_, owner)| owner.rolled_for >= step.change)
    }

    pub fn is_held_back(&self, pod: &ReplicaRef) -> bool {
        self.owner(pod).is_some_and(|(_, owner)| owner.held_back.contains(&pod.task))
    }

    /// Why a pod can get no successor, and what to do.
    pub(crate) fn creation_error(&self, pod: &ReplicaRef) -> Option<String> {
        let (id, owner) = self.owner(pod)?;
        let error = owner.creation_error.as_ref()?;
        let advice = if error.contains("exceeded quota") { "; raise that quota" } else { "" };
        Some(format!("{id} cannot create a pod: {error}{advice}"))
    }

    pub fn owner<'a>(&'a self, pod: &ReplicaRef) -> Option<(&'a OwnerRef, &'a Owner)> {
        self.owners.get_key_value(pod.owner.as_deref()?)
    }

    pub(crate) fn last_exit(&self, slot: &ReplicaRef) -> Option<&Exit> {
        self.exits.iter().filter(|exit| exit.id.is_same_slot(slot)).max_by_key(|exit| exit.at)
    }

    /// The last exit in the slot of `run`, unless it is that of `run` itself.
    pub(crate) fn later_exit(&self, run: &ReplicaRef) -> Option<&Exit> {
        self.last_exit(run).filter(|exit| exit.id.run != run.run)
    }

    pub(crate) fn pods_of<'a>(&'a self, owner: &OwnerRef) -> impl Iterator<Item = &'a Replica> {
        self.replicas.iter().filter(move |pod| pod.id.owner.as_deref() == Some(owner))
    }

    pub(crate) fn failed_restart(&self, run: &ReplicaRef) -> Option<&FailedRestart> {
        self.failed_restarts.iter().find(|failed| failed.task == run.task && failed.run == run.run)
    }

    pub fn has_answered(&self, node: NodeId) -> bool {
        !self.unresponsive.contains(&node) && !self.offline.contains(&node)
    }
}

/// A replica's health, according to its platform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Healthy,
    /// It has not been healthy yet, but may serve already.
    Starting,
    Unhealthy,
    /// The platform does not answer, or has no verdict on a failing check yet.
    Unknown,
}

/// Which files a run has received. A revision of the cluster stands for the versions that all files had
/// then. Unlike a time, it can be compared exactly with a change.
///
/// | What happens | `first` | `revision` | [`Replica::is_outdated`] | [`Replica::has_read`] |
/// |---|---|---|---|---|
/// | it starts and reads at revision 7 | 7 | 7 | no | yes |
/// | a rotation makes revision 9 | 7 | 7 | yes | no |
/// | it gets its signal | 7 | 9 | yes | no |
/// | it reads again | 7 | 9 | no | yes |
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Receipt {
    /// The files with which the run began.
    pub first: Revision,
    /// The files that its task had when it was last notified, or first read a version.
    pub revision: Revision,
    /// When that was.
    pub at: Timestamp,
}

impl Receipt {
    /// Whether the run has received this change or a later one.
    pub fn includes(self, change: &RolloutChange) -> bool {
        self.revision >= change.revision
    }

    /// Whether the run began with the files from before this change.
    pub fn began_before(self, change: &RolloutChange) -> bool {
        self.first < change.revision
    }

    /// Whether the run has received this change while it was running.
    pub(crate) fn came_in_place(self, change: &RolloutChange) -> bool {
        self.began_before(change) && self.includes(change)
    }
}

/// A running replica.
#[derive(Debug, Clone)]
pub struct Replica {
    pub id: ReplicaRef,
    /// When its main process started.
    pub started_at: Timestamp,
    /// When the node checked the replica.
    pub observed_at: Timestamp,
    pub health: Health,
    /// When `health` last changed.
    pub health_since: Timestamp,
    /// The platform's explanation, unless the replica is healthy.
    pub detail: Option<String>,
    pub receipt: Receipt,
    /// Whether the replica holds a version of a changed secret that differs from its files.
    pub is_outdated: bool,
    /// Whether the replica has read the version of a changed secret that its files contain.
    pub has_read: bool,
    /// How long it took from its start to its first read of the changed secrets.
    pub first_read_after: Option<Duration>,
    /// Whether `health` rests on a health check or a probe. Otherwise, it is only known to run.
    pub is_checked: bool,
    /// Whether its node waits for the order to signal or reload it.
    pub awaits_notification: bool,
    /// Why its node would not carry out that order.
    pub refusal: Option<String>,
    pub worker_failures: Vec<WorkerFailures>,
}

impl Replica {
    pub(crate) fn runs_with_change(&self) -> bool {
        self.has_read && !self.is_outdated
    }

    /// How long it has been running with the last files that it received.
    pub(crate) fn time_with_receipt(&self) -> Duration {
        self.observed_at.since(self.started_at.max(self.receipt.at))
    }

    /// How long it has had its present health.
    pub(crate) fn health_age(&self) -> Duration {
        self.observed_at.since(self.health_since)
    }

    /// How long it has had both its present health and its newest version.
    pub(crate) fn unchanged_for(&self) -> Duration {
        self.observed_at.since(self.health_since.max(self.receipt.at))
    }
}

/// Processes below a main process that have failed in a row, each soon after a read.
#[derive(Debug, Clone)]
pub struct WorkerFailures {
    pub program: String,
    pub count: u32,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    pub status: ExitStatus,
}

/// How a process has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitStatus {
    Code(i32),
    Signal(i32),
    /// SIGKILL, although its platform knows that nobody has asked for a stop.
    Killed,
    /// Killed by the OOM killer.
    OutOfMemory,
    /// Keyhole or somebody else has asked its platform to stop it.
    Stopped,
    /// Neither the kernel nor the platform reports the status.
    Unknown,
}

impl ExitStatus {
    pub(crate) fn signal(self) -> Option<i32> {
        match self {
            Self::Signal(signal) => Some(signal),
            Self::Code(code) if code > SIGNAL_CODE_BASE => Some(code - SIGNAL_CODE_BASE),
            Self::Killed => Some(SIGKILL),
            _ => None,
        }
    }

    pub(crate) fn is_error(self) -> bool {
        match self {
            Self::Code(0) | Self::Stopped | Self::Unknown => false,
            Self::Killed | Self::OutOfMemory => true,
            Self::Code(_) | Self::Signal(_) => {
                self.signal().is_none_or(|signal| !STOP_SIGNALS.contains(&signal))
            }
        }
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::Killed => f.write_str("signal 9"),
            Self::OutOfMemory => f.write_str("out of memory"),
            Self::Stopped => f.write_str("stopped"),
            Self::Unknown => f.write_str("exit code unknown"),
        }
    }
}

/// The exit of a main process.
#[derive(Debug, Clone)]
pub struct Exit {
    pub id: ReplicaRef,
    pub started_at: Timestamp,
    pub at: Timestamp,
    pub status: ExitStatus,
    pub receipt: Receipt,
    /// Whether a restart policy has started it again.
    pub is_restarted: bool,
    /// Whether it has not run since, and its platform could start it.
    pub can_start: bool,
    /// Whether its unit or container no longer exists.
    pub is_removed: bool,
    /// Whether its unit stays active without a process.
    pub is_active: bool,
    /// The last version of each secret that it has read or was notified of, if its node knows them.
    pub values: Option<Vec<ValueKey>>,
}

impl Exit {
    /// Whether its unit or container stays down without an order: after an error, or because its restart
    /// policy has given up.
    pub(crate) fn needs_start(&self) -> bool {
        let is_given_up = self.is_restarted && self.status != ExitStatus::Stopped;
        self.can_start && self.id.has_stable_name() && (self.status.is_error() || is_given_up)
    }

    /// How long the run has lived with the last files that it received.
    pub(crate) fn time_with_receipt(&self) -> Duration {
        self.at.since(self.started_at.max(self.receipt.at))
    }

    pub(crate) fn has_completed(&self) -> bool {
        self.status == ExitStatus::Code(0) && !self.is_restarted
    }
}

/// A restart that has not led to a running replica.
#[derive(Debug, Clone)]
pub struct FailedRestart {
    /// The task of the run that was to be replaced.
    pub task: TaskId,
    /// See [`ReplicaRef::run`].
    pub run: String,
    /// The platform's error message. `None` if the unit or container was removed, was stopped by
    /// somebody else, or starts on demand.
    pub reason: Option<String>,
}
