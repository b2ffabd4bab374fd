//! Decides whether something has to run in an empty slot again.
//!
//! Others scale and replace pods too, so the rules ask a pod's *owner*, such as its Deployment.
//!
//! Invariant: a pod that is gone needs a successor, unless its owner has all the pods that it wants.

use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_state::{Finding, FindingKind, OwnerRef, Platform, ReplicaRef};

use super::poll::Poll;
use super::replica::Replicas;
use crate::observation::{ExitStatus, Health, Observation, Owner};
use crate::status::{Status, finding};

/// A machine that was shut down for longer is not just rebooting.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn needs_successor(poll: Poll<'_>, replicas: &Replicas, slot: &ReplicaRef) -> bool {
    if slot.has_stable_name() {
        let failed_restart = poll.observed.failed_restart(slot);
        let has_nothing_to_start = failed_restart.is_some_and(|failed| failed.reason.is_none());
        expects_node(poll, replicas, slot.node)
            && !has_nothing_to_start
            && !is_recreated(poll, replicas, slot)
    } else if let Some((id, owner)) = poll.observed.owner(slot) {
        wants_another_pod(poll, id, owner)
    } else {
        expects_node(poll, replicas, slot.node)
    }
}

/// Whether somebody has removed the unit, container or workload of an empty slot.
pub(super) fn is_removed(poll: Poll<'_>, slot: &ReplicaRef) -> bool {
    let last_exit = poll.observed.last_exit(slot);
    if slot.has_stable_name() {
        return last_exit.is_some_and(|exit| exit.is_removed);
    }
    // Only the removal of a pod can be seen: the observation has its exits just as long as it exists.
    if poll.service.spec.pods.is_empty() || last_exit.is_some() {
        return false;
    }
    // Kubernetes deletes pods by itself, as it does those of a CronJob's older runs.
    match poll.observed.owner(slot) {
        Some((id, owner)) => !owner.is_scheduled && !wants_another_pod(poll, id, owner),
        None => slot.owner.is_none(),
    }
}

/// Whether to wait for a node's replicas. A machine that was shut down may only be rebooting, which is
/// worth a wait if the next restart would take the whole service down.
fn expects_node(poll: Poll<'_>, replicas: &Replicas, id: NodeId) -> bool {
    let Some(node) = poll.state.nodes().get(&id) else { return false };
    let Some(shut_down_at) = node.shut_down_at else { return true };
    let is_last_one_next =
        poll.restarts() && replicas.servers().count() == 1 && replicas.is_any_pending();
    is_last_one_next && poll.observed.now.since(shut_down_at) < REBOOT_TIMEOUT
}

/// Whether a container has been removed, and a newer one is healthy on its node. Compose gives that
/// one a new number.
fn is_recreated(poll: Poll<'_>, replicas: &Replicas, slot: &ReplicaRef) -> bool {
    let Some(exit) = poll.observed.last_exit(slot) else { return false };
    let may_return = match exit.status {
        ExitStatus::Stopped => !exit.is_removed,
        _ => exit.can_start || exit.is_restarted,
    };
    let mut newer = replicas.all.iter().filter(|other| {
        (other.id.node, other.id.platform) == (slot.node, slot.platform)
            && other.started_at > exit.at
    });
    slot.platform == Platform::Container
        && !may_return
        && newer.any(|other| other.status == Status::Passed)
}

fn wants_another_pod(poll: Poll<'_>, id: &OwnerRef, owner: &Owner) -> bool {
    let Poll { rollout, observed, .. } = poll;
    if !observed.unresponsive.is_empty() {
        return true;
    }
    if owner.is_ready_without_service && observed.pods_of(id).count() + owner.unobserved == 0 {
        return false;
    }
    // During a roll, the old pod makes up the number.
    let awaits_roll = owner.rolled_for >= rollout.change.revision.index
        && observed.pods_of(id).any(|pod| pod.receipt.began_before(&rollout.change));
    // A pod on an offline node may be the successor that is still starting, so it does not count.
    let started = observed.pods_of(id).filter(|pod| pod.health != Health::Starting).count();
    awaits_roll || started < owner.wanted
}

/// A pod whose owner has fewer pods than it wants.
pub(super) fn shortage(observed: &Observation) -> Option<Finding> {
    observed.owners.iter().find_map(|(id, owner)| {
        let pod = observed.pods_of(id).next()?;
        let count = observed.pods_of(id).count() + owner.unobserved;
        let detail = format!("{id} has only {count} of its {} pods", owner.wanted);
        (count < owner.wanted).then(|| finding(&pod.id, FindingKind::Monitored, Some(&detail)))
    })
}
