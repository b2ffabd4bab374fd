//! A service *falls back* when a value fails in its rollout: its files return to the versions that last
//! worked for it. The secrets keep their current versions. `docs/spec/rollouts.md#fallbacks` has the rules.
//!
//! Invariants: only the leader begins a fallback, on evidence. Its versions count as pinned.

mod results;
mod track;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, ServiceId, TaskId, Timestamp, ValueKey, Version};

pub use self::results::FallbackResult;
use crate::apply::CommandEffects;
use crate::min_level;
use crate::{
    ChangeKind, ChangedSecret, Finding, Grant, Outcome, Rejection, ReplicaRef, Rollout,
    RolloutChange, RolloutProgress, RowKey, Secret, Service, State, Task,
};

/// The version of a secret with which a service last worked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkingVersion {
    pub version: Version,
    /// The log index of the change that replaced it. The secrets of one change stay together, like a
    /// user name and its password. `None` for a template's result that only follows its inputs.
    pub change: Option<u64>,
}

pub type WorkingVersions = BTreeMap<SecretId, WorkingVersion>;

/// The older versions that a service gets in place of the current ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fallback {
    pub versions: WorkingVersions,
    /// For each result, its [`Secret::last`] when it was rendered for this fallback.
    pub rendered: BTreeMap<SecretId, Version>,
    pub cause: Finding,
    pub at: Timestamp,
    /// How many [`Attempt`]s have failed. From level 7 on, one in a healthy service begins a new count.
    pub failed_attempts: u32,
}

/// One replica tries the current versions again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub replica: ReplicaRef,
    /// The first task that has started in its place.
    pub successor: Option<TaskId>,
    /// As in [`FallbackUpdate`].
    pub good_start_millis: Option<u64>,
}

/// What the leader decides about a fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallbackDecision {
    Begin,
    Attempt,
    AttemptFailed,
    /// Its replica was stopped or replaced before a verdict, so it is repeated. From level 7 on.
    AttemptInterrupted,
    /// The attempt has proven the current versions.
    End,
}

/// A decision, together with the progress of the poll that has led to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FallbackUpdate {
    pub service: ServiceId,
    /// The [`Rollout::index`] on which it is based.
    pub expected: u64,
    pub progress: RolloutProgress,
    pub decision: FallbackDecision,
    pub evidence: Finding,
    /// How long the replica of a new attempt took to become healthy at its last start. From level 7 on.
    pub good_start_millis: Option<u64>,
}

/// The secrets that were changed themselves, each with its working version.
pub fn changed_values(versions: &WorkingVersions) -> impl Iterator<Item = ValueKey> {
    let changed = versions.iter().filter(|(_, working)| working.change.is_some());
    changed.map(|(id, working)| ValueKey { secret: *id, version: working.version })
}

impl Attempt {
    pub fn has_task(&self, task: TaskId) -> bool {
        self.replica.task == task || self.successor == Some(task)
    }
}

impl Service {
    /// The version of a secret to which the service has fallen back.
    pub fn fallback_version(&self, secret: SecretId) -> Option<Version> {
        Some(self.fallback.as_ref()?.versions.get(&secret)?.version)
    }

    /// The version that a grant gives in place of the current one, because of a pin or a fallback.
    pub fn fixed_version(&self, grant: &Grant) -> Option<Version> {
        grant.pinned.or_else(|| self.fallback_version(grant.secret))
    }
}

impl State {
    /// The services that have fallen back.
    pub fn fallbacks(&self) -> impl Iterator<Item = (&Service, &Fallback)> {
        let services = self.services.fallen_back();
        services.filter_map(|service| Some((service, self.active_fallback(service)?)))
    }

