//! A template's result for a service that has fallen back. It has the older versions of some inputs,
//! and the current versions of all others.
//!
//! The state cannot read values, so the leader renders it just after each change. Invariant: such a
//! version never becomes current.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{SecretId, ServiceId, ValueKey, Version};

use super::WorkingVersion;
use crate::apply::{ApplyContext, CommandEffects};
use crate::{
    ChangeKind, Outcome, Rejection, RenderedResult, RolloutChange, RowKey, Secret, SecretVersion,
    Service, State,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FallbackResult {
    pub service: ServiceId,
    /// The result's [`Secret::last`] when it was rendered. Each change of its text or inputs raises that.
    pub last: Version,
    pub inputs: Vec<ValueKey>,
    /// `Unchanged` names the stored version that the service is to get.
    pub result: RenderedResult,
}

impl State {
    /// The results that the leader has yet to render for a service, each with its inputs.
    pub fn unrendered_results<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a Secret, Vec<ValueKey>)> {
        let unpinned = service.live_grants().filter(|grant| grant.pinned.is_none());
        unpinned.filter_map(|grant| self.unrendered(service, grant.secret))
    }

    fn unrendered(&self, service: &Service, id: SecretId) -> Option<(&Secret, Vec<ValueKey>)> {
        let fallback = service.fallback.as_ref()?;
        let result = self.secrets.get(&id)?;
        let held = fallback.versions.get(&id);
        // Only the newest text of a template is stored.
        let has_failed_itself = held.is_some_and(|held| held.change.is_some());
        if has_failed_itself || fallback.rendered.get(&id) == Some(&result.last) {
            return None;
        }
        let mut inputs = self.current_inputs(id);
        for input in &mut inputs {
            input.version = service.fallback_version(input.secret).unwrap_or(input.version);
        }
        (held.is_some() || inputs != self.current_inputs(id)).then_some((result, inputs))
    }

    pub(crate) fn store_fallback_result(
        &mut self,
        context: ApplyContext,
        rendered: &FallbackResult,
    ) -> Result<CommandEffects, Rejection> {
        let service = self.service(rendered.service)?;
        let id = rendered.result.id();
        let version = rendered.result.version();
        let due = self
            .unrendered(service, id)
            .filter(|(result, inputs)| result.last == rendered.last && *inputs == rendered.inputs);
        let (Some((result, _)), Some(mut fallback)) = (due, service.fallback.clone()) else {
            return Err(Rejection::ResultsRaced);
        };
        let current = result.current;
        let served = service.fallback_version(id).unwrap_or(current);
        let stored = match &rendered.result {
            RenderedResult::Changed(item) if version == result.last.next() => {
                self.check_value(&result.name, &item.value)?;
                SecretVersion::new(context, Arc::new(item.value.clone()))
            }
            RenderedResult::Changed(_) => return Err(Rejection::ResultsRaced),
            RenderedResult::Unchanged(_) => {
                result.versions.get(version).ok_or(Rejection::ResultsRaced)?.clone()
            }
        };

        let mut effects = CommandEffects::rows([], Outcome::Done);
        if let Some(item) = rendered.result.changed() {
            self.cancel_canary(id, &mut effects);
            self.values.add(&item.value);
            self.secret_mut(id)?.last = version;
        }
        if version == current {
            fallback.versions.remove(&id);
        } else {
            let stored = SecretVersion { inputs: rendered.inputs.clone(), ..stored };
            self.secret_mut(id)?.versions.insert(version, stored);
            effects.rows.extend([RowKey::Secret(id), RowKey::Version(id, version)]);
            fallback.versions.insert(id, WorkingVersion { version, change: None });
        }
        fallback.rendered.insert(id, self.secret(id)?.last);
        self.set_fallback(rendered.service, Some(fallback), &mut effects);
        if version != served {
            self.repeat_change(context, rendered.service, id, &mut effects);
        }
        self.release_secrets([id].into(), &mut effects);
        Ok(effects)
    }

    /// The latest change has reached this file only now.
    fn repeat_change(
        &mut self,
        ApplyContext { at, .. }: ApplyContext,
        service: ServiceId,
        carrier: SecretId,
        effects: &mut CommandEffects,
    ) {
        let Some(rollout) = self.rollouts.get(&service) else { return };
        let revision = self.revision();
        let mut change = RolloutChange { revision, at, ..rollout.change.clone() };
        if change.is_preview() {
            change.kind = ChangeKind::Value;
        }
        self.begin_rollout(service, BTreeSet::from([carrier]), change, effects);
    }
}
