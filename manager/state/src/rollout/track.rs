//! Begins rollouts for the services whose files a command has changed.
//!
//! A *carrier* is the secret in such a file. A template may have rendered it from the changed one.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{OnRotate, SecretId, ServiceId, Timestamp, Version};

use super::{
    ChangeKind, ChangedSecret, FindingKind, Rollout, RolloutChange, RolloutProgress, Step,
};
use crate::apply::CommandEffects;
use crate::{
    Command, Envelope, Grant, RowKey, Service, ServiceSpec, State, WorkingVersions, changed_values,
    min_level,
};

const MAX_EARLIER_CHANGES: usize = 3;
/// If a command changes more secrets than this, each service records only its own.
const MAX_SHARED_SECRETS: usize = 16;

/// The secrets whose served version the current command changed, each with the version to roll back
/// to.
pub(crate) type VersionSwitches = BTreeMap<SecretId, Option<Version>>;

impl Rollout {
    /// The oldest change that it remembers, if it may have forgotten even older ones.
    pub fn oldest_after_forgetting(&self) -> Option<&RolloutChange> {
        self.earlier.get(self.earlier.len().checked_sub(MAX_EARLIER_CHANGES)?)
    }

    pub(super) fn abandon_paused_steps(&mut self) {
        if self.progress.pause.is_some() {
            self.progress.steps.clear();
        }
    }

    pub(super) fn dismiss_failure(&mut self, at: Timestamp) {
        self.progress.failure = None;
        self.progress.judged_until = at;
    }

    /// Adds the crashed units and containers to a paused batch, so that the next change starts them
    /// first.
    fn keep_lost_replicas(&mut self) {
        let RolloutProgress { steps, pause, failure: Some(failure), .. } = &mut self.progress
        else {
            return;
        };
        if failure.change != self.change {
            return;
        }
        for lost in failure.lost.iter().filter(|lost| lost.has_stable_name()) {
            if !steps.iter().any(|step| step.replica.is_same_slot(lost)) {
                steps.push(Step {
                    replica: lost.clone(),
                    state: None,
                    since: failure.since,
                    change: self.change.revision.index,
                    refusal: None,
                    first_read_millis: None,
                    repeats: 0,
                });
                pause.get_or_insert_with(|| failure.finding.clone());
            }
        }
    }
}

impl State {
    /// Whether a command delivers the credential for `rotate --now`. Call this before applying it.
    pub(crate) fn is_urgent(&self, command: &Command) -> bool {
        let Command::RotateAtSource { id, .. } = command else { return false };
        self.rotations.get(id).and_then(|rotation| rotation.asked).is_some_and(|asked| asked.now)
    }

    pub(crate) fn track_rollouts(
        &mut self,
        envelope: &Envelope,
        mut switches: VersionSwitches,
        is_urgent: bool,
        effects: &mut CommandEffects,
    ) {
        if self.level < min_level::ROLLOUTS {
            return;
        }
        let is_canary = matches!(envelope.command, Command::BeginTrial { .. });
        let change = RolloutChange {
            revision: self.revision(),
            at: envelope.at,
            secrets: Vec::new(),
            kind: if is_canary { ChangeKind::Canary } else { ChangeKind::Value },
        };
        let mut released = BTreeMap::new();
        if self.level >= min_level::FALLBACKS {
            self.mark_failed_versions(effects);
            released = self.end_fallbacks(&envelope.command, effects);
        }

        if matches!(envelope.command, Command::Restore(_) | Command::ForceNewCluster { .. }) {
            // Tasks may hold versions that this incarnation never had.
            effects
                .rows
                .extend(std::mem::take(&mut self.rollouts).into_keys().map(RowKey::Rollout));
            let paced = self.services.values().filter(|service| self.paces(&service.spec));
            switches.extend(paced.flat_map(Service::live_grants).map(|grant| (grant.secret, None)));
        }

        let mut affected = self.switched_grants(&switches);
        let written_services: Vec<ServiceId> = effects
            .rows
            .iter()
            .filter_map(|row| match row {
                RowKey::Service(id) => Some(*id),
                _ => None,
            })
            .collect();
        for id in written_services {
            let replaced = self.track_spec_change(id, envelope.at, effects);
            affected.entry(id).or_default().extend(replaced);
            self.watch_missed_changes(id, envelope.at, effects);
        }
        if let Command::ClaimTask { service, is_running: true, .. } = envelope.command {
            let rotated = self.track_late_task(service, effects);
            affected.entry(service).or_default().extend(rotated);
        }

        for (id, versions) in &released {
            affected.entry(*id).or_default().extend(self.carriers_of(*id, versions));
        }

        for (service, carriers) in affected {
            if !carriers.is_empty() && self.tasks.by_service(service).next().is_some() {
                let released = released.remove(&service).unwrap_or_default();
                let last_working =
                    self.last_working(&envelope.command, service, &carriers, &released);
                let mut secrets = self.changed_secrets(service, &carriers, &switches);
                name_released(&mut secrets, &released, &last_working);
                let mut change = RolloutChange { secrets, ..change.clone() };
                if is_urgent && !self.has_other_bad_value(service, &switches) {
                    change.kind = ChangeKind::UrgentValue;
                }
                self.begin_rollout(service, carriers, change, effects).last_working = last_working;
            }
        }

        if let Command::RollbackSecrets { targets, .. } = &envelope.command {
            self.resume_rollouts(
                &targets.iter().map(|target| target.secret).collect(),
                &change,
                effects,
            );
        }
    }

