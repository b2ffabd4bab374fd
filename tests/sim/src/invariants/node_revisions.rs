//! Checks that a node never goes back to an older revision, whichever manager it follows. For each
//! node, a revision must also mean the same assignment on every manager.
//!
//! This is guarantee G6. Invariant: for the whole run, the check remembers everything that a node
//! has shown.

use std::collections::BTreeMap;

use keyhole_domain::{Assignment, NodeId, Revision};

use crate::fixtures;

/// The assignments that nodes have shown.
#[derive(Debug, Default)]
pub(crate) struct Shown {
    last: BTreeMap<u64, Revision>,
    assignments: BTreeMap<(NodeId, Revision), Assignment>,
}

impl Shown {
    /// Checks and records the assignment that a node shows from now on. `manager` is the manager
    /// that sent it.
    pub(crate) fn shown(
        &mut self,
        number: u64,
        manager: u64,
        assignment: &Assignment,
    ) -> Result<(), String> {
        let revision = assignment.revision;
        let before = self.last.insert(number, revision).unwrap_or_default();
        if revision < before {
            return Err(format!(
                "node revisions: n{number} showed {before}, and then {revision}, of m{manager}"
            ));
        }
        let known = self.assignments.entry((fixtures::node(number), revision));
        if known.or_insert_with(|| assignment.clone()) == assignment {
            Ok(())
        } else {
            Err(format!(
                "node revisions: n{number} was shown something else as {revision}, of m{manager}"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use keyhole_domain::AssignedTask;

    use super::*;

    fn at(index: u64, tasks: Vec<AssignedTask>) -> Assignment {
        Assignment { revision: Revision { incarnation: 1, index }, tasks }
    }

    #[test]
    fn revisions_are_monotonic_and_identify_one_assignment() {
        let mut shown = Shown::default();
        shown.shown(1, 1, &at(3, vec![])).unwrap();
        shown.shown(2, 1, &at(2, vec![])).unwrap();
        shown.shown(1, 2, &at(4, vec![])).unwrap();
        assert!(shown.shown(1, 2, &at(3, vec![])).is_err(), "it went back");
        let task = AssignedTask {
            id: fixtures::task(1),
            service: "web".parse().unwrap(),
            grants: [].into(),
            rejected: None,
            on_rotate: None,
            is_canary: false,
        };
        assert!(shown.shown(2, 2, &at(2, vec![task])).is_err(), "something else at 2");
    }
}
