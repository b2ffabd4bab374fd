//! Checks that managers notice when their states differ, whatever people did to their disks
//! ("Managers differ" in `docs/troubleshoot/lost-machines.md`). Two managers that have applied the same log
//! index have the same state, or different digests.
//!
//! Invariant: the states themselves are compared, and not only their digests.

use std::collections::BTreeMap;

use super::COMPARE_INTERVAL;
use crate::running::RunningManager;

/// What is known about the states of all managers.
#[derive(Debug, Default)]
pub(crate) struct Compared {
    /// The log index that each running manager had applied at the last comparison.
    indexes: BTreeMap<u64, u64>,
    /// A hash of all rows for each digest that a manager had, and the digest for each hash.
    rows: BTreeMap<u64, u64>,
    digests: BTreeMap<u64, u64>,
}

impl Compared {
    /// Remembers these indexes. Returns whether any of them has changed.
    pub(crate) fn is_new(&mut self, indexes: &BTreeMap<u64, u64>) -> bool {
        let is_new = self.indexes != *indexes;
        self.indexes.clone_from(indexes);
        is_new
    }

    /// Compares all managers that have applied the same index. Returns how many pairs have different
    /// states, which their digests show.
    pub(crate) fn check(&mut self, running: &BTreeMap<u64, RunningManager>) -> Result<u64, String> {
        let mut differing = 0;
        for (one, index) in &self.indexes {
            for (other, _) in self.indexes.range(one + 1..).filter(|(_, at)| *at == index) {
                let first = &running[one];
                let second = &running[other];
                let differs = first.replica.differs(second.replica.digest());
                match (is_same(first, second), differs) {
                    (true, Some(false)) => {}
                    (false, Some(true)) => differing += 1,
                    (same, _) => {
                        let states = if same { "the same state" } else { "different states" };
                        return Err(format!(
                            "same state: m{one} and m{other} have {states} at {index}, but whether their digests \
                             differ is {differs:?}"
                        ));
                    }
                }
            }
        }
        for (member, running) in running {
            if self.indexes[member].is_multiple_of(COMPARE_INTERVAL) {
                self.digest(*member, running)?;
            }
        }
        Ok(differing)
    }

    /// Checks that the same rows always have the same digest, and that other rows have another one.
    pub(crate) fn digest(&mut self, member: u64, running: &RunningManager) -> Result<(), String> {
        let rows = running.replica.read(super::digest);
        let digest = running.replica.digest().digest;
        let same = *self.rows.entry(digest).or_insert(rows) == rows
            && *self.digests.entry(rows).or_insert(digest) == digest;
        if same {
            Ok(())
        } else {
            Err(format!("same state: the digest {digest:x} of m{member} is wrong"))
        }
    }
}

/// Whether two managers have the same state at the same log index.
pub(crate) fn is_same(one: &RunningManager, other: &RunningManager) -> bool {
    one.replica.read(|one| other.replica.read(|other| one == other))
}
