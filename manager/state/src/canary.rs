//! A canary version is stored but not current. Only a few tasks, the *canaries*, see it.
//!
//! A *result* is a secret that a template renders from other secrets, its *inputs*.
//!
//! Invariants: the canary versions of one command form a group, together with the results that they
//! change. Any other change to one of their values or templates cancels the whole group. Only an
//! operator's verdict makes them current.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{NodeId, OnRotate, SecretId, ServiceId, TaskId, ValueKey, Version};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{
    Grant, Outcome, Rejection, RenderedResult, RotateItem, RowKey, Secret, SecretVersion, State,
    Task, TaskAdmission, changed_results, min_level,
};

/// The most canary tasks in a group. Every secret in a group stores its own copy of the list of
/// canaries.
const MAX_CANARIES: usize = 256;

/// A secret's canary version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CanaryVersion {
    pub version: Version,
    /// The log index at which the canary began, which identifies its group.
    pub index: u64,
    /// The tasks that see the version.
    pub canaries: Vec<CanaryTask>,
}

/// A task that sees a canary version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CanaryTask {
    /// The task. It may have ended.
    pub task: TaskId,
    pub service: ServiceId,
    pub node: NodeId,
    /// Whether the task is restarted for the version, so that its successor becomes the canary.
    pub may_move: bool,
}

impl Secret {
    fn canary_version_for(&self, task: TaskId) -> Option<&CanaryVersion> {
        self.canary.as_deref().filter(|canary_version| {
            canary_version.canaries.iter().any(|canary| canary.task == task)
        })
    }
}

impl State {
    /// The secrets that have a canary version.
    pub fn canary_versions(&self) -> impl Iterator<Item = (&Secret, &CanaryVersion)> {
        let secrets = self.canary_secrets.iter().filter_map(|id| self.secrets.get(id));
        secrets.filter_map(|secret| Some((secret, secret.canary.as_deref()?)))
    }

    /// The secrets in this secret's canary group, including itself. Empty if it has no canary
    /// version.
    pub fn canary_group(&self, id: SecretId) -> Vec<SecretId> {
        let Some(group_member) = self.secrets.get(&id).and_then(|secret| secret.canary.as_ref())
        else {
            return Vec::new();
        };
        self.canary_versions()
            .filter(|(_, canary_version)| canary_version.index == group_member.index)
            .map(|(secret, _)| secret.id)
            .collect()
    }

    /// Whether a task sees any canary version. Nodes below level 2 are excluded, because they would
    /// share the version with other tasks.
    pub fn is_canary(&self, task: &Task) -> bool {
        self.canary_versions().any(|(secret, _)| secret.canary_version_for(task.id).is_some())
            && self.nodes.get(&task.node).is_some_and(|node| node.level >= min_level::CANARIES)
    }

    /// The version that a grant of `secret` gives a task.
    pub fn version_for(&self, task: &Task, secret: &Secret, grant: &Grant) -> Version {
        if let Some(pinned) = grant.pinned {
            return pinned;
        }
        let older = if self.is_attempting(task) {
            None
        } else if self.is_canary(task) {
            let kept = self.fallback_without(task.service, |tested| {
                tested.canary_version_for(task.id).is_some()
            });
            kept.get(&secret.id).map(|working| working.version)
        } else {
            self.services.get(&task.service).and_then(|service| service.fallback_version(secret.id))
        };
        match (older, secret.canary_version_for(task.id)) {
            (Some(older), _) => older,
            (None, Some(canary)) if self.is_canary(task) => canary.version,
            (None, _) => secret.current,
        }
    }

    /// The running tasks that would get a new version of one of these secrets.
    pub fn unpinned_tasks(&self, secrets: &BTreeSet<SecretId>) -> Vec<&Task> {
        let services: BTreeSet<ServiceId> =
            secrets.iter().flat_map(|id| self.users_of(*id)).map(|service| service.id).collect();
        let mut tasks = Vec::new();
        for service in services.iter().filter_map(|id| self.services.get(id)) {
            for task in self.tasks.by_service(service.id) {
                let has_unpinned_grant = service
                    .grants_of(task.id)
                    .iter()
                    .any(|grant| grant.pinned.is_none() && secrets.contains(&grant.secret));
                if has_unpinned_grant && self.admission(task) == TaskAdmission::Admitted {
                    tasks.push(task);
                }
            }
        }
        tasks
    }

