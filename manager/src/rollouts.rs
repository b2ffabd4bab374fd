//! Gathers the observations from which `keyhole_rollout` judges services.
//!
//! Invariant: a node is asked only after it has confirmed the change, so its answer is about the
//! new files.

mod owners;
mod pods;
mod records;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, OnRotate, ServiceId};
use keyhole_proto::v1;
use keyhole_rollout::{Observation, reload_retry_delay};
use keyhole_state::{Rollout, State, Step};

pub(crate) use self::records::sanitize;
use crate::authz::AuthorizedCaller;
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;
use crate::{clock, node_reports};

pub(crate) const SERVICES_PER_POLL: usize = 32;

/// A rollout as it was when the nodes were polled, and their reports.
pub(crate) struct ObservedRollout {
    pub(crate) rollout: Rollout,
    pub(crate) observation: Observation,
    /// How long before the poll the oldest report was made, in nanoseconds.
    pub(crate) age: u64,
}

/// Whether the nodes also perform the recorded restarts, which only the leader's background task
/// may request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Show,
    Advance,
}

/// The rollouts of these services, with all their nodes still silent.
pub(crate) fn unobserved(state: &State, services: &[ServiceId]) -> Vec<ObservedRollout> {
    let rollouts = services.iter().filter_map(|id| state.rollouts().get(id));
    with_silent_nodes(state, rollouts.cloned().collect())
}

pub(crate) fn with_silent_nodes(state: &State, rollouts: Vec<Rollout>) -> Vec<ObservedRollout> {
    let mut served =
        state.nodes_that_served(&rollouts.iter().map(|rollout| rollout.service).collect());
    let unobserved = rollouts.into_iter().map(|rollout| {
        let mut silent = served.remove(&rollout.service).unwrap_or_default();
        silent.extend(state.tasks_of_service(rollout.service).with_ended().map(|task| task.node));
        silent.retain(|node| !state.has_departed(*node));
        ObservedRollout {
            rollout,
            observation: Observation {
                now: clock::now(),
                unresponsive: silent,
                ..Default::default()
            },
            age: 0,
        }
    });
    unobserved.collect()
}

/// Asks the nodes and Kubernetes about those of these services that have a rollout.
pub(crate) async fn observe(
    manager: &Manager,
    by: &AuthorizedCaller,
    services: &[ServiceId],
    purpose: Purpose,
) -> Vec<ObservedRollout> {
    let rollouts = manager.view(by, |state| unobserved(state, services));
    poll(manager, by, rollouts, purpose).await
}

/// Adds the reports of the nodes and of Kubernetes.
pub(crate) async fn poll(
    manager: &Manager,
    by: &AuthorizedCaller,
    mut rollouts: Vec<ObservedRollout>,
    purpose: Purpose,
) -> Vec<ObservedRollout> {
    if rollouts.is_empty() {
        return rollouts;
    }
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    for chunk in rollouts.chunks_mut(SERVICES_PER_POLL) {
        let nodes = nodes_to_poll(chunk, &sessions);
        let health_requests: BTreeMap<ServiceId, v1::HealthQuestion> = manager.view(by, |state| {
            chunk
                .iter()
                .filter_map(|observed| {
                    Some((
                        observed.rollout.service,
                        health_request(state, &observed.rollout, purpose)?,
                    ))
                })
                .collect()
        });
        let mut request = v1::ReadsQuestion {
            health: health_requests.values().cloned().collect(),
            ..Default::default()
        };
        pods::add_grace_periods(manager, by, &mut request.health).await;
        let now = clock::now();
        let answers = node_reports::poll_nodes(manager, request, &nodes).await;
        for observed in chunk {
            let Some(request) = health_requests.get(&observed.rollout.service) else { continue };
            observed.observation.now = now;
            manager.view(by, |state| {
                for (node, answer) in answers.iter() {
                    if let Some(report) =
                        answer.health.iter().find(|report| report.service == request.service)
                    {
                        records::add_report(state, observed, node, report);
                    }
                }
            });
        }
    }
    pods::add_statuses(manager, by, &mut rollouts).await;
    rollouts
}

/// Returns the connected nodes that have received the changes of their rollouts. Also moves the
/// disconnected nodes from `unresponsive` to `offline`.
fn nodes_to_poll(rollouts: &mut [ObservedRollout], sessions: &ClusterSessions) -> BTreeSet<NodeId> {
    let mut connected = BTreeSet::new();
    let mut behind = BTreeSet::new();
    for ObservedRollout { rollout, observation, .. } in rollouts {
        for node in std::mem::take(&mut observation.unresponsive) {
            let session = sessions.view(node);
            if !session.connected {
                observation.offline.insert(node);
                continue;
            }
            observation.unresponsive.insert(node);
            connected.insert(node);
            if session.revision < rollout.change.revision {
                behind.insert(node);
            }
        }
    }
    &connected - &behind
}

fn health_request(
    state: &State,
    rollout: &Rollout,
    purpose: Purpose,
) -> Option<v1::HealthQuestion> {
    let service = state.services().get(&rollout.service)?;
    // A list of services asks about many idle ones, each of which may have a thousand grants.
    let patterns =
        if rollout.secrets.is_empty() { BTreeMap::new() } else { state.read_patterns(service.id) };
    let secrets = rollout
        .secrets
        .iter()
        .map(|id| (id.to_string(), patterns.get(id).copied().unwrap_or_default().to_record()));
    let restarted_by_nodes = rollout.ordered_steps().filter(|step| !step.is_eviction());
    let retry_delay = if purpose == Purpose::Advance {
        reload_retry_delay(state, rollout, clock::now())
    } else {
        None
    };
    Some(v1::HealthQuestion {
        service: service.name.to_string(),
        change: rollout.change.revision.index,
        secrets: secrets.collect(),
        orders: restarted_by_nodes
            .map(|Step { replica, repeats, .. }| v1::RestartOrder {
                task: replica.task.to_string(),
                run: replica.run.clone(),
                is_broken: rollout.broken_by(replica).is_some(),
                grace_seconds: 0,
                repeats: *repeats,
            })
            .collect(),
        may_act: purpose == Purpose::Advance && rollout.progress.pause.is_none(),
        may_repeat: purpose == Purpose::Advance,
        never_stops: !service.spec.restarts(),
        reload_retry_seconds: retry_delay.map(|delay| delay.as_secs()),
        only_term: service.spec.on_rotate() == Some(OnRotate::TERMINATE),
    })
}
