//! What other commands mean for fallbacks: they replace working versions, and they end fallbacks.
//!
//! Invariant: a fallback ends only through a command about one of its own secrets.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, ServiceId, ValueKey, Version};

use super::{WorkingVersion, WorkingVersions};
use crate::apply::CommandEffects;
use crate::{Command, RowKey, Service, State, min_level};

impl State {
    /// The secrets in a service's unpinned files that contain one of these secrets.
    pub(crate) fn carriers_of(
        &self,
        id: ServiceId,
        versions: &WorkingVersions,
    ) -> BTreeSet<SecretId> {
        let grants = self.services.get(&id).into_iter().flat_map(Service::live_grants);
        grants
            .filter(|grant| {
                self.unpinned_contents([*grant].into_iter()).any(|id| versions.contains_key(&id))
            })
            .map(|grant| grant.secret)
            .collect()
    }

    /// Whether the command has replaced a secret's own value or text, and not just an input.
    fn is_changed_by(&self, command: &Command, id: SecretId) -> bool {
        self.replaced.contains_key(&id)
            && (self.template(id).is_none() || matches!(command, Command::WriteTemplate(_)))
    }

    /// Records for each replaced version whether it was failing, so that a rollback can warn of it.
    pub(crate) fn mark_failed_versions(&mut self, effects: &mut CommandEffects) {
        for (id, version) in self.replaced.clone() {
            let has_failed = self.is_failing_anywhere(id);
            let secret = self.secrets.get_mut(&id);
            if let Some(stored) = secret.and_then(|secret| secret.versions.get_mut(version))
                && stored.has_failed_rollout != has_failed
            {
                stored.has_failed_rollout = has_failed;
                effects.rows.insert(RowKey::Version(id, version));
            }
        }
    }

    fn is_failing_anywhere(&self, id: SecretId) -> bool {
        let mut users = self.secret_and_results(id).flat_map(|carrier| self.users_of(carrier.id));
        users.any(|service| {
            let failed = self.rollouts.get(&service.id).and_then(|rollout| rollout.failed_change());
            service.fallback_version(id).is_some()
                || failed.is_some_and(|change| change.secrets.iter().any(|secret| secret.id == id))
        })
    }

    /// Takes the secrets out of fallbacks that a command has settled, and returns their older versions.
    pub(crate) fn end_fallbacks(
        &mut self,
        command: &Command,
        effects: &mut CommandEffects,
    ) -> BTreeMap<ServiceId, WorkingVersions> {
        let mut ended = BTreeMap::new();
        let mut updates = Vec::new();
        for service in self.services.fallen_back() {
            let Some(fallback) = &service.fallback else { continue };
            let kept = self.kept_after(command, service, &fallback.versions);
            if kept != fallback.versions {
                let mut fallback = fallback.clone();
                let mut released = std::mem::replace(&mut fallback.versions, kept);
                released.retain(|id, _| !fallback.versions.contains_key(id));
                ended.insert(service.id, released);
                fallback.rendered.clear();
                updates.push((service.id, (!fallback.versions.is_empty()).then_some(fallback)));
            }
        }
        for (id, fallback) in updates {
            self.set_fallback(id, fallback, effects);
        }
        ended
    }

    fn kept_after(
        &self,
        command: &Command,
        service: &Service,
        versions: &WorkingVersions,
    ) -> WorkingVersions {
        // The previous spec counts, so that `service rollback` does not bring a failed value back.
        let granted: BTreeSet<SecretId> = self.unpinned_contents(service.all_grants()).collect();
        let mut kept = versions.clone();
        kept.retain(|id, old| {
            granted.contains(id)
                && self.secrets.get(id).is_some_and(|secret| secret.versions.contains(old.version))
        });
        self.remove_changes(&mut kept, |value| {
            self.is_changed_by(command, value.secret)
                || self.is_retried_by(command, value.secret)
                || !self.may_return(value)
        });
        kept
    }

    /// `secret retry` selects the current version again. For a template, it names an input.
    fn is_retried_by(&self, command: &Command, id: SecretId) -> bool {
        let Command::RollbackSecrets { targets, .. } = command else { return false };
        let mut retried =
            targets.iter().filter(|target| !self.replaced.contains_key(&target.secret));
        retried.any(|target| self.secret_and_inputs(id).any(|part| part.id == target.secret))
    }

    /// The versions that have last worked for a service, now that a command changes these carriers. It
    /// has `released` some versions from a fallback. Call this before the rollout gets the change.
    pub(crate) fn last_working(
        &self,
        command: &Command,
        id: ServiceId,
        carriers: &BTreeSet<SecretId>,
        released: &WorkingVersions,
    ) -> WorkingVersions {
        let service = match self.services.get(&id) {
            Some(service) if self.level >= min_level::FALLBACKS && self.paces(&service.spec) => {
                service
            }
            _ => return WorkingVersions::new(),
        };
        let rollout = self.rollouts.get(&id);
        let unproven = rollout.filter(|rollout| !rollout.progress.is_proven);
        let mut versions = unproven.map(|rollout| rollout.last_working.clone()).unwrap_or_default();
        let was_failing = rollout.is_some_and(|rollout| rollout.failed_change().is_some())
            && service.fallback.is_none()
            && released.is_empty();
        versions.extend(released);

        let mut changed = BTreeSet::new();
        for secret in carriers.iter().flat_map(|id| self.secret_and_inputs(*id)) {
            // A result of an ongoing fallback is about to be rendered again.
            let rendered = self.template(secret.id).and(service.fallback_version(secret.id));
            let served = rendered.or(self.replaced.get(&secret.id).copied());
            if !was_failing && let Some(version) = served {
                versions.entry(secret.id).or_insert(WorkingVersion { version, change: None });
            }
            if self.is_changed_by(command, secret.id) {
                changed.insert(secret.id);
            }
        }
        self.join_changes(&mut versions, changed);

        versions.retain(|id, working| {
            self.secrets.get(id).is_some_and(|secret| secret.current != working.version)
        });
        self.remove_changes(&mut versions, |value| !self.may_return(value));
        versions
    }

    /// Makes one change of these secrets, their earlier companions, and the other halves of key pairs.
    fn join_changes(&self, versions: &mut WorkingVersions, mut changed: BTreeSet<SecretId>) {
        for mismatch in self.mismatches() {
            if changed.iter().any(|id| mismatch.involves(*id)) {
                changed.extend([mismatch.certificate.secret, mismatch.key.secret]);
            }
        }
        let earlier: BTreeSet<u64> =
            changed.iter().filter_map(|id| versions.get(id)?.change).collect();
        for (id, working) in versions {
            if changed.contains(id) || working.change.is_some_and(|index| earlier.contains(&index))
            {
                working.change = Some(self.index);
            }
        }
    }

    /// The versions of a secret to which a service may yet fall back.
    pub(crate) fn last_working_versions(&self, id: SecretId) -> impl Iterator<Item = Version> {
        self.secret_and_results(id)
            .flat_map(|carrier| self.users_of(carrier.id))
            .filter_map(move |service| self.rollouts.get(&service.id)?.last_working.get(&id))
            .map(|working| working.version)
    }

    /// The versions of a secret to which services have fallen back, also inside results.
    pub(crate) fn fallback_versions(&self, id: SecretId) -> impl Iterator<Item = Version> {
        self.fallbacks()
            .flat_map(|(_, fallback)| &fallback.versions)
            .flat_map(|(id, old)| self.with_inputs(ValueKey { secret: *id, version: old.version }))
            .filter(move |value| value.secret == id)
            .map(|value| value.version)
    }
}
