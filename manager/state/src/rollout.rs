//! A rollout tracks one service after its files change, until its tasks are healthy with the new
//! files.
//!
//! A command that changes the files begins the rollout. The leader then records its progress, by
//! the rules in `keyhole_rollout`. Invariant: a restart is recorded before it is ordered,
//! so the next leader knows it.

mod former_users;
mod history;
mod track;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::{
    NodeId, OnRotate, Revision, SecretId, ServiceId, TaskId, Timestamp, ValueKey, Version,
};

pub use self::former_users::FormerUser;
pub use self::history::RolloutHistory;
pub(crate) use self::track::VersionSwitches;
use crate::apply::CommandEffects;
use crate::{
    Attempt, Outcome, Rejection, RowKey, Service, ServiceSpec, State, WorkingVersions, min_level,
};

/// The time of a read is by the clock of its node.
const CLOCK_MARGIN: Duration = Duration::from_secs(60);

/// The rollout of one service, from cluster level 3 on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollout {
    pub service: ServiceId,
    /// The log index of the last change of this row.
    pub index: u64,
    /// The secrets in the service's files that have changed since the rollout began.
    pub secrets: BTreeSet<SecretId>,
    /// The latest change.
    pub change: RolloutChange,
    /// A few earlier changes, oldest first, because a crash may be reported only after the
    /// rollback.
    pub earlier: Vec<RolloutChange>,
    /// What the leader has recorded.
    pub progress: RolloutProgress,
    /// The versions to fall back to, until the rollout has succeeded. From level 5 on.
    pub last_working: WorkingVersions,
    /// The replica that alone has the latest change, during a fallback.
    pub attempt: Option<Attempt>,
    /// These three are stored from level 7 on. Read them through [`State::rollout_history`].
    pub schedule_position: u32,
    pub last_attempt_at: Option<Timestamp>,
    pub abandoned_at: Option<Timestamp>,
    /// How many attempts were repeated because they had no verdict.
    pub interruptions: u32,
}

/// One command that has changed a service's files.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RolloutChange {
    pub revision: Revision,
    pub at: Timestamp,
    /// The secrets that it has touched.
    pub secrets: Vec<ChangedSecret>,
    pub kind: ChangeKind,
}

/// What a change does. Below level 7, the last three are stored as `Canary`, `Fallback` and `Value`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ChangeKind {
    /// All replicas get other files, as from a rotation, a rollback or a retry.
    #[default]
    Value,
    /// The old password is revoked at once, so waiting gains nothing.
    UrgentValue,
    Canary,
    Fallback,
    /// During a fallback, one replica gets the current versions.
    Attempt,
    /// That replica returns to the older versions.
    Return,
    /// That replica has proven the current versions, so the others get them too.
    AttemptPassed,
}

/// One secret of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangedSecret {
    pub id: SecretId,
    /// The version to roll back to. `None` if the change was itself a rollback, which abandoned its
    /// version for a reason.
    pub previous: Option<Version>,
}

/// The part of a rollout that the leader writes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RolloutProgress {
    /// The current batch. It survives a new change, so that a second bad value hits the same
    /// replicas.
    pub steps: Vec<Step>,
    /// Why no further replica is restarted.
    pub pause: Option<Finding>,
    /// What a change has broken.
    pub failure: Option<ServiceFailure>,
    /// When a change last arrived, a batch began or finished, or a node reconnected.
    pub active_at: Timestamp,
    /// Faults up to this time are resolved or dismissed.
    pub judged_until: Timestamp,
    /// How many nodes and tasks cannot get the change now.
    pub skipped: u32,
    /// Whether the service has run with the latest change. From level 4 on, the rollout waits for that.
    pub has_run: bool,
    /// Whether it waits for nothing else. No node is then polled until one reports a read.
    pub is_dormant: bool,
    /// The secrets with whose previous version no replica was healthy, from level 4 on.
    pub down_before: Vec<ChangedSecret>,
    /// Whether a replica has read the latest change, and is still healthy. From level 5 on.
    pub is_proven: bool,
    /// Whether all replicas have been healthy with it at one time. From level 5 on.
    pub has_succeeded: bool,
}

