//! Records what a node may still hold after its access was revoked.
//!
//! An offline node keeps serving its files, and a process keeps what it has read. Neither is
//! visible in the current grants and tasks.
//!
//! Invariant: from cluster level 3 on, a revocation stays until the node has confirmed it and all
//! tasks that ran before it have ended.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    NodeId, PodPattern, ReadPattern, Revision, SecretId, ServiceId, ServiceName, TaskId,
};

use crate::apply::CommandEffects;
use crate::task::MAX_LIVE_TASKS;
use crate::{Command, Grant, Node, Outcome, Rejection, RowKey, Service, State, min_level};

/// The secrets revoked from one service on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// The service, which may have been removed.
    pub service: ServiceId,
    pub name: ServiceName,
    /// Sorted by id.
    pub secrets: Vec<RevokedSecret>,
    /// The tasks that may have read these secrets, and have not ended.
    pub tasks: BTreeSet<TaskId>,
    /// The revision of the latest revocation, until the node confirms it.
    pub unconfirmed: Option<Revision>,
}

/// The secret of a revoked grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokedSecret {
    /// The secret, which may have been removed.
    pub id: SecretId,
    /// The inputs of its template. The result of a `field=` is erased with its last grant.
    pub inputs: BTreeSet<SecretId>,
    /// How the programs used the file.
    pub reads: ReadPattern,
}

/// What the nodes could get before a command that may revoke something.
#[derive(Debug, Default)]
pub(crate) struct Entitlements(BTreeMap<ServiceId, Entitlement>);

#[derive(Debug)]
struct Entitlement {
    name: ServiceName,
    secrets: Vec<RevokedSecret>,
    pods: Vec<PodPattern>,
    /// The nodes that have served the service and were allowed to, with their running tasks.
    nodes: BTreeMap<NodeId, BTreeSet<TaskId>>,
}

impl Revocation {
    /// The secrets and their inputs, until the node has confirmed the revocation.
    pub fn pending_secrets(&self) -> impl Iterator<Item = SecretId> {
        let pending = if self.unconfirmed.is_some() { &self.secrets[..] } else { &[] };
        pending.iter().flat_map(|secret| secret.inputs.iter().copied().chain([secret.id]))
    }

    fn merge(&mut self, later: Self) {
        self.secrets.retain(|old| later.secrets.iter().all(|new| new.id != old.id));
        self.secrets.extend(later.secrets);
        self.secrets.sort_by_key(|secret| secret.id);
        self.tasks.extend(later.tasks);
        self.unconfirmed = later.unconfirmed;
    }

    fn is_complete(&self) -> bool {
        self.unconfirmed.is_none() && self.tasks.is_empty()
    }
}

impl Node {
    /// Whether serving `revision` confirms one of the node's pending revocations.
    pub fn confirms_revocation(&self, revision: Revision) -> bool {
        self.revocations
            .iter()
            .filter_map(|revocation| revocation.unconfirmed)
            .any(|revoked_at| revoked_at <= revision)
    }

    pub(crate) fn add_revocation(&mut self, new: Revocation) {
        match self.revocations.iter_mut().find(|existing| existing.service == new.service) {
            Some(existing) => existing.merge(new),
            None => self.revocations.push(new),
        }
    }
}

impl State {
    /// All revocations that may still matter, each with its node.
    pub fn revocations(&self) -> Vec<(NodeId, &Revocation)> {
        let stored = self
            .nodes
            .values()
            .flat_map(|node| node.revocations.iter().map(|revocation| (node.id, revocation)));
        stored.collect()
    }

    /// For each of these services, the nodes that have run one of its tasks.
    pub fn nodes_that_served(
        &self,
        services: &BTreeSet<ServiceId>,
    ) -> BTreeMap<ServiceId, BTreeSet<NodeId>> {
        let mut served: BTreeMap<ServiceId, BTreeSet<NodeId>> = BTreeMap::new();
        for node in self.nodes.values() {
            for service in node.served.intersection(services) {
                served.entry(*service).or_default().insert(node.id);
            }
        }
        served
    }

    /// Whether the tasks of a service may get its secrets on this node.
    pub fn may_serve(&self, node: NodeId, service: &Service) -> bool {
        self.nodes.get(&node).is_some_and(|node| self.refusal(service, node).is_none())
    }

    /// Whether a task of this service on this node may get this secret.
    pub fn is_entitled(&self, node: NodeId, service: ServiceId, secret: SecretId) -> bool {
        self.services.get(&service).is_some_and(|service| {
            service.live_grants().any(|grant| grant.secret == secret)
                && self.may_serve(node, service)
        })
    }

