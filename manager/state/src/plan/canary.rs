//! Chooses the tasks that get a canary version, and reports what a canary does not cover.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, ReadPattern, SHORT_ID_LEN, SecretId, ServiceName, TaskId, ValueKey};

use super::PlanError;
use crate::{CanaryTask, Mismatch, ScopedState, State, Task};

/// How many tasks of one service are polled for their reads.
const MAX_CANDIDATES: usize = 32;

/// The tasks of one service that can get a canary version.
#[derive(Debug)]
pub struct Candidates {
    service: ServiceName,
    pub tasks: Vec<(TaskId, NodeId)>,
}

/// How a task uses a secret. The greatest is the best canary. A live reader ranks first, because the
/// task of a dead container lingers for seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskActivity {
    pub has_readers: bool,
    pub has_holders: bool,
    pub has_read: bool,
}

impl Candidates {
    /// Returns the most active task. `activity` returns `None` for a task whose node has not
    /// answered.
    pub fn best(
        &self,
        activity: impl Fn(TaskId, NodeId) -> Option<TaskActivity>,
    ) -> Result<TaskId, PlanError> {
        let ranked =
            self.tasks.iter().filter_map(|&(task, node)| Some((activity(task, node)?, task)));
        let name = &self.service;
        match ranked.max() {
            Some((_, task)) => Ok(task),
            None => Err(refusal(&format!(
                "no task of {name} is on a connected node with Keyhole 0.4 or later; see 'keyhole \
                 service ps {name}'"
            ))),
        }
    }
}

/// The candidates of each service that would get a new version of `secrets`.
pub fn candidates(
    scoped: ScopedState<'_>,
    secrets: &BTreeSet<SecretId>,
) -> Result<Vec<Candidates>, PlanError> {
    let mut services = BTreeMap::new();
    for task in scoped.state.unpinned_tasks(secrets) {
        let Some(service) = scoped.service(task.service) else {
            return Err(refusal(
                "a service outside your scope uses the secret, and you cannot monitor its tasks; \
                 choose tasks with --canary-task",
            ));
        };
        let candidates = services
            .entry(service.id)
            .or_insert_with(|| Candidates { service: service.name.clone(), tasks: Vec::new() });
        if candidates.tasks.len() < MAX_CANDIDATES {
            candidates.tasks.push((task.id, task.node));
        }
    }
    if services.is_empty() {
        return Err(refusal(
            "no running task would get a changed file; rotate it without --canary",
        ));
    }
    Ok(services.into_values().collect())
}

/// Resolves the id prefixes of `--canary-task`.
pub fn find_tasks(
    scoped: ScopedState<'_>,
    secrets: &BTreeSet<SecretId>,
    prefixes: &[String],
) -> Result<BTreeSet<TaskId>, PlanError> {
    let mut eligible_tasks = scoped.state.unpinned_tasks(secrets);
    eligible_tasks.retain(|task| scoped.service(task.service).is_some());
    let mut tasks = BTreeSet::new();
    for prefix in prefixes {
        let mut found = eligible_tasks.iter().filter(|task| task.id.as_str().starts_with(prefix));
        match (found.next(), found.next()) {
            (Some(task), None) if prefix.len() >= SHORT_ID_LEN => tasks.insert(task.id),
            _ => {
                return Err(PlanError::InvalidArgument(format!(
                    "no running task {prefix:?} would get the new version: copy at least \
                     {SHORT_ID_LEN} characters of a task id from 'keyhole secret status'"
                )));
            }
        };
    }
    Ok(tasks)
}

pub fn check_mismatches(mismatches: &[Mismatch]) -> Result<(), PlanError> {
    if mismatches.iter().any(|mismatch| !mismatch.is_forced) {
        return Err(refusal(
            "a certificate would not match its key; rotate both with one command, or add --force",
        ));
    }
    Ok(())
}

fn refusal(reason: &str) -> PlanError {
    PlanError::FailedPrecondition(format!(
        "cannot start the canary, so nothing has changed: {reason}"
    ))
}

/// The services that will get the canary version of `secret` if it passes, but have no canary task.
pub fn uncovered_services(
    scoped: ScopedState<'_>,
    secret: SecretId,
    canaries: &[CanaryTask],
) -> BTreeSet<String> {
    let state = scoped.state;
    state
        .secret_and_results(secret)
        .flat_map(|carrier| state.users_of(carrier.id))
        .filter(|service| {
            service
                .live_grants()
                .any(|grant| grant.pinned.is_none() && has_canary_version(state, grant.secret))
        })
        .filter(|service| scoped.service(service.id).is_some())
        .filter(|service| canaries.iter().all(|canary| canary.service != service.id))
        .map(|service| service.name.to_string())
        .collect()
}

/// How a task reads the canary version of `secret`, directly or through results. `None` if the task
/// does not get that version.
pub fn read_pattern(state: &State, task: &Task, secret: SecretId) -> Option<ReadPattern> {
    let grants = state.services().get(&task.service)?.grants_of(task.id).iter();
    grants
        .filter(|grant| grant.pinned.is_none() && carries_canary(state, grant.secret, secret))
        .map(|grant| grant.reads)
        .min()
}

