//! Undo records: how a command changed the files of tasks. Queries use them to reconstruct earlier
//! states from the current one.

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
    /// Whether a grant pins this version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// The versions from which a template rendered this one.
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
    /// The signed change in the number of tasks with files.
    pub more: i64,
}

/// A change of the values that the tasks of a service may have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantChange {
    /// The service's name.
    pub service: String,
    /// The values that were added.
    pub came: Vec<Value>,
    /// The values that were removed.
    pub went: Vec<Value>,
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
