//! Says which exits are crashes, and finds the change against which a run counts if it fails.
//!
//! Invariant: a run counts only against a change whose files it has received. Its [`Receipt`] says
//! which those are.

use std::time::Duration;

use keyhole_domain::{TaskId, Timestamp, ValueKey};
use keyhole_state::{ChangedSecret, ReplicaRef, RolloutChange};

use super::poll::Poll;
use crate::observation::{Exit, ExitStatus, Receipt};

/// A fault within this time of getting a change counts against the change.
pub const WATCH_PERIOD: Duration = Duration::from_secs(600);
/// This many exits count as a crash loop.
pub(super) const REPEATED_EXITS: usize = 3;
/// The exits of a crash loop are this close together.
pub(super) const CRASH_LOOP_PERIOD: Duration = Duration::from_secs(60);

/// The one definition of a crash, on which faults and crash loops build.
pub(super) fn is_crash(poll: Poll<'_>, exit: &Exit) -> bool {
    let is_in_place =
        || suspect(poll, exit).is_some_and(|change| exit.receipt.began_before(change));
    let in_slot = poll.observed.exits.iter().filter(|other| other.id.is_same_slot(&exit.id));
    let rounds = in_slot.filter(|other| other.is_restarted);
    match exit.status {
        ExitStatus::Stopped => false,
        status if status.is_error() => true,
        // A program that was running before a change has no other reason to exit.
        ExitStatus::Unknown if is_in_place() => true,
        // A unit whose probe fails exits with 0 or SIGTERM. Only its restart policy tells.
        _ => exit.is_restarted && rounds.count() >= REPEATED_EXITS,
    }
}

/// Whether these crashes include a crash loop of one replica. Where each run has a new name, any crash
/// on the same platform may be that replica's.
pub(super) fn is_crash_loop(slot: &ReplicaRef, crashes: &[&Exit]) -> bool {
    let alike = crashes.iter().filter(|exit| exit.id.platform == slot.platform);
    let own = alike.filter(|exit| !slot.has_stable_name() || exit.id.is_same_slot(slot));
    own.count() >= REPEATED_EXITS
}

/// Whether a run has started before the end of the watch. A later one says nothing about the change.
/// `active_at` is the time of the first run with the change, or the end of the last batch.
pub(super) fn is_watched(poll: Poll<'_>, started_at: Timestamp) -> bool {
    let progress = &poll.rollout.progress;
    let is_delivered = progress.has_run && progress.steps.is_empty();
    // The older versions of a fallback may be revoked at any time.
    !is_delivered || poll.is_in_fallback() || started_at.since(progress.active_at) <= WATCH_PERIOD
}

/// The changes whose files a task has received, newest first.
pub(super) fn received_changes(
    poll: Poll<'_>,
    task: TaskId,
    receipt: Receipt,
) -> impl Iterator<Item = &RolloutChange> {
    let mut changes = poll.rollout.changes().rev();
    // Skip the latest if it is only a placeholder, or has changed only the files of a canary.
    if poll.rollout.is_idle() || (poll.rollout.change.is_preview() && !poll.is_canary(task)) {
        changes.next();
    }
    changes.filter(move |change| receipt.includes(change))
}

/// The change that is to blame if this exit is a fault.
pub(super) fn suspect<'a>(poll: Poll<'a>, exit: &Exit) -> Option<&'a RolloutChange> {
    let mut received = received_changes(poll, exit.id.task, exit.receipt);
    let newest = received.find(|change| may_have_read(poll, exit, change))?;
    // A server may take half a minute to die of a bad value, even after a rollback has reached it.
    // Its next run has only the new files, and decides about them.
    match poll.rollout.broken_by(&exit.id) {
        Some(bad) if exit.receipt.began_before(newest) => Some(bad),
        _ => Some(newest),
    }
}

/// A receipt covers all files of a task. The run may have read only those that have not changed.
fn may_have_read(poll: Poll<'_>, exit: &Exit, change: &RolloutChange) -> bool {
    let Some(values) = &exit.values else { return true };
    let mut changed = values.iter().filter(|value| poll.rollout.secrets.contains(&value.secret));
    changed.any(|&ValueKey { secret, version }| {
        let is_replaced =
            change.secrets.contains(&ChangedSecret { id: secret, previous: Some(version) });
        // A node reports one version of each secret, so a pinned file can hide the read of the new one.
        let mut grants = poll.service.live_grants();
        !is_replaced || grants.any(|grant| (grant.secret, grant.pinned) == (secret, Some(version)))
    })
}
