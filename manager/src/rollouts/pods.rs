//! Adds pod statuses from the Kubernetes API, which nodes cannot access, to the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::{self, StreamExt, TryStreamExt};
use keyhole_domain::{OnRotate, Pod, TaskId, Timestamp};
use keyhole_proto::v1;
use keyhole_rollout::{Exit, ExitStatus, Health, Observation, Replica};
use keyhole_state::{Platform, Rollout};

use super::owners::OwnerSearch;
use super::{ObservedRollout, sanitize};
use crate::authz::AuthorizedCaller;
use crate::kubernetes::{ApiError, KubernetesApi, PodLookup, PodStatus};
use crate::manager::Manager;

/// The other connections stay free for the tokens of pods that start.
const CONCURRENT_CALLS: usize = 4;
const SECOND_NANOS: u64 = 1_000_000_000;

/// Tells the nodes how long the pods that restart in place may take to stop.
pub(super) async fn add_grace_periods(
    manager: &Manager,
    by: &AuthorizedCaller,
    requests: &mut [v1::HealthQuestion],
) {
    let Some(api) = &manager.kubernetes else { return };
    // After one failure, the other pods do not wait for the same timeout.
    let mut has_failed = false;
    for request in requests.iter_mut().filter(|request| request.may_act && !request.never_stops) {
        for order in &mut request.orders {
            let pod = manager.view(by, |state| {
                state.running_or_ended_task(&order.task.parse().ok()?)?.pod.clone()
            });
            let Some(pod) = pod else { continue };
            if !has_failed {
                match api.pod(&pod).await {
                    Ok(PodLookup::Found(status)) => order.grace_seconds = status.grace_seconds,
                    Ok(PodLookup::Gone | PodLookup::Forbidden) => {}
                    Err(_) => has_failed = true,
                }
            }
            request.may_act &= !has_failed;
        }
    }
}

pub(super) async fn add_statuses(
    manager: &Manager,
    by: &AuthorizedCaller,
    rollouts: &mut [ObservedRollout],
) {
    // After one failure, the other services do not wait for the same timeout.
    let mut api = manager
        .kubernetes
        .as_ref()
        .ok_or_else(|| "this manager does not run in Kubernetes".to_owned());
    for ObservedRollout { rollout, observation, .. } in rollouts {
        let success = last_job_success(rollout, observation);
        let (pods, ended, evicts) = manager.view(by, |state| {
            let spec = state.services().get(&rollout.service).map(|service| &service.spec);
            // A job's task ends with its run, but Kubernetes keeps the pod.
            let exited: BTreeSet<TaskId> = observation
                .exits
                .iter()
                .filter(|exit| {
                    exit.status != ExitStatus::Stopped
                        && exit.receipt.revision >= rollout.change.revision
                })
                .map(|exit| exit.id.task)
                .collect();
            let mut pods = BTreeMap::new();
            let mut ended = BTreeSet::new();
            for task in state.tasks_of_service(rollout.service).with_ended() {
                let Some(pod) = &task.pod else { continue };
                if task.end.is_some() {
                    ended.insert(task.id);
                }
                if task.end.is_none() || exited.contains(&task.id) {
                    pods.insert(task.id, pod.clone());
                }
            }
            if spec.is_some_and(|spec| !spec.pods.is_empty()) {
                // Somebody has deleted the other pods, so their exits were deliberate.
                observation.exits.retain(|exit| pods.contains_key(&exit.id.task));
                observation.replicas.retain(|replica| pods.contains_key(&replica.id.task));
            }
            (pods, ended, spec.and_then(|spec| spec.on_rotate()) == Some(OnRotate::Restart))
        });
        let search = manager.view(by, |state| OwnerSearch::new(state, rollout, observation));
        if let Ok(client) = api
            && let Err(error) = add_pod_statuses(client, &pods, evicts, search, observation).await
        {
            api = Err(sanitize(&error.to_string()));
        }
        observation.replicas.retain(|replica| !ended.contains(&replica.id.task));
        observation
            .exits
            .retain(|exit| exit.id.platform == Platform::Job || !ended.contains(&exit.id.task));
        if let Err(reason) = &api {
            observation.exits.retain(|exit| !pods.contains_key(&exit.id.task));
            for replica in observation
                .replicas
                .iter_mut()
                .filter(|replica| pods.contains_key(&replica.id.task))
            {
                replica.health = Health::Unknown;
                replica.detail = Some(reason.clone());
            }
        }
        if let Some(success) = success
            && observation.exits.iter().all(|exit| exit.id.task != success.id.task)
        {
            observation.exits.push(success);
        }
    }
}