/// What runs a replica, and so how it is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platform {
    /// A systemd unit, which keeps its name.
    Unit,
    /// A container whose engine restarts it under the same name.
    Container,
    /// A pod that its controller replaces after an eviction.
    Pod,
    /// A container or pod that can only be signalled, in the hope that its supervisor restarts it.
    Supervised,
    /// A job or a one-off container, which is never restarted.
    Job,
    /// A plain process. Only `signal:TERM` says that something starts it again.
    Process,
}

/// One run of a unit, container, pod or program. A task has several if containers share its volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRef {
    pub node: NodeId,
    pub task: TaskId,
    /// Its name on the platform.
    pub name: String,
    /// Identifies its main process on the node.
    pub run: String,
    pub platform: Platform,
    /// The workload of a pod, from level 4 on.
    pub owner: Option<Box<OwnerRef>>,
}

/// A workload in Kubernetes, such as a Deployment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnerRef {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

/// The restart or notification of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The run that is replaced or notified.
    pub replica: ReplicaRef,
    /// `Proven` if it has passed, from level 5 on.
    pub state: Option<StepState>,
    /// Only a task that was claimed after this log index can be a successor under another name.
    pub since: u64,
    /// The log index of the change for which it is ordered.
    pub change: u64,
    /// Why the platform refused the restart.
    pub refusal: Option<String>,
    /// How long the run took from its start to its first read, from level 4 on.
    pub first_read_millis: Option<u64>,
    /// How often the start has been ordered again after a failure, from level 7 on.
    pub repeats: u32,
}

/// How far a [`Step`] has come. Only release 0.6 stores the other states than `Proven`, which all mean
/// the same as no state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepState {
    Ordered,
    Started,
    /// It has been healthy with the change for the monitor period.
    Proven,
    Failed,
}

/// Why a replica does not count as healthy with a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub replica: ReplicaRef,
    pub kind: FindingKind,
    /// The platform's message, for display only.
    pub detail: Option<String>,
    /// Whether a closed window explains it, so that another value would not help.
    pub follows_late_open: bool,
}

/// The kinds of [`Finding`], most severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingKind {
    /// The signal of `--on-rotate` has killed it.
    UnhandledSignal,
    /// It has exited with an error.
    Crashed,
    /// It is in a crash loop.
    KeepsExiting,
    /// It is a job, and the first to run with the change. From level 4 on.
    FirstRunFailed,
    /// The platform could not restart it, or it has stopped again.
    RestartFailed,
    /// Kubernetes refuses its eviction, or its node cannot notify it.
    Refused,
    /// It has stopped, and nothing runs in its place.
    Missing,
    /// It runs, but is not healthy.
    Unhealthy,
    /// It has not read the new version.
    Unread,
    /// Its restart or notification is ordered, and has not happened yet.
    Stopping,
    /// It is healthy, but not yet for the monitor period.
    Monitored,
}

/// A service that was healthy before a change, and is not after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceFailure {
    pub change: RolloutChange,
    /// The first fault.
    pub finding: Finding,
    /// The replicas that have to run again before the service counts as healthy.
    pub lost: Vec<ReplicaRef>,
    /// The log index of the first change that failed. The successors of `lost` were claimed after it.
    pub since: u64,
}

/// The leader's update to one rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutUpdate {
    pub service: ServiceId,
    /// The [`Rollout::index`] on which it is based.
    pub expected: u64,
    /// `None` if the rollout is over.
    pub progress: Option<RolloutProgress>,
}

impl ServiceSpec {
    /// How the service's programs learn of new versions.
    pub fn on_rotate(&self) -> Option<OnRotate> {
        self.labels.value(OnRotate::LABEL)?.parse().ok()
    }

    /// Whether a new version interrupts the service's programs.
    pub fn restarts(&self) -> bool {
        self.on_rotate().is_some_and(OnRotate::is_restart)
    }
}

impl Rollout {
    /// A rollout without a change, to ask for the health of a service that has none. It is never stored.
    pub fn idle(service: ServiceId) -> Self {
        Self {
            service,
            index: 0,
            secrets: BTreeSet::new(),
            change: RolloutChange::default(),
            earlier: Vec::new(),
            progress: RolloutProgress::default(),
            last_working: WorkingVersions::new(),
            attempt: None,
            schedule_position: 0,
            last_attempt_at: None,
            abandoned_at: None,
            interruptions: 0,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.index == 0
    }

    /// The changes that it remembers, oldest first.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = &RolloutChange> {
        self.earlier.iter().chain([&self.change])
    }

