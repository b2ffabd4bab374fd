//! The archive keeps values that no task can get: the versions of removed secrets, and the versions that
//! were marked as leaked and then pruned, with which later writes are compared.
//!
//! Invariant: the archive never makes a write fail. It gives way when the quota is full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};

use crate::apply::CommandEffects;
use crate::keyring::ValueStats;
use crate::{RemovedSecret, RowKey, SealedValue, SecretVersion, State, min_level};

/// Each write is compared with all marks of its secret, so only the newest stay.
const MAX_MARKS_OF_NAME: usize = 32;
/// Marks may fill this multiple of the quota, as the rotation after a leak may.
const MARK_QUOTA_FACTOR: u64 = 2;

/// A version in the archive. The text of a removed template is the version [`Version::TEMPLATE`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedVersion {
    pub key: ValueKey,
    /// The name of its secret. A mark also applies to a later secret of this name.
    pub name: SecretName,
    pub stored: SecretVersion,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Archive {
    pub(crate) removed: BTreeMap<SecretId, RemovedSecret>,
    pub(crate) versions: BTreeMap<ValueKey, ArchivedVersion>,
    /// The marked ones of `versions`. No set is empty.
    marks: BTreeMap<SecretName, BTreeSet<ValueKey>>,
    pub(crate) values: ValueStats,
}

impl Archive {
    pub(crate) fn insert(&mut self, version: ArchivedVersion) {
        self.remove(version.key);
        self.values.add(&version.stored.value);
        if version.stored.is_leaked {
            self.marks.entry(version.name.clone()).or_default().insert(version.key);
        }
        self.versions.insert(version.key, version);
    }

    fn remove(&mut self, key: ValueKey) {
        let Some(ArchivedVersion { name, stored, .. }) = self.versions.remove(&key) else { return };
        self.values.remove(&stored.value);
        if let Some(marks) = self.marks.get_mut(&name) {
            marks.remove(&key);
            if marks.is_empty() {
                self.marks.remove(&name);
            }
        }
    }

    pub(crate) fn versions_of(&self, secret: SecretId) -> impl Iterator<Item = &ArchivedVersion> {
        let [first, last] =
            [Version::FIRST, Version::TEMPLATE].map(|version| ValueKey { secret, version });
        self.versions.range(first..=last).map(|(_, version)| version)
    }

    pub(crate) fn marks_of(
        &self,
        name: &SecretName,
    ) -> impl Iterator<Item = &ArchivedVersion> + use<'_> {
        self.marks.get(name).into_iter().flatten().filter_map(|key| self.versions.get(key))
    }

    /// Drops the record of a removed secret, and those of its versions that `is_dropped` selects.
    pub(crate) fn forget(
        &mut self,
        id: SecretId,
        is_dropped: impl Fn(&SecretVersion) -> bool,
        effects: &mut CommandEffects,
    ) {
        if self.removed.remove(&id).is_some() {
            effects.rows.insert(RowKey::RemovedSecret(id));
        }
        let dropped = self.versions_of(id).filter(|version| is_dropped(&version.stored));
        for key in Vec::from_iter(dropped.map(|version| version.key)) {
            self.drop_version(key, effects);
        }
    }

    /// Ends the time in which a secret can be restored. Its marks stay.
    pub(crate) fn lapse(&mut self, id: SecretId, effects: &mut CommandEffects) {
        self.forget(id, |stored| !stored.is_leaked, effects);
    }

    pub(crate) fn clear(&mut self, effects: &mut CommandEffects) {
        let Self { removed, versions, .. } = std::mem::take(self);
        effects.rows.extend(removed.into_keys().map(RowKey::RemovedSecret));
        effects.rows.extend(versions.into_keys().map(RowKey::ArchivedVersion));
    }

    fn drop_version(&mut self, key: ValueKey, effects: &mut CommandEffects) {
        self.remove(key);
        effects.rows.insert(RowKey::ArchivedVersion(key));
    }

    /// The marks among `versions` that no restore needs, oldest first.
    fn loose_marks<'a>(
        &self,
        versions: impl Iterator<Item = &'a ArchivedVersion>,
    ) -> Vec<ValueKey> {
        let loose = versions.filter(|version| !self.removed.contains_key(&version.key.secret));
        let by_age = BTreeSet::from_iter(loose.map(|version| (version.stored.index, version.key)));
        by_age.into_iter().map(|(_, key)| key).collect()
    }
}

