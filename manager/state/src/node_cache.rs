//! Records which services each node has run, and whose files it may still have. An offline node can
//! start tasks with those.
//!
//! Invariant: only the node's own report clears a record, and never one that is older than the
//! service's last claim there. Time does not, because an offline node can keep a task running.

use keyhole_domain::{NodeId, Revision, ServiceId};

use crate::apply::CommandEffects;
use crate::{Outcome, Rejection, RowKey, State, min_level};

impl State {
    /// Whether a node that has run a service may still have its files, in a task or in its cache.
    pub fn may_have_files(&self, node: NodeId, service: ServiceId) -> bool {
        self.level < min_level::NODE_CACHES
            || self.nodes.get(&node).is_some_and(|node| node.cached.contains_key(&service))
    }

    /// The records that a report clears. `is_listed` says whether the report has a service's name.
    pub fn dropped_from_cache(
        &self,
        node: NodeId,
        revision: Revision,
        is_listed: impl Fn(&str) -> bool,
    ) -> Vec<ServiceId> {
        let cached = self.nodes.get(&node).into_iter().flat_map(|node| node.cached.keys());
        cached
            .filter_map(|id| self.services.get(id))
            .filter(|service| !is_listed(service.name.as_str()))
            .map(|service| service.id)
            .filter(|service| self.is_idle_since(node, *service, revision))
            .collect()
    }

    pub(crate) fn forget_cache(
        &mut self,
        node: NodeId,
        revision: Revision,
        services: &[ServiceId],
    ) -> Result<CommandEffects, Rejection> {
        let idle: Vec<_> =
            services.iter().filter(|id| self.is_idle_since(node, **id, revision)).collect();
        let record = self.nodes.get_mut(&node).ok_or(Rejection::NotAMember { node })?;
        for service in idle {
            record.cached.remove(service);
        }
        Ok(CommandEffects::rows([RowKey::Node(node)], Outcome::Done))
    }

    /// Whether the node has no task of the service, and has claimed none after `revision`.
    fn is_idle_since(&self, node: NodeId, service: ServiceId, revision: Revision) -> bool {
        let last_claim = self.nodes.get(&node).and_then(|node| node.cached.get(&service));
        last_claim.is_some_and(|claim| *claim <= revision)
            && self.tasks_of_node(node).running().all(|task| task.service != service)
    }

    pub(crate) fn record_claim(
        &mut self,
        node: NodeId,
        service: ServiceId,
        effects: &mut CommandEffects,
    ) {
        let revision = self.revision();
        let tracks_caches = self.level >= min_level::NODE_CACHES;
        let Some(claimant) = self.nodes.get_mut(&node) else { return };
        claimant.shut_down_at = None;
        if tracks_caches {
            claimant.cached.insert(service, revision);
        }
        if claimant.served.insert(service) || tracks_caches {
            effects.rows.insert(RowKey::Node(node));
        }
    }
}
