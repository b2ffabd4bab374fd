//! Records which version of a secret was last imported from a Compose project's or stack's file.
//!
//! A manager detects changes by comparing the file with this version, so no hash of a value is
//! stored. The record is a label, because every release supports labels.

use std::collections::BTreeMap;
use std::fmt;

use crate::{Labels, Version};

/// How many origins a secret remembers. Each may keep one old version stored.
const MAX_ORIGINS: usize = 16;

/// The version last imported from each origin. An origin identifies one copy of the file, for
/// example by the engine's host name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportedVersions(BTreeMap<String, Version>);

impl ImportedVersions {
    /// The key of the label. Its value is a list such as `3=web-1 4=web-2`.
    pub const LABEL: &str = "keyhole.taken";

    /// Parses the label. `None` if it is missing, or if an operator used its key for something
    /// else.
    pub fn from_labels(labels: &Labels) -> Option<Self> {
        let mut versions = BTreeMap::new();
        for entry in labels.value(Self::LABEL)?.split(' ').take(MAX_ORIGINS) {
            let (version, origin) = entry.split_once('=')?;
            versions.insert(origin.to_owned(), Version::new(version.parse().ok()?)?);
        }
        Some(Self(versions))
    }

    pub fn is_valid_origin(text: &str) -> bool {
        (1..=255).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
    }

    /// The version last imported from this origin.
    pub fn for_origin(&self, origin: &str) -> Option<Version> {
        self.0.get(origin).copied()
    }

    pub fn origins(self) -> impl Iterator<Item = String> {
        self.0.into_keys()
    }

    /// The versions of all origins.
    pub fn versions(self) -> impl Iterator<Item = Version> {
        self.0.into_values()
    }

    /// Records an origin's version. At the limit, the origin with the oldest version is evicted.
    #[must_use]
    pub fn with(mut self, origin: &str, version: Version) -> Self {
        self.0.remove(origin);
        if self.0.len() >= MAX_ORIGINS
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, version)| **version)
        {
            self.0.remove(&oldest.clone());
        }
        self.0.insert(origin.to_owned(), version);
        self
    }
}

impl fmt::Display for ImportedVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|(origin, version)| format!("{version}={origin}"));
        f.write_str(&pairs.collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<ImportedVersions> {
        let labels = Labels::new([(ImportedVersions::LABEL.to_owned(), text.to_owned())].into());
        ImportedVersions::from_labels(&labels.unwrap())
    }

    #[test]
    fn the_label_round_trips() {
        let taken = ImportedVersions::default().with("a=b", Version::FIRST);
        let taken = taken.with("web-2", Version::FIRST.next());
        assert_eq!(taken.to_string(), "1=a=b 2=web-2");
        assert_eq!(read(&taken.to_string()), Some(taken));
        assert_eq!(read("by ann"), None);
    }

    #[test]
    fn the_origin_with_the_oldest_version_is_evicted() {
        let versions = (2..=20).filter_map(Version::new);
        let taken = versions.fold(ImportedVersions::default(), |all, version| {
            all.with(&format!("h{version}"), version)
        });
        let taken = taken.with("late", Version::FIRST);
        assert_eq!(taken.for_origin("late"), Some(Version::FIRST));
        assert_eq!([taken.for_origin("h5"), taken.for_origin("h6")], [None, Version::new(6)]);
        assert_eq!(taken.versions().count(), MAX_ORIGINS);
    }
}