    /// A copy of a node whose revocations cover all the files that it may have.
    pub(crate) fn with_all_revoked(&self, node: &Node) -> Node {
        let mut copy = node.clone();
        for service in node.cached.keys().filter_map(|id| self.services.get(id)) {
            copy.add_revocation(Revocation {
                service: service.id,
                name: service.name.clone(),
                secrets: self.revoked_secrets(service.live_grants()),
                tasks: self.running_task_ids(node.id, service.id),
                unconfirmed: Some(self.revision()),
            });
        }
        copy
    }

    /// Captures the access that a command may revoke. Call this before a command is applied, and
    /// [`Self::track_revocations`] after it.
    pub(crate) fn affected_entitlements(&self, command: &Command) -> Entitlements {
        if self.level < min_level::REVOCATIONS {
            return Entitlements::default();
        }
        let entitlements = self
            .affected_services(command)
            .into_iter()
            .filter_map(|(id, nodes)| Some((id, self.entitlement(self.services.get(&id)?, nodes))));
        Entitlements(entitlements.collect())
    }

    /// The services from which a command may revoke secrets, each with the nodes concerned.
    fn affected_services(&self, command: &Command) -> BTreeMap<ServiceId, BTreeSet<NodeId>> {
        let services: BTreeSet<ServiceId> = match command {
            Command::UpdateService { id, .. }
            | Command::RollbackService { id }
            | Command::RemoveService { id } => [*id].into(),
            Command::ApplyServices { changes } => changes.iter().map(|change| change.id).collect(),
            Command::ChangeCluster(change) if change.unconstrained.is_some() => {
                self.services.keys().copied().collect()
            }
            // Retained grants are dropped with their last task.
            Command::EndTask { id, .. } => {
                let service = self.tasks.get(id).map(|task| task.service);
                service.into_iter().filter(|id| self.has_retained_grants(*id)).collect()
            }
            Command::SyncTasks { node, .. }
            | Command::NoteNodeShutdown { node, .. }
            | Command::ExpireNode { id: node }
            | Command::RemoveNode { id: node, .. } => self
                .tasks_of_node(*node)
                .running()
                .map(|task| task.service)
                .filter(|id| self.has_retained_grants(*id))
                .collect(),
            Command::ChangeNode { id: node, .. } | Command::NoteLevel { node, .. } => {
                let services = self.nodes.get(node).into_iter().flat_map(|node| &node.served);
                return services.map(|service| (*service, [*node].into())).collect();
            }
            // It may take the name of an offline node.
            Command::JoinNode(new) if new.terms.is_some() => {
                self.namesakes(&new.hostname).flat_map(|node| &node.served).copied().collect()
            }
            _ => BTreeSet::new(),
        };
        // Most commands affect no service, and need not scan all nodes.
        if services.is_empty() {
            return BTreeMap::new();
        }
        self.nodes_that_served(&services)
    }

    /// Updates the nodes' records after a successful command.
    pub(crate) fn track_revocations(
        &mut self,
        command: &Command,
        before: Entitlements,
        effects: &mut CommandEffects,
    ) {
        if self.level < min_level::REVOCATIONS {
            return;
        }
        for (service, entitlement) in before.0 {
            self.record_revocations(service, entitlement, effects);
        }
        match command {
            Command::ClaimTask { id, service, node, .. } if self.is_task_running(id) => {
                self.record_claim(*node, *service, effects);
            }
            Command::EndTask { id, node, .. } => {
                let mut revocations = self.stored_revocations(*node).to_vec();
                for revocation in &mut revocations {
                    revocation.tasks.remove(id);
                }
                self.store_revocations(*node, revocations, effects);
            }
            Command::SyncTasks { node, live, .. } => {
                let revocations = self.synced_revocations(*node, live);
                self.store_revocations(*node, revocations, effects);
            }
            _ => {}
        }
    }

    pub(crate) fn confirm_revocations(
        &mut self,
        node: NodeId,
        revision: Revision,
    ) -> Result<CommandEffects, Rejection> {
        let node_record = self.nodes.get(&node).ok_or(Rejection::NotAMember { node })?;
        let mut revocations = node_record.revocations.clone();
        for revocation in &mut revocations {
            revocation.unconfirmed.take_if(|revoked_at| *revoked_at <= revision);
        }
        let mut effects = CommandEffects::rows([], Outcome::Done);
        self.store_revocations(node, revocations, &mut effects);
        Ok(effects)
    }

    /// Whether the node's list of running tasks changes one of its revocations.
    pub(crate) fn revocations_need_sync(&self, node: NodeId, live: &[TaskId]) -> bool {
        self.synced_revocations(node, live) != self.stored_revocations(node)
    }