    /// The latest change, if a replica has failed with it and none has proven it.
    pub(crate) fn failed_change(&self) -> Option<&RolloutChange> {
        let RolloutProgress { pause, failure, is_proven, .. } = &self.progress;
        let recent = failure.iter().filter(|failure| failure.change == self.change);
        let mut causes = pause.iter().chain(recent.map(|failure| &failure.finding));
        let has_failed = causes.any(Finding::may_be_due_to_value) && !is_proven;
        (has_failed && self.change.gives_current_versions()).then_some(&self.change)
    }

    /// The earlier change with which this replica has failed, until the service has recovered.
    pub fn broken_by(&self, slot: &ReplicaRef) -> Option<&RolloutChange> {
        let ServiceFailure { change, finding, lost, .. } = self.progress.failure.as_ref()?;
        let has_failed =
            lost.iter().chain([&finding.replica]).any(|failed| failed.is_same_slot(slot));
        (has_failed && change.revision < self.change.revision).then_some(change)
    }

    /// The runs that are to be replaced for the latest change.
    pub fn ordered_runs(&self) -> impl Iterator<Item = &ReplicaRef> {
        self.ordered_steps().map(|step| &step.replica)
    }

    pub fn ordered_steps(&self) -> impl Iterator<Item = &Step> {
        self.progress.steps.iter().filter(|step| !step.is_for_earlier_change(self))
    }
}

impl RolloutChange {
    pub fn is_urgent(&self) -> bool {
        self.kind == ChangeKind::UrgentValue
    }

    /// Whether only canaries, or the replica of an attempt, receive the change.
    pub fn is_preview(&self) -> bool {
        matches!(self.kind, ChangeKind::Canary | ChangeKind::Attempt)
    }

    pub fn gives_older_versions(&self) -> bool {
        matches!(self.kind, ChangeKind::Fallback | ChangeKind::Return)
    }

    /// Whether all replicas are to get the current versions.
    pub fn gives_current_versions(&self) -> bool {
        matches!(self.kind, ChangeKind::Value | ChangeKind::UrgentValue | ChangeKind::AttemptPassed)
    }

    /// Whether it came after that change, and has touched all of its secrets again.
    pub fn replaces(&self, earlier: &Self) -> bool {
        self.revision > earlier.revision
            && earlier.secrets.iter().all(|old| self.secrets.iter().any(|new| new.id == old.id))
    }
}

impl Step {
    /// Whether the rollout has had another change since this step was ordered.
    pub fn is_for_earlier_change(&self, rollout: &Rollout) -> bool {
        self.change != rollout.change.revision.index
    }

    /// Whether the leader asks Kubernetes to replace the pod. Nodes carry out all other steps.
    pub fn is_eviction(&self) -> bool {
        self.replica.platform == Platform::Pod
    }

    /// Lets the node signal the pod's containers instead, which its kubelet then starts again.
    pub fn restarting_in_place(mut self) -> Self {
        self.replica.platform = Platform::Supervised;
        self
    }
}

impl Finding {
    /// Whether it can be the cause of a pause. The other kinds only describe a wait.
    pub fn is_failure(&self) -> bool {
        use FindingKind::{Missing, Monitored, Refused, Stopping, Unread};

        !matches!(self.kind, Refused | Missing | Unread | Stopping | Monitored)
    }

    /// Whether it is a server's failure that another value could cure.
    pub fn may_be_due_to_value(&self) -> bool {
        use FindingKind::{Crashed, KeepsExiting, RestartFailed, Unhealthy};

        matches!(self.kind, Crashed | KeepsExiting | RestartFailed | Unhealthy)
            && self.replica.platform != Platform::Job
            && !self.follows_late_open
    }
}

impl std::fmt::Display for OwnerRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

impl ReplicaRef {
    /// Its place, which is the same for all runs of one unit, container or pod.
    pub fn slot(&self) -> (NodeId, &str) {
        (self.node, &self.name)
    }

    /// Whether both are runs of one unit, container or pod.
    pub fn is_same_slot(&self, other: &Self) -> bool {
        self.slot() == other.slot()
    }

    /// Whether `other` is still this run, rather than a successor. A pod that is to be evicted stays
    /// the same while its containers restart.
    pub fn is_same_run(&self, other: &Self) -> bool {
        if self.platform == Platform::Pod {
            self.task == other.task
        } else {
            self.is_same_slot(other) && self.run == other.run
        }
    }

