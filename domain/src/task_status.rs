//! How far one task has come with a secret.
//!
//! Invariant: a task counts as up to date only with evidence from a connected node.

use crate::{Verdict, Version};

/// What is known about one file of a task. The versions are those of the secret in question, even if
/// the file was rendered from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskStatus {
    pub is_connected: bool,
    /// The version in the file. `None` if there is no file, or if its version is unknown.
    pub file: Option<Version>,
    /// The version that the file should have.
    pub entitled: Option<Version>,
    /// Whether the task has lost its grant.
    pub is_revoked: bool,
    pub last_read: Option<Version>,
    /// Whether a process may use another version than the file has.
    pub outdated: Verdict,
}

/// A task's progress towards the version that it should have, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskProgress {
    /// It is `current`, and has read the version.
    Read,
    /// It is `current`, because no process has any version.
    Delivered,
    /// It is `behind` or `pending`.
    Waiting,
    /// It is `unknown` or `unreachable`.
    Unknown,
    Outdated,
}

impl TaskStatus {
    /// All results of [`Self::state`].
    pub const STATES: [&str; 7] =
        ["current", "outdated", "unknown", "behind", "pending", "unreachable", "revoked"];

    /// The column `STATE` of `secret status`.
    pub fn state(self) -> &'static str {
        let by_processes = |settled| match self.outdated {
            Verdict::Yes => "outdated",
            Verdict::Unknown => "unknown",
            Verdict::No => settled,
        };
        match self {
            Self { is_connected: false, .. } => "unreachable",
            Self { file: None, is_revoked: true, .. } => by_processes("revoked"),
            // Its template no longer has the secret as an input.
            Self { file: None, entitled: None, outdated: Verdict::Yes, .. } => "outdated",
            Self { file: None, .. } => "pending",
            Self { file, entitled, .. } if file == entitled => by_processes("current"),
            Self { .. } => "behind",
        }
    }

    pub fn progress(self) -> TaskProgress {
        if !self.is_connected {
            return TaskProgress::Unknown;
        }
        let awaits_first_version = self.file.is_none() && !self.is_revoked;
        if self.file != self.entitled || awaits_first_version {
            return TaskProgress::Waiting;
        }
        match self.outdated {
            Verdict::Yes => TaskProgress::Outdated,
            Verdict::Unknown => TaskProgress::Unknown,
            Verdict::No if self.last_read == self.file => TaskProgress::Read,
            Verdict::No => TaskProgress::Delivered,
        }
    }

    /// Whether the task may use another version, in its processes or its file.
    pub fn uses_other_than(self, version: Version) -> Verdict {
        let in_file = match self.file {
            None if self.entitled.is_none() => Verdict::No,
            None => Verdict::Unknown,
            Some(file) if file == version => Verdict::No,
            Some(_) => Verdict::Yes,
        };
        let unseen = if self.is_connected { Verdict::No } else { Verdict::Unknown };
        Verdict::any([in_file, self.outdated, unseen])
    }
}

#[cfg(test)]
mod tests {
    use super::TaskProgress::{Delivered, Outdated, Read, Waiting};
    use super::*;
    use crate::Verdict::{No, Unknown, Yes};

    #[test]
    fn each_situation_has_its_state_progress_and_verdict() {
        let [old, new] = [1, 2].map(Version::new);
        let base = TaskStatus {
            is_connected: true,
            file: new,
            entitled: new,
            is_revoked: false,
            last_read: new,
            outdated: No,
        };
        let revoked =
            TaskStatus { file: None, entitled: None, is_revoked: true, last_read: old, ..base };
        for (status, state, progress, uses_old) in [
            (base, "current", Read, No),
            (TaskStatus { last_read: None, ..base }, "current", Delivered, No),
            (TaskStatus { outdated: Yes, ..base }, "outdated", Outdated, Yes),
            (TaskStatus { outdated: Unknown, ..base }, "unknown", TaskProgress::Unknown, Unknown),
            (
                TaskStatus { is_connected: false, ..base },
                "unreachable",
                TaskProgress::Unknown,
                Unknown,
            ),
            (TaskStatus { file: old, ..base }, "behind", Waiting, Yes),
            (TaskStatus { file: None, ..base }, "pending", Waiting, Unknown),
            // A pin.
            (TaskStatus { file: old, entitled: old, last_read: old, ..base }, "current", Read, Yes),
            (revoked, "revoked", Delivered, No),
            (TaskStatus { outdated: Yes, ..revoked }, "outdated", Outdated, Yes),
        ] {
            let judged = (status.state(), status.progress(), status.uses_other_than(new.unwrap()));
            assert_eq!(judged, (state, progress, uses_old), "{status:?}");
            assert!(TaskStatus::STATES.contains(&state));
        }
    }
}