    /// A service's fallback, unless it is kept only for a rollback to the previous spec.
    pub fn active_fallback<'a>(&self, service: &'a Service) -> Option<&'a Fallback> {
        let fallback = service.fallback.as_deref()?;
        let mut granted = self.unpinned_contents(service.live_grants());
        granted.any(|id| fallback.versions.contains_key(&id)).then_some(fallback)
    }

    /// The secrets whose new versions reach these grants, directly or through templates.
    pub(crate) fn unpinned_contents<'a>(
        &self,
        grants: impl Iterator<Item = &'a Grant>,
    ) -> impl Iterator<Item = SecretId> {
        let unpinned = grants.filter(|grant| grant.pinned.is_none());
        unpinned.flat_map(|grant| self.secret_and_inputs(grant.secret)).map(|secret| secret.id)
    }

    /// Whether a fallback keeps the current version of a secret from a service. That includes a secret
    /// in a template whose own new text has failed.
    pub fn withholds(&self, service: &Service, secret: &Secret) -> bool {
        let Some(Fallback { versions, .. }) = self.active_fallback(service) else { return false };
        versions.contains_key(&secret.id)
            || changed_values(versions).any(|value| {
                let mut contents = self.with_inputs(value);
                contents.any(|old| old.secret == secret.id && old.version != secret.current)
            })
    }

    /// A version, and the versions from which it was rendered.
    pub(crate) fn with_inputs(&self, value: ValueKey) -> impl Iterator<Item = ValueKey> {
        let secret = self.secrets.get(&value.secret);
        let stored = secret.and_then(|secret| secret.versions.get(value.version));
        stored.into_iter().flat_map(|stored| &stored.inputs).copied().chain([value])
    }

    /// Whether a version is stored, and nothing in it is revoked or leaked.
    pub(crate) fn may_return(&self, value: ValueKey) -> bool {
        self.with_inputs(value).all(|ValueKey { secret: id, version }| {
            let stored = self.secrets.get(&id).and_then(|secret| secret.versions.get(version));
            stored.is_some_and(|stored| !stored.is_leaked)
                && !self.revoked_versions(id).contains(&version)
        })
    }

    /// Whether `--no-fallback` has marked a version, or one from which it was rendered.
    pub fn contains_leak(&self, value: ValueKey) -> bool {
        self.with_inputs(value).any(|part| self.is_marked(part))
    }

    /// As [`Self::contains_leak`], without the version's own mark.
    pub fn has_leaked_input(&self, value: ValueKey) -> bool {
        self.with_inputs(value).any(|part| part != value && self.is_marked(part))
    }

    /// When a version expires, or one from which it was rendered.
    pub fn first_expiry(&self, value: ValueKey) -> Option<Timestamp> {
        let parts = self.with_inputs(value);
        parts.filter_map(|part| self.secrets.get(&part.secret)?.expiry(part.version)).min()
    }

    pub fn has_expired(&self, value: ValueKey, now: Timestamp) -> bool {
        self.first_expiry(value).is_some_and(|at| at <= now)
    }

    /// The versions to which a rollout's service can fall back. Empty if there are none.
    pub fn fallback_targets(
        &self,
        rollout: &Rollout,
        progress: &RolloutProgress,
        now: Timestamp,
    ) -> WorkingVersions {
        let mut versions = rollout.last_working.clone();
        let is_unusable = |value: ValueKey| {
            let changed = ChangedSecret { id: value.secret, previous: Some(value.version) };
            !self.may_return(value)
                || self.has_expired(value, now)
                || progress.down_before.contains(&changed)
        };
        self.remove_changes(&mut versions, is_unusable);
        // The leader renders such a result again, from the inputs that remain.
        versions.retain(|id, old| !is_unusable(ValueKey { secret: *id, version: old.version }));
        versions
    }

    /// Removes each change with a matching secret, and the results that depend on no other change.
    pub(crate) fn remove_changes(
        &self,
        versions: &mut WorkingVersions,
        is_match: impl Fn(ValueKey) -> bool,
    ) {
        let matching = changed_values(versions).filter(|value| is_match(*value));
        let changes: BTreeSet<_> = matching.map(|value| versions[&value.secret].change).collect();
        versions.retain(|_, working| !changes.contains(&working.change));
        let changed: BTreeSet<_> = changed_values(versions).map(|value| value.secret).collect();
        versions.retain(|id, _| self.secret_and_inputs(*id).any(|part| changed.contains(&part.id)));
    }

    /// What remains of a service's fallback for a task that tests new versions of some secrets.
    pub(crate) fn fallback_without(
        &self,
        service: ServiceId,
        is_tested: impl Fn(&Secret) -> bool,
    ) -> WorkingVersions {
        let fallback = self.services.get(&service).and_then(|service| service.fallback.as_ref());
        let mut versions = fallback.map(|fallback| fallback.versions.clone()).unwrap_or_default();
        self.remove_changes(&mut versions, |ValueKey { secret, .. }| {
            self.template(secret).is_none() && self.secrets.get(&secret).is_some_and(&is_tested)
        });
        versions
    }

    /// Whether a task gets the current versions although its service has fallen back.
    pub fn is_attempting(&self, task: &Task) -> bool {
        let attempt = self.rollouts.get(&task.service).and_then(|rollout| rollout.attempt.as_ref());
        attempt.is_some_and(|attempt| attempt.has_task(task.id))
    }

    /// Passes an attempt on to a new task. A claim has no name, so the first one that fits counts.
    pub(crate) fn transfer_attempt(
        &mut self,
        id: TaskId,
        succeeds: Option<TaskId>,
        effects: &mut CommandEffects,
    ) {
        let Some(task) = self.running_task(&id) else { return };
        let Task { service, node, .. } = *task;
        // A pod restarts in place.
        let is_paced = self.level >= min_level::PACED_NOTIFICATIONS
            && self.nodes.get(&node).is_some_and(|node| node.level >= min_level::ROLLOUTS);
        if task.pod.is_some() || task.claimed_index != self.index || !is_paced {
            return;
        }
        // Any other task that starts beside the running replica, such as a job, is not its successor.
        let attempt = self.rollouts.get(&service).and_then(|rollout| rollout.attempt.as_ref());
        let is_beside = attempt.is_some_and(|Attempt { replica, .. }| {
            replica.has_stable_name()
                && succeeds != Some(replica.task)
                && self.running_task(&replica.task).is_some()
        });
        if is_beside && self.stores_rollout_history() {
            return;
        }
        if let Some(rollout) = self.rollouts.get_mut(&service)
            && let Some(Attempt { replica, successor: successor @ None, .. }) = &mut rollout.attempt
            && (replica.node == node || !replica.has_stable_name())
        {
            *successor = Some(id);
            rollout.index = self.index;
            effects.rows.insert(RowKey::Rollout(service));
        }
    }

    pub(crate) fn update_fallback(
        &mut self,
        at: Timestamp,
        update: &FallbackUpdate,
    ) -> Result<CommandEffects, Rejection> {
        let FallbackUpdate {
            service: id,
            expected,
            decision,
            ref progress,
            ref evidence,
            good_start_millis,
        } = *update;
        let service = self.service(id)?;
        let stale = || Rejection::StaleFallback { name: service.name.to_string() };
        let rollout = self.rollouts.get(&id).filter(|rollout| rollout.index == expected);
        let mut rollout = rollout.ok_or_else(stale)?.clone();
        rollout.progress = progress.clone();

        let mut fallback = service.fallback.clone();
        let versions = match (decision, &fallback) {
            (FallbackDecision::Begin, _) => self.fallback_targets(&rollout, progress, at),
            (_, Some(fallback)) => fallback.versions.clone(),
            (_, None) => WorkingVersions::new(),
        };
        if versions.is_empty() {
            return Err(stale());
        }
        let mut attempt = None;
        let mut last_working = WorkingVersions::new();
        match decision {
            FallbackDecision::Begin => {
                let mut all = fallback.map(|earlier| earlier.versions).unwrap_or_default();
                // A template whose own text has failed stays as it is.
                all.retain(|id, held| held.change.is_some() || !versions.contains_key(id));
                for (id, working) in &versions {
                    all.entry(*id).or_insert(*working);
                }
                fallback = Some(Box::new(Fallback {
                    versions: all,
                    rendered: BTreeMap::new(),
                    cause: evidence.clone(),
                    at,
                    failed_attempts: 0,
                }));
            }
            FallbackDecision::Attempt => {
                attempt = Some(Attempt {
                    replica: evidence.replica.clone(),
                    successor: None,
                    good_start_millis,
                });
                if self.stores_rollout_history() && !evidence.is_failure() {
                    fallback.iter_mut().for_each(|fallback| fallback.failed_attempts = 0);
                }
            }
            FallbackDecision::AttemptFailed => {
                fallback.iter_mut().for_each(|fallback| fallback.failed_attempts += 1);
            }
            FallbackDecision::AttemptInterrupted => {}
            FallbackDecision::End => {
                fallback = None;
                // The value may yet fail after the monitor period.
                last_working.clone_from(&versions);
            }
        }

        let is_fallback = fallback.is_some() && attempt.is_none();
        let secrets = changed_values(&versions).map(|old| ChangedSecret {
            id: old.secret,
            previous: (!is_fallback).then_some(old.version),
        });
        let change = RolloutChange {
            revision: self.revision(),
            at,
            secrets: secrets.collect(),
            kind: self.change_kind(decision),
        };
        let carriers = self.carriers_of(id, &versions);
        let mut effects = CommandEffects::rows([], Outcome::Service(id));
        if self.stores_rollout_history() {
            rollout.record_decision(decision, at);
        }
        self.rollouts.insert(id, rollout);
        self.set_fallback(id, fallback, &mut effects);
        let rollout = self.begin_rollout(id, carriers, change, &mut effects);
        rollout.attempt = attempt;
        rollout.last_working = last_working;
        Ok(effects)
    }

    fn change_kind(&self, decision: FallbackDecision) -> ChangeKind {
        let has_all_kinds = self.stores_rollout_history();
        match decision {
            FallbackDecision::Attempt if has_all_kinds => ChangeKind::Attempt,
            FallbackDecision::AttemptFailed if has_all_kinds => ChangeKind::Return,
            FallbackDecision::AttemptInterrupted => ChangeKind::Return,
            FallbackDecision::End if has_all_kinds => ChangeKind::AttemptPassed,
            FallbackDecision::Attempt => ChangeKind::Canary,
            FallbackDecision::Begin | FallbackDecision::AttemptFailed => ChangeKind::Fallback,
            FallbackDecision::End => ChangeKind::Value,
        }
    }

    fn set_fallback(
        &mut self,
        id: ServiceId,
        fallback: Option<Box<Fallback>>,
        effects: &mut CommandEffects,
    ) {
        if let Some(service) = self.services.remove(id) {
            self.services.insert(Service { fallback, ..service });
            effects.nodes.extend(self.invalidate_service(id));
            effects.rows.insert(RowKey::Service(id));
        }
    }

    /// Marks the stored versions of secrets, so that no service falls back to them.
    pub(crate) fn forbid_fallback(
        &mut self,
        ids: &[SecretId],
        includes_current: bool,
    ) -> Result<CommandEffects, Rejection> {
        let current = ids.iter().map(|id| Ok((*id, self.secret(*id)?.current)));
        let current = current.collect::<Result<_, Rejection>>()?;
        let mut effects = CommandEffects::rows([], Outcome::Secrets(current));
        for id in ids {
            let secret = self.secret_mut(*id)?;
            for version in Vec::from_iter(secret.versions.numbers()) {
                if let Some(stored) = secret.versions.get_mut(version)
                    && (includes_current || version != secret.current)
                {
                    stored.is_leaked = true;
                    effects.rows.insert(RowKey::Version(*id, version));
                }
            }
        }
        Ok(effects)
    }

    pub(crate) fn verify_fallbacks(&self) -> Result<(), String> {
        for (service, Fallback { versions, .. }) in self.fallbacks() {
            let are_usable = changed_values(versions).all(|value| self.may_return(value));
            if changed_values(versions).next().is_none() || !are_usable {
                return Err(format!("service {} has fallen back to {versions:?}", service.name));
            }
        }
        Ok(())
    }
}
