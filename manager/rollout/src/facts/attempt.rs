//! How one replica fares in an attempt with the current versions, and what speaks for another attempt.

use std::time::Duration;

use keyhole_domain::{SecretId, Timestamp};
use keyhole_state::{Attempt, Fallback, Finding, FindingKind, ReplicaRef, Rollout, changed_values};

use super::blame::{is_crash, suspect};
use super::faults::Fault;
use super::poll::Poll;
use super::replica::{Condition, Replicas};
use super::step::StepFacts;
use crate::observation::ExitStatus;
use crate::status::{Status, finding};

/// A replica that is only known to run has to do so for at least this long.
const UNCHECKED_MONITOR: Duration = Duration::from_secs(30);

pub(crate) struct AttemptFacts {
    pub(crate) replica: ReplicaRef,
    pub(crate) stage: AttemptStage,
    /// How long the replica's last good start took, if that is known.
    pub(crate) good_start: Option<Duration>,
    /// The replica, once it has proven the current versions.
    pub(crate) witness: Option<ReplicaRef>,
    /// Its first crash, or its failed start, reload or health check.
    pub(crate) failure: Option<Finding>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum AttemptStage {
    /// A new run has been waiting for this long for the first verdict of its check.
    Starting(Duration),
    Healthy,
    /// Nothing else has happened for this long, as while the old run stops or a unit reloads.
    Waiting(Duration),
    /// No server has the current versions, and none is about to start with them.
    Interrupted,
}

pub(super) fn gather(
    poll: Poll<'_>,
    replicas: &Replicas,
    fatal_faults: &[Fault],
    steps: &[StepFacts],
    revivals: &[StepFacts],
) -> Option<AttemptFacts> {
    let attempt = poll.rollout.attempt.as_ref()?;
    let mut own = replicas.all.iter().filter(|replica| attempt.has_task(replica.id.task));
    // The other replicas wait for the result, so the longer monitor period applies.
    let mut monitor = poll.service.spec.update.monitor(true);
    if own.any(|replica| !replica.is_checked) {
        monitor = monitor.max(UNCHECKED_MONITOR);
    }
    // A check may not use the secret, so it does not replace this time.
    let min_life = longest_failed_run(poll).saturating_mul(2);
    let witness = Replicas::gather(poll, monitor).all.into_iter().find(|replica| {
        replica.has_proven
            && attempt.has_task(replica.id.task)
            && replica.report.time_with_receipt() >= min_life
    });
    let fault = fatal_faults.first().map(|fault| fault.finding.clone());
    let is_start_due = steps.iter().chain(revivals).any(|entry| {
        matches!(entry.status, Status::Waiting(_) | Status::Silent(_))
            && entry.step.replica.is_same_slot(&attempt.replica)
    });
    Some(AttemptFacts {
        replica: attempt.replica.clone(),
        stage: stage(poll, attempt, replicas, is_start_due),
        good_start: attempt.good_start_millis.map(Duration::from_millis),
        witness: witness.map(|replica| replica.id),
        failure: fault
            .or_else(|| failed_step(attempt, replicas, steps))
            .or_else(|| early_exit(poll, attempt)),
    })
}

fn stage(
    poll: Poll<'_>,
    attempt: &Attempt,
    replicas: &Replicas,
    is_start_due: bool,
) -> AttemptStage {
    let change = &poll.rollout.change;
    let own =
        Vec::from_iter(replicas.servers().filter(|replica| attempt.has_task(replica.id.task)));
    // A task is claimed a moment before its node reports it.
    let is_claimed = attempt.successor.is_some_and(|task| {
        poll.state.running_task(&task).is_some()
            && replicas.all.iter().all(|replica| replica.id.task != task)
    });
    if own.is_empty()
        && !is_start_due
        && !is_claimed
        && poll.observed.has_answered(attempt.replica.node)
    {
        return AttemptStage::Interrupted;
    }
    let mut since = change.at;
    for replica in own {
        let report = &replica.report;
        match replica.condition {
            Condition::Healthy if !(replica.needs_update || replica.is_outdated) => {
                return AttemptStage::Healthy;
            }
            Condition::Starting if !report.receipt.began_before(change) => {
                return AttemptStage::Starting(report.observed_at.since(report.started_at));
            }
            _ => since = since.max(report.health_since),
        }
    }
    AttemptStage::Waiting(poll.observed.now.since(since))
}

/// The longest time for which a run has had the current versions before it crashed.
fn longest_failed_run(poll: Poll<'_>) -> Duration {
    // Once its restart policy has replaced a run, the node cannot tell who has sent a SIGKILL.
    let crashes = poll.observed.exits.iter().filter(|exit| {
        is_crash(poll, exit) || (exit.is_restarted && exit.status != ExitStatus::Stopped)
    });
    let with_current =
        crashes.filter(|exit| suspect(poll, exit).is_some_and(|by| !by.gives_older_versions()));
    with_current.map(|exit| exit.time_with_receipt()).max().unwrap_or_default()
}

/// An exit that is no fault yet, as that of a unit whose probe has failed. Its restart policy would start
/// it with the older versions, which shows nothing.
fn early_exit(poll: Poll<'_>, attempt: &Attempt) -> Option<Finding> {
    let exit = poll.observed.exits.iter().find(|exit| {
        attempt.successor == Some(exit.id.task)
            && exit.status != ExitStatus::Stopped
            && poll.is_restartable(&exit.id)
    })?;
    Some(finding(&exit.id, FindingKind::Crashed, Some(&exit.status.to_string())))
}

/// A failed order, or a successor that is down. A rollout would give that one five minutes.
fn failed_step(attempt: &Attempt, replicas: &Replicas, steps: &[StepFacts]) -> Option<Finding> {
    let successor = replicas.all.iter().find(|replica| attempt.successor == Some(replica.id.task));
    // The attempt may have passed to a replica in another slot, which then decides.
    if let Some(successor) = successor {
        if successor.condition == Condition::Down && successor.is_unhealthy_with_change {
            return successor.status.finding().cloned();
        } else if !successor.id.is_same_slot(&attempt.replica) {
            return None;
        }
    }
    let own = steps.iter().find(|entry| entry.step.replica.is_same_slot(&attempt.replica))?;
    if own.status.is_broken() { own.status.finding().cloned() } else { None }
}

/// A reason to think that the current versions may work now, or are needed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Evidence {
    /// Another service has proven one of them, as a server does whose client has failed.
    ProvenElsewhere,
    /// Another secret has fallen back since, which may be the other half of a login.
    FurtherFallback,
    Expiry,
}