    /// Whether restarting all replicas at once would give them a value that has failed.
    fn has_other_bad_value(&self, service: ServiceId, switches: &VersionSwitches) -> bool {
        let failed = self.rollouts.get(&service).and_then(Rollout::failed_change);
        let mut secrets = failed.into_iter().flat_map(|change| &change.secrets);
        self.level >= min_level::FALLBACKS
            && secrets.any(|secret| !switches.contains_key(&secret.id))
    }

    /// For each service that uses a switched secret, the switched secrets that it has not pinned.
    fn switched_grants(
        &self,
        switches: &VersionSwitches,
    ) -> BTreeMap<ServiceId, BTreeSet<SecretId>> {
        let mut switched = BTreeMap::new();
        for service in switches.keys().flat_map(|id| self.services.users_of(*id)) {
            switched.entry(service.id).or_insert_with(|| {
                service
                    .live_grants()
                    .filter(|grant| grant.pinned.is_none() && switches.contains_key(&grant.secret))
                    .map(|grant| grant.secret)
                    .collect()
            });
        }
        switched
    }

    fn remove_rollout(&mut self, id: ServiceId, effects: &mut CommandEffects) {
        if self.rollouts.remove(&id).is_some() {
            effects.rows.insert(RowKey::Rollout(id));
        }
    }

    /// Handles a write to a service's row. Returns the secrets of the files whose content changed.
    fn track_spec_change(
        &mut self,
        id: ServiceId,
        at: Timestamp,
        effects: &mut CommandEffects,
    ) -> BTreeSet<SecretId> {
        let Some(service) = self.services.get(&id) else {
            self.remove_rollout(id, effects);
            return BTreeSet::new();
        };
        let Some(before) = &service.previous else { return BTreeSet::new() };
        // A deploy script repeats its update. Below level 7, that stands for `--force`.
        let is_spec_unchanged = *before == service.spec;
        if service.index != self.index || (is_spec_unchanged && self.stores_rollout_history()) {
            return BTreeSet::new();
        }
        let mut changed = self.replaced_secrets(&before.grants, &service.spec.grants);
        let returning = self.returning_secrets(before, &service.spec);
        if self.is_other_action(before, &service.spec) {
            // The new action takes over, unless the rollout has paused because of its value.
            if let Some(rollout) = self.rollouts.get(&id)
                && rollout
                    .progress
                    .pause
                    .as_ref()
                    .is_none_or(|cause| cause.kind == FindingKind::UnhandledSignal)
            {
                let mut change =
                    RolloutChange { revision: self.revision(), at, ..rollout.change.clone() };
                if change.is_urgent() {
                    change.kind = ChangeKind::Value;
                }
                self.begin_rollout(id, BTreeSet::new(), change, effects);
            }
        } else if before.restarts() != service.spec.restarts() {
            // A new `--on-rotate` takes effect at the next rotation.
            self.remove_rollout(id, effects);
        } else if changed.is_empty()
            && let Some(rollout) = self.rollouts.get_mut(&id)
        {
            // The pause stays: an unrelated update must not give a bad value to the next replica.
            // Once dismissed, failing workers count as routine, and would let the next value pass.
            let keeps_failure = !is_spec_unchanged
                && self.level >= min_level::PACED_NOTIFICATIONS
                && service.spec.on_rotate().is_some()
                && rollout
                    .progress
                    .pause
                    .as_ref()
                    .is_some_and(|cause| cause.kind == FindingKind::KeepsExiting);
            if is_spec_unchanged {
                rollout.abandon_paused_steps();
            } else if service.spec.restarts() {
                rollout.keep_lost_replicas();
            }
            if !keeps_failure {
                rollout.dismiss_failure(at);
            }
            rollout.index = self.index;
            effects.rows.insert(RowKey::Rollout(id));
        }
        if !returning.is_empty() {
            changed.extend(self.join_rollout(id, returning, effects));
        }
        changed
    }

