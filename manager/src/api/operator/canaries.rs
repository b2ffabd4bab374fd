//! Starts, describes and judges canaries. The CLI command that starts a canary acts on the verdict.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{NodeId, OnRotate, ReadPattern, SecretId, TaskId};
use keyhole_evidence::nodes_to_poll;
use keyhole_proto::v1;
use keyhole_rollout::{CanaryJudge, CanaryRequest, CanaryVerdict, Report};
use keyhole_state::plan::canary::{
    TaskActivity, candidates, check_mismatches, find_tasks, read_pattern, uncovered_services,
};
use keyhole_state::{CanaryTask, Command, ScopedState, Secret, State, changed_results};
use tonic::Status;

use super::to_status;
use crate::authz::AuthorizedOperator;
use crate::manager::Manager;
use crate::node_poller::NodeAnswers;
use crate::node_reports::{self, HolderReports};
use crate::rollouts::ObservedRollout;

/// Turns a rotation into a canary, if the caller has asked for one.
pub(super) async fn wrap_in_canary(
    manager: &Manager,
    by: &AuthorizedOperator,
    rotation: Command,
    request: Option<&v1::TrialRequest>,
) -> Result<Command, Status> {
    let Some(request) = request else { return Ok(rotation) };
    let Command::RotateSecrets { items, results, mismatches } = rotation else {
        return Ok(rotation);
    };
    check_mismatches(&mismatches).map_err(to_status)?;
    let secrets = items.iter().chain(changed_results(&results)).map(|item| item.id).collect();
    let tasks = if request.tasks.is_empty() {
        choose_tasks(manager, by, &secrets).await?
    } else {
        manager
            .read_scoped(by, |scoped| find_tasks(scoped, &secrets, &request.tasks))
            .map_err(to_status)?
    };
    Ok(Command::BeginTrial { items, results, tasks, mismatches })
}

/// Chooses one task of each service.
async fn choose_tasks(
    manager: &Manager,
    by: &AuthorizedOperator,
    secrets: &BTreeSet<SecretId>,
) -> Result<BTreeSet<TaskId>, Status> {
    let services =
        manager.read_scoped(by, |scoped| candidates(scoped, secrets)).map_err(to_status)?;
    let tasks: Vec<_> = services.iter().flat_map(|service| &service.tasks).collect();
    let nodes: BTreeSet<NodeId> = tasks.iter().map(|(_, node)| *node).collect();
    let request = readers_request(tasks.iter().map(|(task, _)| *task));
    let answers = node_reports::poll_per_secret(
        manager,
        &request,
        secrets.iter().map(|id| (*id, nodes.clone())).collect(),
    )
    .await;
    let answers: Vec<_> = answers.iter().map(|(.., answers)| answers.by_task()).collect();
    let mut chosen = BTreeSet::new();
    for service in &services {
        let best = service.best(|task, node| {
            answers.iter().filter_map(|by_task| Some(activity(by_task.get(&(node, task))?))).max()
        });
        chosen.insert(best.map_err(to_status)?);
    }
    Ok(chosen)
}

fn activity(reads: &v1::SecretReads) -> TaskActivity {
    TaskActivity {
        has_readers: !reads.readers.is_empty(),
        has_holders: !reads.holders.is_empty(),
        has_read: reads.version != 0,
    }
}

/// A request that also lists the readers in the canary tasks of a secret.
pub(super) fn reads_request(state: &State, secret: SecretId) -> v1::ReadsQuestion {
    let version = state.secrets().get(&secret).and_then(|secret| secret.canary.as_ref());
    let canaries = version.iter().flat_map(|version| &version.canaries);
    readers_request(canaries.map(|canary| canary.task))
}

/// A request that also lists the processes of these tasks that have read the served version.
fn readers_request(tasks: impl Iterator<Item = TaskId>) -> v1::ReadsQuestion {
    let readers_of: Vec<_> = tasks.map(|task| task.to_string()).collect();
    v1::ReadsQuestion { with_readers: !readers_of.is_empty(), readers_of, ..Default::default() }
}