impl State {
    /// The values that `--no-fallback` has marked for the secret of this name, or for a removed one.
    pub fn marks(&self, name: &SecretName) -> Vec<(ValueKey, Arc<SealedValue>)> {
        let secret = self.secret_id(name).and_then(|id| self.secrets.get(&id));
        let kept = secret.into_iter().flat_map(|secret| {
            let versions = secret.versions.iter();
            versions.map(|(version, stored)| (ValueKey { secret: secret.id, version }, stored))
        });
        // It may have been restored under another name.
        let own = secret.into_iter().flat_map(|secret| self.archive.versions_of(secret.id));
        let archived =
            own.filter(|version| version.name != *name).chain(self.archive.marks_of(name));
        kept.chain(archived.map(|version| (version.key, &version.stored)))
            .filter(|(_, stored)| stored.is_leaked)
            .map(|(key, stored)| (key, stored.value.clone()))
            .collect()
    }

    /// Whether `--no-fallback` has marked this very version, which may have been pruned since.
    pub(crate) fn is_marked(&self, key: ValueKey) -> bool {
        let kept =
            self.secrets.get(&key.secret).and_then(|secret| secret.versions.get(key.version));
        let stored = kept.or_else(|| Some(&self.archive.versions.get(&key)?.stored));
        stored.is_some_and(|stored| stored.is_leaked)
    }

    /// Keeps a version that its secret has dropped, if it is marked.
    pub(crate) fn keep_mark(
        &mut self,
        key: ValueKey,
        stored: SecretVersion,
        effects: &mut CommandEffects,
    ) {
        let Some(secret) = self.secrets.get(&key.secret) else { return };
        // A restored secret may have brought it back from here, where it is still under its old name.
        let is_kept = self.archive.versions.get(&key).is_some_and(|kept| kept.stored.is_leaked);
        if !stored.is_leaked || is_kept || self.level < min_level::ARCHIVE {
            return;
        }
        let name = secret.name.clone();
        self.archive.insert(ArchivedVersion { key, name: name.clone(), stored });
        effects.rows.insert(RowKey::ArchivedVersion(key));
        let marks = self.archive.loose_marks(self.archive.marks_of(&name));
        for key in marks.into_iter().rev().skip(MAX_MARKS_OF_NAME) {
            self.archive.drop_version(key, effects);
        }
    }

    /// Makes room for what the last command has stored. The oldest go first.
    pub(crate) fn trim_archive(&mut self, effects: &mut CommandEffects) {
        let Some(quota) = self.cluster.as_ref().map(|cluster| cluster.quota_bytes) else { return };
        let Self { archive, values, .. } = self;
        let exceeds = |archive: &Archive, limit| values.bytes + archive.values.bytes > limit;
        if exceeds(archive, quota) {
            let by_age =
                archive.removed.values().map(|removed| (removed.secret.index, removed.secret.id));
            for (_, id) in BTreeSet::from_iter(by_age) {
                if exceeds(archive, quota) {
                    archive.lapse(id, effects);
                }
            }
        }
        let limit = quota.saturating_mul(MARK_QUOTA_FACTOR);
        if exceeds(archive, limit) {
            for key in archive.loose_marks(archive.versions.values()) {
                if exceeds(archive, limit) {
                    archive.drop_version(key, effects);
                }
            }
        }
    }

    pub(crate) fn verify_archive(&self) -> Result<(), String> {
        let mut expected = Archive { removed: self.archive.removed.clone(), ..Archive::default() };
        for version in self.archive.versions.values() {
            if !version.stored.is_leaked && !expected.removed.contains_key(&version.key.secret) {
                return Err(format!("the archive keeps {:?} for no reason", version.key));
            }
            expected.insert(version.clone());
        }
        for (id, RemovedSecret { secret, .. }) in &expected.removed {
            let current = ValueKey { secret: *id, version: secret.current };
            if self.secrets.contains_key(id) || !expected.versions.contains_key(&current) {
                return Err(format!("the removed secret {} cannot be restored", secret.name));
            }
        }
        if expected == self.archive {
            Ok(())
        } else {
            Err("the indexes of the archive are wrong".into())
        }
    }
}