    /// Whether one `--on-rotate` has replaced another, and the leader paces both.
    fn is_other_action(&self, before: &ServiceSpec, after: &ServiceSpec) -> bool {
        self.level >= min_level::PACED_NOTIFICATIONS
            && before.on_rotate().zip(after.on_rotate()).is_some_and(|(old, new)| old != new)
    }

    /// The secrets of the new files of a notified service. A program may remember other content
    /// under the same name, which only its node knows.
    fn returning_secrets(&self, before: &ServiceSpec, after: &ServiceSpec) -> BTreeSet<SecretId> {
        if after.restarts() || !self.paces(after) {
            return BTreeSet::new();
        }
        let targets: BTreeSet<_> = before.grants.iter().map(|grant| &grant.target).collect();
        let added = after.grants.iter().filter(|grant| !targets.contains(&grant.target));
        added.map(|grant| grant.secret).collect()
    }

    /// The old and new secret of each target that is in both lists with different content.
    pub(crate) fn replaced_secrets(&self, before: &[Grant], after: &[Grant]) -> BTreeSet<SecretId> {
        let content = |grant: &Grant| {
            let current = self.secrets.get(&grant.secret).map(|secret| secret.current);
            (grant.secret, grant.pinned.or(current))
        };
        let by_target: BTreeMap<_, _> = before.iter().map(|grant| (&grant.target, grant)).collect();
        let mut secrets = BTreeSet::new();
        for new in after {
            if let Some(old) = by_target.get(&new.target)
                && content(old) != content(new)
            {
                secrets.extend([old.secret, new.secret]);
            }
        }
        secrets
    }

    /// A task that started from its node's cache may hold any old version. Returns the secrets that
    /// need a new rollout.
    pub(crate) fn track_late_task(
        &mut self,
        id: ServiceId,
        effects: &mut CommandEffects,
    ) -> BTreeSet<SecretId> {
        let paced = self.services.get(&id).filter(|service| self.paces(&service.spec));
        let granted = paced
            .into_iter()
            .flat_map(Service::live_grants)
            .filter_map(|grant| self.secrets.get(&grant.secret));
        let rotated: BTreeSet<SecretId> =
            granted.filter(|secret| secret.last > Version::FIRST).map(|secret| secret.id).collect();
        self.join_rollout(id, rotated, effects)
    }

    /// Adds secrets to an active rollout, because a new change would resume it if it is paused.
    /// Returns them if they need a new rollout.
    fn join_rollout(
        &mut self,
        id: ServiceId,
        mut secrets: BTreeSet<SecretId>,
        effects: &mut CommandEffects,
    ) -> BTreeSet<SecretId> {
        if let Some(rollout) =
            self.rollouts.get_mut(&id).filter(|rollout| !rollout.progress.is_dormant)
        {
            rollout.secrets.append(&mut secrets);
            rollout.index = self.index;
            effects.rows.insert(RowKey::Rollout(id));
        }
        secrets
    }