    /// Whether its successor has the same name.
    pub fn has_stable_name(&self) -> bool {
        matches!(self.platform, Platform::Unit | Platform::Container)
    }
}

impl RolloutProgress {
    /// The replicas that need a successor: those of the batch, and the lost ones.
    pub fn awaited(&self) -> impl Iterator<Item = &ReplicaRef> {
        let lost = self.failure.iter().flat_map(|failure| &failure.lost);
        self.steps.iter().map(|step| &step.replica).chain(lost)
    }

    /// Whether the rollout is paused, or the service has failed.
    pub fn needs_attention(&self) -> bool {
        self.pause.is_some() || self.failure.is_some()
    }
}

impl State {
    /// The active rollouts.
    pub fn rollouts(&self) -> &BTreeMap<ServiceId, Rollout> {
        &self.rollouts
    }

    /// Whether the leader decides when each task of such a service learns of a change.
    pub(crate) fn paces(&self, spec: &ServiceSpec) -> bool {
        spec.restarts()
            || (self.level >= min_level::PACED_NOTIFICATIONS && spec.on_rotate().is_some())
    }

    /// Whether a change would reach a task of the service: one that runs, or one that Keyhole would start.
    pub fn has_replicas(&self, service: &Service) -> bool {
        let rollout = self.rollouts.get(&service.id);
        let is_awaited = rollout.is_some_and(|rollout| rollout.progress.awaited().next().is_some());
        self.tasks_of_service(service.id).running().next().is_some()
            || (is_awaited && service.spec.on_rotate().is_some())
    }

    /// Whether a dormant rollout waits for this read by a service on a node.
    pub fn awaits_read(&self, node: NodeId, service: &Service, value: ValueKey) -> bool {
        self.rollouts.get(&service.id).is_some_and(|rollout| {
            rollout.progress.is_dormant && rollout.secrets.contains(&value.secret)
        }) && self.nodes.get(&node).is_some_and(|node| node.served.contains(&service.id))
            && self.is_granted_version(service, value)
    }

    /// Whether a new task of the service would get this version.
    pub fn is_granted_version(&self, service: &Service, value: ValueKey) -> bool {
        let current = self.secrets.get(&value.secret).map(|secret| secret.current);
        service.live_grants().any(|grant| {
            grant.secret == value.secret
                && service.fixed_version(grant).or(current) == Some(value.version)
        })
    }

    pub(crate) fn wake_rollouts(
        &mut self,
        services: &[ServiceId],
        read_at: Timestamp,
        now: Timestamp,
    ) -> CommandEffects {
        let mut effects = CommandEffects::rows([], Outcome::Done);
        for id in services {
            if let Some(Rollout { progress, index, .. }) = self.rollouts.get_mut(id)
                && progress.is_dormant
            {
                progress.is_dormant = false;
                progress.active_at = now;
                // What has failed before the read has not failed because of it.
                let before_read = read_at.min(now).saturating_sub(CLOCK_MARGIN);
                progress.judged_until = progress.judged_until.max(before_read);
                *index = self.index;
                effects.rows.insert(RowKey::Rollout(*id));
            }
        }
        effects
    }

    /// Stores the progress that the leader has assessed. A stale update is dropped, and the leader
    /// then assesses the rollout again.
    pub(crate) fn update_rollouts(
        &mut self,
        updates: &[RolloutUpdate],
    ) -> Result<CommandEffects, Rejection> {
        let mut effects = CommandEffects::rows([], Outcome::Done);
        for RolloutUpdate { service, expected, progress } in updates {
            let Some(rollout) =
                self.rollouts.get_mut(service).filter(|rollout| rollout.index == *expected)
            else {
                continue;
            };
            effects.rows.insert(RowKey::Rollout(*service));
            let mut settled = WorkingVersions::new();
            if progress.as_ref().is_none_or(|progress| progress.has_succeeded) {
                settled = std::mem::take(&mut rollout.last_working);
            }
            match progress {
                Some(progress) => {
                    rollout.progress = progress.clone();
                    rollout.index = self.index;
                }
                None => {
                    self.rollouts.remove(service);
                }
            }
            self.prune_versions(settled.into_keys().collect(), &mut effects);
        }
        Ok(effects)
    }
}
