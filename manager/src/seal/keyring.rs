//! The cluster's keys that Raft replicates in sealed form: the keyring, the CA's key and the unlock
//! key. The keyring has the keys for secret values. Each of these value keys has a number, the
//! epoch.
//!
//! Invariant: Raft carries these keys only as HPKE seals. Each member that may have a key gets its
//! own seal, and opens it only into locked memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_secmem::{Key32, LockError, SecretBytes};
use keyhole_state::{Cluster, Member, MemberKeys, SealedKey, TokenRole, UnlockSeal};
use keyhole_wire::seal::SealError;
use parking_lot::{Mutex, MutexGuard};

use super::{CaKey, KeyPurpose, MemberKey, VerifiedToken, seal_key_for_members};
use crate::authz::{Authorized, act};
use crate::kubernetes::ManagerPod;

/// Why this member cannot use a key of the cluster.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    #[error(
        "member {member} has no sealed copy of the {key}; the member must join the cluster again"
    )]
    NoSeal { member: u64, key: &'static str },
    #[error("the keyring has no key of epoch {epoch}")]
    NoEpoch { epoch: u32 },
    #[error("cannot decrypt the {key} with this member's key: {error}")]
    Seal { key: &'static str, error: SealError },
    #[error("the {key} has the wrong length")]
    Length { key: &'static str },
    #[error("cannot use the CA's key: {0}")]
    CaKey(rcgen::Error),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    /// There is no locked memory for the key.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// The proof that a machine may become a voting manager, and so get all keys of the cluster.
#[derive(Debug)]
pub(crate) struct KeyHolderProof(());

impl KeyHolderProof {
    /// `None` for the token of nodes.
    pub(crate) fn by_token(token: &VerifiedToken) -> Option<Self> {
        (token.role() == TokenRole::Manager).then_some(Self(()))
    }

    pub(crate) fn by_pod(_: &ManagerPod) -> Self {
        Self(())
    }

    pub(crate) fn by_promotion(_: &Authorized<act::PromoteManager>) -> Self {
        Self(())
    }
}

/// The keys for secret values. Each key is opened when it is first needed. Then it stays in locked
/// memory until the replicated state drops it.
#[derive(Debug)]
pub(crate) struct Keyring {
    /// This manager's Raft id.
    member: u64,
    own: MemberKey,
    keys: Mutex<OpenKeys>,
}

#[derive(Debug, Default)]
struct OpenKeys {
    /// The epochs of the value keys that the state had for this member at the last
    /// [`Keyring::sync_epochs`]. Only keys of these epochs are kept in `opened`.
    ///
    /// Keys of other epochs are opened for each use. They are needed to send values from an older
    /// state to a node.
    epochs: BTreeSet<u32>,
    opened: BTreeMap<u32, Arc<Key32>>,
}

impl Keyring {
    /// Creates an empty keyring. `own` opens the keys.
    pub(crate) fn new(member: u64, own: MemberKey) -> Self {
        Self { member, own, keys: Mutex::default() }
    }

    pub(crate) fn ca_key(&self, cluster: &Cluster) -> Result<CaKey, KeyringError> {
        let der = self.open(cluster, KeyPurpose::Ca, &cluster.ca_key)?;
        CaKey::from_pkcs8(&der).map_err(KeyringError::CaKey)
    }

    /// The key that encrypts a locked manager's store, which an admin may see. `None` without autolock.
    pub(crate) fn unlock_key(&self, cluster: &Cluster) -> Result<Option<Key32>, KeyringError> {
        let keys = &cluster.store_keys;
        let purpose = KeyPurpose::Unlock(keys.number);
        keys.unlock.as_ref().map(|sealed| self.open_key32(cluster, purpose, sealed)).transpose()
    }

    /// Seals all keys of the cluster for a member that joins or is promoted.
    pub(crate) fn seal_keys_for(
        &self,
        cluster: &Cluster,
        to: &Member,
        _: &KeyHolderProof,
    ) -> Result<MemberKeys, KeyringError> {
        let seal = |purpose: KeyPurpose, sealed: &SealedKey| {
            let key = self.open(cluster, purpose, sealed)?;
            let resealed = seal_key_for_members(&cluster.id, purpose, &key, [to])
                .map_err(|error| KeyringError::Seal { key: purpose.key_name(), error })?;
            let no_seal = KeyringError::NoSeal { member: to.id, key: purpose.key_name() };
            resealed.seals.get(&to.id).cloned().ok_or(no_seal)
        };
        let keyring = cluster
            .keyring
            .iter()
            .map(|(epoch, key)| Ok((*epoch, seal(KeyPurpose::Keyring(*epoch), key)?)));
        let keys = &cluster.store_keys;
        let unlock = keys.unlock.as_ref().map(|key| {
            let seal = seal(KeyPurpose::Unlock(keys.number), key)?;
            Ok::<_, KeyringError>(UnlockSeal { number: keys.number, seal })
        });
        Ok(MemberKeys {
            unlock: unlock.transpose()?,
            ca: seal(KeyPurpose::Ca, &cluster.ca_key)?,
            ca_number: cluster.ca_number,
            keyring: keyring.collect::<Result<_, KeyringError>>()?,
        })
    }

    /// Forgets the keys that the state no longer has for this member. Code that is still using such
    /// a key can finish. Then the key is wiped.
    pub(crate) fn sync_epochs(&self, cluster: &Cluster) {
        let mut cache = self.cache();
        let own = |sealed: &SealedKey| sealed.seals.contains_key(&self.member);
        let available =
            cluster.keyring.iter().filter(|(_, sealed)| own(sealed)).map(|(epoch, _)| *epoch);
        if !available.clone().eq(cache.epochs.iter().copied()) {
            cache.epochs = available.collect();
            let OpenKeys { epochs, opened } = &mut *cache;
            opened.retain(|epoch, _| epochs.contains(epoch));
        }
    }

    fn cache(&self) -> MutexGuard<'_, OpenKeys> {
        self.keys.lock()
    }

    /// The value key of an epoch.
    pub(super) fn key(&self, cluster: &Cluster, epoch: u32) -> Result<Arc<Key32>, KeyringError> {
        let mut cache = self.cache();
        if let Some(key) = cache.opened.get(&epoch) {
            return Ok(key.clone());
        }
        let sealed = cluster.keyring.get(&epoch).ok_or(KeyringError::NoEpoch { epoch })?;
        let key = Arc::new(self.open_key32(cluster, KeyPurpose::Keyring(epoch), sealed)?);
        if cache.epochs.contains(&epoch) {
            cache.opened.insert(epoch, key.clone());
        }
        Ok(key)
    }

    fn open_key32(
        &self,
        cluster: &Cluster,
        purpose: KeyPurpose,
        sealed: &SealedKey,
    ) -> Result<Key32, KeyringError> {
        let opened = self.open(cluster, purpose, sealed)?;
        Key32::from_secret(&opened)?.ok_or(KeyringError::Length { key: purpose.key_name() })
    }

    pub(super) fn open(
        &self,
        cluster: &Cluster,
        purpose: KeyPurpose,
        sealed: &SealedKey,
    ) -> Result<SecretBytes, KeyringError> {
        self.own.open(self.member, &cluster.id, purpose, sealed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use keyhole_domain::{ClusterId, NodeId, Timestamp};
    use keyhole_state::{Actor, Command, Envelope, InitCluster, State, fixture};

    fn member(id: u64, pair: &MemberKey) -> Member {
        Member {
            id,
            node: NodeId::from_entropy([id as u8; 16]),
            address: "127.0.0.1:1".into(),
            seal_key: pair.public(),
            hostname: String::new(),
            voter: true,
        }
    }

    #[test]
    fn a_key_opens_for_its_members_and_its_purpose_only() {
        let cluster = ClusterId::from_entropy([1; 16]);
        let first = MemberKey::generate().unwrap();
        let second = MemberKey::generate().unwrap();
        let members = [member(1, &first), member(2, &second)];
        let key = SecretBytes::copy_and_wipe(&mut [7; 32]).unwrap();
        let sealed =
            seal_key_for_members(&cluster, KeyPurpose::Keyring(1), &key, &members).unwrap();
        for (id, own) in [(1, &first), (2, &second)] {
            assert!(own.open(id, &cluster, KeyPurpose::Keyring(1), &sealed).unwrap() == key);
            assert!(own.open(id, &cluster, KeyPurpose::Keyring(2), &sealed).is_err());
            assert!(own.open(id, &cluster, KeyPurpose::Ca, &sealed).is_err());
            let other = ClusterId::from_entropy([2; 16]);
            assert!(own.open(id, &other, KeyPurpose::Keyring(1), &sealed).is_err());
        }
        let non_member = MemberKey::generate().unwrap();
        let error = non_member.open(3, &cluster, KeyPurpose::Keyring(1), &sealed).unwrap_err();
        assert!(matches!(error, KeyringError::NoSeal { member: 3, .. }), "{error}");
        // A seal that was moved to another member's place does not open either.
        let mut moved = sealed.clone();
        let stolen = moved.seals[&1].clone();
        moved.seals.insert(2, stolen);
        assert!(second.open(2, &cluster, KeyPurpose::Keyring(1), &moved).is_err());
    }

    /// A cluster with value keys of these epochs, sealed for member 1.
    fn cluster(own: &MemberKey, epochs: &[u32]) -> Cluster {
        let id = ClusterId::from_entropy([1; 16]);
        let member = member(1, own);
        let sealed = |epoch: u32| {
            let key = SecretBytes::copy_and_wipe(&mut [epoch as u8; 32]).unwrap();
            seal_key_for_members(&id, KeyPurpose::Keyring(epoch), &key, [&member]).unwrap()
        };
        let command = Command::Init(Box::new(InitCluster {
            id,
            ca_key: sealed(1),
            value_key: sealed(1),
            member: member.clone(),
            ..fixture::init_cluster()
        }));
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        let mut state = State::default();
        state.apply(1, &Envelope { at: Timestamp(1), actor, via: 1, command }).unwrap();
        let mut cluster = state.cluster().unwrap().clone();
        cluster.keyring = epochs.iter().map(|epoch| (*epoch, sealed(*epoch))).collect();
        cluster
    }

    #[test]
    fn a_key_that_the_state_has_dropped_is_wiped_with_its_last_reader() {
        let pair = MemberKey::generate().unwrap();
        let before = cluster(&pair, &[1, 2]);
        let after = cluster(&pair, &[2]);
        let ring = Keyring::new(1, pair);
        ring.sync_epochs(&before);
        let reader = ring.key(&before, 1).unwrap();
        let second = ring.key(&before, 2).unwrap();
        assert!(Arc::ptr_eq(&reader, &ring.key(&before, 1).unwrap()), "it is opened once");
        let gone = Arc::downgrade(&reader);
        ring.sync_epochs(&after);
        assert!(matches!(ring.key(&after, 1), Err(KeyringError::NoEpoch { epoch: 1 })));
        assert_eq!(reader.expose(), &[1; 32]);
        drop(reader);
        assert!(gone.upgrade().is_none(), "nobody reads it, and it is there");
        // With an older state, the dropped key can still be opened. But the keyring does not keep
        // it again.
        let late = ring.key(&before, 1).unwrap();
        let gone = Arc::downgrade(&late);
        drop(late);
        assert!(gone.upgrade().is_none(), "it was kept again");
        assert!(Arc::ptr_eq(&second, &ring.key(&after, 2).unwrap()), "the others are kept");
        // For a demoted manager, the state has no sealed keys.
        let mut demoted = after;
        demoted.keyring.values_mut().for_each(|sealed| sealed.seals.clear());
        ring.sync_epochs(&demoted);
        assert!(matches!(ring.key(&demoted, 2), Err(KeyringError::NoSeal { member: 1, .. })));
        let gone = Arc::downgrade(&second);
        drop(second);
        assert!(gone.upgrade().is_none(), "a demoted manager holds a key");
    }
}