    /// The secrets that an operator would roll back to undo the change: template inputs rather than
    /// results.
    fn changed_secrets(
        &self,
        service: ServiceId,
        carriers: &BTreeSet<SecretId>,
        switches: &VersionSwitches,
    ) -> Vec<ChangedSecret> {
        let mut secrets: VersionSwitches = if switches.len() <= MAX_SHARED_SECRETS {
            switches.clone()
        } else {
            let service_secrets = carriers.iter().flat_map(|id| self.secret_and_inputs(*id));
            service_secrets
                .filter_map(|secret| Some((secret.id, *switches.get(&secret.id)?)))
                .collect()
        };
        secrets.retain(|id, _| self.template(*id).is_none());
        if secrets.is_empty() {
            secrets.extend(carriers.iter().map(|id| (*id, None)));
        }

        // A rollback must skip an earlier change that also failed, and restore both halves of a
        // certificate and key pair.
        if secrets.values().any(Option::is_some) {
            for mismatch in self.mismatches() {
                if secrets.keys().any(|id| mismatch.involves(*id)) {
                    secrets.extend(
                        mismatch.last_match().map(|value| (value.secret, Some(value.version))),
                    );
                }
            }
            if let Some(Rollout { change, progress, .. }) = self.rollouts.get(&service)
                && (progress.pause.is_some()
                    || progress.failure.as_ref().is_some_and(|failure| failure.change == *change))
            {
                let failed_secrets =
                    change.secrets.iter().filter(|secret| secret.previous.is_some());
                secrets.extend(failed_secrets.map(|secret| (secret.id, secret.previous)));
            }
        }
        secrets.into_iter().map(|(id, previous)| ChangedSecret { id, previous }).collect()
    }

    pub(crate) fn begin_rollout(
        &mut self,
        service: ServiceId,
        carriers: BTreeSet<SecretId>,
        change: RolloutChange,
        effects: &mut CommandEffects,
    ) -> &mut Rollout {
        let mut rollout = self.rollouts.remove(&service).unwrap_or_else(|| Rollout::idle(service));
        if !rollout.is_idle() {
            rollout.earlier.push(rollout.change);
        }
        rollout.earlier.drain(..rollout.earlier.len().saturating_sub(MAX_EARLIER_CHANGES));
        rollout.secrets.retain(|id| self.secrets.contains_key(id));
        rollout.secrets.extend(carriers);
        if rollout.attempt.take().is_some() {
            effects.nodes.extend(self.invalidate_service(service));
        }
        self.let_canaries_move(service, effects);
        let progress = RolloutProgress {
            pause: None,
            active_at: change.at,
            has_run: false,
            is_dormant: false,
            is_proven: false,
            has_succeeded: false,
            ..rollout.progress
        };
        effects.rows.insert(RowKey::Rollout(service));
        let rollout = Rollout { index: self.index, change, progress, ..rollout };
        self.rollouts.entry(service).or_insert(rollout)
    }

    /// A failure causes no pause if no replica is left to protect, as after the last reloads.
    fn awaits_retry(&self, rollout: &Rollout) -> bool {
        let on_rotate =
            self.services.get(&rollout.service).and_then(|service| service.spec.on_rotate());
        let can_retry = match on_rotate {
            Some(OnRotate::Reload) => self.level >= min_level::FALLBACKS,
            Some(_) => self.level >= min_level::RETRIED_CRASHES,
            None => false,
        };
        let has_failed =
            rollout.progress.failure.is_some() && rollout.change.revision != self.revision();
        rollout.progress.pause.is_some() || (can_retry && has_failed)
    }

    /// Resumes the paused rollouts of the `named` secrets. A rollback to the current version
    /// changes no file, but retries a paused rollout.
    fn resume_rollouts(
        &mut self,
        named: &BTreeSet<SecretId>,
        change: &RolloutChange,
        effects: &mut CommandEffects,
    ) {
        let mut resumed = Vec::new();
        for rollout in self.rollouts.values() {
            let mut inputs = rollout.secrets.iter().flat_map(|id| self.secret_and_inputs(*id));
            if self.awaits_retry(rollout) && inputs.any(|secret| named.contains(&secret.id)) {
                resumed.push((rollout.service, rollout.change.secrets.clone()));
            }
        }
        for (service, secrets) in resumed {
            self.begin_rollout(
                service,
                BTreeSet::new(),
                RolloutChange { secrets, ..change.clone() },
                effects,
            );
        }
    }
}

/// A service that leaves a fallback comes from its older versions, and not from the failed ones.
fn name_released(
    secrets: &mut Vec<ChangedSecret>,
    released: &WorkingVersions,
    last_working: &WorkingVersions,
) {
    secrets.retain(|secret| !released.contains_key(&secret.id));
    secrets.extend(changed_values(released).map(|old| ChangedSecret {
        id: old.secret,
        previous: last_working.get(&old.secret).map(|working| working.version),
    }));
}
