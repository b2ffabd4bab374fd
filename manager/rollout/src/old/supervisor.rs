//! Finds what runs in the place of a replica, and hides how platforms differ in replacing it.
//!
//! Invariant: a running replica succeeds at most one other replica.

mod named;
mod pooled;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use keyhole_domain::{NodeId, OnRotate};
use keyhole_state::{Platform, ReplicaRef, Step};

use self::named::Named;
use self::pooled::Pooled;
use super::{Judge, PROGRESS_TIMEOUT, Replica};

/// Whatever replaces a replica: systemd, a container engine, Swarm or Kubernetes.
pub(super) trait Supervisor {
    /// Whether a new replica with another name can take over this slot.
    fn can_succeed(&self, slot: &ReplicaRef, candidate: &Replica) -> bool;

    /// Whether something has to run in this empty slot again.
    fn needs_successor(&self, slot: &ReplicaRef) -> bool;

    /// Whether somebody has removed the unit, container or workload of this empty slot.
    fn is_removed(&self, slot: &ReplicaRef) -> bool;

    /// A new order for a step whose present one cannot bring the latest change.
    fn better_order(&self, step: &Step, occupant: Occupant<'_>) -> Option<Step>;
}

/// What runs in a slot now.
#[derive(Debug, Clone, Copy)]
pub(super) enum Occupant<'a> {
    /// The very run that was recorded.
    Original(&'a Replica),
    Successor(&'a Replica),
    /// Nothing runs there, or its node does not answer.
    Nobody,
}

impl<'a> Occupant<'a> {
    pub(super) fn replica(self) -> Option<&'a Replica> {
        match self {
            Self::Original(replica) | Self::Successor(replica) => Some(replica),
            Self::Nobody => None,
        }
    }
}

impl<'a> Judge<'a> {
    pub(super) fn supervisor(self, slot: &ReplicaRef) -> Box<dyn Supervisor + 'a> {
        if slot.has_stable_name() { Box::new(Named(self)) } else { Box::new(Pooled(self)) }
    }

    /// Whether a replica is meant to keep running, and something can start it again.
    pub(super) fn is_restartable(self, replica: &ReplicaRef) -> bool {
        match replica.platform {
            Platform::Unit | Platform::Container | Platform::Pod | Platform::Supervised => true,
            Platform::Process => self.service.spec.on_rotate() == Some(OnRotate::TERMINATE),
            Platform::Job => false,
        }
    }

    /// Whether to wait for a node's replicas. A machine that was shut down may only be rebooting, which is
    /// worth a wait if the next restart would take the whole service down.
    fn expects_node(self, id: NodeId) -> bool {
        let Some(node) = self.state.nodes().get(&id) else { return false };
        let Some(shut_down_at) = node.shut_down_at else { return true };
        let is_last_one_next = self.service.spec.restarts()
            && self.servers().count() == 1
            && self.pending().next().is_some();
        is_last_one_next && self.observed.now.since(shut_down_at) < PROGRESS_TIMEOUT
    }

    pub(super) fn occupants_of_steps(self, steps: &[Step]) -> Vec<Occupant<'a>> {
        self.occupants(steps.iter().map(|step| (&step.replica, step.since)))
    }

    /// The occupant of each slot. A replica with another name counts only if its task was claimed after
    /// the log index that comes with the slot.
    pub(super) fn occupants<'s>(
        self,
        slots: impl Iterator<Item = (&'s ReplicaRef, u64)>,
    ) -> Vec<Occupant<'a>> {
        // A container with several volumes is reported once for each.
        let mut by_name: BTreeMap<_, Vec<&Replica>> = BTreeMap::new();
        for replica in &self.observed.replicas {
            by_name.entry((replica.id.node, replica.id.name.clone())).or_default().push(replica);
        }
        let mut occupants = Vec::new();
        let mut empty_slots = Vec::new();
        for (position, (slot, since)) in slots.enumerate() {
            let namesakes = by_name.remove(&(slot.node, slot.name.clone())).unwrap_or_default();
            occupants.push(occupant_among(slot, &namesakes));
            if namesakes.is_empty() {
                empty_slots.push((position, slot, since));
            }
        }

        // Oldest first, so that a short-lived command is not mistaken for a successor.
        let mut others: Vec<&Replica> =
            by_name.values().filter_map(|reports| most_telling(reports)).collect();
        others.sort_by_key(|replica| replica.started_at);
        // The latest slot chooses first, because it has the fewest candidates.
        empty_slots.sort_by_key(|(.., since)| Reverse(*since));
        for (position, slot, since) in empty_slots {
            occupants[position] = self.take_successor(slot, since, &mut others);
        }
        occupants
    }

    fn take_successor(
        self,
        slot: &ReplicaRef,
        since: u64,
        others: &mut Vec<&'a Replica>,
    ) -> Occupant<'a> {
        let may_original_run =
            !self.observed.has_answered(slot.node) && self.state.running_task(&slot.task).is_some();
        if may_original_run {
            return Occupant::Nobody;
        }
        let supervisor = self.supervisor(slot);
        let position = others.iter().position(|other| {
            let task = self.state.running_or_ended_task(&other.id.task);
            task.is_some_and(|task| task.claimed_index > since)
                && supervisor.can_succeed(slot, other)
        });
        position.map_or(Occupant::Nobody, |position| Occupant::Successor(others.remove(position)))
    }
}

fn occupant_among<'a>(slot: &ReplicaRef, namesakes: &[&'a Replica]) -> Occupant<'a> {
    let originals = namesakes.iter().filter(|replica| slot.is_same_run(&replica.id));
    if let Some(original) = originals.max_by_key(|replica| replica.id.task == slot.task) {
        return Occupant::Original(original);
    }
    most_telling(namesakes).map_or(Occupant::Nobody, Occupant::Successor)
}

/// Of the reports on one container, that of the volume which it reads.
fn most_telling<'a>(reports: &[&'a Replica]) -> Option<&'a Replica> {
    reports.iter().copied().max_by_key(|replica| (replica.is_outdated, replica.has_read))
}
