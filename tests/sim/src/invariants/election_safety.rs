//! Checks Election Safety: at most one leader can be elected in a given term (Raft paper, figure
//! 3).
//!
//! For this, a manager must save its vote on disk before it sends the vote (section 5.2). The vote
//! on disk may change only in two cases. In the first case, a later term begins. In the second
//! case, the leader of the term becomes known. openraft then saves this leader as a committed vote.
//!
//! Invariant: the check remembers the leader of each term and the last vote of each manager for the
//! whole run.

use std::collections::BTreeMap;

use keyhole_proto::v1;

/// The leader of each term, and the last vote of each manager.
#[derive(Debug, Default)]
pub(crate) struct Terms {
    leaders: BTreeMap<u64, u64>,
    votes: BTreeMap<u64, Vote>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Vote {
    term: u64,
    committed: bool,
    leader: u64,
}

impl Terms {
    pub(crate) fn check_leader(&mut self, member: u64, term: u64) -> Result<(), String> {
        match *self.leaders.entry(term).or_insert(member) {
            leader if leader == member => Ok(()),
            other => {
                Err(format!("election safety: m{other} and m{member} both lead in term {term}"))
            }
        }
    }

    /// Checks the vote that is now on a manager's disk.
    pub(crate) fn check_vote(&mut self, member: u64, vote: &v1::Vote) -> Result<(), String> {
        let (term, leader) = vote.leader.map_or((0, 0), |leader| (leader.term, leader.member));
        let vote = Vote { term, committed: vote.committed, leader };
        let before = self.votes.insert(member, vote).unwrap_or_default();
        // A new vote must be greater than the previous vote. Votes are compared by their term
        // first. In the same term, a committed vote is greater than an uncommitted one.
        if before == vote || (before.term, before.committed) < (vote.term, vote.committed) {
            Ok(())
        } else {
            Err(format!(
                "election safety: m{member} voted for m{} in term {}, and then for m{leader} in term {term}",
                before.leader, before.term
            ))
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.leaders.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_has_one_leader() {
        let mut terms = Terms::default();
        terms.check_leader(1, 4).unwrap();
        terms.check_leader(2, 5).unwrap();
        terms.check_leader(1, 4).unwrap();
        assert!(terms.check_leader(2, 4).is_err());
    }

    #[test]
    fn a_vote_never_regresses() {
        let vote = |term, member, committed| v1::Vote {
            leader: Some(v1::LeaderRef { term, member }),
            committed,
        };
        let mut terms = Terms::default();
        terms.check_vote(1, &vote(4, 1, false)).unwrap();
        terms.check_vote(1, &vote(4, 1, false)).unwrap();
        terms.check_vote(1, &vote(4, 2, true)).unwrap();
        assert!(terms.check_vote(1, &vote(4, 3, true)).is_err(), "another leader in the same term");
        let mut terms = Terms::default();
        terms.check_vote(1, &vote(4, 2, false)).unwrap();
        assert!(terms.check_vote(1, &vote(4, 3, false)).is_err(), "another one in the same term");
        let mut terms = Terms::default();
        terms.check_vote(1, &vote(4, 2, true)).unwrap();
        assert!(terms.check_vote(1, &vote(4, 2, false)).is_err(), "it was forgotten who leads");
        assert!(terms.check_vote(1, &v1::Vote::default()).is_err(), "it was lost");
    }
}
