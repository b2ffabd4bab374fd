//! Recognises a crash loop below a main process that lives, as in a pre-fork server.
//!
//! Invariant: a program that was failing before the change is no evidence against the change.

use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_state::{Finding, FindingKind, Platform, Rollout};

use super::blame::{REPEATED_EXITS, WATCH_PERIOD, is_watched, received_changes};
use super::poll::Poll;
use crate::observation::{Health, Replica, WorkerFailures};
use crate::status::finding;

/// A server may take half a minute to exit after its workers, as gunicorn does. The node drops their
/// failures as soon as a later worker has done well.
const LATER_WORKER_TIMEOUT: Duration = Duration::from_secs(60);
/// A change that is replaced sooner may be bad without having failed yet.
const VERDICT_DELAY: Duration = Duration::from_secs(60);

/// The crash loop of a replica's workers, and when it began.
pub(super) fn crash_loop(poll: Poll<'_>, replica: &Replica) -> Option<(Finding, Timestamp)> {
    let WorkerFailures { program, status, first_at, .. } =
        new_failures(poll, replica).find(|failures| failures.count as usize >= REPEATED_EXITS)?;
    let detail = format!("its {program} processes, with {status}");
    Some((finding(&replica.id, FindingKind::KeepsExiting, Some(&detail)), *first_at))
}

/// Whether a worker has just failed, which may be the beginning of a crash loop.
pub(super) fn has_recent_failure(poll: Poll<'_>, replica: &Replica) -> bool {
    new_failures(poll, replica)
        .any(|failures| replica.observed_at.since(failures.last_at) < LATER_WORKER_TIMEOUT)
}

/// The failures that began with a change. A replica that is starting may be waiting for something.
fn new_failures<'a>(
    poll: Poll<'a>,
    replica: &'a Replica,
) -> impl Iterator<Item = &'a WorkerFailures> {
    replica.worker_failures.iter().filter(move |failures| {
        let failing_since = poll.observed.failing_since.get(&failures.program);
        replica.health == Health::Healthy
            && replica.id.platform != Platform::Job
            && is_watched(poll, replica.started_at)
            && received_changes(poll, replica.id.task, replica.receipt).next().is_some()
            && failures.first_at.since(replica.receipt.at) <= WATCH_PERIOD
            && failing_since.is_some_and(|since| *since > routine_until(poll.rollout))
    })
}

/// A program whose failures began by this time fails routinely, as a script's `grep` does.
///
/// That is usually the time of the latest change. But if workers began to fail with version 2, and go on
/// failing with version 3, that is no routine. So the limit is the oldest change that may be bad.
fn routine_until(rollout: &Rollout) -> Timestamp {
    let Rollout { change: latest, earlier, progress, .. } = rollout;
    let oldest_suspect = earlier.iter().find(|change| {
        let has_failed =
            progress.failure.iter().any(|failure| failure.since <= change.revision.index);
        has_failed || latest.at.since(change.at) < VERDICT_DELAY
    });
    // Failures that an operator has dismissed are routine, too.
    oldest_suspect.unwrap_or(latest).at.max(progress.judged_until)
}
