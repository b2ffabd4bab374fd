//! Computes which secrets a node gets.
//!
//! Invariant: a node gets a secret only for a task that it runs and is allowed to run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{
    AssignedGrant, AssignedTask, Assignment, Constraint, NodeId, Pod, SecretId, ServiceId, ValueKey,
};
use parking_lot::Mutex;

use crate::level::level_refusal;
use crate::task::PAUSED_REASON;
use crate::{Availability, Grant, Node, Service, State, Task, UnconstrainedPolicy, min_level};

/// Whether a task gets secrets now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskAdmission {
    /// The task gets the secrets of its service.
    Admitted,
    /// The task gets no secrets, because it may not run on its node. The text is the reason.
    Rejected(String),
    /// The task has ended.
    Ended,
}

/// A service's grants, each resolved to a version. If one grant cannot be resolved, the service's
/// tasks get no files at all, and the error is the reason.
type ResolvedGrants = Result<Arc<[AssignedGrant]>, String>;

/// Caches each service's resolved grants, which its tasks share unless they retain other grants or
/// are canaries. Equality ignores the cache, because it is derived from the rest of the state.
#[derive(Debug, Default)]
pub(crate) struct GrantCache(Mutex<BTreeMap<ServiceId, ResolvedGrants>>);

impl Clone for GrantCache {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }
}

impl PartialEq for GrantCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for GrantCache {}

impl State {
    /// The tasks that run on a node, with their files.
    ///
    /// A machine that is not a node of the cluster gets an empty list. If a task may not run on
    /// this node, the list has the task without files, but with the reason. Secrets that no task on
    /// this node needs are left out.
    pub fn assignment(&self, node: NodeId) -> Assignment {
        let tasks = if self.nodes.contains_key(&node) {
            self.tasks_of_node(node).running().filter_map(|task| self.assigned_task(task)).collect()
        } else {
            Vec::new()
        };
        Assignment { revision: self.revision(), tasks }
    }

    /// Whether a task may get secrets on its node now.
    pub fn admission(&self, task: &Task) -> TaskAdmission {
        if let Some(end) = &task.end {
            return if end.rejected {
                TaskAdmission::Rejected(end.reason.clone())
            } else {
                TaskAdmission::Ended
            };
        }
        let (Some(service), Some(node)) =
            (self.services.get(&task.service), self.nodes.get(&task.node))
        else {
            return TaskAdmission::Ended;
        };
        self.task_refusal(task, service, node)
            .map_or(TaskAdmission::Admitted, TaskAdmission::Rejected)
    }

    /// Why a running task would get no files with this service and node.
    pub(crate) fn task_refusal(
        &self,
        task: &Task,
        service: &Service,
        node: &Node,
    ) -> Option<String> {
        self.refusal(service, node)
            .or_else(|| pod_refusal(service, node, task.pod.as_ref(), self.level))
            .or_else(|| task.waits_for_node.then(|| PAUSED_REASON.to_owned()))
    }

