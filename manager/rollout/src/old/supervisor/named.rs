//! Units and containers, which come back under the same name, and which Keyhole can start.

use keyhole_state::{Platform, ReplicaRef, Step};

use super::{Occupant, Supervisor};
use crate::old::blame::Fault;
use crate::old::{ExitStatus, Judge, Replica};

pub(super) struct Named<'a>(pub(super) Judge<'a>);

impl Supervisor for Named<'_> {
    fn can_succeed(&self, _: &ReplicaRef, _: &Replica) -> bool {
        false
    }

    fn needs_successor(&self, slot: &ReplicaRef) -> bool {
        let Self(judge) = self;
        let has_nothing_to_start =
            judge.observed.failed_restart(slot).is_some_and(|failed| failed.reason.is_none());
        judge.expects_node(slot.node) && !has_nothing_to_start && !self.is_recreated(slot)
    }

    fn is_removed(&self, slot: &ReplicaRef) -> bool {
        self.0.observed.last_exit(slot).is_some_and(|exit| exit.is_removed)
    }

    /// A node carries out an order only once. If a later run has died of older files, as from the offline
    /// cache, the next start needs an order for that run.
    fn better_order(&self, step: &Step, _: Occupant<'_>) -> Option<Step> {
        let Self(judge) = self;
        let exit = judge.crash_with_older_files(step)?;
        exit.can_start.then(|| Step {
            first_read_millis: step.first_read_millis,
            ..judge.order_for_run(&exit.id)
        })
    }
}

impl Named<'_> {
    /// Whether a container has been removed, and a newer one is healthy on its node. Compose gives that
    /// one a new number.
    fn is_recreated(&self, slot: &ReplicaRef) -> bool {
        let Self(judge) = self;
        let Some(exit) = judge.observed.last_exit(slot) else { return false };
        let may_return = match exit.status {
            ExitStatus::Stopped => !exit.is_removed,
            _ => exit.can_start || exit.is_restarted,
        };
        if slot.platform != Platform::Container || may_return {
            return false;
        }
        judge
            .observed
            .replicas
            .iter()
            .filter(|other| (other.id.node, other.id.platform) == (slot.node, slot.platform))
            .any(|other| other.started_at > exit.at && judge.unproven(other).is_none())
    }
}

impl<'a> Judge<'a> {
    /// The unit to which a crashed container belongs, as with `ExecStart=docker run`. Only that unit has
    /// to come back.
    ///
    /// A node reports a running container as its unit, but a quick crash leaves no time to find the unit.
    /// The sign is then that a unit was stopped before the container started, and the container never was.
    pub(in crate::old) fn enclosing_unit(self, fault: &Fault<'_>) -> Option<&'a ReplicaRef> {
        let container = &fault.finding.replica;
        if container.platform != Platform::Container || fault.is_in_place {
            return None;
        }
        let earlier_stops = self
            .observed
            .exits
            .iter()
            .filter(|exit| exit.status == ExitStatus::Stopped)
            .filter(|exit| exit.id.node == container.node && exit.at <= fault.started_at);
        if earlier_stops.clone().any(|stop| stop.id.is_same_slot(container)) {
            return None;
        }
        let unit_stops = earlier_stops.filter(|stop| stop.id.platform == Platform::Unit);
        unit_stops.max_by_key(|stop| stop.at).map(|stop| &stop.id)
    }
}
