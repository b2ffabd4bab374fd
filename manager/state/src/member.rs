//! The desired membership: which managers belong to the cluster, and which of them vote.
//!
//! Raft has its own list of members. The leader changes Raft's list step by step until it matches
//! the list here. Invariant: at least one manager has a vote.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, Timestamp};

use crate::resolve::unique_match;
use crate::{
    Cluster, KeySeal, LookupIntent, Outcome, Rejection, RowKey, State, UnlockSeal,
    apply::CommandEffects,
};

/// A manager that belongs to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The manager's Raft id. Ids come from a counter and are never reused.
    pub id: u64,
    /// The id in the manager's certificate.
    pub node: NodeId,
    /// The manager's host name when it joined, for display. Empty if the name is unknown.
    pub hostname: String,
    /// The address at which other managers and nodes reach this manager, as `host:port`.
    pub address: String,
    /// The manager's public key for HPKE (X25519). The cluster's keys are encrypted with it for
    /// this manager, see [`crate::SealedKey`].
    pub seal_key: [u8; 32],
    /// Whether the manager should vote. In Raft, a manager gets its vote only when it has nearly
    /// all of the log.
    pub voter: bool,
}

/// The cluster's keys, encrypted for one manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberKeys {
    /// The private key of the current root CA.
    pub ca: KeySeal,
    /// The value keys, by epoch.
    pub keyring: BTreeMap<u32, KeySeal>,
    /// The number of the root CA that `ca` belongs to, see [`Cluster::ca_number`].
    pub ca_number: u32,
    /// The unlock key. `None` if autolock is off.
    pub unlock: Option<UnlockSeal>,
}

/// Raft's current membership, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftMembers {
    /// The members that vote.
    pub voters: BTreeSet<u64>,
    /// Whether Raft is in joint consensus. In joint consensus, each log entry needs a majority of
    /// the old voters and a majority of the new voters. If the leader is lost during a membership
    /// change, Raft stays in joint consensus until the next membership change.
    pub joint: bool,
    /// The members that receive the log but do not vote.
    pub learners: BTreeSet<u64>,
    /// The learners that are reachable and have nearly all of the log.
    pub caught_up: BTreeSet<u64>,
    /// The learners of `caught_up` that have not received the last membership change yet.
    pub uninformed: BTreeSet<u64>,
    /// The voters that do not answer the leader.
    pub unreachable: BTreeSet<u64>,
    /// The Raft id of the leader.
    pub leader: u64,
}

/// Whether the cluster can still commit changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// All voters are reachable.
    Healthy,
    /// Some voters are unreachable, but the reachable voters are a majority.
    Degraded {
        /// The number of unreachable voters.
        missing: usize,
        /// How many more voters can become unreachable without the loss of the majority.
        spare: usize,
    },
    /// No majority is reachable, so nothing can be committed.
    NoQuorum {
        /// The number of reachable voters.
        have: usize,
        /// The number of voters that a majority needs.
        needed: usize,
    },
}

impl Health {
    /// The health of a cluster with these voters. `reached` are the reachable members.
    #[must_use]
    pub fn from_voters(voters: &BTreeSet<u64>, reached: &BTreeSet<u64>) -> Self {
        let have = voters.intersection(reached).count();
        let needed = voters.len() / 2 + 1;
        if have < needed {
            return Self::NoQuorum { have, needed };
        }
        match voters.len() - have {
            0 => Self::Healthy,
            missing => Self::Degraded { missing, spare: have - needed },
        }
    }
}

/// One step that brings Raft's membership closer to the wanted membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Transfer leadership to a member that votes.
    HandOver,
    /// Add this manager as a learner.
    AddLearner(u64),
    /// Make exactly these members the voters.
    SetVoters(BTreeSet<u64>),
    /// Remove these learners. They get no more log entries.
    Remove(BTreeSet<u64>),
}

impl State {
    pub(crate) fn add_member(
        &mut self,
        member: &Member,
        keys: &MemberKeys,
    ) -> Result<CommandEffects, Rejection> {
        let is_id_taken = self.nodes.contains_key(&member.node)
            || self.members.values().any(|existing| existing.node == member.node)
            || self.was_removed(member.node.as_str());
        if is_id_taken {
            return Err(Rejection::IdTaken { kind: "manager", id: member.node.to_string() });
        }
        let cluster = self.cluster_mut()?;
        if member.id != cluster.next_member {
            return Err(Rejection::IdTaken { kind: "member", id: member.id.to_string() });
        }
        cluster.add_seals(member.id, keys)?;
        cluster.next_member += 1;
        self.members.insert(member.id, member.clone());
        let effects =
            CommandEffects::rows([RowKey::Cluster, RowKey::Member(member.id)], Outcome::Done);
        Ok(CommandEffects { nodes: self.all_node_ids(), ..effects })
    }

