//! Adds the workloads of pods to an observation.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::TaskId;
use keyhole_rollout::Observation;
use keyhole_state::{OwnerRef, Rollout, Service, State};

use super::records::sanitize;
use crate::kubernetes::{ApiError, KubernetesApi, PodLookup};

/// What the state says about the pods of one rollout.
pub(super) struct OwnerSearch {
    service: Service,
    last_index: u64,
    /// The owners of pods that may be gone.
    awaited: BTreeSet<OwnerRef>,
    /// The tasks on nodes that do not report.
    unobserved: BTreeSet<TaskId>,
}

impl OwnerSearch {
    /// `None` if no rule would use the owners.
    pub(super) fn new(state: &State, rollout: &Rollout, observation: &Observation) -> Option<Self> {
        let service = state.services().get(&rollout.service)?;
        if rollout.is_idle() || service.spec.pods.is_empty() {
            return None;
        }
        let unobserved = state
            .tasks_of_service(service.id)
            .running()
            .filter(|task| !observation.has_answered(task.node));
        Some(Self {
            service: service.clone(),
            last_index: state.index(),
            awaited: rollout
                .progress
                .awaited()
                .chain(rollout.progress.failure.iter().map(|failure| &failure.finding.replica))
                .filter_map(|pod| pod.owner.as_deref().cloned())
                .collect(),
            unobserved: unobserved.map(|task| task.id).collect(),
        })
    }

    pub(super) async fn add_owners(
        self,
        api: &KubernetesApi,
        pods: &BTreeMap<TaskId, PodLookup>,
        observation: &mut Observation,
    ) -> Result<(), ApiError> {
        let mut by_controller = BTreeMap::new();
        let mut by_task = BTreeMap::new();
        let mut by_owner: BTreeMap<_, _> =
            self.awaited.into_iter().map(|id| (id, Vec::new())).collect();
        for (task, pod) in pods {
            let PodLookup::Found(status) = pod else { continue };
            let Some(controller) = &status.controller else { continue };
            if !by_controller.contains_key(controller) {
                by_controller.insert(controller, api.top_owner(controller).await?);
            }
            if let Some(owner) = &by_controller[controller] {
                by_task.insert(*task, owner.clone());
                by_owner.entry(owner.clone()).or_default().push((*task, status));
            }
        }

        let mut owners = BTreeMap::new();
        for (id, pods) in by_owner {
            if let Some(mut owner) = api.owner(&id, &self.service, &pods).await? {
                owner.unobserved =
                    pods.iter().filter(|(task, _)| self.unobserved.contains(task)).count();
                owner.creation_error = owner.creation_error.as_deref().map(sanitize);
                // The number is from before a restore, or from another cluster.
                if owner.rolled_for > self.last_index {
                    owner.rolled_for = 0;
                }
                owners.insert(id, owner);
            }
        }
        observation.owners = owners;
        let running = observation.replicas.iter_mut().map(|replica| &mut replica.id);
        for pod in running.chain(observation.exits.iter_mut().map(|exit| &mut exit.id)) {
            pod.owner = by_task.get(&pod.task).cloned().map(Box::new);
        }
        Ok(())
    }
}
