//! Keeps the record of what a change has broken, which `keyhole status` shows. The *lost* replicas in it
//! have crashed, and have to run again.
//!
//! Invariant: the record ends only on evidence of a recovery, or of the workload's removal.

use std::time::Duration;

use keyhole_domain::Timestamp;
use keyhole_state::{
    FindingKind, Platform, ReplicaRef, RolloutChange, RolloutProgress, ServiceFailure,
};

use super::blame::{CRASH_LOOP_PERIOD, is_crash, is_crash_loop};
use super::faults::{Fault, enclosing_unit, exit_fault};
use super::poll::Poll;
use super::replica::{Condition, ReplicaFacts, Replicas};
use super::slot::{self, occupants_of_steps};
use super::successor::{is_removed, needs_successor};
use crate::observation::{Exit, ExitStatus};
use crate::status::Status;

/// A failure is over when the service has been healthy for this long.
pub(crate) const RECOVERY_PERIOD: Duration = Duration::from_secs(60);
/// This bounds the size of a rollout's row.
const MAX_LOST: usize = 1024;

/// Records new faults as the service's failure, and clears the failure when it is over.
pub(super) fn track(
    poll: Poll<'_>,
    replicas: &Replicas,
    faults: &[Fault],
    progress: &mut RolloutProgress,
) {
    for fault in faults {
        if progress.failure.is_some() || !was_crashing_before(poll, fault) {
            record(poll, fault, &mut progress.failure);
        }
    }
    let Some(failure) = &mut progress.failure else { return };
    if is_workload_removed(poll, failure, faults) {
        progress.failure = None;
        progress.judged_until = poll.observed.now;
        // A paused batch would wait forever for the successors.
        if progress.pause.take().is_some() {
            progress.steps.clear();
        }
        return;
    }
    let next_change = poll.rollout.changes().find(|next| next.revision > failure.change.revision);
    failure.lost.retain(|lost| has_to_return(poll, replicas, lost, next_change));
    if has_recovered(poll, replicas, failure) {
        progress.failure = None;
        // Later polls ignore the faults up to this time, so they no longer pause the rollout.
        // It is between the last fault and now, with a margin for clock skew on both sides.
        progress.judged_until = poll.observed.now.saturating_sub(RECOVERY_PERIOD / 2);
    } else if is_cured(poll, replicas, failure, faults) {
        progress.failure = None;
        progress.judged_until = poll.observed.now.saturating_sub(replicas.monitor / 2);
    }
}

/// Whether all that has failed has passed with the versions that have replaced the failed ones. That needs
/// no further minute.
fn is_cured(
    poll: Poll<'_>,
    replicas: &Replicas,
    failure: &ServiceFailure,
    faults: &[Fault],
) -> bool {
    let Some(cure) = poll.rollout.changes().find(|later| later.replaces(&failure.change)) else {
        return false;
    };
    let has_passed = |replica: &ReplicaFacts| {
        let receipt = replica.report.receipt;
        // Without a check, a server that has run on may yet die of the failed value.
        let is_tested = replica.is_checked || !receipt.began_before(cure);
        replica.status == Status::Passed && replica.has_read && receipt.includes(cure) && is_tested
    };
    let lost = slot::lost(poll, replicas, Some(failure));
    poll.observed.unresponsive.is_empty()
        && poll.observed.has_answered(failure.finding.replica.node)
        && faults.iter().all(|fault| fault.has_exited && fault.change.revision < cure.revision)
        && lost.iter().all(|slot| slot.occupant.as_ref().is_some_and(has_passed))
        && replicas.in_slot(&failure.finding.replica).is_none_or(has_passed)
        && replicas.servers().any(has_passed)
        && poll.rollout.progress.steps.is_empty()
        && failure.finding.replica.platform != Platform::Job
}