    /// Checks that each of `tasks` can be a canary for `secrets`, and returns their records.
    fn resolve_canaries(
        &self,
        secrets: &BTreeSet<SecretId>,
        tasks: &BTreeSet<TaskId>,
    ) -> Result<Vec<CanaryTask>, Rejection> {
        if !(1..=MAX_CANARIES).contains(&tasks.len()) {
            return Err(Rejection::CanaryCount { limit: MAX_CANARIES });
        }
        let eligible_tasks = self.unpinned_tasks(secrets);
        let mut canaries = Vec::new();
        for id in tasks {
            let refuse = |why| Rejection::InvalidCanaryTask { task: id.to_string(), why };
            let Some(task) = eligible_tasks.iter().find(|task| task.id == *id) else {
                return Err(refuse("it does not run, or does not follow the secret"));
            };
            if self.nodes.get(&task.node).is_none_or(|node| node.level < min_level::CANARIES) {
                return Err(refuse("its node is older than 0.3"));
            }
            let on_rotate = self.service(task.service)?.spec.on_rotate();
            if task.pod.is_none() && on_rotate == Some(OnRotate::TERMINATE) {
                return Err(refuse(
                    "signal:TERM would end it, and no successor would get the version; give its service --on-rotate restart",
                ));
            }
            let kept = self.fallback_without(task.service, |secret| secrets.contains(&secret.id));
            if secrets.iter().any(|id| kept.contains_key(id)) {
                return Err(refuse(
                    "its template also has a value that has failed; correct that first, or rotate without --canary",
                ));
            }
            let may_move = on_rotate == Some(OnRotate::Restart);
            canaries.push(CanaryTask {
                task: *id,
                service: task.service,
                node: task.node,
                may_move,
            });
        }
        if self.level >= min_level::FALLBACKS {
            let services: BTreeSet<_> = canaries.iter().map(|canary| canary.service).collect();
            let failed = services.into_iter().flat_map(|id| self.failed_replicas(id, secrets));
            canaries.extend(failed.filter(|canary| !tasks.contains(&canary.task)));
            canaries.truncate(MAX_CANARIES);
        }
        Ok(canaries)
    }

    /// The replicas that have failed with the current version of one of these secrets. They become
    /// canaries too, because no other replica restarts while they are down.
    fn failed_replicas(&self, service: ServiceId, secrets: &BTreeSet<SecretId>) -> Vec<CanaryTask> {
        let Some(rollout) = self.rollouts.get(&service) else { return Vec::new() };
        let mut failed = rollout.failed_change().into_iter().flat_map(|change| &change.secrets);
        let is_repair = failed.any(|secret| secrets.contains(&secret.id));
        let cause = match &rollout.progress.pause {
            Some(cause) if is_repair => cause,
            _ => return Vec::new(),
        };
        let lost = rollout.progress.failure.iter().flat_map(|failure| &failure.lost);
        lost.filter(|lost| !lost.is_same_slot(&cause.replica))
            .chain([&cause.replica])
            .filter(|replica| replica.has_stable_name() || self.is_task_running(&replica.task))
            .map(|replica| CanaryTask {
                task: replica.task,
                service,
                node: replica.node,
                may_move: true,
            })
            .collect()
    }

    /// The canary that a new task replaces, if its node does not know because the canary had ended.
    pub(crate) fn ended_canary(&self, service: ServiceId, node: NodeId) -> Option<TaskId> {
        let mut canaries = self.canary_versions().flat_map(|(_, version)| &version.canaries);
        let ended = canaries.find(|canary| {
            canary.may_move
                && (canary.service, canary.node) == (service, node)
                && !self.is_task_running(&canary.task)
        })?;
        (self.level >= min_level::FALLBACKS).then_some(ended.task)
    }

