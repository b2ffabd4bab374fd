//! Decides when a service falls back to its last working versions, and when it returns by itself.
//!
//! Invariant: each decision rests on a replica's failure or success, and never on a missing report.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{FailureAction, min_level};
use keyhole_state::{
    Attempt, Fallback, FallbackDecision, Finding, FindingKind, Platform, RolloutProgress,
};

use super::blame::{Fault, REPEATED_EXITS};
use super::{GRACE_PERIOD, Health, Judge, Phase, RECOVERY_PERIOD, Replica, WATCH_PERIOD, finding};

/// The time for the first attempt to become healthy. Each further one has twice as long.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

impl<'a> Judge<'a> {
    pub(super) fn fallback(self) -> Option<&'a Fallback> {
        self.state.active_fallback(self.service)
    }

    /// Records whether the latest change works, which rules a fallback out.
    pub(super) fn track_proof(self, phase: &Phase, progress: &mut RolloutProgress) {
        let is_tracked = self.state.level() >= min_level::FALLBACKS
            && self.service.spec.on_rotate().is_some()
            && !self.rollout.change.is_canary;
        if !is_tracked || matches!(phase, Phase::Held(_)) {
            return;
        }
        let may_proof_be_unreported = progress.is_proven && self.unreported_tasks() > 0;
        progress.is_proven = may_proof_be_unreported || self.witnesses().next().is_some();
        progress.has_succeeded |= *phase == Phase::Healthy
            && self.proven().chain(self.witnesses()).any(|replica| !replica.is_outdated);
    }

    /// The replicas that have read the change and stayed healthy. A job may not use what it reads.
    pub(super) fn witnesses(self) -> impl Iterator<Item = &'a Replica> {
        // A canary or an attempt has got the same files one change earlier.
        let preview = self.rollout.earlier.last().filter(|change| change.is_canary);
        let change = preview.unwrap_or(&self.rollout.change);
        // A recycled worker passes no probe, so it proves nothing while a restart can still tell.
        let needs_start = self.service.spec.restarts()
            && (!self.rollout.progress.steps.is_empty() || self.pending().next().is_some());
        self.servers()
            .filter(move |replica| !(needs_start && replica.receipt.began_before(change)))
            .filter(move |replica| replica.receipt.includes(change) && replica.runs_with_change())
            .filter(move |replica| !self.needs_update(replica) && self.unproven(replica).is_none())
    }

    fn unreported_tasks(self) -> usize {
        let running = self.state.tasks_of_service(self.service.id).running();
        running.filter(|task| !self.observed.has_answered(task.node)).count()
    }

    pub(super) fn decide_fallback(
        self,
        phase: &Phase,
        faults: &[Fault<'_>],
        progress: &RolloutProgress,
    ) -> Option<(FallbackDecision, Finding)> {
        if let Some(attempt) = &self.rollout.attempt {
            return self.judge_attempt(self.service.fallback.as_deref()?, attempt, faults);
        }
        if let Phase::Failed(cause) = phase
            && self.can_fall_back(cause, progress)
            && self.wants_fallback(progress)
        {
            return Some((FallbackDecision::Begin, cause.clone()));
        }
        let delay = doubled(GRACE_PERIOD, self.fallback()?).min(WATCH_PERIOD);
        let is_due = self.observed.now.since(self.rollout.change.at) >= delay;
        // Another change may be the cause of a failure, and gets its verdict first.
        let is_other_change_open = self.rollout.change.is_canary
            || (matches!(phase, Phase::Waiting(_)) && !self.rollout.last_working.is_empty());
        if !is_due || is_other_change_open || self.service.spec.on_rotate().is_none() {
            return None;
        }
        Some((FallbackDecision::Attempt, self.failure_with_older_versions(progress)?))
    }

    pub(super) fn can_fall_back(self, cause: &Finding, progress: &RolloutProgress) -> bool {
        let Self { state, rollout, observed, .. } = self;
        // The platform may refuse an order before the program has seen the value.
        let is_untouched = observed.running_in(&cause.replica).is_some_and(|replica| {
            replica.id.run == cause.replica.run && !replica.receipt.includes(&rollout.change)
        });
        cause.may_be_due_to_value()
            && !(is_untouched || progress.is_proven || rollout.change.is_canary)
            && self.service.spec.on_rotate().is_some()
            && !state.fallback_targets(rollout, progress, observed.now).is_empty()
    }

    fn wants_fallback(self, progress: &RolloutProgress) -> bool {
        match self.service.spec.update.failure_action {
            Some(action) => action == FailureAction::Rollback,
            None => self.has_several_replicas(progress),
        }
    }

    /// Those that are down or offline count too. So does the old pod of a Deployment that rolls.
    fn has_several_replicas(self, progress: &RolloutProgress) -> bool {
        let wanted_pods: usize = self.observed.owners.values().map(|owner| owner.wanted).sum();
        let running = self.servers().map(|replica| &replica.id);
        let mut occupants = self.occupants_of_steps(&progress.steps);
        occupants
            .extend(progress.failure.iter().flat_map(|failure| self.occupants_of_lost(failure)));
        let down = progress.awaited().zip(occupants).filter_map(|(slot, occupant)| {
            (occupant.replica().is_none() && self.observed.has_answered(slot.node)).then_some(slot)
        });
        let slots: BTreeSet<_> = running.chain(down).map(|slot| (slot.node, &slot.name)).collect();
        wanted_pods.max(slots.len() + self.unreported_tasks()) > 1
    }

    /// Whether a replica has read the failed versions while it ran, and has stayed healthy all the same.
    pub(super) fn has_outlived_failure(self, replica: &Replica) -> bool {
        let receipt = replica.receipt;
        let failed =
            self.rollout.changes().rfind(|change| !change.is_fallback && !change.is_canary);
        // A unit's probe has run only at its start, so its new workers may hang unnoticed.
        let is_probe_stale = replica.id.platform == Platform::Unit && replica.is_checked;
        self.rollout.change.is_fallback
            && !is_probe_stale
            && failed.is_some_and(|bad| receipt.began_before(bad) && receipt.includes(bad))
            && self.effective_health(replica) == Health::Healthy
            && !self.has_failed(&replica.id)
    }

    /// A replica that is down although it has the older versions. One crash is not enough if a restart
    /// policy brings the replica back.
    fn failure_with_older_versions(self, progress: &RolloutProgress) -> Option<Finding> {
        let observed = self.observed;
        let unhealthy = self.servers().find(|replica| {
            self.effective_health(replica) == Health::Unhealthy
                && replica.unchanged_for() >= GRACE_PERIOD
                && !self.needs_update(replica)
                && self.can_update(replica)
        });
        if let Some(replica) = unhealthy {
            return self.unproven(replica);
        }

        let crashes: Vec<_> = observed
            .exits
            .iter()
            .filter(|exit| exit.is_failure() && self.is_restartable(&exit.id))
            .filter(|exit| exit.at > progress.judged_until)
            .filter(|exit| self.suspect(exit) == Some(&self.rollout.change))
            .collect();
        let recent = crashes.iter().filter(|exit| observed.now.since(exit.at) < RECOVERY_PERIOD);
        let is_loop = recent.count() >= REPEATED_EXITS;
        let down = crashes.iter().filter(|exit| match observed.running_in(&exit.id) {
            Some(replica) => is_loop && self.unproven(replica).is_some(),
            None => is_loop || (exit.can_start && exit.id.has_stable_name()),
        });
        if let Some(exit) = down.max_by_key(|exit| exit.at) {
            return Some(finding(&exit.id, FindingKind::Crashed, Some(exit.status.to_string())));
        }
        // A start may also fail before the program has read anything.
        progress.pause.clone().filter(|cause| {
            cause.may_be_due_to_value()
                && cause.replica.has_stable_name()
                && observed.last_exit(&cause.replica).is_some_and(|exit| exit.can_start)
        })
    }

    fn judge_attempt(
        self,
        fallback: &Fallback,
        attempt: &Attempt,
        faults: &[Fault<'_>],
    ) -> Option<(FallbackDecision, Finding)> {
        // The other replicas wait for the result.
        let judge = Self { monitor: self.service.spec.update.monitor(true), ..self };
        if let Some(replica) = judge.witnesses().find(|replica| attempt.has_task(replica.id.task)) {
            return Some((
                FallbackDecision::End,
                finding(&replica.id, FindingKind::Monitored, None),
            ));
        }
        if let Some(fault) = faults.iter().find(|fault| self.is_fatal(fault) && !fault.is_in_place)
        {
            return Some((FallbackDecision::AttemptFailed, fault.finding.clone()));
        }
        let timeout = doubled(FIRST_ATTEMPT_TIMEOUT, fallback).min(WATCH_PERIOD);
        let waited = self.observed.now.since(self.rollout.change.at);
        let unhealthy = finding(&attempt.replica, FindingKind::Unhealthy, None);
        (waited.saturating_sub(judge.monitor) > timeout)
            .then_some((FallbackDecision::AttemptFailed, unhealthy))
    }
}

/// A time that doubles with each failed attempt.
fn doubled(first: Duration, fallback: &Fallback) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(fallback.failed_attempts))
}
