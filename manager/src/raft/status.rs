//! Raft's status on this manager, read from openraft's metrics.
//!
//! Invariant: [`RaftStatus::voters`] has a new voter only after the change of the voters is completely
//! committed.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::{Instant as _, RaftMetrics};

use super::types::{Peer, TypeConfig};

/// Raft's status on this manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    /// The Raft id of this manager.
    pub member: u64,
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    pub is_leader: bool,
    /// Index of the last entry in the log.
    pub last_log: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last entry that a snapshot covers.
    pub snapshot: Option<u64>,
    /// Index of the entry with the current membership.
    pub membership: u64,
    /// The members, and whether each has a vote. This is the latest membership in the log, which
    /// may not be committed yet.
    pub members: BTreeMap<u64, (Peer, bool)>,
    /// The managers whose votes certainly count. While a change of the voters is not completely
    /// committed, these are the old voters.
    pub voters: BTreeSet<u64>,
    /// Whether the membership is in joint consensus.
    pub joint: bool,
    /// On the leader: the progress of each other member.
    pub followers: BTreeMap<u64, FollowerProgress>,
}

/// How far a member follows the leader's log, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FollowerProgress {
    /// Index of the last entry that the member has on disk.
    pub matched: u64,
    /// How long ago the member last answered. `None` means that the member has never answered this
    /// leader.
    pub since_contact: Option<Duration>,
    /// Whether the member's disk has lost entries that the member had acknowledged. Such a member
    /// gets no more entries, and has to join again.
    pub log_reverted: bool,
    /// Why the member does not answer. Empty if it does, or if the reason is unknown.
    pub failure: String,
    /// How long ago the first call to the member failed after its last answer. `None` if it answers.
    pub failing_for: Option<Duration>,
    /// Why the member is unusable, although it answers heartbeats.
    pub stall: Option<Stall>,
}

/// Why a follower that answers heartbeats is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// Log entries or snapshots do not reach it.
    CannotReplicate,
    /// Its own calls do not reach the leader, so it can serve no requests.
    CannotCallLeader,
}

impl FollowerProgress {
    /// Whether the member answers the leader and can follow it.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        !self.log_reverted
            && self.stall.is_none()
            && self.since_contact.is_some_and(|silent| silent < UNREACHABLE_AFTER)
    }
}

/// A member that has not answered for this long counts as unreachable. The leader sends a heartbeat
/// five times a second.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

/// Reads the status from the metrics.
pub(super) fn status(metrics: &RaftMetrics<TypeConfig>) -> RaftStatus {
    let membership = &metrics.membership_config;
    let voting: BTreeSet<u64> = membership.voter_ids().collect();
    // During a change of the voters there are two sets of voters, and the old set is the first.
    // Each set needs its own majority.
    let agreed = metrics.committed_membership_config.membership().get_joint_config().first();
    RaftStatus {
        member: metrics.id,
        term: metrics.current_term,
        leader: metrics.current_leader,
        is_leader: metrics.current_leader == Some(metrics.id),
        last_log: metrics.last_log_index.unwrap_or(0),
        applied: metrics.last_applied.map_or(0, |id| id.index),
        snapshot: metrics.snapshot.map(|id| id.index),
        membership: membership.log_id().as_ref().map_or(0, |id| id.index),
        members: membership
            .nodes()
            .map(|(id, peer)| (*id, (peer.clone(), voting.contains(id))))
            .collect(),
        voters: agreed.cloned().unwrap_or_default(),
        joint: membership.get_joint_config().len() > 1,
        followers: follower_progress(metrics),
    }
}

fn follower_progress(metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<u64, FollowerProgress> {
    let since_contact: BTreeMap<u64, Duration> = metrics
        .heartbeat
        .iter()
        .flatten()
        .filter_map(|(id, at)| Some((*id, at.as_ref()?.elapsed())))
        .collect();
    let mut followers = BTreeMap::new();
    for (id, matched) in metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id) {
        let progress = FollowerProgress {
            matched: matched.as_ref().map_or(0, |matched| matched.index),
            since_contact: since_contact.get(id).copied(),
            ..FollowerProgress::default()
        };
        followers.insert(*id, progress);
    }
    followers
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::types::{Membership, StoredMembership, log_id};
    use super::*;
    use crate::store::LogPosition;

    /// Operators look at the voters in `manager ls` to decide whether they can lose a manager. So a
    /// new voter must not count too early.
    #[test]
    fn a_new_vote_does_not_count_before_a_majority_has_the_whole_change() {
        let two = BTreeSet::from([1, 2]);
        let three = BTreeSet::from([1, 2, 3]);
        let membership = |index, sets: Vec<BTreeSet<u64>>| {
            let peers: BTreeMap<u64, Peer> =
                three.iter().map(|id| (*id, Peer::default())).collect();
            let membership = Membership::new(sets, peers).expect("all are known");
            let at = log_id(LogPosition { term: 1, index });
            Arc::new(StoredMembership::new(Some(at), membership))
        };
        let before = membership(1, vec![two.clone()]);
        let joint = membership(2, vec![two.clone(), three.clone()]);
        let after = membership(3, vec![three.clone()]);
        for (effective, committed, voters) in [
            (&joint, &before, &two),
            (&joint, &joint, &two),
            (&after, &joint, &two),
            (&after, &after, &three),
        ] {
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.membership_config = Arc::clone(effective);
            metrics.committed_membership_config = Arc::clone(committed);
            let status = status(&metrics);
            assert_eq!(status.voters, *voters);
            assert!(status.members.values().all(|(_, votes)| *votes), "each is asked for its vote");
        }
    }
}
