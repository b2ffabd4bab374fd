//! Finds what runs in the place of a replica.
//!
//! A unit or container comes back under the same name. A pod, Swarm task or plain process does not, so
//! any new one of the same workload may be its successor.
//!
//! Invariant: a running replica succeeds at most one other replica.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use keyhole_state::{Platform, ReplicaRef, ServiceFailure, Step};

use super::blame::{is_crash, suspect};
use super::poll::Poll;
use super::replica::{ReplicaFacts, Replicas};

/// The place of a replica that has exited.
pub(crate) struct Slot {
    /// The run that has exited.
    pub(crate) run: ReplicaRef,
    /// What runs there now.
    pub(crate) occupant: Option<ReplicaFacts>,
    pub(crate) is_restartable: bool,
    /// How the last run has ended, for people.
    pub(crate) last_exit: Option<String>,
    /// Whether nothing has run there since, and its platform could start it.
    pub(crate) can_start: bool,
    pub(crate) has_crashed: bool,
    /// Whether it is a unit that has exited after a change. A unit whose probe fails exits with 0, which
    /// counts as a fault only from the third time on.
    pub(crate) is_suspect: bool,
}

/// What runs in a slot now.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Occupant<'a> {
    /// The very run that was recorded.
    Original(&'a ReplicaFacts),
    Successor(&'a ReplicaFacts),
    /// Nothing runs there, or its node does not answer.
    Nobody,
}

impl<'a> Occupant<'a> {
    pub(crate) fn replica(self) -> Option<&'a ReplicaFacts> {
        match self {
            Self::Original(replica) | Self::Successor(replica) => Some(replica),
            Self::Nobody => None,
        }
    }
}

pub(super) fn lost(
    poll: Poll<'_>,
    replicas: &Replicas,
    failure: Option<&ServiceFailure>,
) -> Vec<Slot> {
    let Some(ServiceFailure { lost, since, .. }) = failure else { return Vec::new() };
    let occupants = occupants(poll, replicas, lost.iter().map(|run| (run, *since)));
    lost.iter().zip(occupants).map(|(run, now)| describe(poll, run, now.replica())).collect()
}

pub(super) fn exited(poll: Poll<'_>, replicas: &Replicas) -> Vec<Slot> {
    let startable = poll.observed.exits.iter().filter(|exit| exit.can_start);
    let runs = startable.map(|exit| &exit.id).filter(|run| run.has_stable_name());
    runs.map(|run| describe(poll, run, replicas.in_slot(run))).collect()
}

fn describe(poll: Poll<'_>, run: &ReplicaRef, occupant: Option<&ReplicaFacts>) -> Slot {
    let exit = poll.observed.last_exit(run);
    Slot {
        run: run.clone(),
        occupant: occupant.cloned(),
        is_restartable: poll.is_restartable(run),
        last_exit: exit.map(|exit| exit.status.to_string()),
        can_start: exit.is_some_and(|exit| exit.can_start),
        has_crashed: exit.is_some_and(|exit| is_crash(poll, exit)),
        is_suspect: run.platform == Platform::Unit
            && exit.is_some_and(|exit| suspect(poll, exit).is_some()),
    }
}

pub(crate) fn occupants_of_steps<'a>(
    poll: Poll<'_>,
    replicas: &'a Replicas,
    steps: &[Step],
) -> Vec<Occupant<'a>> {
    occupants(poll, replicas, steps.iter().map(|step| (&step.replica, step.since)))
}

/// The occupant of each slot. A replica with another name counts only if its task was claimed after
/// the log index that comes with the slot.
fn occupants<'a, 's>(
    poll: Poll<'_>,
    replicas: &'a Replicas,
    slots: impl ExactSizeIterator<Item = (&'s ReplicaRef, u64)>,
) -> Vec<Occupant<'a>> {
    if slots.len() == 0 {
        return Vec::new();
    }
    // First, each slot gets the replica with its name. A container with several volumes is reported
    // once for each.
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for replica in &replicas.all {
        by_name.entry(replica.id.slot()).or_default().push(replica);
    }
    let mut occupants = Vec::new();
    let mut empty_slots = Vec::new();
    for (position, (slot, since)) in slots.enumerate() {
        let namesakes = by_name.remove(&slot.slot()).unwrap_or_default();
        occupants.push(occupant_among(slot, &namesakes));
        let may_still_run =
            !poll.observed.has_answered(slot.node) && poll.state.running_task(&slot.task).is_some();
        if namesakes.is_empty() && !slot.has_stable_name() && !may_still_run {
            empty_slots.push((position, slot, since));
        }
    }

    // Then the remaining replicas fill the slots that have no stable name, and are still empty.
    // Oldest first, so that a short-lived command is not mistaken for a successor.
    let mut others = Vec::from_iter(by_name.values().filter_map(|reports| most_telling(reports)));
    others.sort_by_key(|replica| replica.started_at);
    // The latest slot chooses first, because it has the fewest candidates.
    empty_slots.sort_by_key(|(.., since)| Reverse(*since));
    for (position, slot, since) in empty_slots {
        let successor = others.iter().position(|other| can_succeed(poll, slot, since, &other.id));
        if let Some(found) = successor {
            occupants[position] = Occupant::Successor(others.remove(found));
        }
    }
    occupants
}

fn can_succeed(poll: Poll<'_>, slot: &ReplicaRef, since: u64, candidate: &ReplicaRef) -> bool {
    let is_same_workload = match (&candidate.owner, &slot.owner) {
        (Some(one), Some(other)) => one == other,
        _ => candidate.platform == slot.platform,
    };
    let task = poll.state.running_or_ended_task(&candidate.task);
    is_same_workload && task.is_some_and(|task| task.claimed_index > since)
}

fn occupant_among<'a>(slot: &ReplicaRef, namesakes: &[&'a ReplicaFacts]) -> Occupant<'a> {
    let originals = namesakes.iter().filter(|replica| slot.is_same_run(&replica.id));
    if let Some(original) = originals.max_by_key(|replica| replica.id.task == slot.task) {
        return Occupant::Original(original);
    }
    most_telling(namesakes).map_or(Occupant::Nobody, Occupant::Successor)
}

/// Of the reports on one container, that of the volume which it reads: an outdated one, or else one
/// with a read.
fn most_telling<'a>(reports: &[&'a ReplicaFacts]) -> Option<&'a ReplicaFacts> {
    reports.iter().copied().max_by_key(|replica| (replica.is_outdated, replica.has_read))
}