/// All evidence, each with the time at which it arose.
pub(super) fn evidence(poll: Poll<'_>, fallback: &Fallback) -> Vec<(Evidence, Timestamp)> {
    let Poll { state, rollout, observed, .. } = poll;
    let withheld = || changed_values(&fallback.versions).map(|value| value.secret);
    let others = state.rollouts().values().filter(|other| other.progress.has_succeeded);
    let proofs = others.filter(|other| withheld().any(|secret| has_proven(poll, other, secret)));
    let mut evidence =
        Vec::from_iter(proofs.map(|other| (Evidence::ProvenElsewhere, other.progress.active_at)));

    // The change that begins a fallback names only the secrets that it adds.
    let latest = &rollout.change;
    if latest.gives_older_versions() && withheld().count() > latest.secrets.len() {
        evidence.push((Evidence::FurtherFallback, latest.at));
    }
    let expiries = changed_values(&fallback.versions).filter_map(|value| state.first_expiry(value));
    evidence.extend(expiries.filter(|at| *at <= observed.now).map(|at| (Evidence::Expiry, at)));
    evidence
}

/// Whether a rollout has a witness for the current version of a secret.
fn has_proven(Poll { state, .. }: Poll<'_>, other: &Rollout, secret: SecretId) -> bool {
    let Some(service) = state.services().get(&other.service) else { return false };
    // A change lists all secrets of its command, also those that the service does not use.
    let mut used = other.secrets.iter().flat_map(|id| state.secret_and_inputs(*id));
    other.progress.is_proven
        && other.change.secrets.iter().any(|changed| changed.id == secret)
        && used.any(|used| used.id == secret && !state.withholds(service, used))
}