    /// Gives a manager its vote, and the cluster's keys.
    pub(crate) fn promote(
        &mut self,
        id: u64,
        keys: &MemberKeys,
    ) -> Result<CommandEffects, Rejection> {
        let member = self.members.get_mut(&id).ok_or(Rejection::NoMember { id })?;
        if member.voter {
            return Ok(CommandEffects::rows([], Outcome::Done));
        }
        let cluster = self.cluster.as_mut().ok_or(Rejection::NotInitialised)?;
        cluster.add_seals(id, keys)?;
        member.voter = true;
        Ok(CommandEffects::rows([RowKey::Cluster, RowKey::Member(id)], Outcome::Done))
    }

    /// Removes a manager's vote and its copies of the cluster's keys. The manager still knows these
    /// keys, so the leader must rotate them.
    pub(crate) fn demote(
        &mut self,
        id: u64,
        expected_voters: &BTreeSet<u64>,
    ) -> Result<CommandEffects, Rejection> {
        self.check_voters_unchanged(id, expected_voters)?;
        self.check_other_voter_exists(id)?;
        let member = self.members.get_mut(&id).ok_or(Rejection::NoMember { id })?;
        member.voter = false;
        let cluster = self.cluster_mut()?;
        cluster.remove_seals(id);
        // The demoted manager's database still contains the old keys, so it must be rewritten.
        cluster.store_keys.renewal_due = true;
        Ok(CommandEffects::rows([RowKey::Cluster, RowKey::Member(id)], Outcome::Done))
    }

    pub(crate) fn remove_member(
        &mut self,
        at: Timestamp,
        id: u64,
        expected_voters: &BTreeSet<u64>,
    ) -> Result<CommandEffects, Rejection> {
        self.check_voters_unchanged(id, expected_voters)?;
        self.check_other_voter_exists(id)?;
        let removed = self.members.remove(&id).ok_or(Rejection::NoMember { id })?;
        let cluster = self.cluster_mut()?;
        cluster.removed_managers.insert(removed.node);
        cluster.removed_at = Some(at);
        cluster.remove_seals(id);
        cluster.store_keys.forget(id);
        cluster.audit_heads.remove(&id);
        cluster.uncertified.remove(&id);
        let effects = CommandEffects::rows([RowKey::Cluster, RowKey::Member(id)], Outcome::Done);
        Ok(CommandEffects { nodes: self.all_node_ids(), ..effects })
    }

    /// Returns the ids of all nodes. Every node must be notified when a manager joins, leaves or
    /// changes its address. Otherwise, a node could end up knowing only managers that no longer
    /// exist.
    pub(crate) fn all_node_ids(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Whether this certificate id belongs to a manager that was removed.
    pub fn was_removed(&self, manager: &str) -> bool {
        let removed = self.cluster().map(|cluster| &cluster.removed_managers);
        removed.is_some_and(|removed| removed.iter().any(|id| id.as_str() == manager))
    }

    fn check_other_voter_exists(&self, id: u64) -> Result<(), Rejection> {
        if self.members.values().any(|member| member.voter && member.id != id) {
            Ok(())
        } else {
            Err(Rejection::LastVoter { id })
        }
    }

    /// Refuses a removal or demotion if the voters have changed since the caller's quorum check.
    /// Otherwise, two removals at the same time could both pass the check. Together, the two
    /// removals could lose the majority.
    fn check_voters_unchanged(
        &self,
        id: u64,
        expected_voters: &BTreeSet<u64>,
    ) -> Result<(), Rejection> {
        if expected_voters.is_empty() || *expected_voters == self.voters() {
            Ok(())
        } else {
            Err(Rejection::VotersChanged { id })
        }
    }

    /// The managers that should vote, by Raft id.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.members.values().filter(|member| member.voter).map(|member| member.id).collect()
    }