    pub(crate) fn begin_canary(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        items: &[RotateItem],
        results: &[RenderedResult],
        tasks: &BTreeSet<TaskId>,
    ) -> Result<CommandEffects, Rejection> {
        self.check_rotation(items, results, 0)?;
        let group: BTreeSet<SecretId> =
            items.iter().chain(changed_results(results)).map(|item| item.id).collect();
        let canaries = self.resolve_canaries(&group, tasks)?;

        let versions = items.iter().map(|item| (item.id, item.version)).collect();
        let mut effects = CommandEffects::rows([], Outcome::Secrets(versions));
        for id in items.iter().map(|item| item.id).chain(results.iter().map(RenderedResult::id)) {
            self.cancel_canary(id, &mut effects);
        }

        for RotateItem { id, version, value } in items.iter().chain(changed_results(results)) {
            let inputs = self.inputs_after_rotation(*id, items);
            let secret = self.secret_mut(*id)?;
            let stored = SecretVersion {
                after: Some(secret.current),
                inputs,
                ..SecretVersion::new(ApplyContext { at, index }, Arc::new(value.clone()))
            };
            secret.versions.insert(*version, stored);
            secret.last = *version;
            secret.canary = Some(Box::new(CanaryVersion {
                version: *version,
                index,
                canaries: canaries.clone(),
            }));
            let current = secret.current;
            self.switches.insert(*id, Some(current));
            self.values.add(value);
            self.canary_secrets.insert(*id);
            effects.rows.extend([RowKey::Secret(*id), RowKey::Version(*id, *version)]);
        }

        effects.nodes.extend(canaries.iter().map(|canary| canary.node));
        self.prune_versions(group, &mut effects);
        Ok(effects)
    }

    /// Returns the input versions from which a result is rendered once `items` are current.
    fn inputs_after_rotation(&self, id: SecretId, items: &[RotateItem]) -> Vec<ValueKey> {
        let mut inputs = self.current_inputs(id);
        for input in &mut inputs {
            if let Some(item) = items.iter().find(|item| item.id == input.secret) {
                input.version = item.version;
            }
        }
        inputs
    }

    pub(crate) fn end_canary(
        &mut self,
        context: ApplyContext,
        id: SecretId,
        version: Version,
        has_passed: bool,
    ) -> Result<CommandEffects, Rejection> {
        let secret = self.secret(id)?;
        if secret.canary.as_ref().is_none_or(|canary_version| canary_version.version != version) {
            return Err(Rejection::NotCanaryVersion {
                name: secret.name.to_string(),
                version,
                current: secret.current,
            });
        }
        let current = if has_passed { version } else { secret.current };
        let mut effects = CommandEffects::rows([], Outcome::Secrets(vec![(id, current)]));
        if has_passed {
            self.promote_canary_group(context, id, &mut effects)?;
        } else {
            self.fail_canary_group(id, &mut effects);
        }
        Ok(effects)
    }

    fn promote_canary_group(
        &mut self,
        context: ApplyContext,
        id: SecretId,
        effects: &mut CommandEffects,
    ) -> Result<(), Rejection> {
        let group = self.canary_group(id);
        for id in &group {
            effects.nodes.extend(self.invalidate_secret(*id));
            let has_other_inputs = self
                .template(*id)
                .is_some_and(|template| template.inputs.iter().any(|input| !group.contains(input)));
            let Some(secret) =
                self.clear_canary_version(*id, effects, |stored| stored.created_at = context.at)
            else {
                continue;
            };
            let previous = std::mem::replace(&mut secret.current, secret.last);
            secret.updated_at = context.at;
            secret.index = context.index;
            // Consume a version number, because an in-flight rotation of another input may carry a
            // result rendered before this verdict.
            if has_other_inputs {
                secret.last = secret.last.next();
            }
            self.switches.insert(*id, Some(previous));
            self.replaced.insert(*id, previous);
        }

        let results =
            group.iter().flat_map(|id| self.templates_of(*id)).map(|template| template.secret);
        for unchanged in BTreeSet::from_iter(results.filter(|id| !group.contains(id))) {
            self.keep_result(unchanged, effects)?;
        }
        self.prune_versions(group.into_iter().collect(), effects);
        Ok(())
    }

    /// Cancels a secret's canary group, if it has one, without a verdict.
    pub(crate) fn cancel_canary(&mut self, id: SecretId, effects: &mut CommandEffects) {
        // A result is not in its input's group if the canary version leaves its bytes unchanged.
        let inputs = self.template(id).into_iter().flat_map(|template| &template.inputs);
        let affected: Vec<SecretId> =
            inputs.chain([&id]).filter(|id| self.canary_secrets.contains(id)).copied().collect();
        for id in affected {
            if self.level < min_level::ABANDONED_CANARIES {
                self.fail_canary_group(id, effects);
            } else {
                self.abandon_canary_group(id, effects);
            }
        }
    }

