//! Pods, Swarm tasks and plain processes, of which any new one can replace any old one.
//!
//! Others scale and replace pods too, so the rules ask a pod's *owner*, such as its Deployment. An owner
//! with a single pod *rolls*: it starts the new pod first. Any other pod is evicted, unless that would
//! deploy another template.
//!
//! Invariant: a pod that is gone needs a successor, unless its owner has all the pods that it wants.

use keyhole_state::{Platform, ReplicaRef, Step};

use super::{Occupant, Supervisor};
use crate::old::{Health, Judge, Observation, Replica};

pub(super) struct Pooled<'a>(pub(super) Judge<'a>);

impl Supervisor for Pooled<'_> {
    fn can_succeed(&self, slot: &ReplicaRef, candidate: &Replica) -> bool {
        match (&candidate.id.owner, &slot.owner) {
            (Some(one), Some(other)) => one == other,
            _ => candidate.id.platform == slot.platform,
        }
    }

    fn needs_successor(&self, slot: &ReplicaRef) -> bool {
        let Judge { rollout, observed, .. } = self.0;
        let Some((id, owner)) = observed.owner(slot) else {
            return self.0.expects_node(slot.node);
        };
        if !observed.unresponsive.is_empty() {
            return true;
        }
        let pods: Vec<&Replica> = observed.pods_of(id).collect();
        if owner.is_ready_without_service && pods.len() + owner.unobserved == 0 {
            return false;
        }
        // During a roll, the old pod makes up the number.
        let awaits_roll = owner.rolled_for >= rollout.change.revision.index
            && pods.iter().any(|pod| pod.receipt.began_before(&rollout.change));
        // A pod on an offline node may be the successor that is still starting, so it does not count.
        let started = pods.iter().filter(|pod| pod.health != Health::Starting).count();
        awaits_roll || started < owner.wanted
    }

    fn is_removed(&self, slot: &ReplicaRef) -> bool {
        let Judge { service, observed, .. } = self.0;
        // Only the removal of a pod can be seen: the observation has its exits just as long as it exists.
        if service.spec.pods.is_empty() || observed.last_exit(slot).is_some() {
            return false;
        }
        // Kubernetes deletes pods by itself, as it does those of a CronJob's older runs.
        match observed.owner(slot) {
            Some((_, owner)) => !owner.is_scheduled && !self.needs_successor(slot),
            None => slot.owner.is_none(),
        }
    }

    fn better_order(&self, step: &Step, occupant: Occupant<'_>) -> Option<Step> {
        let Self(judge) = self;
        if judge.is_for_earlier_change(step) {
            // A crashed pod holds no version, but its kubelet may wait five minutes to try the new one.
            let crashed = occupant
                .replica()
                .filter(|pod| pod.id.platform == Platform::Pod && pod.health == Health::Unhealthy);
            return self.stuck_new_pod(step).or(crashed).map(|pod| judge.order_for(pod));
        }
        let Occupant::Original(pod) = occupant else { return None };
        self.is_eviction_hopeless(step, pod).then(|| judge.order_for(pod).restarting_in_place())
    }
}

impl<'a> Pooled<'a> {
    /// The pod that the roll for an earlier change has started, if it has not become ready.
    fn stuck_new_pod(&self, step: &Step) -> Option<&'a Replica> {
        let Self(judge) = self;
        if judge.rollout.change.is_canary || !judge.observed.is_rolling(step) {
            return None;
        }
        let (id, _) = judge.observed.owner(&step.replica)?;
        judge
            .observed
            .pods_of(id)
            .filter(|pod| pod.id.task != step.replica.task)
            .find(|pod| pod.health != Health::Healthy || judge.has_failed(&pod.id))
    }

    fn is_eviction_hopeless(&self, step: &Step, pod: &Replica) -> bool {
        // A pod that has to restart in place by now is reported as `Supervised`.
        let is_in_place = pod.id.platform == Platform::Supervised;
        if self.0.observed.is_held_back(&pod.id) {
            return step.is_eviction() && is_in_place;
        }
        let is_forbidden = self.0.observed.is_without_pod_rights && is_in_place;
        // A budget also protects the pods that serve nobody, and would keep the repair from them.
        let is_protected_in_vain =
            step.refusal.is_some() && matches!(pod.health, Health::Starting | Health::Unhealthy);
        step.is_eviction() && (is_forbidden || is_protected_in_vain)
    }
}

impl Observation {
    /// A pod whose owner has fewer pods than it wants, and a text that says so.
    pub(in crate::old) fn shortage(&self) -> Option<(&Replica, String)> {
        self.owners.iter().find_map(|(id, owner)| {
            let pod = self.pods_of(id).next()?;
            let count = self.pods_of(id).count() + owner.unobserved;
            (count < owner.wanted)
                .then(|| (pod, format!("{id} has only {count} of its {} pods", owner.wanted)))
        })
    }
}
