//! How audit events refer to secrets and their versions.

use serde::{Deserialize, Serialize};

/// A reference to a secret. Names can be reused after a removal; ids cannot.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretRef {
    /// Empty in legacy lines.
    pub id: String,
    /// Falls back to the id if the secret does not exist.
    pub name: String,
    /// The name of the secret of which this is a field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field_of: Option<String>,
}

/// A reference to one version of a secret. The audit log never holds a secret's bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretVersionRef {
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
    pub inputs: Vec<SecretVersionRef>,
    /// As in [`SecretRef`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field_of: Option<String>,
}

impl SecretVersionRef {
    /// Stands in for a version number that is not known. Real versions start at 1.
    pub(crate) const UNKNOWN_VERSION: u64 = 0;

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
