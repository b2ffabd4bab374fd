//! A copy-on-write map that is cheap to clone. A node may have thousands of tasks, but a change
//! usually affects few. The entries are therefore sharded, and clones share all unchanged shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use keyhole_domain::TaskId;

use crate::Ino;

/// A key of a [`SharedMap`].
pub trait Shard: Ord + Copy {
    /// The shard index, below about a thousand. It is monotonic in the key, except for cgroups.
    fn shard(&self) -> usize;
}

impl Shard for Ino {
    fn shard(&self) -> usize {
        // Inode numbers are hashes of 62 bits, and the bit above them is always set.
        (self.0 >> 52) as usize & 0x3ff
    }
}

impl Shard for TaskId {
    fn shard(&self) -> usize {
        // The digits of an id are 0 to 9 and then a to z.
        let digit = |byte: &u8| char::from(*byte).to_digit(36).map_or(0, |digit| digit as usize);
        self.as_str().as_bytes().iter().take(2).fold(0, |shard, byte| shard * 36 + digit(byte))
    }
}

/// A map of which each view, and each list of tasks, has its own copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedMap<K, V>(Vec<Arc<BTreeMap<K, V>>>);

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K: Shard, V: Clone> SharedMap<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key.shard())?.get(key)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub fn insert(&mut self, key: K, value: V) {
        let shard = key.shard();
        if self.0.len() <= shard {
            self.0.resize(shard + 1, Arc::default());
        }
        Arc::make_mut(&mut self.0[shard]).insert(key, value);
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let map = self.0.get_mut(key.shard()).filter(|map| map.contains_key(key))?;
        Arc::make_mut(map).remove(key)
    }

    /// All entries in key order, except that cgroup keys are unordered.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().flat_map(|map| map.iter())
    }

    /// All values, in the same order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn len(&self) -> usize {
        self.0.iter().map(|map| map.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<K: Shard, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterates_in_order_and_clones_are_independent() {
        let ids: Vec<TaskId> = (0..=255).map(|n| TaskId::from_entropy([n; 16])).collect();
        let mut map = SharedMap::default();
        for id in ids.iter().rev() {
            map.insert(*id, 1);
        }
        let before = map.clone();
        map.insert(ids[7], 2);
        assert_eq!((map.remove(&ids[9]), map.remove(&ids[9])), (Some(1), None));
        assert!(before.iter().map(|(id, _)| id).eq(&ids));
        assert_eq!((before.get(&ids[7]), map.get(&ids[7])), (Some(&1), Some(&2)));
        assert!(before.contains_key(&ids[9]) && !map.contains_key(&ids[9]));
        assert_eq!((before.len(), map.len()), (256, 255));
    }
}
