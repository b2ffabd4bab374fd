//! Replaces an order that cannot bring the latest change by one that can.
//!
//! An owner with a single pod *rolls*: it starts the new pod first. Any other pod is evicted, unless that
//! would deploy another template. A pod that cannot be evicted restarts in place.

use std::time::Duration;

use keyhole_state::{Platform, Step};

use super::outcome::exit_with_older_files;
use crate::facts::order::order;
use crate::facts::poll::Poll;
use crate::facts::replica::{Condition, ReplicaFacts, Replicas};
use crate::facts::slot::Occupant;
use crate::observation::{Health, Replica};

pub(super) fn better_order(
    poll: Poll<'_>,
    replicas: &Replicas,
    step: &Step,
    occupant: Occupant<'_>,
) -> Option<Step> {
    if step.replica.has_stable_name() {
        // A node carries out an order only once. If a later run has died of older files, as from the
        // offline cache, the next start needs an order for that run.
        let exit = exit_with_older_files(poll, step).filter(|exit| exit.can_start)?;
        return Some(order(poll, &exit.id, step.first_read_millis.map(Duration::from_millis)));
    }
    if step.is_for_earlier_change(poll.rollout) {
        // A crashed pod holds no version, but its kubelet may wait five minutes to try the new one.
        let pod = occupant.replica().filter(|replica| replica.id.platform == Platform::Pod);
        let crashed = pod.filter(|pod| pod.is_unhealthy());
        return stuck_new_pod(poll, replicas, step).or(crashed).map(|pod| pod.order.clone());
    }
    let Occupant::Original(pod) = occupant else { return None };
    (step.is_eviction() && is_eviction_hopeless(poll, step, &pod.report))
        .then(|| pod.order.clone().restarting_in_place())
}

/// The pod that the roll for an earlier change has started, if it has not become ready.
fn stuck_new_pod<'a>(
    poll: Poll<'_>,
    replicas: &'a Replicas,
    step: &Step,
) -> Option<&'a ReplicaFacts> {
    if poll.rollout.change.is_preview() || !poll.observed.is_rolling(step) {
        return None;
    }
    let siblings = replicas.all.iter().filter(|pod| pod.id.owner == step.replica.owner);
    let mut others = siblings.filter(|pod| pod.id.task != step.replica.task);
    others.find(|pod| pod.condition != Condition::Healthy || pod.has_failed)
}

fn is_eviction_hopeless(Poll { observed, .. }: Poll<'_>, step: &Step, pod: &Replica) -> bool {
    // A pod that may not be evicted is reported as `Supervised`: its kubelet restarts its containers.
    let is_in_place = pod.id.platform == Platform::Supervised;
    if observed.is_held_back(&pod.id) {
        return is_in_place;
    }
    // A budget also protects the pods that Kubernetes calls unready, and would keep the repair from them.
    let is_protected_in_vain =
        step.refusal.is_some() && matches!(pod.health, Health::Starting | Health::Unhealthy);
    (observed.is_without_pod_rights && is_in_place) || is_protected_in_vain
}
