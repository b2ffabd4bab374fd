//! The path of a grant's file below `/run/secrets`.
//!
//! Paths are normalised before they are compared, so `a//b`, `./a/b` and `/run/secrets/a/b` are the
//! same target.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The path under which applications see their secrets. An absolute target must be below this path.
const MOUNT: &str = "/run/secrets";
const MAX_COMPONENT: usize = 255;
const MAX_TOTAL: usize = 1024;

/// Name prefixes that Keyhole reserves. `.set` is a directory with a consistent snapshot of a
/// task's files.
const RESERVED_PREFIXES: [&str; 3] = ["..", ".set", ".keyhole"];

/// A checked, normalised path of one or more components. No component is empty or reserved.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target(Arc<str>);

/// Why a target is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("target {text:?} does not name a file")]
    Empty { text: String },
    #[error("target {text:?} contains '..'; a target must stay below {MOUNT}")]
    Parent { text: String },
    #[error("target {text:?} is outside {MOUNT}; give a relative path, or one below {MOUNT}")]
    Outside { text: String },
    #[error("target {text:?} has a control character")]
    Control { text: String },
    #[error(
        "target {text:?} uses a reserved name: names must not begin with '..', '.set' or \
         '.keyhole'"
    )]
    Reserved { text: String },
    #[error(
        "target is too long: the limit is {MAX_COMPONENT} bytes per path component, and \
         {MAX_TOTAL} bytes in total"
    )]
    TooLong,
}

impl Target {
    /// The normalised path; `/` separates the components.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The components of the path. The last one is the file name.
    pub fn components(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }

    /// Whether any component starts with a dot. Nodes and managers before cluster level 1 refuse
    /// such a target.
    pub fn is_hidden(&self) -> bool {
        self.components().any(|name| name.starts_with('.'))
    }

    /// Whether one task cannot have both targets: they are equal, or one is a file where the other
    /// needs a directory.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let mut mine = self.components();
        let mut theirs = other.components();
        loop {
            match (mine.next(), theirs.next()) {
                (Some(a), Some(b)) if a == b => {}
                (Some(_), Some(_)) => return false,
                _ => return true,
            }
        }
    }
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let excerpt = || text.chars().take(120).collect::<String>();
        if text.contains(char::is_control) {
            return Err(TargetError::Control { text: excerpt() });
        }
        let components: Vec<&str> =
            text.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
        if components.contains(&"..") {
            return Err(TargetError::Parent { text: excerpt() });
        }
        let relative = match (text.starts_with('/'), components.as_slice()) {
            (false, all) => all,
            (true, ["run", "secrets", relative @ ..]) => relative,
            (true, _) => return Err(TargetError::Outside { text: excerpt() }),
        };
        if relative.is_empty() || text.ends_with('/') {
            return Err(TargetError::Empty { text: excerpt() });
        }
        if relative
            .iter()
            .any(|part| RESERVED_PREFIXES.iter().any(|reserved| part.starts_with(reserved)))
        {
            return Err(TargetError::Reserved { text: excerpt() });
        }
        let path = relative.join("/");
        if path.len() > MAX_TOTAL || relative.iter().any(|part| part.len() > MAX_COMPONENT) {
            return Err(TargetError::TooLong);
        }
        Ok(Self(path.into()))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> Target {
        text.parse().unwrap()
    }

    #[test]
    fn equivalent_paths_are_normalised() {
        for text in
            ["tls/key", "./tls//key", "tls/./key", "/run/secrets/tls/key", "//run/secrets//tls/key"]
        {
            assert_eq!(target(text).as_str(), "tls/key", "{text:?}");
        }
    }

    #[test]
    fn escaping_reserved_and_malformed_paths_are_rejected() {
        for text in [
            "..",
            "../x",
            "a/../b",
            "/etc/passwd",
            "/run/secretsx/a",
            "/run",
            "",
            "/",
            "a/",
            ".",
            "/run/secrets",
            "/run/secrets/",
            "a\0b",
            "a\nb",
            ".set/x",
            "a/.set",
            "..data",
            ".keyhole",
        ] {
            assert!(text.parse::<Target>().is_err(), "{text:?}");
        }
        assert!("x".repeat(256).parse::<Target>().is_err());
        assert!(vec!["abcdefgh"; 200].join("/").parse::<Target>().is_err());
    }

    #[test]
    fn a_hidden_file_is_a_target() {
        for text in [".env", "app/.env", ".ssh/id_ed25519"] {
            assert!(target(text).is_hidden(), "{text:?}");
        }
        assert!(!target("a.env").is_hidden());
    }

    #[test]
    fn a_target_conflicts_with_itself_and_its_ancestors() {
        assert!(target("a").conflicts_with(&target("a")));
        assert!(target("a").conflicts_with(&target("a/b")));
        assert!(target("a/b").conflicts_with(&target("a")));
        assert!(!target("a/b").conflicts_with(&target("a/c")));
        assert!(!target("ab").conflicts_with(&target("a")));
    }
}
