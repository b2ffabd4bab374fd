//! The inputs of one assessment, and what the cluster's state says about a replica.

use keyhole_domain::{OnRotate, TaskId};
use keyhole_state::{Platform, ReplicaRef, Rollout, RolloutHistory, Service, State};

use crate::observation::Observation;

#[derive(Clone, Copy)]
pub(crate) struct Poll<'a> {
    pub(crate) state: &'a State,
    pub(crate) service: &'a Service,
    /// As the previous poll has recorded it.
    pub(crate) rollout: &'a Rollout,
    pub(crate) observed: &'a Observation,
}

impl Poll<'_> {
    /// Whether `--on-rotate` restarts replicas. Otherwise, it notifies them or is not set.
    pub(super) fn restarts(self) -> bool {
        self.service.spec.restarts()
    }

    pub(super) fn history(self) -> RolloutHistory {
        self.state.rollout_history(self.service, self.rollout)
    }

    pub(super) fn is_in_fallback(self) -> bool {
        self.state.active_fallback(self.service).is_some()
    }

    /// Whether a replica is meant to keep running, and something can start it again.
    pub(crate) fn is_restartable(self, replica: &ReplicaRef) -> bool {
        match replica.platform {
            Platform::Unit | Platform::Container | Platform::Pod | Platform::Supervised => true,
            Platform::Process => self.service.spec.on_rotate() == Some(OnRotate::TERMINATE),
            Platform::Job => false,
        }
    }

    /// Whether a task has a canary version.
    pub(super) fn is_canary(self, task: TaskId) -> bool {
        let mut canaries = self.state.canary_versions().flat_map(|(_, version)| &version.canaries);
        canaries.any(|canary| canary.task == task)
            || self.rollout.attempt.as_ref().is_some_and(|attempt| attempt.has_task(task))
    }

    /// Whether the recorded failure began in this slot.
    pub(super) fn has_failed(self, slot: &ReplicaRef) -> bool {
        let failure = self.rollout.progress.failure.as_ref();
        failure.is_some_and(|failure| failure.finding.replica.is_same_slot(slot))
    }

    pub(super) fn unreported_tasks(self) -> usize {
        let running = self.state.tasks_of_service(self.service.id).running();
        running.filter(|task| !self.observed.has_answered(task.node)).count()
    }
}