/// Whether all that has failed serves again. The record stays for a while, in case it fails once more.
pub(super) fn serves_again(
    poll: Poll<'_>,
    replicas: &Replicas,
    failure: &ServiceFailure,
    faults: &[Fault],
) -> bool {
    let failed = &failure.finding;
    // A job never serves, and failing workers show only with the next requests.
    if failed.replica.platform == Platform::Job
        || (failed.kind == FindingKind::KeepsExiting
            && failure.lost.is_empty()
            && !poll.is_in_fallback())
    {
        return false;
    }
    // One crash may have had any cause. But a value that has crashed twice may take as long again.
    let crashes = poll
        .observed
        .exits
        .iter()
        .filter(|exit| exit.receipt.includes(&poll.rollout.change) && is_crash(poll, exit));
    let mut lives = Vec::from_iter(crashes.map(Exit::time_with_receipt));
    lives.sort();
    let min_life = lives.iter().nth_back(1).map_or_default(|life| life.saturating_mul(2));
    let is_back = |replica: &ReplicaFacts| {
        replica.status == Status::Passed && replica.report.time_with_receipt() >= min_life
    };

    let last_crash = last_crash(poll).unwrap_or_default();
    // With other files, a unit or container that has to return is among the lost ones.
    let is_superseded = failed.replica.has_stable_name() && failure.change != poll.rollout.change;
    let is_witness = |replica: &&ReplicaFacts| {
        is_superseded
            || replica.id.is_same_slot(&failed.replica)
            || replica.started_at >= last_crash
    };
    let lost = slot::lost(poll, replicas, Some(failure));
    faults.iter().all(|fault| fault.has_exited)
        && lost.iter().all(|slot| slot.occupant.as_ref().is_some_and(is_back))
        && replicas.in_slot(&failed.replica).is_none_or(is_back)
        && replicas.servers().filter(is_witness).any(is_back)
}

/// A change has not caused a crash loop that was under way just before it, and had not been cured.
pub(super) fn was_crashing_before(poll: Poll<'_>, fault: &Fault) -> bool {
    let earlier_crashes = poll.observed.exits.iter().filter(|exit| {
        !exit.receipt.includes(&fault.change)
            && exit.at > poll.rollout.progress.judged_until
            && exit.at <= fault.started_at
            && fault.change.at.since(exit.at) < CRASH_LOOP_PERIOD
            && is_crash(poll, exit)
    });
    is_crash_loop(&fault.finding.replica, &Vec::from_iter(earlier_crashes))
}

fn record(poll: Poll<'_>, fault: &Fault, failure: &mut Option<ServiceFailure>) {
    let failure = failure.get_or_insert_with(|| ServiceFailure {
        change: fault.change.clone(),
        finding: fault.finding.clone(),
        lost: Vec::new(),
        since: fault.change.revision.index,
    });
    // A fault that an older crash loop has excused is recorded late, when its successor may run already.
    failure.since = failure.since.min(fault.change.revision.index);
    // Any other fault outranks a job's first run. Otherwise, the newest change counts.
    let recorded_rank =
        (failure.finding.kind != FindingKind::FirstRunFailed, failure.change.revision);
    let new_rank = (fault.finding.kind != FindingKind::FirstRunFailed, fault.change.revision);
    if new_rank > recorded_rank {
        failure.change = fault.change.clone();
        failure.finding = fault.finding.clone();
    }
    if failure.lost.len() < MAX_LOST && loses_another_replica(poll, fault, failure) {
        failure.lost.push(fault.finding.replica.clone());
    }
}

fn loses_another_replica(poll: Poll<'_>, fault: &Fault, failure: &ServiceFailure) -> bool {
    let slot = &fault.finding.replica;
    let is_listed = failure.lost.iter().any(|lost| lost.is_same_slot(slot));
    if is_listed || !fault.has_exited || slot.platform == Platform::Job {
        return false;
    }
    if slot.has_stable_name() {
        return enclosing_unit(poll, fault).is_none();
    }
    // Each round of a crash loop has a new name, and must not count as another replica. So only a run
    // that was there before the first bad change is lost. A step waits for any successor of its own.
    // `failure.since` is the log index of that first bad change.
    let is_first_failed_change = fault.change.revision.index == failure.since;
    let task = poll.state.running_or_ended_task(&slot.task);
    let is_older_task = task.is_some_and(|task| task.claimed_index < failure.since);
    fault.is_in_place && (is_first_failed_change || is_older_task)
}