    fn synced_revocations(&self, node: NodeId, live: &[TaskId]) -> Vec<Revocation> {
        let mut revocations = self.stored_revocations(node).to_vec();
        for revocation in &mut revocations {
            let listed: BTreeSet<&TaskId> = live.iter().collect();
            revocation.tasks.retain(|task| listed.contains(task) || self.is_task_running(task));
            if revocation.unconfirmed.is_some() {
                // These may have started from the node's cache while it was offline.
                let unclaimed = live.iter().filter(|task| !self.is_task_running(task));
                revocation.tasks.extend(unclaimed.take(MAX_LIVE_TASKS));
            }
        }
        revocations
    }

    fn stored_revocations(&self, node: NodeId) -> &[Revocation] {
        self.nodes.get(&node).map_or(&[], |node| &node.revocations)
    }

    pub(crate) fn store_revocations(
        &mut self,
        node: NodeId,
        mut revocations: Vec<Revocation>,
        effects: &mut CommandEffects,
    ) {
        revocations.retain(|revocation| !revocation.is_complete());
        if let Some(node_record) = self.nodes.get_mut(&node)
            && node_record.revocations != revocations
        {
            node_record.revocations = revocations;
            effects.rows.insert(RowKey::Node(node));
        }
    }

    fn has_retained_grants(&self, service: ServiceId) -> bool {
        self.services.get(&service).is_some_and(|service| !service.retained.is_empty())
    }

    fn entitlement(&self, service: &Service, nodes: BTreeSet<NodeId>) -> Entitlement {
        let allowed = nodes.into_iter().filter(|node| {
            self.may_serve(*node, service) && self.may_have_files(*node, service.id)
        });
        let nodes = allowed.map(|node| (node, self.running_task_ids(node, service.id))).collect();
        Entitlement {
            name: service.name.clone(),
            secrets: self.revoked_secrets(service.live_grants()),
            pods: service.spec.pods.clone(),
            nodes,
        }
    }

    fn record_revocations(
        &mut self,
        id: ServiceId,
        before: Entitlement,
        effects: &mut CommandEffects,
    ) {
        let service = self.services.get(&id);
        let admitting = service.filter(|service| !excludes_pods(&before.pods, &service.spec.pods));
        let granted: BTreeSet<SecretId> = admitting
            .into_iter()
            .flat_map(Service::live_grants)
            .map(|grant| grant.secret)
            .collect();

        let mut revocations = Vec::new();
        for (node, tasks) in before.nodes {
            let may_serve = admitting.is_some_and(|service| self.may_serve(node, service));
            let revoked =
                before.secrets.iter().filter(|secret| !may_serve || !granted.contains(&secret.id));
            let secrets: Vec<_> = revoked.cloned().collect();
            // A shutdown drops the grants that its tasks have retained.
            if !secrets.is_empty() && !self.has_departed(node) {
                let name = before.name.clone();
                let unconfirmed = Some(self.revision());
                revocations
                    .push((node, Revocation { service: id, name, secrets, tasks, unconfirmed }));
            }
        }

        if service.is_none() {
            for node in self.nodes.values_mut() {
                node.cached.remove(&id);
                if node.served.remove(&id) {
                    effects.rows.insert(RowKey::Node(node.id));
                }
            }
        }
        for (node, revocation) in revocations {
            if let Some(node_record) = self.nodes.get_mut(&node) {
                node_record.add_revocation(revocation);
                effects.rows.insert(RowKey::Node(node));
                effects.nodes.insert(node);
            }
        }
    }

    pub(crate) fn running_task_ids(&self, node: NodeId, service: ServiceId) -> BTreeSet<TaskId> {
        self.tasks_of_node(node)
            .running()
            .filter(|task| task.service == service)
            .map(|task| task.id)
            .collect()
    }

    /// Returns one record for each secret of these grants. If a secret has several grants, the
    /// strictest `reads=` wins.
    pub(crate) fn revoked_secrets<'a>(
        &self,
        grants: impl Iterator<Item = &'a Grant>,
    ) -> Vec<RevokedSecret> {
        let mut patterns: BTreeMap<SecretId, ReadPattern> = BTreeMap::new();
        for grant in grants {
            let pattern = patterns.entry(grant.secret).or_insert(grant.reads);
            *pattern = grant.reads.min(*pattern);
        }
        patterns
            .into_iter()
            .map(|(id, reads)| {
                let inputs =
                    self.template(id).into_iter().flat_map(|template| template.all_inputs());
                RevokedSecret { id, inputs: inputs.collect(), reads }
            })
            .collect()
    }
}

/// Whether a task that `before` admits may be refused by `after`. Without patterns, a service is
/// only for tasks that are not pods.
fn excludes_pods(before: &[PodPattern], after: &[PodPattern]) -> bool {
    before.is_empty() != after.is_empty() || before.iter().any(|pattern| !after.contains(pattern))
}