    /// A constraint that no node meets, which suggests a typo. `None` while the cluster has no
    /// nodes.
    pub fn unmet_constraint<'a>(&self, constraints: &'a [Constraint]) -> Option<&'a Constraint> {
        constraints.iter().find(|constraint| {
            !self.nodes.is_empty()
                && !self.nodes.values().any(|node| constraint.admits(&node.facts()))
        })
    }

    /// A refusal, if all nodes that meet these constraints are refused because of how they have joined.
    pub(crate) fn refusal_by_all(&self, constraints: &[Constraint]) -> Option<String> {
        let mut refusal = None;
        for node in self.nodes.values() {
            if constraints.iter().all(|constraint| constraint.admits(&node.facts())) {
                refusal = Some((node, node.placement_refusal(constraints, self.level)?));
            }
        }
        refusal.map(|(node, reason)| format!("node {} {reason}", node.hostname))
    }

    /// Why `node` may not run `service`, or `None` if it may.
    pub(crate) fn refusal(&self, service: &Service, node: &Node) -> Option<String> {
        if node.availability == Availability::Drain {
            return Some(format!("node {} is drained", node.hostname));
        }
        if let Some(reason) = level_refusal(service, &node.hostname, node.level) {
            return Some(reason);
        }
        let constraints = &service.spec.constraints;
        let deny = self
            .cluster
            .as_ref()
            .is_none_or(|cluster| cluster.unconstrained == UnconstrainedPolicy::Deny);
        if self.requires_placements() {
            if !service.spec.is_placed() {
                return Some(format!(
                    "service {} does not say on which nodes it runs",
                    service.name
                ));
            }
        } else if service.spec.is_unconstrained() && deny {
            return Some(format!(
                "service {} has no constraint, and this cluster asks for one (unconstrained=deny)",
                service.name
            ));
        }
        let reason = node.placement_refusal(constraints, self.level)?;
        Some(format!("node {} {reason}", node.hostname))
    }

    /// The description of a task for its node. It contains the task's files, or the reason why the
    /// task gets no files. `None` if the task has ended.
    pub fn assigned_task(&self, task: &Task) -> Option<AssignedTask> {
        let service = self.services.get(&task.service)?;
        // A node keeps the files of such a task out of its offline cache.
        let is_canary = self.is_canary(task) || self.is_attempting(task);
        let resolved = match self.admission(task) {
            TaskAdmission::Admitted if is_canary || service.retained_by(task.id).is_some() => {
                service
                    .grants_of(task.id)
                    .iter()
                    .map(|grant| self.resolve_grant(service, grant, Some(task)))
                    .collect()
            }
            TaskAdmission::Admitted => self.resolved_grants(service),
            TaskAdmission::Rejected(reason) => Err(reason),
            TaskAdmission::Ended => return None,
        };
        let (grants, rejected) = match resolved {
            Ok(grants) => (grants, None),
            Err(reason) => ([].into(), Some(reason)),
        };
        // The leader orders restarts, so the node need not know of them.
        let on_rotate = service.spec.on_rotate().filter(|action| !action.is_restart());
        Some(AssignedTask {
            id: task.id,
            service: service.name.clone(),
            grants,
            rejected,
            on_rotate,
            is_canary,
        })
    }

    fn resolved_grants(&self, service: &Service) -> ResolvedGrants {
        if let Some(cached) = self.resolved.0.lock().get(&service.id) {
            return cached.clone();
        }
        let resolved = self.resolve_grants(service);
        self.resolved.0.lock().insert(service.id, resolved.clone());
        resolved
    }

    fn resolve_grants(&self, service: &Service) -> ResolvedGrants {
        service.spec.grants.iter().map(|grant| self.resolve_grant(service, grant, None)).collect()
    }

    /// Checks that the cached files match the rest of the state.
    pub(crate) fn verify_grant_cache(&self) -> Result<(), String> {
        for (id, cached) in &*self.resolved.0.lock() {
            let actual = self.services.get(id).map(|service| self.resolve_grants(service));
            if actual.as_ref() != Some(cached) {
                return Err(format!("service {id} grants {actual:?}, its tasks get {cached:?}"));
            }
        }
        Ok(())
    }

    fn resolve_grant(
        &self,
        service: &Service,
        grant: &Grant,
        task: Option<&Task>,
    ) -> Result<AssignedGrant, String> {
        let missing = || format!("the secret of target {} is gone", grant.target);
        let secret = self.secrets.get(&grant.secret).ok_or_else(missing)?;
        let default = service.fixed_version(grant).unwrap_or(secret.current);
        let version = task.map_or(default, |task| self.version_for(task, secret, grant));
        let stored = secret
            .versions
            .get(version)
            .ok_or_else(|| format!("secret {} has no version {version}", secret.name))?;
        Ok(AssignedGrant {
            id: grant.id,
            value: ValueKey { secret: secret.id, version },
            size: u32::try_from(stored.value.size()).unwrap_or(u32::MAX),
            is_written: stored.is_written,
            name: secret.name.clone(),
            target: grant.target.clone(),
            uid: grant.uid,
            gid: grant.gid,
            mode: grant.mode,
            window: service.assigned_window(grant).map(Box::new),
        })
    }

    /// Clears the cached files of a service, and returns the nodes that run its tasks. Every
    /// command that changes a service must call this function and notify these nodes.
    pub(crate) fn invalidate_service(&self, service: ServiceId) -> BTreeSet<NodeId> {
        self.resolved.0.lock().remove(&service);
        let live = self.tasks_of_service(service).running();
        live.map(|task| task.node).collect()
    }

    /// Calls [`Self::invalidate_service`] for each service that grants this secret. Every command
    /// that changes a secret's current version must call this function.
    pub(crate) fn invalidate_secret(&self, secret: SecretId) -> BTreeSet<NodeId> {
        self.services
            .users_of(secret)
            .filter(|service| service.live_grants().any(|grant| grant.secret == secret))
            .flat_map(|service| self.invalidate_service(service.id))
            .collect()
    }
}

/// Why the service's pod patterns reject a task, or `None` if they admit it.
fn pod_refusal(service: &Service, node: &Node, pod: Option<&Pod>, level: u32) -> Option<String> {
    let Service { name, spec, .. } = service;
    let Some(pod) = pod else {
        return (!spec.pods.is_empty())
            .then(|| format!("service {name} is only for pods of Kubernetes"));
    };
    if node.level < min_level::PODS {
        return Some(format!("the keyhole on node {} is too old for pods", node.hostname));
    }
    let namespace = &pod.namespace;
    // The reason is stored with the task, so its text depends on the level.
    if level >= min_level::NAMESPACE_REFUSALS
        && !spec.pods.is_empty()
        && !spec.pods.iter().any(|pattern| pattern.admits_namespace(namespace))
    {
        return Some(format!(
            "service {name} belongs to another namespace than {namespace}; create a service with its own secrets for each \
             namespace, and write 'service: $(NAMESPACE)-NAME' in the volume"
        ));
    }
    if spec.pods.iter().any(|pattern| pattern.admits(pod)) {
        return None;
    }
    let account = pod.full_account();
    Some(format!(
        "service {name} is not for the pods of the service account {account}; an operator allows them with \
             'keyhole service update --pods-add {account} {name}'"
    ))
}
