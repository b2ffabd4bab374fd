//! Finds the units and containers that do not run, and still need the latest change.

use keyhole_domain::ValueKey;
use keyhole_state::{ReplicaRef, Step};

use super::blame::{WATCH_PERIOD, suspect};
use super::faults::{enclosing_unit, exit_fault};
use super::order::order;
use super::poll::Poll;
use crate::observation::Exit;

/// The steps that would start those which an earlier change has left down.
pub(super) fn orders(poll: Poll<'_>) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for exit in poll.observed.exits.iter().filter(|exit| is_left_down(poll, exit)) {
        if !steps.iter().any(|step| step.replica.is_same_slot(&exit.id)) {
            steps.push(order(poll, &exit.id, None));
        }
    }
    steps
}

fn is_left_down(poll: Poll<'_>, exit: &Exit) -> bool {
    // Any update of the service dismisses the report, but only `--force` gives up the replica.
    let is_given_up = poll.service.forced_at().is_some_and(|at| at >= exit.at);
    if !exit.can_start || !exit.id.has_stable_name() || is_given_up {
        return false;
    }
    let has_on_rotate = poll.service.spec.on_rotate().is_some();
    match exit_fault(poll, exit) {
        Some(fault) if fault.change == poll.rollout.change => false,
        Some(fault) if enclosing_unit(poll, &fault).is_some() => false,
        Some(fault) => has_on_rotate || fault.change.is_canary,
        None => {
            has_on_rotate
                && (has_failed_in_fallback(poll, exit) || may_be_of_forgotten_change(poll, exit))
        }
    }
}

/// One exit with 0 is no fault yet, but systemd may give the unit up before there are three.
fn has_failed_in_fallback(poll: Poll<'_>, exit: &Exit) -> bool {
    let earlier = suspect(poll, exit).filter(|change| **change != poll.rollout.change);
    exit.needs_start() && earlier.is_some_and(|change| change.is_fallback || poll.is_in_fallback())
}

/// A node that was offline may report a crash only after several further changes.
fn may_be_of_forgotten_change(poll: Poll<'_>, exit: &Exit) -> bool {
    let Some(oldest) = poll.rollout.oldest_after_forgetting() else { return false };
    exit.status.is_error()
        && !exit.receipt.includes(oldest)
        && oldest.at.since(exit.at) <= WATCH_PERIOD
}

/// The units that are still active with an old version, such as `wg-quick@`. Keyhole does not restart
/// them, because they may be migrations.
pub(super) fn outdated_one_shots(poll: Poll<'_>) -> Vec<&ReplicaRef> {
    let Poll { state, service, rollout, observed } = poll;
    let is_dismissed = rollout.progress.judged_until >= rollout.change.at;
    if service.spec.on_rotate().is_none() || rollout.change.is_canary || is_dismissed {
        return Vec::new();
    }
    let is_old = |value: &ValueKey| {
        rollout.secrets.contains(&value.secret) && !state.is_granted_version(service, *value)
    };
    let outdated = observed.exits.iter().filter(|exit| {
        exit.is_active
            && !exit.receipt.includes(&rollout.change)
            && exit.values.as_ref().is_none_or(|values| values.iter().any(is_old))
    });
    outdated.map(|exit| &exit.id).collect()
}
