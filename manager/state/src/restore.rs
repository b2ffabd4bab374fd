//! Backups, and the two ways to start a new single-manager cluster: from a backup, or from the
//! database of a surviving manager.
//!
//! Invariants: new objects never reuse an id or number from the backup or database. The new cluster
//! has a higher incarnation than the old one, so nodes never return to the old cluster. The
//! incarnation is normally the Unix time of the restore, so of two clusters restored from the same
//! backup, the later one wins.

use std::collections::BTreeMap;

use keyhole_domain::Timestamp;

use crate::apply::CommandEffects;
use crate::{
    Cluster, FormerCa, Member, Outcome, Rejection, RowKey, SealedKey, State, StoreKeys, TokenRecord,
};

/// The new keys, tokens and manager of a cluster that is restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restoration {
    /// The only manager of the restored cluster, with the next free Raft id.
    pub member: Member,
    /// The certificate of the new root CA, in DER.
    pub ca_certificate: Vec<u8>,
    /// The private key of the new root CA, encrypted for this manager.
    pub ca_key: SealedKey,
    /// The root CA of the backup, with a cross certificate. A node that trusts only this old root
    /// CA needs the cross certificate to accept the new root CA.
    pub former: FormerCa,
    /// The epoch (number) of the new value key. All values of the backup were re-encrypted with
    /// this key.
    pub epoch: u32,
    /// The new value key, encrypted for this manager.
    pub value_key: SealedKey,
    /// The new join token for nodes.
    pub worker_token: TokenRecord,
    /// The new join token for managers.
    pub manager_token: TokenRecord,
}

impl Cluster {
    /// Sets the incarnation to the Unix time in seconds, or increments it if the clock is behind.
    fn begin_incarnation(&mut self, at: Timestamp) {
        let second = at.0 / 1_000_000_000;
        self.incarnation = second.max(self.incarnation + 1);
    }
}

impl State {
    pub(crate) fn note_backup(&mut self, at: Timestamp) -> Result<CommandEffects, Rejection> {
        self.cluster_mut()?.last_backup_at = Some(at);
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }

    pub(crate) fn forget_former_cas(&mut self) -> Result<CommandEffects, Rejection> {
        // A caller with a certificate of a forgotten root CA is told that it no longer belongs to
        // the cluster. But a node that was only slow to renew its certificate still belongs to the
        // cluster, so if there is such a node, do not remember the forgotten root CAs.
        let has_outdated_node = self.nodes.values().any(|node| node.former_certificate);
        let cluster = self.cluster_mut()?;
        let forgotten = std::mem::take(&mut cluster.former_cas);
        if has_outdated_node {
            cluster.forgotten_cas.clear()
        } else {
            cluster.forgotten_cas.extend(forgotten)
        }
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }

    /// Turns the state from a backup into the state of a new cluster. The new cluster has one
    /// manager, a new root CA, new join tokens and a new value key. All other objects keep their
    /// ids and versions.
    pub(crate) fn restore(
        &mut self,
        at: Timestamp,
        new: &Restoration,
    ) -> Result<CommandEffects, Rejection> {
        for secret in self.secrets.values() {
            let mut epochs = self.stored_values(secret).map(|(_, value)| value.epoch);
            if let Some(given) = epochs.find(|epoch| *epoch != new.epoch) {
                return Err(Rejection::Epoch { name: secret.name.to_string(), given });
            }
        }
        if let Some(old) =
            self.archive.versions.values().find(|old| old.stored.value.epoch != new.epoch)
        {
            return Err(Rejection::Epoch {
                name: old.name.to_string(),
                given: old.stored.value.epoch,
            });
        }
        let id = new.member.id;
        let cluster = self.cluster_mut()?;
        if id != cluster.next_member {
            return Err(Rejection::IdTaken { kind: "member", id: id.to_string() });
        }

        cluster.next_member += 1;
        cluster.begin_incarnation(at);
        cluster.replace_ca(at, &new.ca_certificate, &new.ca_key, &new.former);
        cluster.uncertified = [id].into();
        self.mark_operators_uncertified(at);

        let cluster = self.cluster_mut()?;
        cluster.keyring = BTreeMap::from([(new.epoch, new.value_key.clone())]);
        cluster.epoch = new.epoch;
        cluster.keys_since = Some(at);
        cluster.rekey = false;
        // The restored cluster has a new database, protected by a key file rather than an unlock
        // key.
        cluster.store_keys = StoreKeys::default();
        cluster.worker_token.clone_from(&new.worker_token);
        cluster.set_manager_token(&new.manager_token);
        for node in self.nodes.values_mut() {
            node.former_certificate = true;
        }
        Ok(self.make_sole_member(new.member.clone()))
    }

    /// Continues with one manager alone, after most other managers were lost for good.
    pub(crate) fn force_new_cluster(
        &mut self,
        at: Timestamp,
        id: u64,
    ) -> Result<CommandEffects, Rejection> {
        let member = self.members.get(&id).cloned().ok_or(Rejection::NoMember { id })?;
        let cluster = self.cluster_mut()?;
        if !cluster.ca_key.seals.contains_key(&id) {
            return Err(Rejection::NoKeys { id });
        }
        cluster.begin_incarnation(at);
        let others: Vec<u64> =
            cluster.ca_key.seals.keys().copied().filter(|member| *member != id).collect();
        for other in others {
            cluster.remove_seals(other);
        }
        Ok(self.make_sole_member(Member { voter: true, ..member }))
    }

    fn make_sole_member(&mut self, member: Member) -> CommandEffects {
        let id = member.id;
        let before = std::mem::replace(&mut self.members, BTreeMap::from([(id, member)]));
        let others = before.values().filter(|other| other.id != id).map(|other| other.node);
        if let Some(cluster) = &mut self.cluster {
            cluster.removed_managers.extend(others);
            cluster.uncertified.retain(|member| *member == id);
            cluster.audit_heads.retain(|member, _| *member == id);
            cluster.store_keys.written.retain(|member, _| *member == id);
        }
        let members = before.into_keys().chain([id]).map(RowKey::Member);
        let rows =
            members.chain(self.nodes.keys().copied().map(RowKey::Node)).chain([RowKey::Cluster]);
        let nodes = self.nodes.keys().copied().collect();
        CommandEffects { nodes, ..CommandEffects::rows(rows, Outcome::Done) }
    }
}
