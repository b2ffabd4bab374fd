//! The keyring holds the value keys, which encrypt secret values. After a key rotation, all values
//! are re-encrypted with the new key, and the old key is then dropped.
//!
//! Invariant: a value key is kept as long as a value or a join token needs it.

use std::collections::BTreeMap;
use std::sync::Arc;

use keyhole_domain::{SecretId, Timestamp, ValueKey, Version};

use crate::{
    Outcome, Rejection, RowKey, SealedKey, SealedValue, State, TokenRecord, apply::CommandEffects,
};

/// A new value key with new join tokens. The tokens are computed from the new value key, so a
/// manager that knows only the old key cannot compute them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewKey {
    /// The epoch of the new key, which is the current epoch plus one.
    pub epoch: u32,
    /// The new key, encrypted for each voting manager.
    pub key: SealedKey,
    /// The new join token for nodes.
    pub worker_token: TokenRecord,
    /// The new join token for managers.
    pub manager_token: TokenRecord,
}

/// A stored value, re-encrypted with the current value key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResealItem {
    /// The secret that the value belongs to.
    pub id: SecretId,
    /// The version of the secret.
    pub version: Version,
    /// The epoch of the old key. If the stored value is no longer encrypted with this key, the item
    /// is skipped.
    pub from: u32,
    /// The same value, encrypted with the current key.
    pub value: SealedValue,
}

impl ResealItem {
    fn replacing(&self, old: &SealedValue) -> Option<Arc<SealedValue>> {
        let is_same = old.epoch == self.from && old.size() == self.value.size();
        // The date may have changed since the value was read.
        is_same.then(|| Arc::new(SealedValue { expires_at: old.expires_at, ..self.value.clone() }))
    }
}

/// The size of all stored values, and how many values are encrypted with each key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ValueStats {
    pub(crate) bytes: u64,
    pub(crate) by_epoch: BTreeMap<u32, u64>,
}

impl ValueStats {
    pub(crate) fn add(&mut self, value: &SealedValue) {
        self.bytes += value.size();
        *self.by_epoch.entry(value.epoch).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, value: &SealedValue) {
        self.bytes -= value.size();
        if let Some(count) = self.by_epoch.get_mut(&value.epoch) {
            *count -= 1;
            if *count == 0 {
                self.by_epoch.remove(&value.epoch);
            }
        }
    }
}

/// A stored value with its secret and version.
pub type VersionedValue = (SecretId, Version, Arc<SealedValue>);

impl State {
    pub(crate) fn rotate_keyring(
        &mut self,
        at: Timestamp,
        new: &NewKey,
    ) -> Result<CommandEffects, Rejection> {
        let voters = self.voters();
        let cluster = self.cluster_mut()?;
        if new.epoch != cluster.epoch + 1 || !new.key.seals.keys().eq(voters.iter()) {
            return Err(Rejection::KeyringRaced { given: new.epoch, current: cluster.epoch });
        }
        cluster.keyring.insert(new.epoch, new.key.clone());
        cluster.epoch = new.epoch;
        cluster.keys_since = Some(at);
        cluster.worker_token = new.worker_token.clone();
        cluster.set_manager_token(&new.manager_token);
        cluster.rekey = false;
        self.drop_unused_keys();
        Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
    }

    /// Replaces stored values with their re-encrypted form. An item is skipped if the stored value
    /// is gone or no longer matches it, or if the item is not encrypted with the current key.
    pub(crate) fn reseal(&mut self, items: &[ResealItem]) -> Result<CommandEffects, Rejection> {
        let current = self.cluster_mut()?.epoch;
        let mut rows = vec![RowKey::Cluster];
        for item in items.iter().filter(|item| item.value.epoch == current) {
            rows.extend(self.reseal_kept(item));
            let key = ValueKey { secret: item.id, version: item.version };
            if let Some(mut archived) = self.archive.versions.get(&key).cloned()
                && let Some(value) = item.replacing(&archived.stored.value)
            {
                archived.stored.value = value;
                self.archive.insert(archived);
                rows.push(RowKey::ArchivedVersion(key));
            }
        }
        self.drop_unused_keys();
        Ok(CommandEffects::rows(rows, Outcome::Done))
    }

