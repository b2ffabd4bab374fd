//! The name of a section in the rotator's configuration that syncs from an external store.

use std::fmt;
use std::str::FromStr;

use crate::SecretName;

/// A prefix of secret names followed by `*`, such as `shop.*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SectionName(String);

/// A text that is not a [`SectionName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid prefix {0:?}: write the start of a secret name, such as 'shop.'")]
pub struct SectionNameError(String);

impl SectionName {
    /// The section whose secrets' names begin with `prefix`, which may be empty.
    pub fn with_prefix(prefix: &str) -> Result<Self, SectionNameError> {
        match format!("{prefix}x").parse::<SecretName>() {
            Ok(_) => Ok(Self(prefix.to_owned())),
            Err(_) => Err(SectionNameError(prefix.chars().take(80).collect())),
        }
    }

    pub fn prefix(&self) -> &str {
        &self.0
    }

    /// The secret name for a field of an item, which may be invalid. `field` is empty for an item
    /// with a single value, and `item` is empty if the section's path points at the item itself.
    pub fn name_for(&self, item: &str, field: &str) -> String {
        let dot = if item.is_empty() || field.is_empty() { "" } else { "." };
        format!("{}{item}{dot}{field}", self.0).replace('/', ".")
    }
}

/// Whether two descriptions of a store, such as `vault secret/shop`, have the same source and path.
pub fn is_same_store(first: &str, second: &str) -> bool {
    first.trim_end_matches('/') == second.trim_end_matches('/')
}

impl FromStr for SectionName {
    type Err = SectionNameError;

    fn from_str(text: &str) -> Result<Self, SectionNameError> {
        let prefix = text.strip_suffix('*');
        Self::with_prefix(prefix.ok_or_else(|| SectionNameError(text.chars().take(80).collect()))?)
    }
}

impl fmt::Display for SectionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}*", self.0)
    }
}
