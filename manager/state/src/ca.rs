//! Replaces the root CA of the cluster. This module remembers who still needs a certificate of the
//! new root CA. It also decides when the previous root CAs are no longer needed.
//!
//! Invariants: the private key of the current root CA is encrypted for exactly the managers that
//! vote. A previous root CA stays trusted until all managers, nodes and operators have a
//! certificate of the current root CA. The trust ends earlier if an operator ends it, or at the
//! time limit of that previous root CA (`FormerCa::until`). It also ends early if there are too
//! many newer root CAs (`MAX_FORMER_CAS`).

use keyhole_domain::{NodeId, Timestamp};

use crate::apply::CommandEffects;
use crate::cluster::MAX_FORMER_CAS;
use crate::{FormerCa, Outcome, Rejection, RowKey, SealedKey, State};

/// How long the previous root CAs stay trusted after a manager was removed, in nanoseconds. The
/// removed manager learns of its removal only if its old certificate is still accepted. This time
/// is long enough, because the removed manager tries to connect several times a second.
const TRUST_AFTER_REMOVAL: u64 = 20_000_000_000;

/// How much time the nodes have to renew their certificates after a change of the root CA, in
/// nanoseconds. A node that has not renewed its certificate after this time counts as offline.
const RENEWAL_GRACE: u64 = 180_000_000_000;

/// A new root CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCa {
    /// How many root CAs the cluster had before this one.
    pub number: u32,
    /// The certificate of the new root CA, in DER.
    pub certificate: Vec<u8>,
    /// The private key of the new root CA, encrypted for each manager that votes.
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

    /// Marks the operators that need a certificate of the new root CA. Operators whose certificate
    /// has expired are left out.
    pub(crate) fn mark_operators_uncertified(&mut self, at: Timestamp) {
        let now_secs = at.0 / 1_000_000_000;
        let ids = self
            .operators
            .values()
            .filter(|operator| operator.not_after >= now_secs)
            .map(|operator| operator.id)
            .collect();
        if let Some(cluster) = &mut self.cluster {
            cluster.uncertified_operators = ids;
        }
    }

    /// Remembers that a manager has a certificate of the root CA with this number. If this is not
    /// the current root CA, nothing changes.
    pub(crate) fn note_certificate(
        &mut self,
        member: u64,
        number: u32,
    ) -> Result<CommandEffects, Rejection> {
        let cluster = self.cluster_mut()?;
        let changed = number == cluster.ca_number && cluster.uncertified.remove(&member);
        Ok(CommandEffects::rows(changed.then_some(RowKey::Cluster), Outcome::Done))
    }

    /// Whether to refuse a new certificate to the caller with this id. `presented_ca` is the number of the
    /// root CA that signed the caller's present certificate.
    ///
    /// A manager that votes has the key of the current root CA, so it issues its own certificates.
    /// A caller with this manager's id, but with a certificate of a previous root CA, may be an
    /// attacker. The attacker may have made this certificate with a stolen key of the previous root
    /// CA. A new certificate would let the attacker talk to the other managers.
    ///
    /// A caller with a certificate of the current root CA is not refused. This caller may be a
    /// manager that got its vote back and does not know it yet.
    pub fn issues_its_own(&self, id: NodeId, presented_ca: u32) -> bool {
        let former = self.cluster().is_none_or(|cluster| cluster.ca_number != presented_ca);
        former && self.members.values().any(|member| member.voter && member.node == id)
    }

    /// Remembers that a node used a certificate of the root CA with this number. Returns the
    /// changed row, if there is one.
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
    pub fn former_certificates(&self) -> usize {
        let nodes = self.nodes.values().filter(|node| node.former_certificate).count();
        let others = self
            .cluster()
            .map_or(0, |cluster| cluster.uncertified.len() + cluster.uncertified_operators.len());
        nodes + others
    }

    /// Whether the leader has to make a new root CA. One reason is that a removed or demoted
    /// manager still knows the key of the present root CA. The other reason is that the present
    /// root CA expires too early. It expires at `expires_at`, but has to be valid until `needed_until`. Until
    /// then, machines that are offline now may still renew their certificates.
    pub fn new_ca_is_due(&self, expires_at: Timestamp, needed_until: Timestamp) -> bool {
        self.cluster().is_some_and(|cluster| cluster.new_ca_due || expires_at < needed_until)
    }

    /// The nodes that another new root CA would lock out. The caller checks which of these nodes
    /// are connected. A new root CA has to wait only for connected nodes.
    ///
    /// Only the newest `MAX_FORMER_CAS` previous root CAs are trusted. If there are that many already,
    /// another new root CA ends the trust in the oldest one. A node that has not renewed its
    /// certificate yet may still have a certificate of this oldest root CA. Connected nodes renew
    /// within a minute. After `RENEWAL_GRACE`, the nodes that have not renewed are offline, so the list
    /// is empty.
    pub fn left_behind_by_another_ca(&self, now: Timestamp) -> Vec<NodeId> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let since = cluster.ca_since.unwrap_or(cluster.created_at);
        if cluster.former_cas.len() < MAX_FORMER_CAS
            || now.0.saturating_sub(since.0) >= RENEWAL_GRACE
        {
            return Vec::new();
        }
        self.nodes.values().filter(|node| node.former_certificate).map(|node| node.id).collect()
    }

    /// Whether the trust in all previous root CAs can end. This is so when every manager, node and
    /// operator has a certificate of the current root CA. It is also so when all previous root CAs
    /// have reached their time limit.
    ///
    /// For some time after a manager was removed (`TRUST_AFTER_REMOVAL`), only the time limit counts. The
    /// removed manager may have only an old certificate. It needs this certificate to connect and
    /// to learn of its removal.
    pub fn former_cas_are_done(&self, now: Timestamp) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        let removal_grace_elapsed =
            cluster.removed_at.is_none_or(|at| now.0.saturating_sub(at.0) >= TRUST_AFTER_REMOVAL);
        let all_expired = cluster.former_cas.iter().all(|former| former.until <= now);
        !cluster.former_cas.is_empty()
            && (all_expired || (removal_grace_elapsed && self.former_certificates() == 0))
    }
}
