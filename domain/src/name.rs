//! Names of secrets, services and operators, and labels. All of them are case-sensitive.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use crate::limits::{MAX_LABEL_BYTES, MAX_LABELS};

const REDACTED: &str = "(not shown, because it could be a value)";

/// Why a text is refused as a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("{kind} name is empty")]
    Empty { kind: &'static str },
    #[error(
        "invalid {kind} name {shown}: only 1 to {max} characters of [{allowed}] are allowed, and the \
         first and last must be [a-zA-Z0-9]"
    )]
    Invalid { kind: &'static str, shown: String, max: usize, allowed: &'static str },
}

impl NameError {
    /// Quotes the refused name, for a caller that knows that it is no value.
    #[must_use]
    pub fn quoting(mut self, name: &str) -> Self {
        if let Self::Invalid { shown, .. } = &mut self {
            *shown = quote(name);
        }
        self
    }
}

fn quote(name: &str) -> String {
    format!("{:?}", name.chars().take(80).collect::<String>())
}

fn validate(
    text: &str,
    kind: &'static str,
    max: usize,
    extra: &[u8],
    allowed: &'static str,
) -> Result<(), NameError> {
    let bytes = text.as_bytes();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else {
        return Err(NameError::Empty { kind });
    };
    let is_valid = bytes.len() <= max
        && first.is_ascii_alphanumeric()
        && last.is_ascii_alphanumeric()
        && bytes.iter().all(|b| b.is_ascii_alphanumeric() || extra.contains(b));
    if is_valid {
        return Ok(());
    }
    let shown =
        if kind == "secret" || text.contains('=') { REDACTED.to_owned() } else { quote(text) };
    Err(NameError::Invalid { kind, shown, max, allowed })
}

/// Redacts a secret's name or id for an error message, unless it is a valid name. Other tools
/// accept `NAME=VALUE` in the same position, so invalid text may contain a value.
pub fn redact_secret_name(text: &str) -> &str {
    if text.parse::<SecretName>().is_ok() { text } else { REDACTED }
}

macro_rules! names {
    ($($(#[$doc:meta])* $name:ident, $kind:literal, $max:literal, $extra:literal, $allowed:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Eq, PartialOrd, Ord)]
        pub struct $name(Arc<str>);

        impl PartialEq for $name {
            /// Most equal names are clones that share one allocation.
            fn eq(&self, other: &Self) -> bool {
                Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
            }
        }

        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.0.hash(state);
            }
        }

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = NameError;

            fn from_str(text: &str) -> Result<Self, NameError> {
                validate(text, $kind, $max, $extra, $allowed)?;
                Ok(Self(text.into()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", self.0)
            }
        }
    )*};
}

/// The label with the name of a Compose project. Docker Compose gives it to all that it creates.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";

/// The label with the name of a Swarm's service.
pub const SWARM_LABEL: &str = "com.docker.swarm.service.name";

/// The label of a service with the settings that `keyhole docker` manages, as JSON.
pub const DOCKER_RECORD_LABEL: &str = "keyhole.docker";

/// The label of a Compose project's database, with the target of its administrator's password.
pub const DATABASE_ADMIN_LABEL: &str = "keyhole.database-admin";

/// The label of a Compose project's service that lists the limits which an override file has dropped.
pub const LOST_LIMITS_LABEL: &str = "keyhole.lost-limits";

/// With a host name, the label of a secret that says why it has not taken a project's value there.
pub const REFUSAL_LABEL_PREFIX: &str = "keyhole.refused-on.";

/// `keyhole docker` holds an empty memfd for each container or service that it runs in the foreground.
/// Its name is this prefix, and the container's id or the service's name.
pub const FOREGROUND_PREFIX: &str = "keyhole-runs:";

/// The label that records the file from which `service apply` created a service.
pub const SERVICE_FILE_LABEL: &str = "keyhole.file";

names! {
    /// A secret's name. The rules are those of Docker, except that `Db` and `db` are different
    /// names.
    SecretName, "secret", 64, b"-_.", "a-zA-Z0-9-_.";
    /// A service's name: at most 63 characters, and no dot. In a task's name, `SERVICE.TASK`, the
    /// dot ends the service's name.
    ServiceName, "service", 63, b"-_", "a-zA-Z0-9-_";
    /// The name of an operator, who is a person or a program. `ann@example.org` is allowed too.
    OperatorName, "operator", 64, b"-_.@", "a-zA-Z0-9-_.@";
}

/// Why labels are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelsError {
    #[error(
        "invalid label key {key:?}: it must not be empty nor have white space, control characters or '='"
    )]
    Key { key: String },
    #[error("invalid value of label {key:?}: control characters are not allowed")]
    Value { key: String },
    #[error("{count} labels given; the limit is {MAX_LABELS}")]
    TooMany { count: usize },
    #[error("the labels have {bytes} bytes in all; the limit is {MAX_LABEL_BYTES}")]
    TooLarge { bytes: usize },
}

/// Validated labels, sorted by key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Labels(BTreeMap<String, String>);

impl Labels {
    /// Fails if a key or a value has characters that are not allowed, or if the labels exceed a
    /// limit.
    pub fn new(labels: BTreeMap<String, String>) -> Result<Self, LabelsError> {
        if labels.len() > MAX_LABELS {
            return Err(LabelsError::TooMany { count: labels.len() });
        }
        let bytes = labels.iter().map(|(k, v)| k.len() + v.len()).sum();
        if bytes > MAX_LABEL_BYTES {
            return Err(LabelsError::TooLarge { bytes });
        }
        for (key, value) in &labels {
            let bad_key = |c: char| c.is_whitespace() || c.is_control() || c == '=';
            if key.is_empty() || key.contains(bad_key) {
                return Err(LabelsError::Key { key: key.chars().take(80).collect() });
            }
            if value.contains(char::is_control) {
                return Err(LabelsError::Value { key: key.chars().take(80).collect() });
            }
        }
        Ok(Self(labels))
    }

    /// The value of the label with this key.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// All labels, by key.
    pub fn as_map(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_names_follow_dockers_rule() {
        for text in ["a", "db.password", "A-1_b", &"x".repeat(64)] {
            assert!(text.parse::<SecretName>().is_ok(), "{text:?}");
        }
        for text in ["", ".a", "a.", "-", "a b", "a/b", "a\n", "a\0b", "é", &"x".repeat(65)] {
            assert!(text.parse::<SecretName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn names_are_case_sensitive() {
        assert_ne!("Db".parse::<SecretName>().unwrap(), "db".parse::<SecretName>().unwrap());
    }

    #[test]
    fn services_have_no_dots() {
        assert!("web-1".parse::<ServiceName>().is_ok());
        assert!("web.1".parse::<ServiceName>().is_err());
    }

    #[test]
    fn labels_are_bounded() {
        let one = |k: &str, v: &str| Labels::new(BTreeMap::from([(k.to_owned(), v.to_owned())]));
        assert!(one("k", "").is_ok());
        assert!(one("", "v").is_err());
        assert!(one("a b", "v").is_err());
        assert!(one("a", "v\n").is_err());
        assert!(one("a", &"x".repeat(1 << 20)).is_err());
        let many = (0..10_000).map(|i| (format!("k{i}"), String::new())).collect();
        assert_eq!(Labels::new(many), Err(LabelsError::TooMany { count: 10_000 }));
    }
}
