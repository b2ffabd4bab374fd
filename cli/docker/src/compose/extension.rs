//! The key `x-keyhole` of a compose file.
//!
//! Invariant: an unknown key is an error. No error repeats a value, because it may be a password.

use serde_json::{Map, Value};

use super::resolver::parse;

pub(super) const KEY: &str = "x-keyhole";

/// A mapping whose keys are all known.
pub(super) struct Settings<'a> {
    path: String,
    value: &'a Value,
}

impl<'a> Settings<'a> {
    /// The settings of a service, of a secret, or of a service's use of a secret.
    pub(super) fn from_parent(parent: &'a Value, valid_keys: &[&str]) -> Result<Self, String> {
        if let Some(key) = misspelt_key(parent) {
            return Err(format!("unknown key {key:?}: write {KEY}"));
        }
        Self::new(KEY.to_owned(), &parent[KEY], valid_keys)
    }

    pub(super) fn new(path: String, value: &'a Value, valid_keys: &[&str]) -> Result<Self, String> {
        let keys = valid_keys.join(", ");
        if !value.is_null() && !value.is_object() {
            return Err(format!("{path} must be a mapping; its keys are: {keys}"));
        }
        let mut given = value.as_object().into_iter().flat_map(Map::keys);
        match given.find(|key| !valid_keys.contains(&key.as_str())) {
            Some(key) => Err(format!("{path} has the unknown key {key:?}; its keys are: {keys}")),
            None => Ok(Self { path, value }),
        }
    }

    pub(super) fn text(&self, key: &str) -> Result<Option<&'a str>, String> {
        match self.value.get(key) {
            None => Ok(None),
            Some(Value::String(text)) if !text.is_empty() => Ok(Some(text)),
            Some(_) => Err(self.error(key, "it must be a non-empty string")),
        }
    }

    pub(super) fn parsed<T: std::str::FromStr<Err: ToString>>(
        &self,
        key: &str,
    ) -> Result<Option<T>, String> {
        self.text(key)?
            .map(str::parse)
            .transpose()
            .map_err(|error: T::Err| self.error(key, &error.to_string()))
    }

    pub(super) fn flag(&self, key: &str) -> Result<Option<bool>, String> {
        let invalid = || self.error(key, "it must be true or false");
        self.value.get(key).map(|value| value.as_bool().ok_or_else(invalid)).transpose()
    }

    /// `Some(None)` for `true`.
    pub(super) fn true_or_parsed<T: std::str::FromStr<Err: ToString>>(
        &self,
        key: &str,
    ) -> Result<Option<Option<T>>, String> {
        match self.value.get(key) {
            None => Ok(None),
            Some(Value::Bool(true)) => Ok(Some(None)),
            Some(Value::String(_)) => self.parsed(key).map(Some),
            Some(_) => Err(self.error(key, "it must be true, a form such as hex:32, or omitted")),
        }
    }

    pub(super) fn allow_one_of(&self, keys: &[&str]) -> Result<(), String> {
        let mut given = keys.iter().filter(|key| self.value.get(key).is_some());
        match (given.next(), given.next()) {
            (Some(first), Some(second)) => {
                Err(self.error(second, &format!("it cannot be combined with {first}")))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn error(&self, key: &str, reason: &str) -> String {
        format!("{}.{key}: {reason}", self.path)
    }
}

/// Finds a likely misspelling of [`KEY`]. Docker Compose accepts any key that starts with `x-`.
pub(super) fn misspelt_key(parent: &Value) -> Option<&String> {
    parent
        .as_object()?
        .keys()
        .find(|key| *key != KEY && strsim::osa_distance(&key.to_lowercase(), KEY) <= 1)
}

/// Whether the text of a compose file has the key below a service or a secret.
pub(crate) fn is_used_in(file: &str) -> bool {
    file.contains(KEY)
        && parse(file)
            .map_or(true, |config| has_key(&config["services"]) || has_key(&config["secrets"]))
}

fn has_key(value: &Value) -> bool {
    match value {
        Value::Object(entries) => entries.contains_key(KEY) || entries.values().any(has_key),
        Value::Array(items) => items.iter().any(has_key),
        _ => false,
    }
}