/// The run that clears a job's failure, even if Kubernetes has deleted its pod at once.
fn last_job_success(rollout: &Rollout, observation: &Observation) -> Option<Exit> {
    let failed = &rollout.progress.failure.as_ref()?.finding.replica;
    let (Platform::Job, Some(owner)) = (failed.platform, &failed.owner) else { return None };
    // Only its name tells to which CronJob a deleted pod has belonged.
    let prefix = format!("{}/{}-", owner.namespace, owner.name);
    let own = observation.exits.iter().filter(|exit| exit.id.name.starts_with(&prefix));
    own.max_by_key(|exit| exit.at).filter(|last| last.status == ExitStatus::Code(0)).cloned()
}

async fn add_pod_statuses(
    api: &KubernetesApi,
    pods: &BTreeMap<TaskId, Pod>,
    evicts: bool,
    search: Option<OwnerSearch>,
    observation: &mut Observation,
) -> Result<(), ApiError> {
    let calls = stream::iter(pods.clone())
        .map(|(task, pod)| async move { api.pod(&pod).await.map(|answer| (task, answer)) });
    let answers: BTreeMap<TaskId, PodLookup> =
        calls.buffer_unordered(CONCURRENT_CALLS).try_collect().await?;
    let mut evictable = BTreeSet::new();
    if evicts {
        let namespaces: BTreeSet<String> = pods.values().map(|pod| pod.namespace.clone()).collect();
        for namespace in namespaces {
            if api.may_evict(&namespace).await? {
                evictable.insert(namespace);
            } else {
                observation.is_without_pod_rights = true;
            }
        }
    }
    if let Some(search) = search {
        search.add_owners(api, &answers, observation).await?;
    }
    observation.is_without_pod_rights |=
        answers.values().any(|answer| matches!(answer, PodLookup::Forbidden));
    let platform = |task, status: &PodStatus| {
        if status.is_job {
            Platform::Job
        } else if status.controller.is_some()
            && pods.get(&task).is_some_and(|pod| evictable.contains(&pod.namespace))
        {
            Platform::Pod
        } else {
            Platform::Supervised
        }
    };
    observation
        .replicas
        .retain(|replica| !matches!(answers.get(&replica.id.task), Some(PodLookup::Gone)));
    observation.exits.retain(|exit| !matches!(answers.get(&exit.id.task), Some(PodLookup::Gone)));
    for replica in &mut observation.replicas {
        if let Some(PodLookup::Found(status)) = answers.get(&replica.id.task) {
            replica.id.platform = platform(replica.id.task, status);
            set_health(replica, status);
        }
    }
    for exit in &mut observation.exits {
        if let Some(PodLookup::Found(status)) = answers.get(&exit.id.task) {
            exit.id.platform = platform(exit.id.task, status);
            exit.is_restarted = !status.is_ready && status.is_past_start && !status.is_job;
        }
    }
    restart_held_back_pods_in_place(&answers, observation);
    Ok(())
}

/// Leaves out the pods for which that is useless or an outage. The leader refuses their steps.
fn restart_held_back_pods_in_place(
    answers: &BTreeMap<TaskId, PodLookup>,
    observation: &mut Observation,
) {
    let mut tasks = BTreeSet::new();
    for Replica { id, .. } in &observation.replicas {
        if let Some(PodLookup::Found(status)) = answers.get(&id.task)
            && observation.is_held_back(id)
            && !status.has_volume_in_init_container
            && !observation.is_last_serving(id)
        {
            tasks.insert(id.task);
        }
    }
    let running = observation.replicas.iter_mut().map(|replica| &mut replica.id);
    let runs = running.chain(observation.exits.iter_mut().map(|exit| &mut exit.id));
    for run in runs.filter(|run| tasks.contains(&run.task)) {
        run.platform = Platform::Supervised;
    }
}

fn set_health(replica: &mut Replica, status: &PodStatus) {
    let since = Timestamp(status.since.0 + SECOND_NANOS).min(replica.observed_at);
    replica.is_checked = status.has_probe;
    if status.is_ready {
        // The node notices a container's exit before Kubernetes does.
        replica.health_since = since.max(replica.health_since);
        replica.health = Health::Healthy;
        replica.detail = None;
    } else {
        replica.health_since = since;
        replica.health = if status.was_last_ready {
            Health::Unknown
        } else if status.is_past_start {
            Health::Unhealthy
        } else {
            Health::Starting
        };
        replica.detail =
            Some(status.waiting.as_deref().map_or_else(|| "it is not ready".to_owned(), sanitize));
    }
}
