//! Chooses the tasks of a trial, and describes it. The command that has asked for the trial judges it.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, OnRotate, ReadPattern, SHORT_ID_LEN, SecretId, ServiceId, TaskId};
use keyhole_proto::v1;
use keyhole_state::{Canary, Command, ScopedState, Secret, State, Task, changed_results};
use tonic::Status;

use super::OperatorAction;
use crate::authz::Authorized;
use crate::manager::Manager;
use crate::questions::NodeAnswers;
use crate::reads;
use crate::status::invalid;

/// Of a large service, only so many tasks are asked whether a program of theirs reads the secret.
const CANDIDATES: usize = 32;

/// Turns a rotation into a trial, if the caller has asked for one.
pub(super) async fn wrap_in_canary<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    rotation: Command,
    request: Option<&v1::TrialRequest>,
) -> Result<Command, Status> {
    let Some(request) = request else { return Ok(rotation) };
    let Command::RotateSecrets { items, results, mismatches } = rotation else {
        return Ok(rotation);
    };
    if mismatches.iter().any(|mismatch| !mismatch.is_forced) {
        return Err(refusal(
            "a certificate would not match its key; rotate both with one command, or add --force",
        ));
    }
    let secrets = items.iter().chain(changed_results(&results)).map(|item| item.id).collect();
    let tasks = if request.tasks.is_empty() {
        choose(manager, by, &secrets).await?
    } else {
        manager.read_scoped(by, |scoped| named(scoped, &secrets, &request.tasks))?
    };
    Ok(Command::BeginTrial { items, results, tasks, mismatches })
}

fn named(
    scoped: ScopedState<'_>,
    secrets: &BTreeSet<SecretId>,
    texts: &[String],
) -> Result<BTreeSet<TaskId>, Status> {
    let mut followers = scoped.state.followers(secrets);
    followers.retain(|task| scoped.service(task.service).is_some());
    let find = |text: &String| {
        let mut found = followers.iter().filter(|task| task.id.as_str().starts_with(text));
        match (found.next(), found.next()) {
            (Some(task), None) if text.len() >= SHORT_ID_LEN => Ok(task.id),
            _ => Err(invalid(format!(
                "no running task {text:?} follows the secret: take an id from 'keyhole secret status', with at least {SHORT_ID_LEN} characters"
            ))),
        }
    };
    texts.iter().map(find).collect()
}

/// One task of each service. The task of a dead container runs on for seconds, so one with a living reader comes first.
async fn choose<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    secrets: &BTreeSet<SecretId>,
) -> Result<BTreeSet<TaskId>, Status> {
    let services = manager.read_scoped(by, |scoped| {
        let mut services = BTreeMap::<ServiceId, (String, Vec<(TaskId, NodeId)>)>::new();
        for task in scoped.state.followers(secrets) {
            let hidden = || refusal("a service outside your scope has the secret, and you could not watch it; name tasks with --canary-task");
            let name = &scoped.service(task.service).ok_or_else(hidden)?.name;
            let (_, tasks) = services.entry(task.service).or_insert_with(|| (name.to_string(), Vec::new()));
            let is_new_enough = scoped.state.nodes().get(&task.node).is_some_and(|node| node.level >= 2);
            tasks.extend((is_new_enough && tasks.len() < CANDIDATES).then_some((task.id, task.node)));
        }
        Ok::<_, Status>(services)
    })?;
    if services.is_empty() {
        return Err(refusal(
            "no running task would get a changed file; rotate it without --canary",
        ));
    }
    let all = || services.values().flat_map(|(_, tasks)| tasks);
    let nodes: BTreeSet<NodeId> = all().map(|(_, node)| *node).collect();
    let request = readers_request(all().map(|(task, _)| *task));
    let answers = reads::gather_each(
        manager,
        &request,
        secrets.iter().map(|id| (*id, nodes.clone())).collect(),
    )
    .await;
    let answers: Vec<_> = answers.iter().map(|(.., answers)| answers.by_task()).collect();
    let fitness = |(task, node): &(TaskId, NodeId)| {
        let reads = answers.iter().filter_map(|by_task| by_task.get(&(*node, *task)));
        reads.map(|it| (!it.readers.is_empty(), !it.holders.is_empty(), it.version != 0)).max()
    };
    let best = |(name, tasks): &(String, Vec<(TaskId, NodeId)>)| {
        let best = tasks.iter().filter_map(|it| Some((fitness(it)?, it.0))).max();
        let none = || {
            refusal(&format!(
                "no task of {name} is on a connected node of 0.3 or later; see 'keyhole service ps {name}'"
            ))
        };
        best.map(|(_, task)| task).ok_or_else(none)
    };
    services.values().map(best).collect()
}

