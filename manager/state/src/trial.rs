//! A version on trial is stored, but it is not current. Only a few tasks, the *canaries*, see it.
//!
//! Invariants: the versions of one command are on trial together, with the results that they change. Any other
//! change of one of their values or templates ends the trial. Only an operator's verdict makes them current.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{NodeId, OnRotate, SecretId, ServiceId, TaskId, Version};

use crate::apply::{ApplyMoment, StateDelta};
use crate::{
    Grant, Outcome, Rejection, RenderedResult, RotateItem, RowKey, Secret, SecretVersion, State,
    Task, TaskStanding, changed_results,
};

/// Each secret of a trial has a copy of its canaries.
const MAX_CANARIES: usize = 256;

/// The trial of one secret's version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionTrial {
    pub version: Version,
    /// The log index at which the trial began. The other secrets of the trial have the same one.
    pub index: u64,
    /// The tasks that see the version.
    pub canaries: Vec<Canary>,
}

/// A task of a trial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Canary {
    /// The task. It may have ended.
    pub task: TaskId,
    pub service: ServiceId,
    pub node: NodeId,
    /// Whether its node restarts it for the version, so that a successor takes its place.
    pub may_move: bool,
}

impl Secret {
    fn trial_of(&self, task: TaskId) -> Option<&VersionTrial> {
        self.trial.as_deref().filter(|trial| trial.canaries.iter().any(|it| it.task == task))
    }
}

impl State {
    /// The secrets that have a version on trial.
    pub fn trials(&self) -> impl Iterator<Item = (&Secret, &VersionTrial)> {
        let secrets = self.on_trial.iter().filter_map(|id| self.secrets.get(id));
        secrets.filter_map(|secret| Some((secret, secret.trial.as_deref()?)))
    }

    /// The secrets that are on trial together with this one, and itself. Empty if it is not on trial.
    pub fn tried_with(&self, id: SecretId) -> Vec<SecretId> {
        let Some(own) = self.secrets.get(&id).and_then(|secret| secret.trial.as_ref()) else {
            return Vec::new();
        };
        self.trials()
            .filter(|(_, trial)| trial.index == own.index)
            .map(|(secret, _)| secret.id)
            .collect()
    }

    /// Whether a task sees some version on trial. An older node would lend it to other tasks.
    pub fn is_canary(&self, task: &Task) -> bool {
        self.trials().any(|(secret, _)| secret.trial_of(task.id).is_some())
            && self.nodes.get(&task.node).is_some_and(|node| node.level >= 2)
    }

    /// The version that a grant of `secret` gives a task.
    pub fn version_for(&self, task: &Task, secret: &Secret, grant: &Grant) -> Version {
        let tried = secret.trial_of(task.id).filter(|_| self.is_canary(task));
        grant.pinned.or(tried.map(|trial| trial.version)).unwrap_or(secret.current)
    }

    /// The running tasks that would get a new version of one of these secrets.
    pub fn followers(&self, secrets: &BTreeSet<SecretId>) -> Vec<&Task> {
        let services: BTreeSet<ServiceId> =
            secrets.iter().flat_map(|id| self.users_of(*id)).map(|it| it.id).collect();
        let follows = |task: &&Task| {
            let mut grants =
                self.services.get(&task.service).into_iter().flat_map(|it| it.grants_of(task.id));
            grants.any(|grant| grant.pinned.is_none() && secrets.contains(&grant.secret))
                && self.standing(task) == TaskStanding::Admitted
        };
        services.into_iter().flat_map(|id| self.tasks.of_service(id)).filter(follows).collect()
    }

    fn canaries(
        &self,
        secrets: &BTreeSet<SecretId>,
        tasks: &BTreeSet<TaskId>,
    ) -> Result<Vec<Canary>, Rejection> {
        if !(1..=MAX_CANARIES).contains(&tasks.len()) {
            return Err(Rejection::CanaryCount { limit: MAX_CANARIES });
        }
        let followers = self.followers(secrets);
        let canary = |id: &TaskId| {
            let refuse = |why| Rejection::NoCanary { task: id.to_string(), why };
            let task = followers.iter().find(|task| task.id == *id);
            let task =
                task.ok_or_else(|| refuse("it does not run, or does not follow the secret"))?;
            if self.nodes.get(&task.node).is_none_or(|node| node.level < 2) {
                return Err(refuse("its node is older than 0.3"));
            }
            let how = self.service(task.service)?.spec.on_rotate();
            if task.pod.is_none() && how == Some(OnRotate::TERMINATE) {
                return Err(refuse(
                    "signal:TERM would end it, and no successor would get the version; give its service --on-rotate restart",
                ));
            }
            let may_move = how == Some(OnRotate::Restart);
            Ok(Canary { task: *id, service: task.service, node: task.node, may_move })
        };
        tasks.iter().map(canary).collect()
    }

