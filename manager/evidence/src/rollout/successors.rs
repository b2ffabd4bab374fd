//! Finds the successor of a replica that was restarted or has crashed.
//!
//! Invariant: a running replica succeeds at most one other replica.

use std::collections::BTreeMap;

use keyhole_state::{Platform, ReplicaRef};

use super::{Exit, ExitStatus, Judge, Replica};

/// What currently runs in a replica's slot, which is its node and name.
#[derive(Debug, Clone, Copy)]
pub(super) enum Occupant<'a> {
    Original(&'a Replica),
    Successor(&'a Replica),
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
    pub(super) fn last_exit(self, slot: &ReplicaRef) -> Option<&'a Exit> {
        self.observed
            .exits
            .iter()
            .filter(|exit| exit.id.is_same_slot(slot))
            .max_by_key(|exit| exit.at)
    }

    /// Whether a unit or container has run again and succeeded, as a database migration does.
    pub(super) fn has_completed(self, lost: &ReplicaRef) -> bool {
        lost.has_stable_name()
            && self.last_exit(lost).is_some_and(|exit| {
                exit.status == ExitStatus::Code(0) && !exit.is_restarted && exit.id.run != lost.run
            })
    }

    /// Whether a container has been removed, and a newer one runs on its node. Compose gives that
    /// one a new number.
    pub(super) fn is_recreated(self, lost: &ReplicaRef) -> bool {
        let Some(exit) = self.last_exit(lost) else { return false };
        let mut on_node =
            self.observed.replicas.iter().filter(|replica| replica.id.node == lost.node);
        lost.platform == Platform::Container
            && !exit.can_start
            && !exit.is_restarted
            && on_node.clone().all(|replica| replica.id.name != lost.name)
            && on_node.any(|replica| {
                replica.id.platform == lost.platform
                    && replica.started_at > exit.at
                    && self.unproven(replica).is_none()
            })
    }

    /// Whether a container has come with the restart of a unit, and has crashed before its node could ask
    /// who runs it. Only that unit has to come back.
    pub(super) fn is_from_unit(self, exit: &Exit) -> bool {
        let mut stopped = self.observed.exits.iter().filter(|other| {
            other.status == ExitStatus::Stopped
                && other.id.node == exit.id.node
                && other.at <= exit.started_at
        });
        exit.id.platform == Platform::Container
            && stopped.clone().any(|other| other.id.platform == Platform::Unit)
            && stopped.all(|other| !other.id.is_same_slot(&exit.id))
    }

    fn may_succeed(self, replica: &Replica, slot: &ReplicaRef, since: u64) -> bool {
        let is_sibling = match (&replica.id.owner, &slot.owner) {
            (Some(one), Some(other)) => one == other,
            _ => replica.id.platform == slot.platform,
        };
        is_sibling
            && self
                .state
                .running_or_ended_task(&replica.id.task)
                .is_some_and(|task| task.claimed_index > since)
    }

    /// The occupant of each slot. A replica with a different name counts only if its task was
    /// claimed after the slot's log index.
    pub(super) fn occupants<'p>(
        self,
        slots: impl Iterator<Item = (&'p ReplicaRef, u64)>,
    ) -> Vec<Occupant<'a>> {
        let mut unmatched: BTreeMap<_, Vec<&Replica>> = BTreeMap::new();
        for replica in &self.observed.replicas {
            unmatched.entry((replica.id.node, replica.id.name.clone())).or_default().push(replica);
        }
        let by_name: Vec<_> = slots
            .map(|(slot, since)| {
                (slot, since, unmatched.remove(&(slot.node, slot.name.clone())).unwrap_or_default())
            })
            .collect();
        // Oldest first, so that a short-lived command is not mistaken for the successor.
        let mut unmatched: Vec<&Replica> = unmatched.into_values().flatten().collect();
        unmatched.sort_by_key(|replica| replica.started_at);
        let mut occupants = Vec::new();
        for (slot, since, named) in by_name {
            let original = named
                .iter()
                .filter(|replica| slot.is_same_run(&replica.id))
                .max_by_key(|replica| replica.id.task == slot.task);
            let successor =
                named.iter().max_by_key(|replica| (replica.is_outdated, replica.has_read));
            occupants.push(match (original, successor) {
                (Some(original), _) => Occupant::Original(original),
                (None, Some(successor)) => Occupant::Successor(successor),
                (None, None)
                    if slot.has_stable_name() || !self.observed.has_answered(slot.node) =>
                {
                    Occupant::Nobody
                }
                (None, None) => match unmatched
                    .iter()
                    .position(|replica| self.may_succeed(replica, slot, since))
                {
                    Some(position) => Occupant::Successor(unmatched.remove(position)),
                    None => Occupant::Nobody,
                },
            });
        }
        occupants
    }
}
