//! Root CA rotation: tracks who still needs a certificate from the new root CA, and decides when
//! the previous root CAs can be dropped.
//!
//! Invariants: the current root CA's private key is encrypted for exactly the voting managers. A
//! previous root CA stays trusted until all managers, nodes and operators have a certificate from
//! the current one. It is dropped earlier on an operator's request, at its deadline
//! (`FormerCa::until`), or if there are too many newer root CAs (`MAX_FORMER_CAS`).

use keyhole_domain::{NodeId, Timestamp};

use crate::apply::CommandEffects;
use crate::cluster::MAX_FORMER_CAS;
use crate::{FormerCa, Outcome, Rejection, RowKey, SealedKey, State};

/// How long the previous root CAs stay trusted after a manager was removed, in nanoseconds. The
/// removed manager learns of its removal only if its old certificate is still accepted. This time
/// is long enough, because the removed manager tries to connect several times a second.
const TRUST_AFTER_REMOVAL_NANOS: u64 = 20_000_000_000;

/// How much time the nodes have to renew their certificates after a change of the root CA, in
/// nanoseconds. A node that has not renewed its certificate after this time counts as offline.
const RENEWAL_GRACE_NANOS: u64 = 180_000_000_000;

/// A new root CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCa {
    /// How many root CAs the cluster had before this one.
    pub number: u32,
    /// The certificate of the new root CA, in DER.
    pub certificate: Vec<u8>,
    /// The private key of the new root CA, encrypted for each voting manager.
    pub key: SealedKey,
    /// The root CA that is replaced, with a cross certificate. A peer that trusts only the replaced
    /// root CA needs the cross certificate to accept the new root CA.
    pub former: FormerCa,
}

impl State {
    pub(crate) fn rotate_ca(
        &mut self,
        at: Timestamp,
        new: &NewCa,
    ) -> Result<CommandEffects, Rejection> {
        let voters = self.voters();
        let members = self.members.keys().copied().collect();
        let cluster = self.cluster_mut()?;
        let is_successor = new.number == cluster.ca_number + 1
            && new.former.certificate == cluster.ca_certificate
            && new.key.seals.keys().eq(voters.iter());
        if !is_successor {
            return Err(Rejection::CaRaced { given: new.number, current: cluster.ca_number });
        }
        cluster.replace_ca(at, &new.certificate, &new.key, &new.former);
        cluster.uncertified = members;
        self.mark_operators_uncertified(at);
        let mut rows = vec![RowKey::Cluster];
        for node in self.nodes.values_mut() {
            node.former_certificate = true;
            rows.push(RowKey::Node(node.id));
        }
        let nodes = self.nodes.keys().copied().collect();
        Ok(CommandEffects { nodes, ..CommandEffects::rows(rows, Outcome::Done) })
    }

    /// Marks the operators that need a certificate from the new root CA, except those whose
    /// certificate has expired.
    pub(crate) fn mark_operators_uncertified(&mut self, at: Timestamp) {
        let now_secs = at.0 / 1_000_000_000;
        let ids = self
            .operators
            .values()
            .filter(|operator| operator.not_after >= now_secs || operator.login.is_some())
            .map(|operator| operator.id)
            .collect();
        if let Some(cluster) = &mut self.cluster {
            cluster.uncertified_operators = ids;
        }
    }

    /// Records that a manager has a certificate from root CA `number`, if that is the current one.
    pub(crate) fn note_certificate(
        &mut self,
        member: u64,
        number: u32,
    ) -> Result<CommandEffects, Rejection> {
        let cluster = self.cluster_mut()?;
        let changed = number == cluster.ca_number && cluster.uncertified.remove(&member);
        Ok(CommandEffects::rows(changed.then_some(RowKey::Cluster), Outcome::Done))
    }

    /// Whether to refuse the caller `id` a new certificate. `presented_ca` is the number of the
    /// root CA that signed the caller's current certificate.
    ///
    /// A voting manager has the current root CA's key and issues its own certificates. A caller
    /// with a voter's id and a certificate from a previous root CA may have forged it with that
    /// CA's stolen key. A new certificate would let this attacker talk to the other managers.
    ///
    /// A caller with a certificate from the current root CA is not refused, because it may be a
    /// manager that does not yet know that it was promoted.
    pub fn must_self_issue(&self, id: NodeId, presented_ca: u32) -> bool {
        let is_former_ca = self.cluster().is_none_or(|cluster| cluster.ca_number != presented_ca);
        is_former_ca && self.members.values().any(|member| member.voter && member.node == id)
    }

