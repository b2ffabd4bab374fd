//! Checks the guarantees G7 and G17. An acknowledged version of a secret must never disappear. A
//! read must see everything that was acknowledged before the read began.
//!
//! Each version is made by an entry in the log. Every manager that has applied this entry must have
//! the version. Old versions are an exception, because a secret keeps only its newest
//! [`KEPT_VERSIONS`] versions. Invariant: only acknowledged versions are checked.

use std::collections::BTreeMap;

use keyhole_domain::{KEPT_VERSIONS, SecretId, Version};
use keyhole_state::State;

/// A version that was acknowledged to a client. `mark` is a number in the version's value. No other
/// value has this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WrittenVersion {
    pub(crate) id: SecretId,
    pub(crate) version: Version,
    pub(crate) mark: u64,
}

/// Everything that was acknowledged to clients.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    /// The highest log index in an answer to any client.
    min_index: u64,
    /// For each secret and version: the mark of the value, and the log index of the command.
    versions: BTreeMap<SecretId, BTreeMap<Version, (u64, u64)>>,
}

impl Acknowledged {
    /// Remembers that a client got an answer for the log entry at `index`. `written` is the version
    /// that the entry made, if any.
    pub(crate) fn written(&mut self, index: u64, written: Option<WrittenVersion>) {
        self.min_index = self.min_index.max(index);
        if let Some(WrittenVersion { id, version, mark }) = written {
            self.versions.entry(id).or_default().insert(version, (mark, index));
        }
    }

    /// A read that begins now must see at least the state at this log index.
    pub(crate) fn min_index(&self) -> u64 {
        self.min_index
    }

    /// Checks a read that was answered from `state`. The argument `min_index` must come from the method
    /// `min_index`, called before the read began.
    pub(crate) fn read(&self, member: u64, state: &State, min_index: u64) -> Result<(), String> {
        if state.index() >= min_index {
            self.check_state(member, state)
        } else {
            Err(format!(
                "stale read: m{member} answered as of {}, but {min_index} was acknowledged before",
                state.index()
            ))
        }
    }

    /// Checks that no acknowledged version is missing in a manager's state. Versions that were made
    /// after the state's log index do not count.
    pub(crate) fn check_state(&self, member: u64, state: &State) -> Result<(), String> {
        for (id, versions) in &self.versions {
            for (version, (mark, index)) in versions.iter().rev().take(KEPT_VERSIONS) {
                if *index <= state.index() {
                    check_version(state, *id, *version, *mark).map_err(|reason| {
                        format!(
                            "acknowledged version: secret {id} version {version}, made at {index}, {reason} on \
                             m{member} at {}",
                            state.index()
                        )
                    })?;
                }
            }
        }
        Ok(())
    }
}

fn check_version(
    state: &State,
    id: SecretId,
    version: Version,
    mark: u64,
) -> Result<(), &'static str> {
    let secret = state.secrets().get(&id).ok_or("is gone with its secret")?;
    if secret.last < version {
        return Err("is gone");
    }
    if version.get() + KEPT_VERSIONS as u64 <= secret.last.get() {
        return Ok(());
    }
    let stored = secret.versions.get(version).ok_or("is gone, and others after it are there")?;
    if stored.value.salt[..8] == mark.to_le_bytes() { Ok(()) } else { Err("has another value") }
}

#[cfg(test)]
mod tests {
    use keyhole_domain::Labels;
    use keyhole_state::Command;

    use super::*;
    use crate::fixtures;

    fn state() -> State {
        let create = Command::CreateSecret {
            id: fixtures::secret(1),
            name: "a".parse().unwrap(),
            labels: Labels::default(),
            value: fixtures::value(7, 10),
        };
        let mut state = State::default();
        for (index, command) in [fixtures::init(), create].into_iter().enumerate() {
            state.apply(index as u64 + 1, &fixtures::envelope(1, command)).unwrap();
        }
        state
    }

    fn written(version: u64, mark: u64) -> Option<WrittenVersion> {
        Some(WrittenVersion {
            id: fixtures::secret(1),
            version: Version::new(version).unwrap(),
            mark,
        })
    }

    #[test]
    fn an_acknowledged_version_must_exist_from_its_index_on() {
        let mut acknowledged = Acknowledged::default();
        acknowledged.written(2, written(1, 7));
        acknowledged.written(3, written(2, 8));
        acknowledged.check_state(1, &state()).unwrap();
        let mut later = state();
        later.skip(3);
        assert!(acknowledged.check_state(1, &later).unwrap_err().contains("is gone"));
        acknowledged.written(2, written(1, 9));
        assert!(acknowledged.check_state(1, &state()).unwrap_err().contains("another value"));
    }

    #[test]
    fn a_stale_read_is_a_violation() {
        let mut acknowledged = Acknowledged::default();
        acknowledged.written(2, written(1, 7));
        acknowledged.read(1, &state(), 2).unwrap();
        assert!(acknowledged.read(1, &state(), 3).is_err());
    }
}