/// `next_change` is the one that has followed the failed change.
fn has_to_return(
    poll: Poll<'_>,
    replicas: &Replicas,
    lost: &ReplicaRef,
    next_change: Option<&RolloutChange>,
) -> bool {
    // A unit or container may run again and succeed, as a database migration does.
    let later_exit = poll.observed.later_exit(lost);
    if lost.has_stable_name() && later_exit.is_some_and(|exit| exit.has_completed()) {
        return false;
    }
    // It has returned with other files, and then somebody has stopped it. A stop for a step is awaited by that step.
    let is_stopped = lost.has_stable_name()
        && later_exit.zip(next_change).is_some_and(|(exit, next)| {
            exit.status == ExitStatus::Stopped && exit.receipt.includes(next)
        })
        && poll.rollout.progress.steps.iter().all(|step| !step.replica.is_same_slot(lost));
    replicas.in_slot(lost).is_some() || (!is_stopped && needs_successor(poll, replicas, lost))
}

/// Whether everything that has failed has been removed, and nothing else runs.
fn is_workload_removed(poll: Poll<'_>, failure: &ServiceFailure, faults: &[Fault]) -> bool {
    let observed = poll.observed;
    // A unit may remove its container whenever it stops, also after a crash.
    let units = faults.iter().filter_map(|fault| enclosing_unit(poll, fault));
    let mut failed = failure.lost.iter().chain([&failure.finding.replica]).chain(units);
    observed.replicas.is_empty()
        && observed.unresponsive.is_empty()
        && failed.all(|slot| observed.has_answered(slot.node) && is_removed(poll, slot))
}

/// Recovery needs evidence: a replica that stays healthy, or a job that has succeeded since.
fn has_recovered(poll: Poll<'_>, replicas: &Replicas, failure: &ServiceFailure) -> bool {
    let observed = poll.observed;
    let last_crash = last_crash(poll).unwrap_or(failure.change.at);
    let mut later_runs = observed.exits.iter().filter(|exit| exit.started_at > last_crash);
    let has_job_succeeded = later_runs.any(|exit| exit.status == ExitStatus::Code(0));
    let quiet_since = match failure.finding.kind {
        FindingKind::FirstRunFailed if has_job_succeeded => return true,
        // A new change resets the count of failing workers, and may not end their failures.
        FindingKind::KeepsExiting => last_crash.max(poll.rollout.change.at),
        _ => last_crash,
    };
    observed.unresponsive.is_empty()
        && observed.has_answered(failure.finding.replica.node)
        && observed.now.since(quiet_since) >= RECOVERY_PERIOD
        && (has_job_succeeded || replicas.all.iter().any(is_steady))
        && are_all_back(poll, replicas, failure)
}

fn last_crash(poll: Poll<'_>) -> Option<Timestamp> {
    let exits = poll.observed.exits.iter();
    // The one fault that is no crash is an exit by the SIGINT of `--on-rotate`.
    let crashes = exits.filter(|exit| is_crash(poll, exit) || exit_fault(poll, exit).is_some());
    crashes.map(|exit| exit.at).max()
}

fn are_all_back(poll: Poll<'_>, replicas: &Replicas, failure: &ServiceFailure) -> bool {
    let batch = occupants_of_steps(poll, replicas, &poll.rollout.progress.steps);
    let lost = slot::lost(poll, replicas, Some(failure));
    let are_others_well = replicas.all.iter().all(|replica| {
        if replica.id.is_same_slot(&failure.finding.replica) {
            return is_steady(replica);
        }
        // A replica that was unhealthy before the change is no part of this failure.
        replica.condition == Condition::Healthy || replica.report.health_since < failure.change.at
    });
    batch.iter().all(|occupant| occupant.replica().is_some())
        && lost.iter().all(|slot| slot.occupant.as_ref().is_some_and(is_steady))
        && are_others_well
}

/// Unlike a replica that has passed, it may have got other files meanwhile.
fn is_steady(replica: &ReplicaFacts) -> bool {
    replica.condition == Condition::Healthy && replica.report.health_age() >= RECOVERY_PERIOD
}
