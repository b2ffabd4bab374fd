//! Finds the units and containers that do not run, and still need the latest change.

use keyhole_domain::ValueKey;
use keyhole_state::{ReplicaRef, Step};

use super::blame::{WATCH_PERIOD, suspect};
use super::faults::{enclosing_unit, exit_fault};
use super::order::order;
use super::poll::Poll;
use crate::observation::Exit;

/// The revivals: one step for each slot that Keyhole should start with the latest change.
pub(super) fn orders(poll: Poll<'_>) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for exit in poll.observed.exits.iter().filter(|exit| needs_revival(poll, exit)) {
        if !steps.iter().any(|step| step.replica.is_same_slot(&exit.id)) {
            steps.push(order(poll, &exit.id, None));
        }
    }
    steps
}

/// A new start can help only if the files have changed since the ones with which the replica has failed.
///
/// | The exit | Is revived |
/// |---|---|
/// | is a fault of the latest change | no: it would fail again |
/// | is a fault of an earlier change | if the service has `--on-rotate`, or that change was a canary |
/// | is no fault, but one of the three cases below | if the service has `--on-rotate` |
/// | is anything else | no: Keyhole has not caused it |
fn needs_revival(poll: Poll<'_>, exit: &Exit) -> bool {
    // Any update of the service dismisses the report, but only `--force` gives up the replica.
    let is_dismissed = poll.history().abandoned_at.is_some_and(|at| at >= exit.at);
    if !exit.can_start || !exit.id.has_stable_name() || is_dismissed {
        return false;
    }
    let has_on_rotate = poll.service.spec.on_rotate().is_some();
    match exit_fault(poll, exit) {
        Some(fault) if fault.change == poll.rollout.change => false,
        // The revival of its unit starts this container.
        Some(fault) if enclosing_unit(poll, &fault).is_some() => false,
        Some(fault) => has_on_rotate || fault.change.is_preview(),
        None => {
            has_on_rotate
                && (is_from_fallback(poll, exit)
                    || has_crashed_before_its_turn(poll, exit)
                    || is_too_old_to_blame(poll, exit))
        }
    }
}

/// Whether the replica has crashed with an old version after the change, as when its database got the
/// new password at the same time.
fn has_crashed_before_its_turn(poll: Poll<'_>, exit: &Exit) -> bool {
    let change = &poll.rollout.change;
    exit.needs_start()
        && !change.is_preview()
        && !exit.receipt.includes(change)
        && exit.at >= change.at
        && has_old_version(poll, exit)
}

/// True if its node does not know what it has read.
fn has_old_version(Poll { state, service, rollout, .. }: Poll<'_>, exit: &Exit) -> bool {
    let is_old = |value: &ValueKey| {
        rollout.secrets.contains(&value.secret) && !state.is_granted_version(service, *value)
    };
    exit.values.as_ref().is_none_or(|values| values.iter().any(is_old))
}

/// Whether the replica has failed in an earlier part of a fallback. For example, its probe fails in an
/// attempt, and systemd gives it up after two exits with 0, which are no fault yet. When the older
/// versions return, it has to be started with them.
fn is_from_fallback(poll: Poll<'_>, exit: &Exit) -> bool {
    let Some(received) = suspect(poll, exit) else { return false };
    // The fallback is either still active, or the latest change has just ended it.
    let is_in_fallback = poll.is_in_fallback() || received.gives_older_versions();
    is_in_fallback && *received != poll.rollout.change && exit.needs_start()
}

/// A rollout remembers only four changes. If a node was offline for more than that, it may report a crash
/// whose change is forgotten, and which therefore is no fault. Such a crash has happened with files from
/// before the oldest remembered change, and at most the watch period before it.
fn is_too_old_to_blame(poll: Poll<'_>, exit: &Exit) -> bool {
    // `None` while the rollout has forgotten nothing.
    let Some(oldest) = poll.rollout.oldest_after_forgetting() else { return false };
    let is_recent = oldest.at.since(exit.at) <= WATCH_PERIOD;
    exit.status.is_error() && !exit.receipt.includes(oldest) && is_recent
}

/// The units that are still active with an old version, such as `wg-quick@`. Keyhole does not restart
/// them, because they may be migrations.
pub(super) fn outdated_one_shots(poll: Poll<'_>) -> Vec<&ReplicaRef> {
    let Poll { service, rollout, observed, .. } = poll;
    let is_dismissed = rollout.progress.judged_until >= rollout.change.at;
    if service.spec.on_rotate().is_none() || rollout.change.is_preview() || is_dismissed {
        return Vec::new();
    }
    let outdated = observed.exits.iter().filter(|exit| {
        exit.is_active && !exit.receipt.includes(&rollout.change) && has_old_version(poll, exit)
    });
    outdated.map(|exit| &exit.id).collect()
}
