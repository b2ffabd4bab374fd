//! Watches a value that has changed while its service was gone, as between `compose down` and `up`.
//!
//! A secret remembers the names of the services that have lost it. If one of them gets it again with another
//! version, that is a change like any other.

use std::collections::BTreeSet;

use keyhole_domain::{SecretId, ServiceId, ServiceName, Timestamp, Version};

use super::{ChangeKind, ChangedSecret, RolloutChange};
use crate::apply::CommandEffects;
use crate::{
    Grant, RowKey, Service, State, WorkingVersion, WorkingVersions, changed_values, min_level,
};

/// This bounds the size of a secret's row.
const MAX_FORMER_USERS: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerUser {
    pub service: ServiceName,
    /// The last version that is not known to have failed in it.
    pub version: Version,
}

impl State {
    /// Call this when a service has lost all of its grants but the `kept` ones.
    pub(crate) fn note_former_user(
        &mut self,
        service: &Service,
        kept: &[Grant],
        effects: &mut CommandEffects,
    ) {
        if self.level < min_level::FORMER_USERS {
            return;
        }
        let had = BTreeSet::from_iter(self.unpinned_contents(service.spec.grants.iter()));
        let has = BTreeSet::from_iter(self.unpinned_contents(kept.iter()));
        let rollout = self.rollouts.get(&service.id);
        for id in had.difference(&has) {
            let Some(secret) = self.secrets.get_mut(id) else { continue };
            let unproven = rollout.and_then(|rollout| Some(rollout.last_working.get(id)?.version));
            let version = service.fallback_version(*id).or(unproven).unwrap_or(secret.current);
            let users = &mut secret.former_users;
            users.push(FormerUser { service: service.name.clone(), version });
            users.drain(..users.len().saturating_sub(MAX_FORMER_USERS));
            effects.rows.insert(RowKey::Secret(*id));
        }
    }

    /// Begins a rollout if a service that does not run has got secrets back which have changed meanwhile.
    pub(super) fn watch_missed_changes(
        &mut self,
        id: ServiceId,
        at: Timestamp,
        effects: &mut CommandEffects,
    ) {
        let mut missed = self.take_missed_versions(id, effects);
        if missed.is_empty() || self.tasks_of_service(id).running().next().is_some() {
            return;
        }
        let carriers = self.carriers_of(id, &missed);
        let mut secrets = Vec::from_iter(changed_values(&missed).map(|old| {
            let is_rollback = self.secrets[&old.secret].current < old.version;
            ChangedSecret { id: old.secret, previous: (!is_rollback).then_some(old.version) }
        }));
        // Only the text of a template has changed.
        if secrets.is_empty() {
            secrets.extend(carriers.iter().map(|id| ChangedSecret { id: *id, previous: None }));
        }
        let can_fall_back = self.paces(&self.services[&id].spec);
        self.remove_changes(&mut missed, |value| !can_fall_back || !self.may_return(value));
        let change =
            RolloutChange { revision: self.revision(), at, secrets, kind: ChangeKind::Value };
        self.begin_rollout(id, carriers, change, effects).last_working.extend(missed);
    }

    fn take_missed_versions(
        &mut self,
        id: ServiceId,
        effects: &mut CommandEffects,
    ) -> WorkingVersions {
        let mut missed = WorkingVersions::new();
        let Some(service) = self.services.get(&id) else { return missed };
        let secrets: Vec<SecretId> = self.unpinned_contents(service.spec.grants.iter()).collect();
        for id in secrets {
            let change = self.template(id).is_none().then_some(self.index);
            let Some(secret) = self.secrets.get_mut(&id) else { continue };
            let users = &mut secret.former_users;
            let Some(position) = users.iter().position(|user| user.service == service.name) else {
                continue;
            };
            let FormerUser { version, .. } = users.remove(position);
            effects.rows.insert(RowKey::Secret(id));
            if version != secret.current && service.fallback_version(id).is_none() {
                missed.insert(id, WorkingVersion { version, change });
            }
        }
        missed
    }
}
