//! Finds out whether the older versions of a fallback fail too.

use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_state::{Finding, FindingKind};

use super::blame::{CRASH_LOOP_PERIOD, is_crash, is_crash_loop, suspect};
use super::poll::Poll;
use super::replica::{Condition, ReplicaFacts, Replicas};
use crate::status::{Status, finding};

/// A check that fails for a shorter time is no reason to try a value that has failed.
const UNHEALTHY_DELAY: Duration = Duration::from_secs(10);

/// A replica that fails although it has the older versions. One crash is not enough if a restart
/// policy brings the replica back.
pub(super) fn failure(
    poll: Poll<'_>,
    replicas: &Replicas,
    judged_until: Timestamp,
) -> Option<Finding> {
    if !poll.is_in_fallback() {
        return None;
    }
    let unhealthy = replicas.servers().find(|replica| {
        replica.is_unhealthy()
            && replica.unchanged_for >= UNHEALTHY_DELAY
            && !replica.needs_update
            && replica.can_update
    });
    if let Some(replica) = unhealthy {
        return replica.status.finding().cloned();
    }

    let exits = Vec::from_iter(poll.observed.exits.iter().filter(|exit| {
        poll.is_restartable(&exit.id)
            && exit.at > judged_until
            && suspect(poll, exit) == Some(&poll.rollout.change)
    }));
    let recent = exits.iter().filter(|exit| poll.observed.now.since(exit.at) < CRASH_LOOP_PERIOD);
    let crashes = Vec::from_iter(recent.copied().filter(|exit| is_crash(poll, exit)));
    let failing = exits.iter().filter(|exit| {
        let is_in_loop = is_crash(poll, exit) && is_crash_loop(&exit.id, &crashes);
        match replicas.in_slot(&exit.id) {
            Some(replica) => is_in_loop && replica.status != Status::Passed,
            None => is_in_loop || exit.needs_start(),
        }
    });
    let exit = failing.max_by_key(|exit| exit.at)?;
    Some(finding(&exit.id, FindingKind::Crashed, Some(&exit.status.to_string())))
}

/// Whether anything shows that the older versions of a fallback, which may just have ended, do not work.
pub(super) fn have_older_versions_failed(poll: Poll<'_>, replicas: &Replicas) -> bool {
    // A later start with them has worked, so an earlier crash had another cause.
    let passed = replicas.servers().filter(|replica| replica.status == Status::Passed);
    let with_older =
        passed.filter(|one| !one.is_canary && one.is_outdated != poll.is_in_fallback());
    let worked_at = with_older.map(|replica| replica.started_at).max().unwrap_or_default();
    let exits = poll.observed.exits.iter().filter(|exit| exit.at > worked_at);
    let mut failed = exits.filter(|exit| is_crash(poll, exit) || exit.needs_start());
    failed.any(|exit| suspect(poll, exit).is_some_and(|change| change.gives_older_versions()))
        || replicas.servers().any(|replica| is_unhealthy_with_older_versions(poll, replica))
}

fn is_unhealthy_with_older_versions(poll: Poll<'_>, replica: &ReplicaFacts) -> bool {
    if !poll.is_in_fallback() {
        return replica.condition == Condition::Down && replica.is_outdated;
    }
    // A replica that has tried the current versions takes a while to return from them.
    let mut steps = poll.rollout.progress.steps.iter();
    let is_returning =
        replica.is_outdated || steps.any(|step| step.replica.is_same_slot(&replica.id));
    replica.is_unhealthy() && !replica.is_canary && !is_returning
}