    fn reseal_kept(&mut self, item: &ResealItem) -> Option<RowKey> {
        let secret = self.secrets.get(&item.id)?;
        let old =
            self.stored_values(secret).find(|(version, _)| *version == item.version)?.1.clone();
        let value = item.replacing(&old)?;
        self.values.remove(&old);
        self.values.add(&value);
        if let Some(stored) = self.secrets.get_mut(&item.id)?.versions.get_mut(item.version) {
            stored.value = value;
            return Some(RowKey::Version(item.id, item.version));
        }
        let template = self.templates.remove(item.id)?;
        self.templates.insert(crate::Template { text: value, ..template });
        Some(RowKey::Template(item.id))
    }

    /// The epochs under which values are stored, each with a number of them. An epoch may come twice.
    pub(crate) fn value_epochs(&self) -> impl Iterator<Item = (u32, u64)> {
        let counts = self.values.by_epoch.iter().chain(&self.archive.values.by_epoch);
        counts.map(|(epoch, count)| (*epoch, *count))
    }

    /// All ciphertexts of a secret: its versions and its template's text.
    pub fn stored_values<'a>(
        &'a self,
        secret: &'a crate::Secret,
    ) -> impl Iterator<Item = (Version, &'a Arc<SealedValue>)> {
        let text = self.template(secret.id).map(|template| (Version::TEMPLATE, &template.text));
        secret.versions.iter().map(|(version, stored)| (version, &stored.value)).chain(text)
    }

    /// The epochs of old keys that no value and no join token needs.
    fn unused_keys(&self) -> impl Iterator<Item = u32> {
        self.cluster.iter().flat_map(move |cluster| {
            let tokens = [cluster.worker_token.epoch, cluster.manager_token.epoch];
            cluster.keyring.keys().copied().filter(move |epoch| {
                *epoch != cluster.epoch
                    && !tokens.contains(epoch)
                    && self.value_epochs().all(|(used, _)| used != *epoch)
            })
        })
    }

    /// Whether there are old keys that nothing needs. The next
    /// [`Command::Reseal`](crate::Command::Reseal) drops them, even if it has no values.
    pub fn has_unused_keys(&self) -> bool {
        self.unused_keys().next().is_some()
    }

    pub(crate) fn drop_unused_keys(&mut self) {
        let unused: Vec<u32> = self.unused_keys().collect();
        if let Some(cluster) = self.cluster.as_mut() {
            cluster.keyring.retain(|epoch, _| !unused.contains(epoch));
        }
    }

    /// How many stored values are still encrypted with an old key.
    pub fn values_under_old_keys(&self) -> u64 {
        let current = self.cluster.as_ref().map_or(0, |cluster| cluster.epoch);
        self.value_epochs().filter(|(epoch, _)| *epoch != current).map(|(_, count)| count).sum()
    }

    /// The next values to re-encrypt with the current key, starting at secret `from`. The batch
    /// ends after `count` values, or once its total size reaches `bytes`.
    pub fn next_to_reseal(
        &self,
        from: Option<SecretId>,
        count: usize,
        mut bytes: u64,
    ) -> Vec<VersionedValue> {
        let current = self.cluster.as_ref().map_or(0, |cluster| cluster.epoch);
        let start = from.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Included);
        let secrets = self.secrets.range((start, std::ops::Bound::Unbounded));
        let values = secrets.flat_map(|(id, secret)| {
            self.stored_values(secret).map(|(version, value)| (*id, version, value.clone()))
        });
        let archived = self
            .archive
            .versions
            .iter()
            .map(|(key, version)| (key.secret, key.version, version.stored.value.clone()));
        values
            .chain(archived)
            .filter(|(_, _, value)| value.epoch != current)
            .take_while(|(_, _, value)| {
                let has_budget = bytes > 0;
                bytes = bytes.saturating_sub(value.size());
                has_budget
            })
            .take(count)
            .collect()
    }
}
