//! The rules for services that do not run all the time, or that get a change long after it was made.
//!
//! Invariant: a change is watched once, from the first run with it. Later runs begin no new watch.

use std::time::Duration;

use keyhole_domain::ValueKey;
use keyhole_state::{RolloutChange, RolloutProgress};

use super::{Exit, ExitStatus, Judge, Replica};

/// Recording a first run costs a write to Raft. In a series of rotations, only the last needs it.
const RECORDING_DELAY: Duration = Duration::from_secs(60);

impl<'a> Judge<'a> {
    /// Records the service's first run with the change, from which the watch period counts.
    pub(super) fn track_first_run(self, progress: &mut RolloutProgress) {
        let change = &self.rollout.change;
        if progress.has_run || self.observed.now.since(change.at) < RECORDING_DELAY {
            return;
        }
        let running = self.observed.replicas.iter().filter(|replica| replica.runs_with_change());
        let exited = self.observed.exits.iter().filter(|exit| {
            exit.receipt.includes(change)
                && exit.status != ExitStatus::Stopped
                && exit.at > progress.judged_until
        });
        let receipts =
            running.map(|replica| replica.receipt.at).chain(exited.map(|exit| exit.receipt.at));
        if let Some(first) = receipts.min() {
            progress.has_run = true;
            progress.active_at = progress.active_at.max(first);
        }
    }

    /// Whether nothing has worked with a change yet, although the last run before it did.
    pub(super) fn is_untried(self, change: &RolloutChange) -> bool {
        let (after, before): (Vec<&Exit>, Vec<&Exit>) =
            self.observed.exits.iter().partition(|exit| exit.receipt.includes(change));
        !self.observed.replicas.iter().any(Replica::runs_with_change)
            && after.iter().all(|exit| exit.status != ExitStatus::Code(0))
            && before.iter().max_by_key(|exit| exit.at).is_none_or(|last| !last.status.is_error())
    }

    /// The last runs of the units that are still active with an old version, such as `wg-quick@`.
    /// Keyhole does not restart them, because they may be migrations.
    pub(super) fn outdated_one_shots(self) -> impl Iterator<Item = &'a Exit> {
        let Self { state, service, rollout, .. } = self;
        let is_dismissed = rollout.progress.judged_until >= rollout.change.at;
        let is_wanted =
            service.spec.on_rotate().is_some() && !rollout.change.is_canary && !is_dismissed;
        let is_old = move |value: &ValueKey| {
            rollout.secrets.contains(&value.secret) && !state.is_granted_version(service, *value)
        };
        let exits = if is_wanted { &self.observed.exits[..] } else { &[] };
        exits
            .iter()
            .filter(|exit| exit.is_active && !exit.receipt.includes(&rollout.change))
            .filter(move |exit| exit.values.as_ref().is_none_or(|values| values.iter().any(is_old)))
    }
}
