//! The cluster's keys that Raft replicates in sealed form: the keyring, the CA's key and the unlock
//! key. The keyring has the keys for secret values. Each of these value keys has a number, the
//! epoch.
//!
//! Invariant: Raft carries these keys only as HPKE seals. Each member that may have a key gets its
//! own seal, and opens it only into locked memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::ClusterId;
use keyhole_secmem::{Key32, LockError, SecretBytes};
use keyhole_state::{Cluster, KeySeal, Member, MemberKeys, SealedKey, UnlockSeal};
use keyhole_wire::seal::{
    Aad, Protocol, ReceiverKeyPair, ReceiverPublicKey, SealError, SealInfo, seal_one,
};
use parking_lot::{Mutex, MutexGuard};

/// What a sealed key is used for. The purpose is part of the seal's associated data, so a seal does
/// not open for another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPurpose {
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
}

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
    /// There is no locked memory for the key.
    #[error(transparent)]
    Lock(#[from] LockError),
}

fn key_name(purpose: KeyPurpose) -> &'static str {
    match purpose {
        KeyPurpose::Keyring(_) => "keyring's key",
        KeyPurpose::Ca => "CA's key",
        KeyPurpose::Unlock(_) => "unlock key",
    }
}

/// HPKE's info for a key that is sealed for a member. The cluster is the sender, and the member is
/// the receiver.
fn info(cluster: &ClusterId, member: u64) -> SealInfo {
    SealInfo::new(Protocol::MemberKey, cluster, "cluster", &member.to_string())
}

/// Seals a key for each of these members.
pub fn seal_key_for_members<'a>(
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

/// Seals all keys of the cluster for `to`, a member that joins or is promoted.
pub fn seal_keys_for(
    cluster: &Cluster,
    own: &MemberKey,
    to: &Member,
) -> Result<MemberKeys, KeyringError> {
    let seal = |purpose: KeyPurpose, sealed: &SealedKey| {
        let key = own.open(&cluster.id, purpose, sealed)?;
        let resealed = seal_key_for_members(&cluster.id, purpose, &key, [to])
            .map_err(|error| KeyringError::Seal { key: key_name(purpose), error })?;
        let no_seal = KeyringError::NoSeal { member: to.id, key: key_name(purpose) };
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

/// This member's own HPKE key pair. It opens what is sealed for this member.
#[derive(Debug)]
pub struct MemberKey {
    member: u64,
    pair: ReceiverKeyPair,
}

impl MemberKey {
    #[must_use]
    pub fn new(member: u64, pair: ReceiverKeyPair) -> Self {
        Self { member, pair }
    }

    /// The member's Raft id.
    #[must_use]
    pub fn member(&self) -> u64 {
        self.member
    }

    /// Opens this member's seal of a key.
    pub fn open(
        &self,
        cluster: &ClusterId,
        purpose: KeyPurpose,
        sealed: &SealedKey,
    ) -> Result<SecretBytes, KeyringError> {
        let key = key_name(purpose);
        let member = self.member;
        let no_seal = KeyringError::NoSeal { member, key };
        let seal = sealed.seals.get(&member).ok_or(no_seal)?;
        let aad = purpose.aad(cluster, member);
        self.pair
            .open_one(&seal.enc, &info(cluster, member), &aad, &seal.ciphertext)
            .map_err(|error| KeyringError::Seal { key, error })
    }
}

/// The keys for secret values. Each key is opened when it is first needed. Then it stays in locked
/// memory until the replicated state drops it.
#[derive(Debug)]
pub struct Keyring {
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
    #[must_use]
    pub fn new(own: MemberKey) -> Self {
        Self { own, keys: Mutex::default() }
    }

    #[must_use]
    pub fn member_key(&self) -> &MemberKey {
        &self.own
    }

    /// Forgets the keys that the state no longer has for this member. Code that is still using such
    /// a key can finish. Then the key is wiped.
    pub fn sync_epochs(&self, cluster: &Cluster) {
        let mut cache = self.cache();
        let own = |sealed: &SealedKey| sealed.seals.contains_key(&self.own.member);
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
    pub fn key(&self, cluster: &Cluster, epoch: u32) -> Result<Arc<Key32>, KeyringError> {
        let mut cache = self.cache();
        if let Some(key) = cache.opened.get(&epoch) {
            return Ok(key.clone());
        }
        let sealed = cluster.keyring.get(&epoch).ok_or(KeyringError::NoEpoch { epoch })?;
        let purpose = KeyPurpose::Keyring(epoch);
        let opened = self.own.open(&cluster.id, purpose, sealed)?;
        let wrong_length = KeyringError::Length { key: key_name(purpose) };
        let key = Arc::new(Key32::from_secret(&opened)?.ok_or(wrong_length)?);
        if cache.epochs.contains(&epoch) {
            cache.opened.insert(epoch, key.clone());
        }
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use keyhole_domain::{NodeId, Timestamp};
    use keyhole_state::{Actor, Command, Envelope, InitCluster, State, fixture};

    fn member(id: u64, pair: &ReceiverKeyPair) -> Member {
        Member {
            id,
            node: NodeId::from_entropy([id as u8; 16]),
            address: "127.0.0.1:1".into(),
            seal_key: *pair.public().as_bytes(),
            hostname: String::new(),
            voter: true,
        }
    }

    #[test]
    fn a_key_opens_for_its_members_and_its_purpose_only() {
        let cluster = ClusterId::from_entropy([1; 16]);
        let first = ReceiverKeyPair::generate().unwrap();
        let second = ReceiverKeyPair::generate().unwrap();
        let members = [member(1, &first), member(2, &second)];
        let key = SecretBytes::copy_and_wipe(&mut [7; 32]).unwrap();
        let sealed =
            seal_key_for_members(&cluster, KeyPurpose::Keyring(1), &key, &members).unwrap();
        let first = MemberKey::new(1, first);
        let second = MemberKey::new(2, second);
        for own in [&first, &second] {
            assert!(own.open(&cluster, KeyPurpose::Keyring(1), &sealed).unwrap() == key);
            assert!(own.open(&cluster, KeyPurpose::Keyring(2), &sealed).is_err());
            assert!(own.open(&cluster, KeyPurpose::Ca, &sealed).is_err());
            let other = ClusterId::from_entropy([2; 16]);
            assert!(own.open(&other, KeyPurpose::Keyring(1), &sealed).is_err());
        }
        let non_member = MemberKey::new(3, ReceiverKeyPair::generate().unwrap());
        let error = non_member.open(&cluster, KeyPurpose::Keyring(1), &sealed).unwrap_err();
        assert!(matches!(error, KeyringError::NoSeal { member: 3, .. }), "{error}");
        // A seal that was moved to another member's place does not open either.
        let mut moved = sealed.clone();
        let stolen = moved.seals[&1].clone();
        moved.seals.insert(2, stolen);
        assert!(second.open(&cluster, KeyPurpose::Keyring(1), &moved).is_err());
    }

    /// A cluster with value keys of these epochs, sealed for member 1.
    fn cluster(own: &ReceiverKeyPair, epochs: &[u32]) -> Cluster {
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
        let pair = ReceiverKeyPair::generate().unwrap();
        let before = cluster(&pair, &[1, 2]);
        let after = cluster(&pair, &[2]);
        let ring = Keyring::new(MemberKey::new(1, pair));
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