fn refusal(reason: &str) -> Status {
    Status::failed_precondition(format!(
        "cannot try the new version, so nothing has changed: {reason}"
    ))
}

/// The question that also finds the processes with the shown version, in these tasks.
pub(super) fn readers_request(tasks: impl Iterator<Item = TaskId>) -> v1::ReadsQuestion {
    let readers_of: Vec<_> = tasks.map(|task| task.to_string()).collect();
    v1::ReadsQuestion { with_readers: !readers_of.is_empty(), readers_of, ..Default::default() }
}

/// The trial of a secret, with those of its canaries that have the secret.
pub(super) fn describe(
    scoped: ScopedState<'_>,
    secret: &Secret,
    answers: &[(SecretId, BTreeSet<NodeId>, NodeAnswers)],
) -> Option<v1::TrialInfo> {
    let trial = secret.trial.as_ref()?;
    let state = scoped.state;
    let end_of = |canary: &Canary| {
        answers.iter().find_map(|(carrier, _, answers)| {
            let version = state.secrets().get(carrier)?.trial.as_ref()?.version.get();
            let mut ends = answers.of_node(canary.node)?.ends.iter();
            ends.find(|end| {
                end.task == canary.task.as_str() && end.version == version && !end.restart
            })
            .cloned()
        })
    };
    let describe = |canary: &Canary| {
        let task = state.tasks().get(&canary.task).filter(|task| task.end.is_none());
        let service = scoped.service(canary.service);
        let pattern = task.map(|task| pattern_in(state, task, secret));
        // A canary of another secret of the trial may not have this one.
        (pattern != Some(None)).then(|| v1::CanaryInfo {
            task: canary.task.to_string(),
            service: service.map(|it| it.name.to_string()).unwrap_or_default(),
            hostname: state
                .nodes()
                .get(&canary.node)
                .map(|it| it.hostname.clone())
                .unwrap_or_default(),
            pod: service
                .and(task)
                .and_then(|it| it.pod.as_ref())
                .map(ToString::to_string)
                .unwrap_or_default(),
            is_running: task.is_some(),
            may_move: canary.may_move,
            is_told: service.is_some_and(|it| it.spec.labels.value(OnRotate::LABEL).is_some())
                || pattern == Some(Some(ReadPattern::EachUse)),
            end: service.and_then(|_| end_of(canary)),
        })
    };
    let follows = |service: &&keyhole_state::Service| {
        let is_tried = |id| state.secrets().get(&id).is_some_and(|it| it.trial.is_some());
        service.live_grants().any(|grant| grant.pinned.is_none() && is_tried(grant.secret))
    };
    let users = state.carriers_of(secret.id).flat_map(|carrier| state.users_of(carrier.id));
    let untried: BTreeSet<String> = users
        .filter(follows)
        .filter(|it| {
            scoped.service(it.id).is_some()
                && trial.canaries.iter().all(|canary| canary.service != it.id)
        })
        .map(|it| it.name.to_string())
        .collect();
    Some(v1::TrialInfo {
        untried_services: untried.into_iter().collect(),
        version: trial.version.get(),
        canaries: trial.canaries.iter().filter_map(describe).collect(),
    })
}

/// How a task reads a secret that it follows, also through results. `None` if it does not follow it.
fn pattern_in(state: &State, task: &Task, secret: &Secret) -> Option<ReadPattern> {
    let has_it = |id: SecretId| {
        let is_result =
            state.template(id).is_some_and(|template| template.inputs.contains(&secret.id));
        id == secret.id
            || is_result && state.secrets().get(&id).is_some_and(|result| result.trial.is_some())
    };
    let grants = state.services().get(&task.service)?.grants_of(task.id).iter();
    grants
        .filter(|grant| grant.pinned.is_none() && has_it(grant.secret))
        .map(|grant| grant.reads)
        .min()
}
