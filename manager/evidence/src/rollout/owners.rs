//! The rules that ask a pod's *owner*, such as its Deployment, because others scale and replace pods, too.
//!
//! Invariant: a pod that is gone needs a successor, unless its owner has all the pods that it wants.

use std::time::Duration;

use keyhole_state::{Finding, FindingKind, OwnerRef, ReplicaRef, RolloutProgress, Step};

use super::{Health, Judge, Replica, finding};

/// A new pod has its volume within this time, unless it finds no machine.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);

impl<'a> Judge<'a> {
    fn pods_of(self, owner: &'a OwnerRef) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.iter().filter(move |pod| pod.id.owner.as_deref() == Some(owner))
    }

    /// Whether a pod is gone, and nothing is going to replace it. A pod on a node that does not report
    /// may be the successor that is still starting, so it does not count.
    pub(super) fn is_unwanted(self, slot: &ReplicaRef) -> bool {
        let Some((id, owner)) = self.observed.owner(slot) else { return false };
        let started = self.pods_of(id).filter(|pod| pod.health != Health::Starting).count();
        let has_left = owner.is_ready_without_service
            && owner.unobserved == 0
            && self.pods_of(id).next().is_none();
        self.observed.unresponsive.is_empty()
            && self.pods_of(id).all(|pod| !pod.id.is_same_slot(slot))
            && (started >= owner.wanted || has_left)
    }

    /// Whether a roll has yet to bring its new pod, although the old one makes up the number.
    pub(super) fn awaits_roll(self, step: &Step) -> bool {
        let Some((id, _)) = self.observed.owner(&step.replica) else { return false };
        self.observed.is_rolling(step)
            && self.pods_of(id).any(|pod| pod.started_at < self.rollout.change.at)
            && step.change == self.rollout.change.revision.index
    }

    /// The pod that the roll for an earlier change has started, if it has not become ready.
    pub(super) fn stuck_new_pod(self, step: &Step) -> Option<&'a Replica> {
        if self.rollout.change.is_canary
            || step.change == self.rollout.change.revision.index
            || !self.observed.is_rolling(step)
        {
            return None;
        }
        let (id, _) = self.observed.owner(&step.replica)?;
        self.pods_of(id).find(|pod| {
            pod.id.task != step.replica.task
                && (pod.health != Health::Healthy || self.has_failed(&pod.id))
        })
    }

    /// A pod whose owner has fewer pods than it wants, and a text that says so.
    pub(super) fn shortage(self) -> Option<(&'a Replica, String)> {
        self.observed.owners.iter().find_map(|(id, owner)| {
            let pod = self.pods_of(id).next()?;
            let count = self.pods_of(id).count() + owner.unobserved;
            (count < owner.wanted)
                .then(|| (pod, format!("{id} has only {count} of its {} pods", owner.wanted)))
        })
    }

    /// Each step waits for a pod that somebody else has deleted or added. It does not wait long, or an
    /// autoscaler in a full cluster would block all rotations.
    pub(super) fn await_scheduling(self, progress: &RolloutProgress) -> Option<Finding> {
        let (pod, text) = self.shortage()?;
        let may_come = self.observed.now.since(progress.active_at) < SCHEDULING_TIMEOUT;
        may_come.then(|| finding(&pod.id, FindingKind::Monitored, Some(text)))
    }
}
