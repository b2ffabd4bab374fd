//! What a line of the audit says about a change, in the form in which the files have it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// What a record says beyond its objects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct AuditFacts {
    /// What has changed, in words.
    pub details: Vec<String>,
    /// The names of the secrets that the command concerns, also as inputs of a granted result.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub secrets: BTreeSet<String>,
    /// The name of the service that the command concerns.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// The names of the services, if the command is for several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The values that the caller has sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub written: Vec<AuditValue>,
    /// How the assignments have changed.
    #[serde(skip_serializing_if = "Undo::is_empty")]
    pub undo: Undo,
}

/// One version of a secret, as the audit names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuditValue {
    /// The secret's name.
    pub secret: String,
    /// The secret's id, because a name can be used again.
    pub id: String,
    /// The number of the version.
    pub version: u64,
    /// Whether a grant has this version whatever the current one is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// What a template has made it from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<AuditValue>,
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
    pub came: Vec<AuditValue>,
    /// What they no longer have.
    pub went: Vec<AuditValue>,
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
    pub replaced: Vec<AuditValue>,
}

impl Undo {
    /// Whether the command has changed no assignment.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
