//! How one replica fares in an attempt with the current versions, and what speaks for another attempt.

use std::time::Duration;

use keyhole_domain::{SecretId, Timestamp};
use keyhole_state::{Attempt, Fallback, Finding, ReplicaRef, Rollout, changed_values};

use super::blame::{is_crash, suspect};
use super::faults::Fault;
use super::poll::Poll;
use super::replica::{Condition, Replicas};
use super::step::StepFacts;

/// A replica that is only known to run has to do so for at least this long.
const UNCHECKED_MONITOR: Duration = Duration::from_secs(30);

pub(crate) struct AttemptFacts {
    pub(crate) replica: ReplicaRef,
    /// How long the replica must stay healthy.
    pub(crate) monitor: Duration,
    /// The replica, once it has proven the current versions.
    pub(crate) witness: Option<ReplicaRef>,
    /// Its first crash, or its failed start, reload or health check.
    pub(crate) failure: Option<Finding>,
}

pub(super) fn gather(
    poll: Poll<'_>,
    replicas: &Replicas,
    fatal_faults: &[Fault],
    steps: &[StepFacts],
) -> Option<AttemptFacts> {
    let attempt = poll.rollout.attempt.as_ref()?;
    let mut own = replicas.all.iter().filter(|replica| attempt.has_task(replica.id.task));
    // The other replicas wait for the result, so the longer monitor period applies.
    let mut monitor = poll.service.spec.update.monitor(true);
    if own.any(|replica| !replica.is_checked) {
        monitor = monitor.max(UNCHECKED_MONITOR).max(longest_failed_run(poll).saturating_mul(2));
    }
    let mut monitored = Replicas::gather(poll, monitor).all.into_iter();
    let witness = monitored.find(|replica| replica.has_proven && attempt.has_task(replica.id.task));
    let fault = fatal_faults.first().map(|fault| fault.finding.clone());
    Some(AttemptFacts {
        replica: attempt.replica.clone(),
        monitor,
        witness: witness.map(|replica| replica.id),
        failure: fault.or_else(|| failed_step(attempt, replicas, steps)),
    })
}

/// The longest time for which a run has had the current versions before it crashed.
fn longest_failed_run(poll: Poll<'_>) -> Duration {
    let crashes = poll.observed.exits.iter().filter(|exit| is_crash(poll, exit));
    let with_current = crashes.filter(|exit| suspect(poll, exit).is_some_and(|by| !by.is_fallback));
    with_current.map(|exit| exit.time_with_receipt()).max().unwrap_or_default()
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
    if latest.is_fallback && withheld().count() > latest.secrets.len() {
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
