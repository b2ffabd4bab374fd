//! The uses of a value key: it opens and seals stored values, and it replaces an earlier key.
//!
//! Invariant: a new value key leaves this module only sealed for managers.

use std::sync::Arc;

use keyhole_domain::{ClusterId, SecretId, Timestamp, ValueKey, Version};
use keyhole_secmem::{Key32, LockError, SecretBytes};
use keyhole_state::{Cluster, Member, NewKey, SealedValue, State, TokenRole};

use super::token::new_token;
use super::value::{ValueError, open_value, seal_value};
use super::{
    KeyPurpose, Keyring, KeyringError, OpaqueValue, TemplateText, WrittenValue,
    seal_key_for_members,
};

/// The key of a stored value. It is a type of its own, so that the decryption needs no lock on the state.
pub(crate) struct OpeningKey {
    cluster: ClusterId,
    key: Arc<Key32>,
}

impl OpeningKey {
    pub(crate) fn open(
        &self,
        id: ValueKey,
        sealed: &SealedValue,
    ) -> Result<OpaqueValue, ValueError> {
        open_value(&self.key, &self.cluster, id, sealed).map(OpaqueValue)
    }

    /// Fails for a result, whose version is part of what the cipher authenticates.
    pub(crate) fn open_template(
        &self,
        secret: SecretId,
        sealed: &SealedValue,
    ) -> Result<TemplateText, ValueError> {
        let id = ValueKey { secret, version: Version::TEMPLATE };
        open_value(&self.key, &self.cluster, id, sealed).map(TemplateText)
    }

    pub(crate) fn open_written(
        &self,
        value: &SealedWrittenValue,
    ) -> Result<WrittenValue, ValueError> {
        open_value(&self.key, &self.cluster, value.id, &value.sealed).map(WrittenValue)
    }
}

/// A stored version of a secret that is not a template.
pub(crate) struct SealedWrittenValue {
    id: ValueKey,
    sealed: SealedValue,
}

impl SealedWrittenValue {
    /// `None` if the version is gone, or is a template's result.
    pub(crate) fn find(state: &State, id: ValueKey) -> Option<Self> {
        let stored = state.secrets().get(&id.secret)?.versions.get(id.version)?;
        state
            .template(id.secret)
            .is_none()
            .then(|| Self { id, sealed: SealedValue::clone(&stored.value) })
    }

    pub(crate) fn sealed(&self) -> &SealedValue {
        &self.sealed
    }
}

/// The key with which new values are sealed for the Raft log.
pub(crate) struct SealingKey {
    cluster: ClusterId,
    epoch: u32,
    key: Arc<Key32>,
}

impl Keyring {
    pub(crate) fn opening_key(
        &self,
        cluster: &Cluster,
        sealed: &SealedValue,
    ) -> Result<OpeningKey, KeyringError> {
        Ok(OpeningKey { cluster: cluster.id, key: self.key(cluster, sealed.epoch)? })
    }

    pub(crate) fn sealing_key(&self, cluster: &Cluster) -> Result<SealingKey, KeyringError> {
        let epoch = cluster.epoch;
        Ok(SealingKey { cluster: cluster.id, epoch, key: self.key(cluster, epoch)? })
    }
}

impl SealingKey {
    pub(super) fn generate(cluster: ClusterId, epoch: u32) -> Result<Self, LockError> {
        Ok(Self { cluster, epoch, key: Arc::new(Key32::generate()?) })
    }

    pub(crate) fn seal(
        &self,
        id: ValueKey,
        value: OpaqueValue,
        expires_at: Option<Timestamp>,
    ) -> Result<SealedValue, ValueError> {
        seal_value(&self.key, self.epoch, &self.cluster, id, value.0, expires_at)
    }

    pub(crate) fn seal_template(
        &self,
        secret: SecretId,
        text: &TemplateText,
    ) -> Result<SealedValue, ValueError> {
        let id = ValueKey { secret, version: Version::TEMPLATE };
        self.seal(id, OpaqueValue(SecretBytes::concat(&[text.0.as_slice()])?), None)
    }

    /// Seals this key for its `holders`. The join tokens depend on it and on the `root` CA, so they are new too.
    pub(super) fn seal_for<'a>(
        &self,
        root: &[u8],
        holders: impl IntoIterator<Item = &'a Member>,
    ) -> Result<NewKey, KeyringError> {
        let purpose = KeyPurpose::Keyring(self.epoch);
        let key = seal_key_for_members(&self.cluster, purpose, &self.key.to_secret()?, holders)
            .map_err(|error| KeyringError::Seal { key: purpose.key_name(), error })?;
        Ok(NewKey {
            epoch: self.epoch,
            key,
            worker_token: new_token(root, TokenRole::Worker, self.epoch, &self.key)?,
            manager_token: new_token(root, TokenRole::Manager, self.epoch, &self.key)?,
        })
    }
}

/// Generates the value key of a new cluster.
pub(crate) fn first_value_key(
    cluster: ClusterId,
    root: &[u8],
    first: &Member,
) -> Result<NewKey, KeyringError> {
    SealingKey::generate(cluster, 1)?.seal_for(root, [first])
}

/// Generates the next value key, for the managers that vote.
pub(crate) fn next_value_key(state: &State, cluster: &Cluster) -> Result<NewKey, KeyringError> {
    let voters = state.members().values().filter(|member| member.voter);
    SealingKey::generate(cluster.id, cluster.epoch + 1)?.seal_for(&cluster.ca_certificate, voters)
}