    /// Ends a canary group, and marks its versions so that no rollback chooses them by default.
    fn fail_canary_group(&mut self, id: SecretId, effects: &mut CommandEffects) {
        for id in self.canary_group(id) {
            self.clear_canary_version(id, effects, |stored| stored.has_failed = true);
        }
    }

    /// Ends a canary group without blaming its versions.
    fn abandon_canary_group(&mut self, id: SecretId, effects: &mut CommandEffects) {
        for id in self.canary_group(id) {
            self.clear_canary_version(id, effects, |stored| stored.has_failed = false);
        }
    }

    /// Ends one secret's canary and applies `update_version` to its stored version. Returns the
    /// secret, or `None` if it had no canary version.
    fn clear_canary_version(
        &mut self,
        id: SecretId,
        effects: &mut CommandEffects,
        update_version: impl FnOnce(&mut SecretVersion),
    ) -> Option<&mut Secret> {
        self.canary_secrets.remove(&id);
        let secret = self.secrets.get_mut(&id)?;
        let canary_version = secret.canary.take()?;
        self.switches.entry(id).or_default();
        update_version(secret.versions.newest_mut()?);
        effects.rows.extend([RowKey::Secret(id), RowKey::Version(id, canary_version.version)]);
        effects.nodes.extend(canary_version.canaries.iter().map(|canary| canary.node));
        Some(secret)
    }

    /// Another change restarts a service's canaries too, which must not count as their failure.
    pub(crate) fn let_canaries_move(&mut self, service: ServiceId, effects: &mut CommandEffects) {
        let on_rotate = self.services.get(&service).and_then(|service| service.spec.on_rotate());
        if on_rotate != Some(OnRotate::Restart) || self.level < min_level::FALLBACKS {
            return;
        }
        for id in &self.canary_secrets {
            let version = self.secrets.get_mut(id).and_then(|secret| secret.canary.as_mut());
            for canary in version.into_iter().flat_map(|version| &mut version.canaries) {
                let is_running =
                    self.tasks.get(&canary.task).is_some_and(|task| task.end.is_none());
                if canary.service == service && is_running && !canary.may_move {
                    canary.may_move = true;
                    effects.rows.insert(RowKey::Secret(*id));
                }
            }
        }
    }

    /// Makes a new task the canary in place of the restarted task `from`.
    pub(crate) fn transfer_canary(
        &mut self,
        from: TaskId,
        to: TaskId,
        effects: &mut CommandEffects,
    ) {
        let Some(task) = self.tasks.get(&to).filter(|task| task.end.is_none()) else { return };
        let before =
            CanaryTask { task: from, service: task.service, node: task.node, may_move: true };
        for id in &self.canary_secrets {
            if let Some(secret) = self.secrets.get_mut(id)
                && let Some(canary_version) = &mut secret.canary
                && let Some(canary) =
                    canary_version.canaries.iter_mut().find(|canary| **canary == before)
            {
                *canary = CanaryTask { task: to, may_move: false, ..before };
                effects.rows.insert(RowKey::Secret(*id));
            }
        }
    }

    pub(crate) fn verify_canary_versions(&self) -> Result<(), String> {
        for secret in self.secrets.values() {
            let is_valid = secret.canary.as_ref().is_none_or(|canary_version| {
                let group_ids = self.canary_group(secret.id);
                canary_version.version == secret.last
                    && canary_version.version != secret.current
                    && secret.versions.contains(canary_version.version)
                    && self.templates_of(secret.id).all(|template| {
                        let may_be_unchanged = self.level >= min_level::UNCHANGED_RESULTS
                            && !self.canary_secrets.contains(&template.secret);
                        may_be_unchanged || group_ids.contains(&template.secret)
                    })
            });
            if !is_valid || secret.canary.is_some() != self.canary_secrets.contains(&secret.id) {
                return Err(format!("secret {} has {:?}", secret.name, secret.canary));
            }
        }
        Ok(())
    }
}
