//! The stored versions of one secret, sorted by number. Invariant: each version number occurs once.
//!
//! A cluster may have 100,000 secrets, most of them with one version, so the versions are in a list
//! without spare capacity. This list needs a tenth of the memory of a map.

use keyhole_domain::Version;

use crate::SecretVersion;

/// The versions of one secret, by number.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Versions(Vec<(Version, SecretVersion)>);

impl Versions {
    /// The version with this number, if it is stored.
    pub fn get(&self, number: Version) -> Option<&SecretVersion> {
        self.find(number).ok().and_then(|index| self.0.get(index)).map(|(_, version)| version)
    }

    pub(crate) fn get_mut(&mut self, number: Version) -> Option<&mut SecretVersion> {
        self.find(number).ok().and_then(|index| self.0.get_mut(index)).map(|(_, version)| version)
    }

    pub(crate) fn newest_mut(&mut self) -> Option<&mut SecretVersion> {
        self.0.last_mut().map(|(_, version)| version)
    }

    /// Whether the version with this number is stored.
    pub fn contains(&self, number: Version) -> bool {
        self.find(number).is_ok()
    }

    /// All stored versions with their numbers, in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Version, &SecretVersion)> {
        self.0.iter().map(|(number, version)| (*number, version))
    }

    /// The numbers of all stored versions, in ascending order.
    pub fn numbers(&self) -> impl DoubleEndedIterator<Item = Version> {
        self.iter().map(|(number, _)| number)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a version. If there is a version with the same number, it is replaced.
    pub(crate) fn insert(&mut self, number: Version, version: SecretVersion) {
        match self.find(number) {
            Ok(index) => self.0[index].1 = version,
            Err(index) => {
                self.0.reserve_exact(1);
                self.0.insert(index, (number, version));
            }
        }
    }

    /// Drops the version with this number, if it is stored.
    pub(crate) fn remove(&mut self, number: Version) -> Option<SecretVersion> {
        self.find(number).ok().map(|index| self.0.remove(index).1)
    }

    fn find(&self, number: Version) -> Result<usize, usize> {
        self.0.binary_search_by_key(&number, |(number, _)| *number)
    }
}

impl IntoIterator for Versions {
    type Item = (Version, SecretVersion);
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use keyhole_domain::Timestamp;

    use super::*;
    use crate::SealedValue;
    use crate::apply::ApplyContext;

    fn version(index: u64) -> SecretVersion {
        let value =
            SealedValue { epoch: 1, salt: [0; 32], ciphertext: Vec::new(), expires_at: None };
        SecretVersion::new(ApplyContext { at: Timestamp(0), index }, Arc::new(value))
    }

    #[test]
    fn behaves_like_a_map_for_any_operation_order() {
        let mut versions = Versions::default();
        let mut map = BTreeMap::new();
        let mut seed = 7_u32;
        for step in 0..500 {
            seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12345);
            let number = Version::new(u64::from(seed >> 16) % 12 + 1).unwrap();
            if seed & 0x8000 == 0 {
                versions.insert(number, version(step));
                map.insert(number, version(step));
            } else {
                versions.remove(number);
                map.remove(&number);
            }
            assert!(versions.iter().eq(map.iter().map(|(number, version)| (*number, version))));
            assert_eq!((versions.len(), versions.is_empty()), (map.len(), map.is_empty()));
            assert_eq!(versions.get(number), map.get(&number));
            assert_eq!(versions.contains(number), map.contains_key(&number));
        }
        assert!(versions.numbers().eq(map.keys().copied()));
    }
}
