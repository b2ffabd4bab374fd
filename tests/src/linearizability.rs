//! Checks whether a history of concurrent operations is linearizable. This means that each
//! operation takes effect at one moment between its request and its answer. A history is about one
//! secret, and about its grant to one service.
//!
//! The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993). As Lowe
//! proposes ("Testing for linearizability", 2017), it remembers the states that it has visited.
//! Different secrets are independent, so each history can be checked alone (locality, by Herlihy
//! and Wing).

use std::collections::{BTreeMap, HashSet};

use keyhole_domain::KEPT_VERSIONS;

/// A requested operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// Create the secret.
    Create,
    /// Add the next version.
    Rotate,
    /// Go back to the version that was current before the present one was made.
    Rollback,
    /// Read the current version and the highest version that is kept.
    Read,
    /// Grant the secret to its service.
    Grant,
    /// Remove the grant of the secret to its service.
    Revoke,
    /// Read whether the service has the grant.
    ReadGrant,
}

/// The answer to an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// The change was made, and this version is current now.
    Version(u64),
    /// The result of a read: the current version, and the highest version that is kept.
    Seen(u64, u64),
    /// The secret or the grant exists already.
    Exists,
    /// The secret or the grant does not exist.
    Missing,
    /// There is no older version to go back to.
    NothingBefore,
    /// The grant was added or removed.
    Changed,
    /// The result of a read: whether the grant exists.
    Granted(bool),
}

/// One operation. Times can have any unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// The time of the request.
    pub called: u64,
    /// The time and content of the answer. Without an answer, the operation may have happened at
    /// any later time, or not at all.
    pub answered: Option<(u64, Output)>,
    pub input: Input,
}

/// The state of the secret and its grant, according to Keyhole's rules.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct Model {
    current: u64,
    last: u64,
    /// The kept versions. Each has the version that was current before it was made.
    kept: BTreeMap<u64, u64>,
    granted: bool,
}

impl Model {
    /// The state after an operation, and its answer. `last` is 0 while the secret does not exist.
    fn after(&self, input: Input) -> (Self, Output) {
        match input {
            Input::Create if self.last > 0 => (self.clone(), Output::Exists),
            Input::Create => (self.next(), Output::Version(1)),
            Input::ReadGrant => (self.clone(), Output::Granted(self.granted)),
            _ if self.last == 0 => (self.clone(), Output::Missing),
            Input::Grant if self.granted => (self.clone(), Output::Exists),
            Input::Revoke if !self.granted => (self.clone(), Output::Missing),
            Input::Grant => (Self { granted: true, ..self.clone() }, Output::Changed),
            Input::Revoke => (Self { granted: false, ..self.clone() }, Output::Changed),
            Input::Rotate => (self.next(), Output::Version(self.last + 1)),
            Input::Read => {
                let highest = self.kept.keys().last().copied().unwrap_or(0);
                (self.clone(), Output::Seen(self.current, highest))
            }
            // If the previous version is no longer kept, the next older one counts. A rollback does
            // not change the list of kept versions. Only the next rotation does.
            Input::Rollback => match self.kept.range(..=self.kept[&self.current]).next_back() {
                Some((to, _)) => (Self { current: *to, ..self.clone() }, Output::Version(*to)),
                None => (self.clone(), Output::NothingBefore),
            },
        }
    }

    fn next(&self) -> Self {
        let last = self.last + 1;
        let mut kept = self.kept.clone();
        kept.insert(last, self.current);
        let oldest = kept.keys().nth_back(KEPT_VERSIONS - 1).copied().unwrap_or(0);
        kept.retain(|version, _| *version >= oldest || *version == self.current);
        Self { current: last, last, kept, ..*self }
    }
}

/// Returns an error if the history is not linearizable. The error says how many operations can be
/// put in a valid order. It also lists the next operations, of which none can follow.
pub fn check(history: &[Operation]) -> Result<(), String> {
    let mut search = Search {
        history,
        done: vec![false; history.len()],
        seen: HashSet::new(),
        deepest: 0,
        stuck: Vec::new(),
    };
    if search.linearize(&Model::default(), 0) {
        Ok(())
    } else {
        Err(format!(
            "no order explains these {} operations; the longest one that does explains {}, and none of these may come \
         next: {:?}",
            history.len(),
            search.deepest,
            search.stuck
        ))
    }
}

struct Search<'a> {
    history: &'a [Operation],
    done: Vec<bool>,
    seen: HashSet<(Vec<bool>, Model)>,
    deepest: usize,
    stuck: Vec<Operation>,
}

