//! Checks State Machine Safety (Raft paper, figure 3). If a server has applied an entry at some
//! index, no other server may ever apply a different entry there.
//!
//! The replicated states are compared too. Managers that have applied the same index must have the
//! same state. It makes no difference whether they applied entries, loaded rows from disk or
//! installed a snapshot. Invariant: the check remembers each index for the whole run.

use std::collections::BTreeMap;

use super::Entry;

/// The applied entries, and digests of the states after them, by index.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    entries: BTreeMap<u64, Entry>,
    states: BTreeMap<u64, (u64, u64)>,
}

impl Applied {
    pub(crate) fn applied(&mut self, member: u64, index: u64, entry: Entry) -> Result<(), String> {
        if *self.entries.entry(index).or_insert(entry) == entry {
            Ok(())
        } else {
            Err(format!("state machine safety: m{member} applied another entry at {index}"))
        }
    }

    /// Checks the state of a manager that has applied everything up to `index`.
    pub(crate) fn state(&mut self, member: u64, index: u64, digest: u64) -> Result<(), String> {
        match *self.states.entry(index).or_insert((member, digest)) {
            (_, same) if same == digest => Ok(()),
            (other, _) => Err(format!(
                "state machine safety: m{member} has another state than m{other} at {index}"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_has_one_entry_and_one_state() {
        let mut applied = Applied::default();
        applied.applied(1, 7, Entry { term: 1, digest: 11 }).unwrap();
        applied.applied(2, 7, Entry { term: 1, digest: 11 }).unwrap();
        assert!(applied.applied(2, 7, Entry { term: 2, digest: 11 }).is_err());
        applied.state(1, 7, 5).unwrap();
        applied.state(2, 7, 5).unwrap();
        assert!(applied.state(2, 7, 6).is_err());
    }
}
