//! The state of each replica, for people who watch a rollout.
//!
//! Invariant: a replica that the rollout has stopped or lost stays listed until it has a successor.

use keyhole_state::{ReplicaRef, Rollout, Service, State, StepState};

use super::supervisor::Occupant;
use super::{Exit, ExitStatus, Health, Judge, Observation, Phase, Replica, assess};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaState {
    /// It has crashed, or has paused the rollout.
    Failed,
    Unhealthy,
    /// Its platform does not report its health.
    Unknown,
    /// It has an old version, and the rollout will not restart it.
    Outdated,
    Restarting,
    Starting,
    /// It has the change, but has not read it yet or not been healthy for the monitor period.
    Monitored,
    /// It has an old version, and waits for its restart or notification.
    Queued,
    /// It has read the change, and has stayed healthy.
    Done,
    /// It is healthy, and no change concerns it.
    Healthy,
}

#[derive(Debug, Clone)]
pub struct ReplicaStatus {
    pub id: ReplicaRef,
    pub state: ReplicaState,
    /// The platform's explanation.
    pub detail: Option<String>,
}

pub fn replica_statuses(
    state: &State,
    service: &Service,
    rollout: &Rollout,
    observed: &Observation,
) -> Vec<ReplicaStatus> {
    let judge = Judge::new(state, service, rollout, observed);
    let mut statuses = Vec::new();
    for replica in &observed.replicas {
        let state = judge.running_state(replica);
        statuses.push(ReplicaStatus {
            id: replica.id.clone(),
            state,
            detail: replica.detail.clone(),
        });
    }
    for exit in observed.exits.iter().filter(|exit| judge.is_down_after_crash(exit)) {
        set_state(&mut statuses, &exit.id, ReplicaState::Failed, Some(exit.status.to_string()));
    }
    if rollout.is_idle() {
        return statuses;
    }

    let assessment = assess(state, service, rollout, observed);
    let progress = &assessment.progress;
    if let Some(failure) = &progress.failure {
        for (lost, occupant) in failure.lost.iter().zip(judge.occupants_of_lost(failure)) {
            if occupant.replica().is_none() {
                let detail = observed.last_exit(lost).map(|exit| exit.status.to_string());
                set_state(&mut statuses, lost, ReplicaState::Failed, detail);
            }
        }
    }
    for (step, occupant) in progress.steps.iter().zip(judge.occupants_of_steps(&progress.steps)) {
        let is_paused = progress.pause.is_some();
        let (id, state) = match occupant {
            _ if judge.recorded_state(step) == StepState::Failed => (
                occupant.replica().map_or(&step.replica, |replica| &replica.id),
                ReplicaState::Failed,
            ),
            Occupant::Successor(replica)
                if replica.health == Health::Healthy && !replica.has_read =>
            {
                (&replica.id, ReplicaState::Monitored)
            }
            Occupant::Successor(_) => continue,
            Occupant::Original(_) if !service.spec.restarts() => continue,
            Occupant::Original(_) if is_paused || step.refusal.is_some() => {
                (&step.replica, ReplicaState::Queued)
            }
            Occupant::Nobody if is_paused => (&step.replica, ReplicaState::Failed),
            Occupant::Original(_) | Occupant::Nobody => (&step.replica, ReplicaState::Restarting),
        };
        set_state(&mut statuses, id, state, step.refusal.clone());
    }
    if let Phase::Failed(cause) = assessment.phase {
        set_state(&mut statuses, &cause.replica, ReplicaState::Failed, cause.detail);
    }
    statuses
}

fn set_state(
    statuses: &mut Vec<ReplicaStatus>,
    id: &ReplicaRef,
    state: ReplicaState,
    detail: Option<String>,
) {
    match statuses.iter_mut().find(|status| status.id.is_same_slot(id)) {
        Some(status) => {
            status.state = state;
            status.detail = detail;
        }
        None => statuses.push(ReplicaStatus { id: id.clone(), state, detail }),
    }
}

impl Judge<'_> {
    /// Whether a unit or container has crashed, for any reason, and has not run since.
    fn is_down_after_crash(self, exit: &Exit) -> bool {
        let has_crashed =
            !matches!(exit.status, ExitStatus::Code(0) | ExitStatus::Stopped | ExitStatus::Unknown);
        has_crashed
            && exit.can_start
            && exit.id.has_stable_name()
            && self.observed.last_exit(&exit.id).is_some_and(|last| last.at == exit.at)
            && !self.observed.replicas.iter().any(|replica| replica.id.is_same_slot(&exit.id))
    }

    fn running_state(self, replica: &Replica) -> ReplicaState {
        match self.effective_health(replica) {
            Health::Unhealthy => return ReplicaState::Unhealthy,
            Health::Unknown => return ReplicaState::Unknown,
            Health::Starting => return ReplicaState::Starting,
            Health::Healthy => {}
        }
        if self.needs_update(replica) && self.can_update(replica) {
            ReplicaState::Queued
        } else if replica.is_outdated {
            ReplicaState::Outdated
        } else if self.rollout.is_idle() || !self.has_change(replica) || !replica.has_read {
            ReplicaState::Healthy
        } else if self.unproven(replica).is_some() {
            ReplicaState::Monitored
        } else {
            ReplicaState::Done
        }
    }
}
