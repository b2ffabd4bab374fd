//! The invariants that are checked during a simulation. Each has its own file. Four come from
//! figure 3 of the Raft paper: D. Ongaro and J. Ousterhout, "In Search of an Understandable
//! Consensus Algorithm" (extended version). The others are Keyhole's own guarantees.
//!
//! The checks read a manager's disk and its replicated state. They ask Raft only for the term, and
//! whether the manager leads. Invariant: after a manager restarts, the checks still remember what
//! was on its disk.

pub(crate) mod acknowledged;
mod done_once;
mod election_safety;
mod leader_completeness;
mod log_matching;
mod node_revisions;
pub(crate) mod same_state;
mod state_machine_safety;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use keyhole_manager::codec::encode_row;
use keyhole_manager::store::{LogBounds, LogPosition, LogRow, Store};
use keyhole_proto::v1;
use keyhole_state::State;
use openraft::async_runtime::watch::WatchReceiver;
use prost::Message;

use crate::running::RunningManager;

/// States are compared only at multiples of this log index, because a comparison is slow. Some of
/// these indexes are missed, because managers are observed only between two network steps.
const COMPARE_INTERVAL: u64 = 4;

/// A manager's log. `purged` is the last entry that was deleted at the beginning of the log.
/// `entries` has all later entries.
#[derive(Debug, Default, Clone)]
pub(crate) struct Log {
    purged: Option<LogPosition>,
    entries: BTreeMap<u64, Entry>,
}

/// An entry of the log. The digest of its bytes identifies its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    pub(crate) digest: u64,
}

impl Log {
    /// The term of the entry at `index`, if it is known.
    fn term(&self, index: u64) -> Option<u64> {
        let purged = self.purged.filter(|purged| purged.index == index).map(|purged| purged.term);
        self.entries.get(&index).map(|entry| entry.term).or(purged)
    }

    /// Returns the indexes of `rows`.
    fn append(&mut self, rows: &[LogRow]) -> Vec<u64> {
        self.entries.extend(rows.iter().map(|row| (row.position.index, to_entry(row))));
        rows.iter().map(|row| row.position.index).collect()
    }
    fn last(&self) -> Option<LogPosition> {
        let last = self.entries.last_key_value();
        last.map(|(index, entry)| LogPosition { term: entry.term, index: *index }).or(self.purged)
    }
}

#[derive(Default)]
struct LastObserved {
    bounds: Option<LogBounds>,
    log: Log,
    term: u64,
    leads: bool,
    applied: u64,
    vote: Option<Vec<u8>>,
}

/// One observation of a manager. It is hashed into the trace, which shows whether two runs were
/// identical.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Observation {
    pub(crate) term: u64,
    pub(crate) leads: bool,
    pub(crate) last: (u64, u64),
    pub(crate) applied: u64,
}

/// All invariants, with what each of them remembers.
#[derive(Default)]
pub(crate) struct Checker {
    seen: BTreeMap<u64, LastObserved>,
    election: election_safety::Terms,
    matching: log_matching::Entries,
    completeness: leader_completeness::Committed,
    machine: state_machine_safety::Applied,
    pub(crate) acknowledged: acknowledged::Acknowledged,
    pub(crate) rejected: done_once::RejectedWrites,
    pub(crate) revisions: node_revisions::Shown,
    pub(crate) same_state: same_state::Compared,
}

impl Checker {
    /// Forgets the last observation of a manager that was killed.
    pub(crate) fn forget(&mut self, member: u64) {
        self.seen.remove(&member);
    }

