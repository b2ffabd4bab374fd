//! Remembers the results of recently applied commands. A manager that forwarded a command to the
//! leader finds the result here. The result is here as soon as this manager's own state machine has
//! applied the command.
//!
//! Invariant: a command is reported as discarded only if it can never be applied. This is certain
//! when an entry with a later term is applied, because terms in the log never decrease.
use super::types::CommandResult;
use crate::store::LogPosition;
use std::collections::{HashMap, VecDeque};

/// How many results are kept. When there are more, the oldest result is forgotten.
const MAX_RESULTS: usize = 4096;

/// A command that was sent to the leader of a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SentProposal {
    /// The random number that identifies the command.
    pub(super) proposal: u64,
    /// The term of the leader that got the command. If the command gets into the log, its entry has
    /// this term.
    pub(super) term: u64,
    /// The last index that was applied here before the command was sent. The command's own index
    /// can only be higher.
    pub(super) after: u64,
}

/// What became of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProposalFate {
    /// The command was applied at this index, with this result.
    Applied(u64, CommandResult),
    /// The command was never committed, and never will be.
    Discarded,
    /// The command may still be applied.
    Pending,
    /// The command may have been applied, but its result is no longer known.
    Forgotten,
}

/// The results of the last commands that this manager applied. If a call in this manager waits for
/// a result, Raft gives the result directly to that call, and it is not kept here.
#[derive(Debug)]
pub(super) struct ProposalOutcomes {
    /// Index and result of each command, by proposal number.
    results: HashMap<u64, (u64, CommandResult)>,
    /// Index and proposal number of each kept command, oldest first.
    order: VecDeque<(u64, u64)>,
    last: LogPosition,
    forgotten: u64,
}

impl ProposalOutcomes {
    /// Starts without results. The results of entries up to `index` cannot be known any more.
    pub(super) fn since(index: u64) -> Self {
        let results = HashMap::new();
        let order = VecDeque::new();
        Self { results, order, last: LogPosition::default(), forgotten: index }
    }

    /// Remembers that the entry at `at` was applied. If a call may ask for the result later,
    /// `outcome` has the proposal number and the result.
    pub(super) fn applied(&mut self, at: LogPosition, outcome: Option<(u64, CommandResult)>) {
        self.last = at;
        let Some((proposal, result)) = outcome else { return };
        if self.order.len() == MAX_RESULTS
            && let Some((index, oldest)) = self.order.pop_front()
        {
            self.results.remove(&oldest);
            self.forgotten = index;
        }
        self.results.insert(proposal, (at.index, result));
        self.order.push_back((at.index, proposal));
    }

    /// What became of a command, as far as this manager knows now.
    pub(super) fn fate(&self, sent: SentProposal) -> ProposalFate {
        if let Some((index, result)) = self.results.get(&sent.proposal) {
            return ProposalFate::Applied(*index, result.clone());
        }
        match (self.forgotten > sent.after, self.last.term > sent.term) {
            (true, _) => ProposalFate::Forgotten,
            (false, true) => ProposalFate::Discarded,
            (false, false) => ProposalFate::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use keyhole_state::Rejection;

    const SENT: SentProposal = SentProposal { proposal: 7, term: 2, after: 10 };

    fn result() -> CommandResult {
        Err(Rejection::NotInitialised)
    }

    fn at(term: u64, index: u64) -> LogPosition {
        LogPosition { term, index }
    }

    #[test]
    fn a_command_is_pending_until_it_or_a_later_term_is_applied() {
        let mut outcomes = ProposalOutcomes::since(10);
        assert_eq!(outcomes.fate(SENT), ProposalFate::Pending);
        outcomes.applied(at(2, 11), Some((8, result())));
        outcomes.applied(at(2, 12), None);
        assert_eq!(
            outcomes.fate(SENT),
            ProposalFate::Pending,
            "others of its term say nothing of it"
        );
        let mut found = ProposalOutcomes::since(10);
        found.applied(at(2, 11), Some((7, result())));
        found.applied(at(3, 12), None);
        assert_eq!(
            found.fate(SENT),
            ProposalFate::Applied(11, result()),
            "also once its term is over"
        );
        outcomes.applied(at(3, 13), None);
        assert_eq!(outcomes.fate(SENT), ProposalFate::Discarded);
    }

    #[test]
    fn an_unknown_outcome_is_not_reported_as_discarded() {
        let mut outcomes = ProposalOutcomes::since(11);
        outcomes.applied(at(3, 12), None);
        assert_eq!(outcomes.fate(SENT), ProposalFate::Forgotten, "a snapshot covers 11");
        let mut outcomes = ProposalOutcomes::since(10);
        for index in 0..=MAX_RESULTS as u64 {
            outcomes.applied(at(2, 11 + index), Some((100 + index, result())));
        }
        outcomes.applied(at(3, 9999), None);
        assert_eq!(outcomes.fate(SENT), ProposalFate::Forgotten, "there were too many");
        let later = SentProposal { after: 11, ..SENT };
        assert_eq!(outcomes.fate(later), ProposalFate::Discarded);
    }
}
