//! Applies one poll to the steps of the batch.
//!
//! Invariant: a batch completes as a whole, because successors without a stable name are interchangeable.

use keyhole_domain::min_level;
use keyhole_state::{FindingKind, ReplicaRef, RolloutProgress, Step, StepState};

use super::blame::Fault;
use super::step::{Event, Transition, transition};
use super::supervisor::Occupant;
use super::{Judge, Replica};

/// Bounds the size of a rollout's row, and of a request to the nodes.
pub(super) const MAX_BATCH: usize = 1024;

#[derive(Default)]
pub(super) struct BatchOutcome<'a> {
    /// The events of the steps that are not proven.
    pub(super) obstacles: Vec<Event>,
    /// The steps that have ended, each with the replica that needs another.
    pub(super) requeued: Vec<(Step, &'a Replica)>,
}

impl<'a> Judge<'a> {
    pub(super) fn advance_batch(
        self,
        fatal: &[&Fault<'_>],
        progress: &mut RolloutProgress,
    ) -> BatchOutcome<'a> {
        let mut outcome = BatchOutcome::default();
        if progress.steps.is_empty() {
            return outcome;
        }
        let mut steps = std::mem::take(&mut progress.steps);
        self.replace_useless_orders(&mut steps);
        for (step, occupant) in steps.iter().zip(self.occupants_of_steps(&steps)) {
            let event = self.event(step, occupant, fatal);
            match transition(self.recorded_state(step), &event) {
                Transition::To(state) => {
                    let updated = self.carry_over(step, occupant, &event);
                    progress.steps.push(Step { state: self.storable(state), ..updated });
                    if state != StepState::Proven {
                        outcome.obstacles.push(event);
                    }
                }
                Transition::Requeue => outcome
                    .requeued
                    .extend(occupant.replica().map(|replica| (step.clone(), replica))),
                Transition::Drop => {}
            }
        }
        if outcome.obstacles.is_empty() {
            progress.steps.clear();
            progress.active_at = self.observed.now;
        }
        outcome
    }

    /// Lets the platforms replace the orders that cannot bring the latest change.
    fn replace_useless_orders(self, steps: &mut [Step]) {
        let occupants = self.occupants_of_steps(steps);
        for (step, occupant) in steps.iter_mut().zip(occupants) {
            if !self.awaits_first_reports(step)
                && let Some(new) = self.supervisor(&step.replica).better_order(step, occupant)
            {
                *step = new;
            }
        }
    }

    /// What is recorded of a step that stays in the batch.
    fn carry_over(self, step: &Step, occupant: Occupant<'_>, event: &Event) -> Step {
        match event {
            Event::Silent(_) => step.clone(),
            // No node is busy with a failed order, so it counts as refused, and a rollback can withdraw it.
            Event::Broken(cause) if cause.kind == FindingKind::RestartFailed => {
                Step { refusal: cause.detail.clone(), ..step.clone() }
            }
            _ if self.is_for_earlier_change(step) => self.repeat_for_latest_change(step, occupant),
            _ => step.clone(),
        }
    }

    /// A step outlives a new change, so that a second bad value hits the same replica.
    fn repeat_for_latest_change(self, step: &Step, occupant: Occupant<'_>) -> Step {
        match occupant {
            Occupant::Original(replica) if self.needs_update(replica) => self.order_for(replica),
            _ => Step { change: self.rollout.change.revision.index, refusal: None, ..step.clone() },
        }
    }

    pub(super) fn order_for(self, replica: &Replica) -> Step {
        let first_read_millis =
            replica.first_read_after.and_then(|time| time.as_millis().try_into().ok());
        Step { first_read_millis, ..self.order_for_run(&replica.id) }
    }

    pub(super) fn order_for_run(self, run: &ReplicaRef) -> Step {
        let step = Step {
            replica: run.clone(),
            state: self.storable(StepState::Ordered),
            since: self.last_index_without_successor(run),
            change: self.rollout.change.revision.index,
            refusal: None,
            first_read_millis: None,
        };
        // The replacement of a canary pod would get the current version.
        if step.is_eviction() && self.is_canary(run.task) {
            step.restarting_in_place()
        } else {
            step
        }
    }

    /// A report may be seconds old. If the run has ended meanwhile, its successor may exist already.
    fn last_index_without_successor(self, run: &ReplicaRef) -> u64 {
        let task = self.state.running_or_ended_task(&run.task);
        let Some(end) = task.and_then(|task| task.end.as_ref()) else { return self.state.index() };
        let running = self.state.tasks_of_service(self.service.id).running();
        let newer = running.filter(|task| task.claimed_at > end.at);
        newer.map(|task| task.claimed_index.saturating_sub(1)).min().unwrap_or(self.state.index())
    }

    fn storable(self, state: StepState) -> Option<StepState> {
        (self.state.level() >= min_level::STEP_STATES).then_some(state)
    }
}
