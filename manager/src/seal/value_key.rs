//! The uses of a value key: it opens and seals stored values, and it replaces an earlier key.
//!
//! Invariant: a new value key leaves this module only sealed for managers.

use std::sync::Arc;

use keyhole_domain::{ClusterId, Timestamp, ValueKey};
use keyhole_secmem::{Key32, LockError};
use keyhole_state::{Cluster, Member, NewKey, SealedValue, State, TokenRole};

use super::token::new_token;
use super::value::{ValueError, open_value, seal_value};
use super::{KeyPurpose, Keyring, KeyringError, OpaqueValue, seal_key_for_members};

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
