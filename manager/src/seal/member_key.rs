//! A manager's own HPKE key pair, which opens the cluster's keys, and the seals that are made for it.
//!
//! Invariant: the private key goes only into this manager's encrypted store.

use std::collections::BTreeMap;
use std::io;

use keyhole_domain::ClusterId;
use keyhole_secmem::{Key32, LockError, SecretBytes};
use keyhole_state::{KeySeal, Member, SealedKey, State};
use keyhole_wire::seal::{
    Aad, Protocol, ReceiverKeyPair, ReceiverPublicKey, SealError, SealInfo, seal_one,
};

use super::KeyringError;
use crate::raft::{RaftHandle, write_first_generation};
use crate::store::{DraftGeneration, LogPosition, PreparedGeneration, StoreError};

/// The key's name among the store's local secrets.
const MEMBER_KEY: &str = "member hpke key";

/// What a sealed key is used for. The purpose is part of the seal's associated data, so a seal does
/// not open for another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyPurpose {
    /// The value key with this epoch.
    Keyring(u32),
    /// The root CA's private key.
    Ca,
    /// The unlock key of the store key request with this number.
    Unlock(u64),
}

impl KeyPurpose {
    fn aad(self, cluster: &ClusterId, member: u64) -> Aad {
        let (label, number) = match self {
            Self::Keyring(epoch) => ("keyring", u64::from(epoch)),
            Self::Ca => ("ca", 0),
            Self::Unlock(number) => ("unlock", number),
        };
        Aad::new().text(cluster.as_str()).text(label).number(number).number(member)
    }

    pub(super) fn key_name(self) -> &'static str {
        match self {
            Self::Keyring(_) => "keyring's key",
            Self::Ca => "CA's key",
            Self::Unlock(_) => "unlock key",
        }
    }
}

/// HPKE's info for a key that is sealed for a member. The cluster is the sender, and the member is
/// the receiver.
fn info(cluster: &ClusterId, member: u64) -> SealInfo {
    SealInfo::new(Protocol::MemberKey, cluster, "cluster", &member.to_string())
}

/// Seals a key that the caller has for each of these members.
pub(crate) fn seal_key_for_members<'a>(
    cluster: &ClusterId,
    purpose: KeyPurpose,
    key: &SecretBytes,
    members: impl IntoIterator<Item = &'a Member>,
) -> Result<SealedKey, SealError> {
    let mut seals = BTreeMap::new();
    for member in members {
        let to = ReceiverPublicKey::from_bytes(member.seal_key);
        let aad = purpose.aad(cluster, member.id);
        let sealed = seal_one(&to, &info(cluster, member.id), &aad, key)?;
        seals.insert(member.id, KeySeal { enc: sealed.enc, ciphertext: sealed.ciphertext });
    }
    Ok(SealedKey { seals })
}

#[derive(Debug)]
pub(crate) struct MemberKey(ReceiverKeyPair);

/// Why the key cannot be read from the store, or written to it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberKeyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("it is not 32 bytes long")]
    Length,
}

impl MemberKey {
    pub(crate) fn generate() -> Result<Self, LockError> {
        ReceiverKeyPair::generate().map(Self)
    }

    pub(crate) fn public(&self) -> [u8; 32] {
        *self.0.public().as_bytes()
    }

    /// A cluster's first manager generates its key at its first start.
    pub(crate) async fn load_or_create(replica: &RaftHandle) -> Result<Self, MemberKeyError> {
        if let Some(record) = replica.store().local_get(MEMBER_KEY)? {
            let key = Key32::from_secret(&record)?.ok_or(MemberKeyError::Length)?;
            return Ok(Self(ReceiverKeyPair::from_secret(key)));
        }
        let key = Self::generate()?;
        key.store(replica).await?;
        Ok(key)
    }

    pub(crate) async fn store(&self, replica: &RaftHandle) -> Result<(), MemberKeyError> {
        Ok(replica.local_put(MEMBER_KEY, Some(self.0.secret().to_secret()?)).await?)
    }

    /// As [`write_first_generation`], with this key among the local secrets.
    pub(crate) fn write_restored_store(
        &self,
        draft: DraftGeneration,
        state: &State,
        at: LogPosition,
        member: &Member,
        mut local_secrets: Vec<(&str, SecretBytes)>,
    ) -> io::Result<PreparedGeneration> {
        local_secrets.push((MEMBER_KEY, self.0.secret().to_secret().map_err(io::Error::other)?));
        write_first_generation(draft, state, at, member, local_secrets)
    }

    /// Opens the seal of a key for `member`, which is this manager's Raft id.
    pub(super) fn open(
        &self,
        member: u64,
        cluster: &ClusterId,
        purpose: KeyPurpose,
        sealed: &SealedKey,
    ) -> Result<SecretBytes, KeyringError> {
        let key = purpose.key_name();
        let seal = sealed.seals.get(&member).ok_or(KeyringError::NoSeal { member, key })?;
        let aad = purpose.aad(cluster, member);
        self.0
            .open_one(&seal.enc, &info(cluster, member), &aad, &seal.ciphertext)
            .map_err(|error| KeyringError::Seal { key, error })
    }
}