    /// Checks that the cluster keeps its quorum without the vote of this manager. For this, a
    /// majority of the other voters must be reachable. `voting` are Raft's current voters, and
    /// `reached` are the reachable members.
    ///
    /// # Errors
    /// [`Rejection::QuorumLost`] with the numbers, or [`Rejection::LastVoter`] if no other manager
    /// votes.
    pub fn check_quorum_without(
        &self,
        id: u64,
        voting: &BTreeSet<u64>,
        reached: &BTreeSet<u64>,
    ) -> Result<(), Rejection> {
        self.check_other_voter_exists(id)?;
        // Raft may not have carried out an earlier removal or demotion yet, so count only those
        // voters of Raft that should still vote.
        let mut left: BTreeSet<u64> = voting.intersection(&self.voters()).copied().collect();
        if !left.remove(&id) {
            return Ok(());
        }
        let needed = left.len() / 2 + 1;
        let have = left.intersection(reached).count();
        if have >= needed {
            Ok(())
        } else {
            Err(Rejection::QuorumLost { id, left: left.len(), needed, have })
        }
    }

    /// The next step from Raft's membership to the wanted membership. `None` if the two are the
    /// same, or if a learner must first receive more of the log.
    pub fn membership_step(&self, raft: &RaftMembers) -> Option<MembershipStep> {
        // A leader without a vote has no copies of the cluster's keys, so another manager has to
        // lead. The old leader could also never get its vote back, because `caught_up` contains
        // only followers.
        if !raft.voters.contains(&raft.leader) {
            return Some(MembershipStep::HandOver);
        }

        let missing =
            self.members.keys().find(|id| !raft.voters.contains(id) && !raft.learners.contains(id));
        if let Some(id) = missing {
            return Some(MembershipStep::AddLearner(*id));
        }

        let wanted = self.voters();
        let mut voters: BTreeSet<u64> = raft.voters.intersection(&wanted).copied().collect();
        // While a voter is unreachable, one more voter would make a majority harder to reach, and
        // the next failure could stop the cluster.
        if raft.unreachable.is_disjoint(&wanted) {
            voters.extend(
                wanted.intersection(&raft.learners).filter(|id| raft.caught_up.contains(id)),
            );
        }
        // Raft needs at least one voter, so the last voter keeps its vote until another member can
        // vote.
        if !voters.is_empty() && (voters != raft.voters || raft.joint) {
            return Some(MembershipStep::SetVoters(voters));
        }

        // A learner that is removed from Raft gets no more log entries, so the learner must first
        // receive the last membership change. From this change, the learner knows that it has no
        // vote. Do not wait for a learner that is far behind.
        let informed = raft.learners.difference(&raft.uninformed);
        let removed: BTreeSet<u64> =
            informed.filter(|id| !self.members.contains_key(id)).copied().collect();
        (!removed.is_empty()).then_some(MembershipStep::Remove(removed))
    }

    /// Finds a manager by certificate id, Raft id, host name, address, or a certificate id prefix
    /// of at least 12 characters.
    pub fn find_member(&self, text: &str) -> Result<&Member, Rejection> {
        let members = self.members.values();
        let mut found: Vec<&Member> = members
            .clone()
            .filter(|member| member.node.as_str() == text || member.id.to_string() == text)
            .collect();
        if found.is_empty() && !text.is_empty() {
            found.extend(
                members.clone().filter(|member| member.hostname == text || member.address == text),
            );
        }
        match found[..] {
            [] => {
                let by_prefix = members.filter(|member| member.node.as_str().starts_with(text));
                unique_match("manager", text, LookupIntent::Change, by_prefix)
            }
            [member] => Ok(member),
            _ => Err(Rejection::Ambiguous {
                kind: "manager",
                name: text.to_owned(),
                count: found.len(),
            }),
        }
    }
}

impl Cluster {
    /// Drops a manager's copies of the cluster's keys. If it had any, it still knows the keys, so
    /// they become due for rotation.
    pub(crate) fn remove_seals(&mut self, id: u64) {
        let had_keys = self.ca_key.seals.remove(&id).is_some();
        self.rekey |= had_keys;
        self.new_ca_due |= had_keys;
        self.store_keys.renewal_due |= had_keys && self.store_keys.unlock.is_some();
        for key in self.keyring.values_mut() {
            key.seals.remove(&id);
        }
        self.store_keys.remove_seals(id);
    }

    /// Adds a manager's copies of the cluster's keys to the state. This fails if the keys have
    /// changed since the copies were made.
    fn add_seals(&mut self, id: u64, keys: &MemberKeys) -> Result<(), Rejection> {
        if !self.keyring.keys().eq(keys.keyring.keys()) || self.ca_number != keys.ca_number {
            return Err(Rejection::KeysRaced { id });
        }
        self.store_keys.add_seals(id, keys.unlock.as_ref())?;
        self.ca_key.seals.insert(id, keys.ca.clone());
        for (epoch, seal) in &keys.keyring {
            if let Some(key) = self.keyring.get_mut(epoch) {
                key.seals.insert(id, seal.clone());
            }
        }
        Ok(())
    }
}
