//! Undo records: how a command changed the files of tasks. Queries use them to reconstruct earlier
//! states from the current one.

use serde::{Deserialize, Serialize};

use super::value::SecretVersionRef;

/// A change of the number of tasks with files, for one service on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCount {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub hostname: String,
    /// The service's name.
    pub service: String,
    /// The signed change in the number of tasks with files.
    pub more: i64,
}

/// A change of the values that the tasks of a service may have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantChange {
    /// The service's name.
    pub service: String,
    /// The values that were added.
    pub came: Vec<SecretVersionRef>,
    /// The values that were removed.
    pub went: Vec<SecretVersionRef>,
}

/// How a command has changed what nodes get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Undo {
    /// Tasks that gained or lost their files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<TaskCount>,
    /// Services whose grants changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<GrantChange>,
    /// The versions of granted secrets that were current before.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<SecretVersionRef>,
}

impl Undo {
    /// Whether the command has changed no assignment.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Appends a grant change, merging it with the last one if both concern the same service.
    pub(super) fn append_grants(&mut self, mut next: GrantChange) {
        match self.grants.last_mut() {
            Some(last) if last.service == next.service => {
                last.came.append(&mut next.came);
                last.went.append(&mut next.went);
            }
            _ => self.grants.push(next),
        }
    }
}
