//! The state of each replica, for people who watch a rollout.
//!
//! Invariant: a replica that the rollout has stopped or lost stays listed until it has a successor.

use keyhole_state::{ReplicaRef, Rollout};

use super::Report;
use crate::decisions::Phase;
use crate::facts::{Condition, Occupant, ReplicaFacts, occupants_of_steps};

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

impl Report<'_> {
    pub fn replica_statuses(&self) -> Vec<ReplicaStatus> {
        let Self { facts, assessment, .. } = self;
        let mut statuses = Vec::from_iter(facts.replicas.all.iter().map(|replica| ReplicaStatus {
            id: replica.id.clone(),
            state: running_state(facts.rollout, replica),
            detail: replica.detail.clone(),
        }));
        let crashed = facts.exited.iter().filter(|slot| slot.has_crashed && slot.can_start);
        for slot in crashed.chain(&facts.lost).filter(|slot| slot.occupant.is_none()) {
            set_state(&mut statuses, &slot.run, ReplicaState::Failed, slot.last_exit.clone());
        }

        let is_paused = assessment.progress.pause.is_some();
        let steps = &assessment.progress.steps;
        let broken = Vec::from_iter(facts.steps.iter().filter(|entry| entry.status.is_broken()));
        let occupants = occupants_of_steps(self.poll, &facts.replicas, steps);
        for (step, occupant) in steps.iter().zip(occupants) {
            let state = match occupant {
                _ if broken.iter().any(|entry| entry.step.replica == step.replica) => {
                    ReplicaState::Failed
                }
                Occupant::Successor(new)
                    if new.condition == Condition::Healthy && !new.has_read =>
                {
                    ReplicaState::Monitored
                }
                Occupant::Successor(_) => continue,
                Occupant::Original(_) if !facts.service.spec.restarts() => continue,
                Occupant::Original(_) if is_paused || step.refusal.is_some() => {
                    ReplicaState::Queued
                }
                Occupant::Nobody if is_paused => ReplicaState::Failed,
                Occupant::Original(_) | Occupant::Nobody => ReplicaState::Restarting,
            };
            let id = occupant.replica().map_or(&step.replica, |replica| &replica.id);
            set_state(&mut statuses, id, state, step.refusal.clone());
        }
        if let Phase::Failed(cause) = &assessment.phase {
            set_state(&mut statuses, &cause.replica, ReplicaState::Failed, cause.detail.clone());
        }
        statuses
    }
}

fn set_state(
    statuses: &mut Vec<ReplicaStatus>,
    id: &ReplicaRef,
    state: ReplicaState,
    detail: Option<String>,
) {
    match statuses.iter_mut().find(|status| status.id.is_same_slot(id)) {
        Some(status) => (status.state, status.detail) = (state, detail),
        None => statuses.push(ReplicaStatus { id: id.clone(), state, detail }),
    }
}

fn running_state(rollout: &Rollout, replica: &ReplicaFacts) -> ReplicaState {
    match replica.condition {
        Condition::Unhealthy | Condition::Down => ReplicaState::Unhealthy,
        Condition::Unknown => ReplicaState::Unknown,
        Condition::Starting => ReplicaState::Starting,
        Condition::Healthy if replica.is_pending() => ReplicaState::Queued,
        Condition::Healthy if replica.is_outdated => ReplicaState::Outdated,
        Condition::Healthy if rollout.is_idle() || !replica.has_change() || !replica.has_read => {
            ReplicaState::Healthy
        }
        Condition::Healthy if replica.has_passed => ReplicaState::Done,
        Condition::Healthy => ReplicaState::Monitored,
    }
}
