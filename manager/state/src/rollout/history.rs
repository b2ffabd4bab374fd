//! What has happened to a rollout besides its changes: its attempts, and `service update --force`.
//!
//! Invariant: only [`infer`] guesses at that, and only for the rows from below level 7.

use keyhole_domain::{NodeId, ServiceId, Timestamp};

use super::{ChangeKind, Rollout, RolloutChange};
use crate::apply::CommandEffects;
use crate::{FallbackDecision, Outcome, Rejection, RowKey, Service, State, min_level};

/// After a relapse, the schedule continues at this position at the earliest.
const RELAPSE_POSITION: u32 = 3;
/// Each attempt costs a restart, and something may interrupt them all.
const MAX_REPEATED_ATTEMPTS: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RolloutHistory {
    /// What the latest change has done.
    pub kind: ChangeKind,
    /// How many attempts of the schedule are used up.
    pub schedule_position: u32,
    pub last_attempt_at: Option<Timestamp>,
    /// When an operator last gave up the replicas that were down.
    pub abandoned_at: Option<Timestamp>,
}

impl Rollout {
    /// Call this before the decision becomes the latest change.
    pub(crate) fn record_decision(&mut self, decision: FallbackDecision, at: Timestamp) {
        match decision {
            FallbackDecision::Begin if self.change.kind == ChangeKind::AttemptPassed => {
                self.schedule_position = self.schedule_position.max(RELAPSE_POSITION);
            }
            FallbackDecision::Begin => {
                self.schedule_position = 0;
                self.interruptions = 0;
            }
            FallbackDecision::Attempt => self.last_attempt_at = Some(at),
            FallbackDecision::AttemptInterrupted if self.interruptions < MAX_REPEATED_ATTEMPTS => {
                self.interruptions += 1
            }
            FallbackDecision::AttemptInterrupted
            | FallbackDecision::AttemptFailed
            | FallbackDecision::End => self.schedule_position += 1,
        }
    }
}

impl State {
    /// Whether the cluster level has room for the history of rollouts.
    pub fn stores_rollout_history(&self) -> bool {
        self.level >= min_level::ROLLOUT_HISTORY
    }

    /// Whether the cluster can record, and this node can carry out, the repeat of a failed start.
    pub fn can_repeat_starts(&self, node: NodeId) -> bool {
        self.stores_rollout_history()
            && self.nodes.get(&node).is_some_and(|node| node.level >= min_level::ROLLOUT_HISTORY)
    }

    pub fn rollout_history(&self, service: &Service, rollout: &Rollout) -> RolloutHistory {
        if !self.stores_rollout_history() {
            return infer(service, rollout);
        }
        let &Rollout { schedule_position, last_attempt_at, abandoned_at, .. } = rollout;
        RolloutHistory {
            kind: rollout.change.kind,
            schedule_position,
            last_attempt_at,
            abandoned_at,
        }
    }

    /// For the raise of the cluster level.
    pub(crate) fn store_inferred_histories(&mut self, effects: &mut CommandEffects) {
        for (id, rollout) in &mut self.rollouts {
            let Some(service) = self.services.get(id) else { continue };
            let history = infer(service, rollout);
            rollout.schedule_position = history.schedule_position;
            rollout.last_attempt_at = history.last_attempt_at;
            rollout.abandoned_at = history.abandoned_at;
            effects.rows.insert(RowKey::Rollout(*id));
        }
    }

    pub(crate) fn abandon_replicas(
        &mut self,
        at: Timestamp,
        id: ServiceId,
    ) -> Result<CommandEffects, Rejection> {
        self.service(id)?;
        let mut effects = CommandEffects::rows([], Outcome::Service(id));
        if let Some(rollout) = self.rollouts.get_mut(&id) {
            rollout.abandon_paused_steps();
            rollout.dismiss_failure(at);
            rollout.abandoned_at = Some(at);
            rollout.index = self.index;
            effects.rows.insert(RowKey::Rollout(id));
        }
        Ok(effects)
    }
}

/// Below level 7, an attempt looks like a canary after a fallback, and `--force` like an update that
/// changes nothing. A rollout remembers only four changes, so older attempts are only counted.
fn infer(service: &Service, rollout: &Rollout) -> RolloutHistory {
    use ChangeKind::{Attempt, AttemptPassed, Canary, Fallback, Return, Value};

    let changes = Vec::from_iter(rollout.changes());
    let is_passed_attempt = |preview: &RolloutChange, next: &RolloutChange| {
        (preview.kind, next.kind) == (Canary, Value) && preview.secrets == next.secrets
    };
    let kind = match changes[..] {
        _ if rollout.attempt.is_some() => Attempt,
        [.., preview, last] if (preview.kind, last.kind) == (Canary, Fallback) => Return,
        [.., fallback, preview, last]
            if fallback.kind == Fallback && is_passed_attempt(preview, last) =>
        {
            AttemptPassed
        }
        _ => rollout.change.kind,
    };
    let is_relapse = changes.array_windows().any(|[preview, passed, fallback]| {
        is_passed_attempt(preview, passed) && fallback.kind == Fallback
    });

    let failed_attempts = service.fallback.as_ref().map_or(0, |fallback| fallback.failed_attempts);
    let forgotten = if failed_attempts > 0 { rollout.earlier.first() } else { None };
    let last_attempt = rollout.earlier.iter().rfind(|change| change.kind == Canary).or(forgotten);
    let is_forced = service.previous.as_ref() == Some(&service.spec);
    RolloutHistory {
        kind,
        schedule_position: failed_attempts + if is_relapse { RELAPSE_POSITION } else { 0 },
        last_attempt_at: last_attempt.map(|change| change.at),
        abandoned_at: is_forced.then_some(service.updated_at),
    }
}