    /// Checks a manager. Returns `None` if nothing has changed since the last observation.
    pub(crate) fn observe(
        &mut self,
        member: u64,
        running: &RunningManager,
    ) -> Result<Option<Observation>, String> {
        let (term, leads) = {
            let metrics = running.replica.raft().metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_term, metrics.state.is_leader())
        };
        let bounds = running.store.log_bounds();
        let applied = running.replica.read(State::index);
        let vote = running.store.vote();
        let seen = self.seen.entry(member).or_default();
        if (seen.bounds, seen.term, seen.leads, seen.applied)
            == (Some(bounds), term, leads, applied)
            && seen.vote == vote
        {
            return Ok(None);
        }
        if seen.vote != vote {
            let decoded = v1::Vote::decode(vote.as_deref().unwrap_or_default());
            self.election.check_vote(member, &decoded.map_err(|e| e.to_string())?)?;
        }
        if seen.bounds != Some(bounds) {
            let fresh = sync_log(&running.store, &mut seen.log, bounds)?;
            for index in fresh {
                self.matching.entry(member, index, &seen.log)?;
            }
        }
        let before = std::mem::replace(&mut seen.applied, applied);
        seen.bounds = Some(bounds);
        seen.vote = vote;
        for index in before + 1..=applied {
            if let Some(entry) = seen.log.entries.get(&index) {
                self.completeness.committed(index, *entry, term);
                self.machine.applied(member, index, *entry)?;
            }
        }
        if applied != before && applied.is_multiple_of(COMPARE_INTERVAL) {
            running.replica.read(|state| self.machine.state(member, applied, digest(state)))?;
            self.same_state.digest(member, running)?;
            running.replica.read(|state| self.acknowledged.check_state(member, state))?;
            running.replica.read(|state| self.rejected.check_state(member, state))?;
        }
        if leads && (!seen.leads || seen.term != term) {
            self.election.check_leader(member, term)?;
            self.completeness.check_leader(member, term, &seen.log)?;
        }
        seen.term = term;
        seen.leads = leads;
        let last = seen.log.last().map_or((0, 0), |last| (last.term, last.index));
        Ok(Some(Observation { term, leads, last, applied }))
    }

    /// Checks the state of a manager at the end of a run. It must be the same as on the other
    /// managers. Everything that was acknowledged must be there.
    pub(crate) fn settled(&mut self, member: u64, state: &State) -> Result<(), String> {
        self.machine.state(member, state.index(), digest(state))?;
        state.check_invariants().map_err(|reason| format!("state of m{member}: {reason}"))?;
        self.acknowledged.check_state(member, state)?;
        self.rejected.check_state(member, state)
    }

    /// The number of terms that had a leader.
    pub(crate) fn terms_with_leader(&self) -> u64 {
        self.election.count()
    }

    /// The index of the last entry that a manager has purged from its log, or 0 if there is none.
    pub(crate) fn purged(&self, member: u64) -> u64 {
        self.seen.get(&member).and_then(|seen| seen.log.purged).map_or(0, |purged| purged.index)
    }
}

/// Updates `log`, a copy of a manager's log, from the manager's store. Returns the indexes of the
/// new entries.
fn sync_log(store: &Store, log: &mut Log, bounds: LogBounds) -> Result<Vec<u64>, String> {
    log.purged = bounds.purged;
    if let Some(purged) = bounds.purged {
        log.entries = log.entries.split_off(&(purged.index + 1));
    }
    let read_from = |from| store.read_log(from..u64::MAX, u64::MAX).map_err(|e| e.to_string());
    if let Some((&index, &last)) = log.entries.last_key_value()
        && let [first, new @ ..] = read_from(index)?.as_slice()
        && first.position.index == index
        && to_entry(first) == last
    {
        return Ok(log.append(new));
    }
    // Nothing is known yet, or the end of the log was truncated. So read the whole log.
    log.entries.clear();
    Ok(log.append(&read_from(0)?))
}

fn to_entry(row: &LogRow) -> Entry {
    let mut hasher = DefaultHasher::new();
    hasher.write(&row.data);
    Entry { term: row.position.term, digest: hasher.finish() }
}

fn digest(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    for key in state.row_keys() {
        let row = state.row(key).map(|row| encode_row(&row).encode_to_vec());
        hasher.write(&row.unwrap_or_default());
    }
    hasher.finish()
}

#[cfg(test)]
pub(crate) fn test_log(purged: Option<(u64, u64)>, entries: &[(u64, u64, u64)]) -> Log {
    Log {
        purged: purged.map(|(term, index)| LogPosition { term, index }),
        entries: entries
            .iter()
            .map(|(term, index, digest)| (*index, Entry { term: *term, digest: *digest }))
            .collect(),
    }
}