/// Asks the nodes which processes have these secrets.
pub(super) async fn poll_reads(
    manager: &Manager,
    by: &AuthorizedOperator,
    secrets: &[SecretId],
) -> Vec<(SecretId, HolderReports)> {
    let polls = manager.view(by, |state| {
        secrets.iter().map(|id| (reads_request(state, *id), nodes_to_poll(state, *id))).collect()
    });
    secrets.iter().copied().zip(HolderReports::gather_many(manager, polls).await).collect()
}

pub(super) fn verdict(
    viewer: ScopedState<'_>,
    question: v1::CanaryQuestion,
    reads: &[(SecretId, HolderReports)],
    observed: &[ObservedRollout],
) -> v1::CanaryVerdict {
    let rollouts =
        observed.iter().filter_map(|ObservedRollout { rollout, observation, .. }| {
            Some(Report::new(viewer, viewer.service(rollout.service)?, rollout, observation))
        });
    let judge = CanaryJudge {
        rollouts: &Vec::from_iter(rollouts),
        request: CanaryRequest {
            soak_time: Duration::from_millis(question.soak_millis),
            waited: Duration::from_millis(question.waited_millis),
            has_check: question.has_check,
        },
    };
    let secrets = reads
        .iter()
        .filter_map(|(id, reads)| Some((viewer.secret(*id)?, reads.reports(viewer.state))));
    let (has_passed, lines) = match judge.verdict(&Vec::from_iter(secrets)) {
        CanaryVerdict::Passed(evidence) => (v1::Verdict::Yes, evidence),
        CanaryVerdict::Pending(awaited) => (v1::Verdict::NotKnown, vec![awaited]),
        CanaryVerdict::Failed(reason) => (v1::Verdict::No, vec![reason]),
    };
    v1::CanaryVerdict { has_passed: has_passed.into(), lines }
}

/// The canary version of a secret, with the canary tasks that have this secret.
pub(super) fn describe(
    scoped: ScopedState<'_>,
    secret: &Secret,
    answers: &[(SecretId, BTreeSet<NodeId>, NodeAnswers)],
) -> Option<v1::TrialInfo> {
    let canary_version = secret.canary.as_ref()?;
    let canaries = &canary_version.canaries;
    Some(v1::TrialInfo {
        untried_services: uncovered_services(scoped, secret.id, canaries).into_iter().collect(),
        version: canary_version.version.get(),
        canaries: canaries
            .iter()
            .filter_map(|canary| describe_task(scoped, secret, canary, answers))
            .collect(),
    })
}

fn describe_task(
    scoped: ScopedState<'_>,
    secret: &Secret,
    canary: &CanaryTask,
    answers: &[(SecretId, BTreeSet<NodeId>, NodeAnswers)],
) -> Option<v1::CanaryInfo> {
    let state = scoped.state;
    let task = state.running_task(&canary.task);
    let pattern = match task {
        // The task may have been chosen for another secret of the same rotation.
        Some(task) => Some(read_pattern(state, task, secret.id)?),
        None => None,
    };
    let node = state.nodes().get(&canary.node);
    let mut info = v1::CanaryInfo {
        task: canary.task.to_string(),
        hostname: node.map(|node| node.hostname.clone()).unwrap_or_default(),
        is_running: task.is_some(),
        may_move: canary.may_move,
        is_told: pattern == Some(ReadPattern::EachUse),
        ..Default::default()
    };
    if let Some(service) = scoped.service(canary.service) {
        info.service = service.name.to_string();
        info.pod =
            task.and_then(|task| task.pod.as_ref()).map(ToString::to_string).unwrap_or_default();
        info.is_told |= service.spec.labels.value(OnRotate::LABEL).is_some();
        info.end = find_exit(state, canary, answers);
    }
    Some(info)
}

/// The exit of a program that had read the canary version, unless it was a requested restart.
fn find_exit(
    state: &State,
    canary: &CanaryTask,
    answers: &[(SecretId, BTreeSet<NodeId>, NodeAnswers)],
) -> Option<v1::ProgramEnd> {
    answers.iter().find_map(|(carrier, _, answers)| {
        let version = state.secrets().get(carrier)?.canary.as_ref()?.version.get();
        let mut exits = answers.get(canary.node)?.ends.iter();
        exits
            .find(|exit| {
                exit.task == canary.task.as_str() && exit.version == version && !exit.restart
            })
            .cloned()
    })
}
