//! Decides which replicas get the next steps.
//!
//! Invariant: a healthy replica is restarted only while every replica that this rollout has stopped or lost
//! has a healthy successor. `rotate --now` is the one exception.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use keyhole_state::FindingKind;

use super::batch::{Batch, MAX_BATCH};
use crate::facts::{Condition, Facts, ReplicaFacts, StepFacts};
use crate::status::{Status, finding};

type Queue<'a> = Vec<&'a ReplicaFacts>;

/// Gives new steps to the replicas that have just had one, so that a second bad value hits no others.
/// The batch may have been larger than it may be now, as after `rotate --now`.
pub(super) fn order_requeued(facts: &Facts<'_>, batch: &mut Batch) {
    let Batch { steps, requeued, .. } = batch;
    let spec = &facts.service.spec;
    let (at_once, mut serving): (Vec<_>, Vec<_>) =
        requeued.drain(..).partition(|(_, replica)| match replica.condition {
            _ if facts.rollout.change.is_urgent() => true,
            Condition::Unhealthy | Condition::Down => true,
            // During a reload, it still serves.
            Condition::Starting | Condition::Unknown => spec.restarts(),
            Condition::Healthy => false,
        });
    steps.extend(at_once.iter().map(|(_, replica)| new_step(replica)));

    // Those that serve wait for all other steps, and for the replicas that have less to lose.
    if steps.is_empty() {
        let mut pending = facts.replicas.pending();
        if pending.any(|replica| if spec.restarts() { is_down(replica) } else { replica.is_hurt }) {
            return;
        }
        // Those that have been healthy for the shortest time go first.
        serving.sort_by_key(|(_, replica)| {
            (replica.condition == Condition::Healthy, replica.unchanged_for)
        });
        let size = if spec.restarts() { spec.update.batch_size() } else { 1 };
        let next = serving.drain(..size.min(serving.len()));
        steps.extend(next.map(|(_, replica)| new_step(&replica)));
    }
    // A successor with a new name waits in its old step, or another step would take it for its own.
    serving.retain(|(old, replica)| !old.step.replica.is_same_slot(&replica.id));
    steps.extend(serving.into_iter().map(|(old, _)| old));
}

/// Adds the next replicas to the batch, and returns whether there were any.
pub(super) fn order_next(facts: &Facts<'_>, batch: &mut Batch) -> bool {
    // A container with several volumes is several tasks, and restarts once.
    let occupants = batch.steps.iter().flat_map(|entry| &entry.occupant);
    let mut covered = BTreeSet::from_iter(occupants.map(|replica| replica.id.slot()));
    let queue =
        facts.replicas.pending().filter(|replica| covered.insert(replica.id.slot())).collect();
    let mut next = if facts.service.spec.restarts() {
        next_restarts(facts, queue, batch)
    } else {
        next_notifications(facts, queue, batch)
    };
    next.truncate(MAX_BATCH.saturating_sub(batch.steps.len()));
    batch.steps.extend(next.iter().map(|replica| new_step(replica)));
    !next.is_empty()
}

/// Unless the change is urgent, the first group that applies comes next:
///
/// 1. All replicas that are down, even during a batch, because they have nothing to lose.
/// 2. A batch of unhealthy replicas, which may still serve.
/// 3. A batch of healthy replicas, if no replica is awaited.
/// 4. A batch of replicas that are starting, because they may hang on their old version.
fn next_restarts<'a>(facts: &Facts<'_>, mut queue: Queue<'a>, batch: &Batch) -> Queue<'a> {
    if facts.rollout.change.is_urgent() {
        queue.retain(|replica| replica.condition != Condition::Unknown);
        return queue;
    }
    let is_under_way = !batch.steps.is_empty() || !facts.unresponsive.is_empty();
    if is_under_way || queue.iter().copied().any(is_down) {
        queue.retain(|replica| is_down(replica));
        return queue;
    }

    let next = if queue.iter().any(|replica| replica.condition == Condition::Unhealthy) {
        Condition::Unhealthy
    } else if batch.obstacles.is_empty() {
        Condition::Healthy
    } else {
        Condition::Starting
    };
    queue.retain(|replica| replica.condition == next);
    // After a bad value, the youngest replicas are the ones that have it.
    queue.sort_by_key(|replica| Reverse(replica.started_at));
    queue.truncate(facts.service.spec.update.batch_size());
    queue
}

/// A notified replica keeps running, so one success is enough to notify all others together.
fn next_notifications<'a>(facts: &Facts<'_>, mut queue: Queue<'a>, batch: &Batch) -> Queue<'a> {
    if facts.rollout.change.is_urgent() {
        return queue;
    }
    if queue.iter().any(|replica| replica.is_canary) {
        queue.retain(|replica| replica.is_canary);
        return queue;
    }
    if !batch.steps.is_empty() {
        return Vec::new();
    }
    if queue.iter().copied().all(is_down) {
        return queue;
    }

    // A replica that is broken has the least to lose, and then one that has failed, or may be failing its
    // attempt. Otherwise, a healthy server that uses the secret gives the best evidence.
    queue.sort_by_key(|replica| {
        let is_healthy = replica.condition == Condition::Healthy;
        let is_suspect = replica.has_failed || replica.comes_from_attempt(facts.rollout);
        let is_broken = replica.is_hurt || (is_suspect && !is_healthy);
        let evidence = (!replica.is_job, is_healthy, replica.is_outdated, replica.received_at);
        Reverse((is_broken, is_suspect, evidence))
    });
    // That is all of them, unless `--update-parallelism` is set.
    let size = facts.service.spec.update.notification_batch_size();
    queue.truncate(if facts.has_notification_passed { size } else { 1 });
    queue
}

fn is_down(replica: &ReplicaFacts) -> bool {
    replica.condition == Condition::Down
}

fn new_step(replica: &ReplicaFacts) -> StepFacts {
    let status = Status::Waiting(finding(&replica.id, FindingKind::Stopping, None));
    StepFacts {
        step: replica.order.clone(),
        occupant: Some(replica.clone()),
        status,
        down_since: None,
    }
}
