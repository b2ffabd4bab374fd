//! Checks that the answer "not done" is true. If a client gets this answer, its command must never
//! be done.
//!
//! This is a part of guarantee G17. When a manager loses the leader, it may propose a command
//! again. But first it must be certain that the first attempt can no longer be committed. Otherwise
//! both attempts could be committed. The first would be done, and the second would be refused. The
//! client would then get the wrong answer "not done".
//!
//! Invariant: a command with an unknown outcome is not checked.

use std::collections::BTreeSet;

use keyhole_state::State;

/// The commands whose clients got the answer "not done".
#[derive(Debug, Default)]
pub(crate) struct RejectedWrites {
    /// The marks of the values in these commands. A mark is a number that is in only one value.
    marks: BTreeSet<u64>,
}

impl RejectedWrites {
    /// Remembers that a client got the answer "not done". `mark` is the mark of the value in the
    /// client's command.
    pub(crate) fn record(&mut self, mark: u64) {
        self.marks.insert(mark);
    }

    /// Checks that a manager's state has no value from the commands in `marks`.
    pub(crate) fn check_state(&self, member: u64, state: &State) -> Result<(), String> {
        for (id, secret) in state.secrets() {
            for (version, stored) in secret.versions.iter() {
                let salt = stored.value.salt.first_chunk().copied();
                let mark = salt.map_or(0, u64::from_le_bytes);
                if self.marks.contains(&mark) {
                    return Err(format!(
                        "done once: secret {id} version {version} is on m{member} at {}, and its caller was told \
                         that it was not made",
                        state.index()
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use keyhole_domain::Labels;
    use keyhole_state::Command;

    use super::*;
    use crate::fixtures;

    #[test]
    fn a_rejected_write_must_not_be_applied() {
        let mut state = State::default();
        state.apply(1, &fixtures::envelope(1, fixtures::init())).unwrap();
        let create = Command::CreateSecret {
            id: fixtures::secret(1),
            name: "a".parse().unwrap(),
            labels: Labels::default(),
            value: fixtures::value(7, 10),
        };
        state.apply(2, &fixtures::envelope(1, create)).unwrap();
        let mut undone = RejectedWrites::default();
        undone.record(8);
        undone.check_state(1, &state).unwrap();
        undone.record(7);
        assert!(undone.check_state(1, &state).unwrap_err().contains("was not made"));
    }
}
