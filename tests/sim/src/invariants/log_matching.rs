//! Checks Log Matching (Raft paper, figure 3). Two logs may contain an entry with the same index
//! and term. Then the logs must be identical from the beginning up to this entry.
//!
//! It is enough to compare single entries. Two entries with the same index and term must have the
//! same content. The entries just before them must also have the same term. Then the same rule
//! applies to those earlier entries, and so on down to the first entry.
//!
//! The check remembers each entry that any log ever had. So it also compares logs of different
//! moments.

use std::collections::BTreeMap;

use super::Log;

/// Every entry that any log ever had, by index and term. For each entry, the map has a digest of
/// its content. It also has the term of the previous entry, if this term is known.
#[derive(Debug, Default)]
pub(crate) struct Entries(BTreeMap<(u64, u64), (u64, Option<u64>)>);

impl Entries {
    /// Checks the new entry at `index` in a manager's log.
    pub(crate) fn entry(&mut self, member: u64, index: u64, log: &Log) -> Result<(), String> {
        let Some(entry) = log.entries.get(&index) else { return Ok(()) };
        let before = index.checked_sub(1).and_then(|before| log.term(before));
        let position = (index, entry.term);
        let (digest, follows) = *self.0.entry(position).or_insert((entry.digest, before));
        if digest != entry.digest {
            return Err(format!(
                "log matching: m{member} has another entry at {index} of term {}",
                entry.term
            ));
        }
        match (follows, before) {
            (Some(follows), Some(before)) if follows != before => Err(format!(
                "log matching: the entry at {index} of term {} follows one of term {before} on m{member}, and \
                 of term {follows} elsewhere",
                entry.term
            )),
            (None, Some(_)) => {
                self.0.insert(position, (digest, before));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_log;
    use super::*;

    #[test]
    fn equal_positions_have_equal_entries_and_predecessors() {
        let mut entries = Entries::default();
        let log = test_log(None, &[(1, 1, 11), (1, 2, 12), (2, 3, 13)]);
        (1..=3).for_each(|index| entries.entry(1, index, &log).unwrap());
        entries.entry(2, 3, &test_log(Some((1, 2)), &[(2, 3, 13)])).unwrap();
        entries.entry(2, 3, &test_log(None, &[(3, 3, 99)])).unwrap();
        assert!(
            entries.entry(2, 3, &test_log(Some((1, 2)), &[(2, 3, 14)])).is_err(),
            "another entry"
        );
        assert!(
            entries.entry(2, 3, &test_log(Some((2, 2)), &[(2, 3, 13)])).is_err(),
            "another past"
        );
    }
}