    /// Records that a node presented a certificate from root CA `number`. Returns the changed row,
    /// if any.
    pub(crate) fn mark_node_certified(&mut self, id: NodeId, number: u32) -> Option<RowKey> {
        let current_ca = self.cluster.as_ref()?.ca_number;
        let node = self.nodes.get_mut(&id)?;
        if number != current_ca || !node.former_certificate {
            return None;
        }
        node.former_certificate = false;
        Some(RowKey::Node(id))
    }

    /// How many managers, nodes and operators still need a certificate of the current root CA.
    pub fn outdated_certificate_count(&self) -> usize {
        let nodes = self.nodes.values().filter(|node| node.former_certificate).count();
        let others = self
            .cluster()
            .map_or(0, |cluster| cluster.uncertified.len() + cluster.uncertified_operators.len());
        nodes + others
    }

    /// Those of [`Self::outdated_certificate_count`], as in `operator ann`, without the operators who have
    /// renewed every copy that is known to be in use. Operators come first, because they renew last.
    pub fn awaited_renewals(&self, now: Timestamp) -> Vec<String> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let operators =
            cluster.uncertified_operators.iter().filter_map(|id| self.operators.get(id));
        let operators = operators.filter(|operator| self.needs_current_ca(operator, now));
        let managers = cluster.uncertified.iter().filter_map(|id| self.members.get(id));
        let nodes = self.nodes.values().filter(|node| node.former_certificate);
        let mut awaited =
            Vec::from_iter(operators.map(|operator| format!("operator {}", operator.name)));
        awaited.extend(managers.map(|manager| format!("manager {}", manager.hostname)));
        awaited.extend(nodes.map(|node| format!("node {}", node.hostname)));
        awaited
    }

    /// Whether the leader must create a new root CA: either a removed or demoted manager knows the
    /// current key, or the current root CA expires before `needed_until`. Until then, machines that
    /// are offline now may still renew their certificates.
    pub fn new_ca_is_due(&self, expires_at: Timestamp, needed_until: Timestamp) -> bool {
        self.cluster().is_some_and(|cluster| cluster.new_ca_due || expires_at < needed_until)
    }

    /// The nodes that another new root CA would lock out. The caller checks which of these nodes
    /// are connected. A new root CA has to wait only for connected nodes.
    ///
    /// Only the newest `MAX_FORMER_CAS` previous root CAs are trusted, so at that limit another
    /// rotation drops the oldest. A node that has not renewed its certificate may still depend on
    /// it. Connected nodes renew within a minute. After `RENEWAL_GRACE_NANOS`, the remaining nodes are
    /// offline and the list is empty.
    pub fn nodes_locked_out_by_ca_rotation(&self, now: Timestamp) -> Vec<NodeId> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let since = cluster.ca_since.unwrap_or(cluster.created_at);
        if cluster.former_cas.len() < MAX_FORMER_CAS
            || now.0.saturating_sub(since.0) >= RENEWAL_GRACE_NANOS
        {
            return Vec::new();
        }
        self.nodes.values().filter(|node| node.former_certificate).map(|node| node.id).collect()
    }

    /// Whether all previous root CAs can be dropped: either every manager, node and operator has a
    /// certificate from the current one, or all their deadlines have passed.
    ///
    /// For `TRUST_AFTER_REMOVAL_NANOS` after a manager's removal, only the deadlines count. The removed
    /// manager may need its old certificate to connect and learn of its removal.
    pub fn can_drop_former_cas(&self, now: Timestamp) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        let removal_grace_elapsed = cluster
            .removed_at
            .is_none_or(|at| now.0.saturating_sub(at.0) >= TRUST_AFTER_REMOVAL_NANOS);
        let all_expired = cluster.former_cas.iter().all(|former| former.until <= now);
        !cluster.former_cas.is_empty()
            && (all_expired
                || (removal_grace_elapsed && !self.is_former_ca_needed(cluster.ca_number)))
    }

    /// An expired node that has not shut down may only be cut off, by the outage that took a manager.
    fn is_former_ca_needed(&self, ca_number: u32) -> bool {
        let mut vanished =
            self.expired_nodes.values().filter(|record| record.node.shut_down_at.is_none());
        self.outdated_certificate_count() > 0
            || vanished.any(|record| record.has_former_certificate(ca_number))
    }
}
