//! Nodes that leave without an operator: they shut down, or they *expire* after their `--remove-after`.
//!
//! An expiry is no evidence that the machine is gone, because the managers may have been cut off. So a
//! record remains, with which the node returns by its certificate.
//!
//! Invariant: no delivery, wait or rollout looks at expired nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use keyhole_domain::{CERTIFICATE_GRACE_PERIOD, NodeId, Revision, Timestamp};

use crate::apply::CommandEffects;
use crate::{Node, Outcome, Rejection, RowKey, State, TaskEnd};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiredNode {
    /// Its revocations list all that it may have.
    pub node: Node,
    /// The number of the root CA at its expiry.
    pub ca_number: u32,
    /// From then on, its certificate cannot be renewed.
    pub lapses_at: Timestamp,
}

impl ExpiredNode {
    pub(crate) fn has_former_certificate(&self, ca_number: u32) -> bool {
        self.node.former_certificate || self.ca_number != ca_number
    }
}

/// For how long one leader has found each node offline. It counts only while it has a quorum.
#[derive(Debug, Default)]
pub struct OfflineTimes(BTreeMap<NodeId, Duration>);

impl OfflineTimes {
    /// Adds `elapsed`, and returns the nodes that are due to expire. `since_contact` is the time since a
    /// node was last connected, if a manager knows it.
    pub fn advance(
        &mut self,
        state: &State,
        elapsed: Duration,
        since_contact: impl Fn(NodeId) -> Option<Duration>,
    ) -> Vec<NodeId> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for node in state.nodes.values() {
            let Some(limit) = node.remove_after_seconds else { continue };
            let counted = before.get(&node.id).map_or(Duration::ZERO, |time| *time + elapsed);
            let offline = since_contact(node.id).map_or(counted, |time| time.min(counted));
            if offline.as_secs() >= limit.into() {
                due.push(node.id);
            } else {
                self.0.insert(node.id, offline);
            }
        }
        due
    }
}

impl State {
    pub fn expired_nodes(&self) -> &BTreeMap<NodeId, ExpiredNode> {
        &self.expired_nodes
    }

    /// A node whose certificate is accepted.
    pub fn member_or_expired_node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id).or_else(|| Some(&self.expired_nodes.get(&id)?.node))
    }

    /// Whether a node was removed or shut down, so that nothing is expected of it.
    pub fn has_departed(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_none_or(|node| node.shut_down_at.is_some())
    }

    pub(crate) fn note_node_shutdown(
        &mut self,
        at: Timestamp,
        id: NodeId,
        announced: Revision,
    ) -> Result<CommandEffects, Rejection> {
        let node = self.nodes.get_mut(&id).ok_or(Rejection::NotAMember { node: id })?;
        // The machine may have booted again before its old connection timed out.
        if node.cached.values().any(|claim| *claim > announced) {
            return Ok(CommandEffects::rows([], Outcome::Done));
        }
        node.shut_down_at = Some(at);
        node.cached.clear();
        node.revocations.clear();
        let tasks: Vec<_> = self.tasks_of_node(id).running().map(|task| task.id).collect();
        let reason = "its machine was shut down".to_owned();
        let mut effects =
            self.end_tasks(tasks, &TaskEnd { at, rejected: false, missed: true, reason });
        effects.rows.insert(RowKey::Node(id));
        Ok(effects)
    }

    /// Removes a node without suspecting it. One in Kubernetes needs no record, because it can join again.
    pub(crate) fn expire_node(
        &mut self,
        at: Timestamp,
        id: NodeId,
    ) -> Result<CommandEffects, Rejection> {
        let cluster = self.cluster().ok_or(Rejection::NotInitialised)?;
        let node = self.nodes.get(&id).ok_or(Rejection::NotAMember { node: id })?;
        let renewable_seconds = cluster.certificate_seconds + CERTIFICATE_GRACE_PERIOD.as_secs();
        let record = ExpiredNode {
            node: self.with_all_revoked(node),
            ca_number: cluster.ca_number,
            lapses_at: Timestamp(at.0.saturating_add(Timestamp::from_secs(renewable_seconds).0)),
        };
        let mut effects = self.remove_node(id)?;
        if !record.node.is_in_kubernetes() {
            self.expired_nodes.insert(id, record);
            effects.rows.insert(RowKey::ExpiredNode(id));
        }
        Ok(effects)
    }

    /// Makes an expired node a member again. It then claims its running tasks, and learns what has been
    /// revoked meanwhile.
    pub(crate) fn return_node(&mut self, id: NodeId) -> Result<CommandEffects, Rejection> {
        let ca_number = self.cluster().ok_or(Rejection::NotInitialised)?.ca_number;
        let record = self.expired_nodes.remove(&id).ok_or(Rejection::NotAMember { node: id })?;
        let former_certificate = record.has_former_certificate(ca_number);
        let mut node = Node { former_certificate, ..record.node };
        node.served.retain(|service| self.services.contains_key(service));
        node.cached.retain(|service, _| self.services.contains_key(service));
        let mut revocations = std::mem::take(&mut node.revocations);
        self.insert_node(node);

        for revocation in &mut revocations {
            revocation
                .secrets
                .retain(|secret| !self.is_entitled(id, revocation.service, secret.id));
            revocation.unconfirmed = Some(self.revision());
        }
        revocations.retain(|revocation| !revocation.secrets.is_empty());
        let mut effects =
            CommandEffects::rows([RowKey::Node(id), RowKey::ExpiredNode(id)], Outcome::Node(id));
        self.store_revocations(id, revocations, &mut effects);
        Ok(effects)
    }

    /// The expired nodes that can no longer return.
    pub fn lapsed_nodes(&self, now: Timestamp) -> impl Iterator<Item = NodeId> {
        let lapsed = self.expired_nodes.values().filter(move |record| record.lapses_at <= now);
        lapsed.map(|record| record.node.id)
    }

    pub(crate) fn forget_expired_nodes(&mut self, at: Timestamp) -> CommandEffects {
        let lapsed: Vec<NodeId> = self.lapsed_nodes(at).collect();
        for id in &lapsed {
            self.expired_nodes.remove(id);
        }
        CommandEffects::rows(lapsed.into_iter().map(RowKey::ExpiredNode), Outcome::Done)
    }
}
