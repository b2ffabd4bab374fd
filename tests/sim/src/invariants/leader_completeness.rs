//! Checks Leader Completeness (Raft paper, figure 3). If an entry is committed in a term, the
//! leaders of all later terms must have it in their logs. J. Vanlightly's TLA+ specification calls
//! this `LeaderHasAllAckedValues`.
//!
//! An entry counts as committed when a manager has applied it. The check remembers the manager's
//! term at that moment. The entry was committed in this term or in an earlier one. So the check
//! never demands more than Leader Completeness does.

use std::collections::BTreeMap;

use super::{Entry, Log};

/// The committed entries by index. Each has the lowest term in which a manager was seen to have
/// applied the entry.
#[derive(Debug, Default)]
pub(crate) struct Committed(BTreeMap<u64, (Entry, u64)>);

impl Committed {
    pub(crate) fn committed(&mut self, index: u64, entry: Entry, term: u64) {
        let (_, seen) = self.0.entry(index).or_insert((entry, term));
        *seen = term.min(*seen);
    }

    pub(crate) fn check_leader(&self, member: u64, term: u64, log: &Log) -> Result<(), String> {
        let purged = log.purged.map_or(0, |purged| purged.index);
        for (index, (entry, seen)) in self.0.range(purged + 1..) {
            if *seen <= term && log.entries.get(index) != Some(entry) {
                return Err(format!(
                    "leader completeness: m{member} leads in term {term} without the entry at {index}, which \
                     was committed in term {seen}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_log;
    use super::*;

    #[test]
    fn a_leader_has_what_was_committed_before() {
        let mut committed = Committed::default();
        committed.committed(1, Entry { term: 1, digest: 11 }, 1);
        committed.committed(2, Entry { term: 2, digest: 12 }, 3);
        committed
            .check_leader(1, 3, &test_log(None, &[(1, 1, 11), (2, 2, 12), (3, 3, 13)]))
            .unwrap();
        committed.check_leader(1, 3, &test_log(Some((2, 2)), &[])).unwrap();
        committed.check_leader(1, 2, &test_log(None, &[(1, 1, 11)])).unwrap();
        assert!(
            committed.check_leader(1, 3, &test_log(None, &[(1, 1, 11)])).is_err(),
            "it lacks one"
        );
        assert!(
            committed.check_leader(1, 3, &test_log(Some((1, 1)), &[(3, 2, 12)])).is_err(),
            "another one"
        );
    }
}
