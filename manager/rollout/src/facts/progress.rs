//! Adds to the recorded progress what later polls can no longer observe.
//!
//! Invariant: a change is watched once, from the first run with it. Later runs begin no new watch.

use std::time::Duration;

use keyhole_state::{ChangedSecret, Platform, RolloutProgress, TaskAdmission};

use super::failure;
use super::faults::Fault;
use super::poll::Poll;
use super::replica::Replicas;
use crate::observation::{ExitStatus, Health, Replica};

/// Recording a first run costs a write to Raft. In a series of rotations, only the last needs it.
const RECORDING_DELAY: Duration = Duration::from_secs(60);

pub(super) fn update(poll: Poll<'_>, replicas: &Replicas, faults: &[Fault]) -> RolloutProgress {
    let mut progress = poll.rollout.progress.clone();
    if poll.rollout.is_idle() {
        return progress;
    }
    progress.skipped = skipped(poll);
    // A node is back, so the time for its replicas begins now.
    if progress.skipped < poll.rollout.progress.skipped {
        progress.active_at = poll.observed.now;
    }
    // Releases before 0.6 also paused a rollout that was only late.
    progress.pause.take_if(|cause| !cause.is_failure());
    track_first_run(poll, &mut progress);
    failure::track(poll, replicas, faults, &mut progress);
    track_outage(poll, &mut progress);
    progress
}

/// Counts offline nodes, and tasks without files, as on a drained node. Such a task still needs a
/// restart later.
fn skipped(Poll { state, service, observed, .. }: Poll<'_>) -> u32 {
    let waiting = state
        .tasks_of_service(service.id)
        .running()
        .filter(|task| state.admission(task) != TaskAdmission::Admitted);
    (observed.offline.len() + waiting.count()).try_into().unwrap_or(u32::MAX)
}

/// Records the service's first run with the change, from which the watch period counts.
fn track_first_run(Poll { rollout, observed, .. }: Poll<'_>, progress: &mut RolloutProgress) {
    if progress.has_run || observed.now.since(rollout.change.at) < RECORDING_DELAY {
        return;
    }
    let running = observed.replicas.iter().filter(|replica| replica.runs_with_change());
    let exited = observed.exits.iter().filter(|exit| {
        exit.receipt.includes(&rollout.change)
            && exit.status != ExitStatus::Stopped
            && exit.at > progress.judged_until
    });
    let receipts = running.map(|replica| replica.receipt).chain(exited.map(|exit| exit.receipt));
    if let Some(first) = receipts.map(|receipt| receipt.at).min() {
        progress.has_run = true;
        progress.active_at = progress.active_at.max(first);
    }
}

/// Records the secrets with whose previous version the service was down, as when its password had changed
/// at the source first. Keyhole then neither advises a rollback nor falls back.
///
/// A secret enters `down_before` if all servers were unhealthy before its change. It stays there as long
/// as the latest or the failed change names the same previous version.
fn track_outage(poll: Poll<'_>, progress: &mut RolloutProgress) {
    let rollout = poll.rollout;
    if !poll.observed.unresponsive.is_empty() {
        return;
    }
    let latest = &rollout.change.secrets;
    let is_outage_older = outage_predates_change(poll);
    let was_down_before = |secret: &&ChangedSecret| {
        // If version 2 fails and version 3 follows, both changes name version 1 as the previous one. The
        // outage before version 3 is then the work of version 2, and says nothing about version 1.
        let is_inherited = rollout.earlier.last().is_some_and(|last| last.secrets.contains(secret));
        rollout.progress.down_before.contains(secret)
            || (is_outage_older && latest.contains(secret) && !is_inherited)
    };
    let failed = progress.failure.iter().flat_map(|failure| &failure.change.secrets);
    let secrets = latest.iter().chain(failed.filter(|secret| !latest.contains(secret)));
    progress.down_before = secrets.filter(was_down_before).copied().collect();
}

fn outage_predates_change(poll: Poll<'_>) -> bool {
    let servers =
        poll.observed.replicas.iter().filter(|replica| replica.id.platform != Platform::Job);
    let mut older =
        servers.filter(|replica| replica.receipt.began_before(&poll.rollout.change)).peekable();
    older.peek().is_some() && older.all(|replica| was_unhealthy_before(poll, replica))
}

fn was_unhealthy_before(Poll { rollout, .. }: Poll<'_>, replica: &Replica) -> bool {
    // Only Kubernetes knows when a check began to fail. Elsewhere, the check may have read the change.
    let is_onset_known =
        replica.id.platform == Platform::Pod || !replica.receipt.includes(&rollout.change);
    if !is_onset_known || replica.health_since > rollout.change.at {
        return false;
    }
    match replica.health {
        Health::Unhealthy => true,
        // A replica that has been starting since a failed repair continues that outage.
        Health::Starting => !rollout.progress.down_before.is_empty(),
        Health::Healthy | Health::Unknown => false,
    }
}