impl Search<'_> {
    fn linearize(&mut self, model: &Model, depth: usize) -> bool {
        let pending = || self.history.iter().zip(&self.done).filter(|(_, done)| !**done);
        let first_answer = pending().filter_map(|(op, _)| Some(op.answered?.0)).min();
        let Some(first_answer) = first_answer else {
            // Only operations without an answer are left, and they need not have happened.
            return true;
        };
        if depth >= self.deepest {
            self.deepest = depth;
            let next = pending().filter(|(op, _)| op.called <= first_answer);
            self.stuck = next.map(|(op, _)| *op).collect();
        }
        for at in 0..self.history.len() {
            let op = self.history[at];
            if self.done[at] || op.called > first_answer {
                continue;
            }
            let (after, output) = model.after(op.input);
            if op.answered.is_some_and(|(_, answer)| answer != output) {
                continue;
            }
            self.done[at] = true;
            if self.seen.insert((self.done.clone(), after.clone()))
                && self.linearize(&after, depth + 1)
            {
                return true;
            }
            self.done[at] = false;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(called: u64, answered: u64, input: Input, output: Output) -> Operation {
        Operation { called, answered: Some((answered, output)), input }
    }

    fn unanswered(called: u64, input: Input) -> Operation {
        Operation { called, answered: None, input }
    }

    use Input::{Create, Grant, Read, ReadGrant, Revoke, Rollback, Rotate};
    use Output::{Changed, Exists, Granted, Missing, NothingBefore, Seen, Version};

    #[test]
    fn sequential_history_is_linearizable() {
        check(&[
            op(0, 1, Read, Missing),
            op(2, 3, Create, Version(1)),
            op(4, 5, Create, Exists),
            op(6, 7, Rollback, NothingBefore),
            op(8, 9, Rotate, Version(2)),
            op(10, 11, Rollback, Version(1)),
            op(12, 13, Read, Seen(1, 2)),
            op(14, 15, Rotate, Version(3)),
        ])
        .unwrap();
    }

    #[test]
    fn concurrent_operations_may_have_any_order() {
        let history = [
            op(0, 9, Create, Version(1)),
            op(1, 9, Rotate, Version(3)),
            op(2, 9, Rotate, Version(2)),
            op(3, 5, Read, Seen(1, 1)),
            op(6, 8, Read, Seen(3, 3)),
        ];
        check(&history).unwrap();
    }

    #[test]
    fn detects_stale_reads_and_lost_or_duplicate_writes() {
        let created = op(0, 1, Create, Version(1));
        let stale = [created, op(2, 3, Rotate, Version(2)), op(4, 5, Read, Seen(1, 1))];
        let lost_change = [created, op(2, 3, Rotate, Version(2)), op(4, 5, Rotate, Version(2))];
        let twice = [created, op(2, 3, Rotate, Version(3)), op(4, 5, Read, Seen(3, 3))];
        let back = [
            created,
            op(2, 9, Rotate, Version(2)),
            op(3, 4, Read, Seen(2, 2)),
            op(5, 6, Read, Seen(1, 1)),
        ];
        for bad in [&stale[..], &lost_change, &twice, &back] {
            assert!(check(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn unanswered_operation_may_apply_late_or_never() {
        let created = op(0, 1, Create, Version(1));
        check(&[created, unanswered(2, Rotate), op(3, 4, Read, Seen(1, 1))]).unwrap();
        check(&[
            created,
            unanswered(2, Rotate),
            op(3, 4, Read, Seen(1, 1)),
            op(5, 6, Read, Seen(2, 2)),
        ])
        .unwrap();
        let not_yet = [created, op(2, 3, Read, Seen(2, 2)), unanswered(4, Rotate)];
        assert!(check(&not_yet).is_err(), "it was not asked for yet");
    }

    #[test]
    fn model_prunes_old_versions() {
        let mut history = vec![op(0, 1, Create, Version(1))];
        for version in 2..=13 {
            let at = version * 2;
            history.push(op(at, at + 1, Rotate, Version(version)));
        }
        for (step, to) in (4..=12).rev().enumerate() {
            let at = 100 + step as u64 * 2;
            history.push(op(at, at + 1, Rollback, Version(to)));
        }
        history.push(op(200, 201, Rollback, NothingBefore));
        check(&history).unwrap();
    }

    #[test]
    fn detects_stale_lost_and_duplicate_grants() {
        let created = op(0, 1, Create, Version(1));
        let granted = op(2, 3, Grant, Changed);
        check(&[
            op(0, 1, Grant, Missing),
            op(0, 1, ReadGrant, Granted(false)),
            op(2, 3, Create, Version(1)),
            op(4, 5, Grant, Changed),
            op(6, 7, Grant, Exists),
            op(8, 9, Rotate, Version(2)),
            op(10, 11, ReadGrant, Granted(true)),
            op(12, 13, Revoke, Changed),
            op(14, 15, Revoke, Missing),
            op(16, 17, ReadGrant, Granted(false)),
        ])
        .unwrap();
        let concurrent = [op(4, 9, Revoke, Changed), op(5, 6, ReadGrant, Granted(false))];
        check(&[&[created, granted][..], &concurrent].concat()).unwrap();
        let stale = [created, granted, op(4, 5, ReadGrant, Granted(false))];
        let after_the_end =
            [created, granted, op(4, 5, Revoke, Changed), op(6, 7, ReadGrant, Granted(true))];
        let lost_change = [created, granted, op(4, 5, Revoke, Missing)];
        let twice = [created, granted, op(4, 5, Grant, Changed)];
        let back = [
            created,
            op(2, 9, Grant, Changed),
            op(3, 4, ReadGrant, Granted(true)),
            op(5, 6, ReadGrant, Granted(false)),
        ];
        let of_nothing = [op(0, 1, Grant, Changed), op(2, 3, Read, Missing)];
        let none_asked = [created, op(2, 3, ReadGrant, Granted(true)), unanswered(4, Grant)];
        for bad in
            [&stale[..], &after_the_end, &lost_change, &twice, &back, &of_nothing, &none_asked]
        {
            assert!(check(bad).is_err(), "{bad:?}");
        }
    }
}