fn carries_canary(state: &State, carrier: SecretId, secret: SecretId) -> bool {
    let is_result =
        state.template(carrier).is_some_and(|template| template.inputs.contains(&secret));
    carrier == secret || (is_result && has_canary_version(state, carrier))
}

fn has_canary_version(state: &State, id: SecretId) -> bool {
    state.secrets().get(&id).is_some_and(|secret| secret.canary.is_some())
}

/// The warning for a canary version that was abandoned without a verdict.
pub fn abandoned_warning(scoped: ScopedState<'_>, canary: ValueKey) -> Option<String> {
    let ValueKey { secret: id, version } = canary;
    let secret = scoped.state.secrets().get(&id)?;
    let is_running =
        secret.canary.as_ref().is_some_and(|canary_version| canary_version.version == version);
    let has_failed = secret.versions.get(version)?.has_failed;
    if is_running || has_failed || secret.current == version {
        return None;
    }
    Some(cancellation_text(scoped, canary))
}

pub(super) fn cancellation_text(scoped: ScopedState<'_>, canary: ValueKey) -> String {
    let version = canary.version;
    match scoped.secret(canary.secret) {
        Some(secret) => format!(
            "this cancels the canary of {}; version {version} has neither passed nor failed, and \
             is not current",
            secret.name
        ),
        None => "this cancels the canary of a secret outside your scope".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::plan::service_spec::GrantArgs;
    use crate::plan::testing::{TestCluster, grant, scope, version};

    #[test]
    fn a_live_reader_is_chosen() {
        let (mut cluster, [db]) = TestCluster::with_secrets(["db"]);
        let web = cluster.create_service("web", &[grant("db")]);
        assert!(candidates(cluster.unscoped(), &[db].into()).is_err());
        let [first, second] = [6, 7].map(|level| cluster.start_task(web, level));
        let services = candidates(cluster.unscoped(), &[db].into()).unwrap();
        assert_eq!(services[0].tasks.len(), 2);
        for reader in [first, second] {
            let best = services[0].best(|task, _| {
                Some(TaskActivity {
                    has_readers: task == reader,
                    has_holders: task != reader,
                    has_read: true,
                })
            });
            assert_eq!(best, Ok(reader));
        }
        assert!(services[0].best(|_, _| None).is_err());
    }

    #[test]
    fn a_task_must_be_in_scope_and_have_a_long_enough_prefix() {
        let (mut cluster, [db]) = TestCluster::with_secrets(["db"]);
        let web = cluster.create_service("web", &[grant("db")]);
        let task = cluster.start_task(web, 3);
        let scope = scope("*", "api");
        let find = |scoped, length| {
            find_tasks(scoped, &[db].into(), &[task.as_str()[..length].to_owned()])
        };
        assert_eq!(find(cluster.unscoped(), SHORT_ID_LEN), Ok([task].into()));
        assert!(find(cluster.unscoped(), SHORT_ID_LEN - 1).is_err());
        assert!(find(cluster.state.scoped_to(&scope), SHORT_ID_LEN).is_err());
        assert!(candidates(cluster.state.scoped_to(&scope), &[db].into()).is_err());
    }

    #[test]
    fn a_service_with_a_pinned_grant_needs_no_canary() {
        let (mut cluster, [db]) = TestCluster::with_secrets(["db"]);
        let web = cluster.create_service("web", &[grant("db")]);
        cluster.create_service("idle", &[grant("db")]);
        let pinned = cluster
            .create_service("pinned", &[GrantArgs { pinned: Some(version(1)), ..grant("db") }]);
        let tasks = [web, pinned].map(|service| cluster.start_task(service, 3));
        cluster.start_canary(db, tasks[0]);
        let state = &cluster.state;
        let canaries = &state.secrets()[&db].canary.as_ref().unwrap().canaries;
        assert_eq!(
            uncovered_services(cluster.unscoped(), db, canaries),
            ["idle".to_owned()].into()
        );
        let patterns =
            tasks.map(|task| read_pattern(state, state.running_task(&task).unwrap(), db));
        assert_eq!(patterns, [Some(ReadPattern::Once), None]);
    }

    #[test]
    fn only_a_canary_without_a_verdict_counts_as_abandoned() {
        for verdict in [Some(true), Some(false), None] {
            let (mut cluster, [id]) = TestCluster::with_secrets(["db"]);
            let web = cluster.create_service("web", &[grant("db")]);
            let task = cluster.start_task(web, 3);
            cluster.start_canary(id, task);
            let canary = ValueKey { secret: id, version: version(2) };
            assert_eq!(abandoned_warning(cluster.unscoped(), canary), None);
            match verdict {
                Some(has_passed) => cluster.apply(Command::EndTrial {
                    id,
                    version: canary.version,
                    has_passed,
                    reason: "test".to_owned(),
                }),
                None => cluster.rotate(id),
            }
            assert_eq!(abandoned_warning(cluster.unscoped(), canary).is_some(), verdict.is_none());
        }
    }
}
