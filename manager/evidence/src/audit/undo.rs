//! How a command has changed the files of tasks. With these differences, a query can go back from today's state
//! to any earlier one.

use serde::{Deserialize, Serialize};

use super::event::SecretRef;

/// One version of a secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Value {
    /// The secret's name.
    pub secret: String,
    pub id: String,
    /// 0 if the version is unknown.
    pub version: u64,
    /// Whether a grant has this version whatever the current one is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// What a template has made it from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<Value>,
    /// As in [`SecretRef`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field_of: Option<String>,
}

/// A change of the number of tasks with files, for one service on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCount {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub hostname: String,
    /// The service's name.
    pub service: String,
    /// How many more tasks have files. It is negative if there are fewer.
    pub more: i64,
}

/// A change of the values that the tasks of a service may have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantChange {
    /// The service's name.
    pub service: String,
    /// What they did not have before.
    pub came: Vec<Value>,
    /// What they no longer have.
    pub went: Vec<Value>,
}

/// How a command has changed what nodes get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Undo {
    /// Tasks that have got or lost their files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<TaskCount>,
    /// Services with other grants.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<GrantChange>,
    /// The versions of granted secrets that were current before.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Value>,
}

impl Value {
    pub(super) fn new(secret: SecretRef, version: u64) -> Self {
        let SecretRef { id, name, field_of } = secret;
        Self { secret: name, id, version, field_of, ..Self::default() }
    }

    pub(super) fn secret_ref(&self) -> SecretRef {
        SecretRef {
            id: self.id.clone(),
            name: self.secret.clone(),
            field_of: self.field_of.clone(),
        }
    }

    /// This value, and then its inputs.
    pub(super) fn with_inputs(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(&self.inputs)
    }
}

impl Undo {
    /// Whether the command has changed no assignment.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Appends a change of grants, and joins it with the last one if that is about the same service.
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