    pub(crate) fn begin_trial(
        &mut self,
        ApplyMoment { at, index }: ApplyMoment,
        items: &[RotateItem],
        results: &[RenderedResult],
        tasks: &BTreeSet<TaskId>,
    ) -> Result<StateDelta, Rejection> {
        self.check_rotation(items, results, 0)?;
        let all: BTreeSet<SecretId> =
            items.iter().chain(changed_results(results)).map(|item| item.id).collect();
        let canaries = self.canaries(&all, tasks)?;
        let made = items.iter().map(|item| (item.id, item.version)).collect();
        let mut change = StateDelta::rows([], Outcome::Secrets(made));
        for id in items.iter().map(|item| item.id).chain(results.iter().map(RenderedResult::id)) {
            self.drop_trial(id, &mut change);
        }
        for RotateItem { id, version, value } in items.iter().chain(changed_results(results)) {
            let mut inputs = self.current_inputs(*id);
            for input in &mut inputs {
                input.version = items
                    .iter()
                    .find(|it| it.id == input.secret)
                    .map_or(input.version, |it| it.version);
            }
            let secret = self.secret_mut(*id)?;
            let stored = SecretVersion {
                created_at: at,
                index,
                after: Some(secret.current),
                inputs,
                value: Arc::new(value.clone()),
                author: Box::default(),
                has_failed: false,
            };
            secret.versions.insert(*version, stored);
            secret.last = *version;
            secret.trial = Some(Box::new(VersionTrial {
                version: *version,
                index,
                canaries: canaries.clone(),
            }));
            let current = secret.current;
            self.switches.insert(*id, Some(current));
            self.values.add(value);
            self.on_trial.insert(*id);
            change.rows.extend([RowKey::Secret(*id), RowKey::Version(*id, *version)]);
        }
        change.nodes.extend(canaries.iter().map(|canary| canary.node));
        self.prune_versions(all, &mut change);
        Ok(change)
    }

    pub(crate) fn end_trial(
        &mut self,
        moment: ApplyMoment,
        id: SecretId,
        version: Version,
        has_passed: bool,
    ) -> Result<StateDelta, Rejection> {
        let secret = self.secret(id)?;
        if secret.trial.as_ref().is_none_or(|trial| trial.version != version) {
            return Err(Rejection::NoTrial {
                name: secret.name.to_string(),
                version,
                current: secret.current,
            });
        }
        let current = if has_passed { version } else { secret.current };
        let mut change = StateDelta::rows([], Outcome::Secrets(vec![(id, current)]));
        if !has_passed {
            self.close_trial(id, true, &mut change);
            return Ok(change);
        }
        let all = self.tried_with(id);
        for id in &all {
            change.nodes.extend(self.secret_changes(*id));
            let has_other_inputs = self
                .template(*id)
                .is_some_and(|it| it.inputs.iter().any(|input| !all.contains(input)));
            let Some(secret) =
                self.take_trial(*id, &mut change, |tried| tried.created_at = moment.at)
            else {
                continue;
            };
            let previous = std::mem::replace(&mut secret.current, secret.last);
            secret.updated_at = moment.at;
            secret.index = moment.index;
            // A rotation of another input may be on its way, with a result from the values before this verdict.
            if has_other_inputs {
                secret.last = secret.last.next();
            }
            self.switches.insert(*id, Some(previous));
        }
        let results =
            all.iter().flat_map(|id| self.templates_of(*id)).map(|template| template.secret);
        for unchanged in BTreeSet::from_iter(results.filter(|id| !all.contains(id))) {
            self.keep_result(unchanged, &mut change)?;
        }
        self.prune_versions(all.into_iter().collect(), &mut change);
        Ok(change)
    }

    /// Ends the trial of a secret, and of those that are tried with it, without a verdict. Does nothing if there is none.
    pub(crate) fn drop_trial(&mut self, id: SecretId, change: &mut StateDelta) {
        // A result is not in the trial of its input if the canary version leaves its bytes unchanged.
        let inputs = self.template(id).into_iter().flat_map(|template| &template.inputs);
        let tried: Vec<SecretId> =
            inputs.chain([&id]).filter(|id| self.on_trial.contains(id)).copied().collect();
        for id in tried {
            self.close_trial(id, self.level < 3, change);
        }
    }

    fn close_trial(&mut self, id: SecretId, has_failed: bool, change: &mut StateDelta) {
        for id in self.tried_with(id) {
            self.take_trial(id, change, |tried| tried.has_failed = has_failed);
        }
    }

    fn take_trial(
        &mut self,
        id: SecretId,
        change: &mut StateDelta,
        mark: impl FnOnce(&mut SecretVersion),
    ) -> Option<&mut Secret> {
        self.on_trial.remove(&id);
        let secret = self.secrets.get_mut(&id)?;
        let trial = secret.trial.take()?;
        self.switches.entry(id).or_default();
        mark(secret.versions.newest_mut()?);
        change.rows.extend([RowKey::Secret(id), RowKey::Version(id, trial.version)]);
        change.nodes.extend(trial.canaries.iter().map(|canary| canary.node));
        Some(secret)
    }

    /// Gives a new task the place of a canary that its node has restarted.
    pub(crate) fn move_trials(&mut self, from: TaskId, to: TaskId, change: &mut StateDelta) {
        let Some(task) = self.tasks.get(&to).filter(|task| task.end.is_none()) else { return };
        let before = Canary { task: from, service: task.service, node: task.node, may_move: true };
        for id in &self.on_trial {
            let trial = self.secrets.get_mut(id).and_then(|secret| secret.trial.as_mut());
            if let Some(canary) =
                trial.and_then(|trial| trial.canaries.iter_mut().find(|it| **it == before))
            {
                *canary = Canary { task: to, may_move: false, ..before };
                change.rows.insert(RowKey::Secret(*id));
            }
        }
    }

    pub(crate) fn trials_hold(&self) -> Result<(), String> {
        for secret in self.secrets.values() {
            let is_sound = secret.trial.as_ref().is_none_or(|trial| {
                let tried_with = self.tried_with(secret.id);
                trial.version == secret.last
                    && trial.version != secret.current
                    && secret.versions.contains(trial.version)
                    && self.templates_of(secret.id).all(|template| {
                        let may_be_unchanged =
                            self.level >= 3 && !self.on_trial.contains(&template.secret);
                        may_be_unchanged || tried_with.contains(&template.secret)
                    })
            });
            if !is_sound || secret.trial.is_some() != self.on_trial.contains(&secret.id) {
                return Err(format!("secret {} has {:?}", secret.name, secret.trial));
            }
        }
        Ok(())
    }
}
