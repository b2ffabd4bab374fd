//! Keeps the values of the node's secrets. The values are sealed, that is, encrypted. They are in
//! memory that outlives the worker ([`ValueMemory`]). For each read, the value is decrypted again.
//!
//! The values are sealed with AES-256-GCM. The supervisor generates the key for this when the node
//! starts, and keeps the key in secret memory. So a later worker can open the values too.
//! Invariant: the plaintext of a sealed value exists only in a [`Slot`] and in the kernel's pages.
//! A slot is wiped when it is dropped.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::sync::Arc;

use keyhole_domain::{MAX_SECRET_BYTES, ValueKey};
use keyhole_secmem::{
    BouncePool, LockError, MappedKey, SecretBytes, SecretFd, SecretFdError, Slot,
};
use keyhole_view::ShownValue;
use keyhole_wire::seal::{Aad, Cipher, NONCE_LEN, TAG_LEN};
use parking_lot::RwLock;

use crate::memory::value_memory::{Extent, HeldBytes, ValueMemory};

const HEAD_LEN: usize = NONCE_LEN + TAG_LEN;

/// Why a value could not be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum ValuesError {
    #[error("secret {} version {} is not on this node", key.secret, key.version)]
    Missing { key: ValueKey },
    /// The value cannot be decrypted. Either the value was changed, or it was sealed under another
    /// key or for another version.
    #[error("cannot decrypt secret {} version {} with this node's key", key.secret, key.version)]
    NotAuthentic { key: ValueKey },
    #[error("secret {} version {} has {length} bytes, more than {MAX_SECRET_BYTES}", key.secret, key.version)]
    TooLarge { key: ValueKey, length: usize },
    /// The key could not be mapped.
    #[error(transparent)]
    Key(#[from] SecretFdError),
    /// There is no locked memory.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    #[error("cannot access the memory that holds the encrypted values: {0}")]
    Memory(#[from] io::Error),
}

/// A value that is sealed under the key of this run of the node: nonce, tag and ciphertext. Nobody
/// can read the value without the key. So the value may lie in ordinary memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedInMemory(HeldBytes);

impl SealedInMemory {
    /// The extent of the value, for the saved state.
    pub fn extent(&self) -> Extent {
        self.0.extent()
    }
}

/// All values of the node.
#[derive(Debug)]
pub struct SealedValues {
    key: MappedKey,
    pool: BouncePool,
    memory: Arc<ValueMemory>,
    sealed: RwLock<HashMap<ShownValue, SealedInMemory>>,
}

/// A decrypted value. It is wiped when dropped.
#[derive(Debug)]
pub struct OpenValue<'a>(Slot<'a>);

impl OpenValue<'_> {
    /// The bytes of the value from `offset` on, but at most `size` bytes. If `offset` is not inside
    /// the value, the result is empty.
    pub fn slice(&self, offset: u64, size: u32) -> &[u8] {
        let value = &*self.0;
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(value.len());
        let end = start.saturating_add(size as usize).min(value.len());
        value.get(start..end).unwrap_or_default()
    }
}

impl SealedValues {
    /// Opens the values that an earlier worker left in `memory`. `saved` says where these values
    /// are. `key` is the key of this run of the node.
    pub fn open_in(
        key: &SecretFd,
        memory: File,
        saved: impl IntoIterator<Item = (ShownValue, Extent)>,
    ) -> Result<Self, ValuesError> {
        let (memory, held) = ValueMemory::open(memory, saved)?;
        let sealed = held.into_iter().map(|(key, held)| (key, SealedInMemory(held))).collect();
        Ok(Self {
            key: key.map()?,
            pool: BouncePool::default(),
            memory,
            sealed: RwLock::new(sealed),
        })
    }

    /// Seals a value and stores it.
    pub fn insert(&self, shown: ShownValue, value: SecretBytes) -> Result<(), ValuesError> {
        let sealed = self.seal(shown.key, value)?;
        self.insert_sealed(shown, sealed);
        Ok(())
    }

    /// Stores a value that is already sealed.
    pub fn insert_sealed(&self, shown: ShownValue, sealed: SealedInMemory) {
        self.sealed.write().insert(shown, sealed);
    }

    /// Whether the value is on this node.
    pub fn contains(&self, shown: &ShownValue) -> bool {
        self.get(shown).is_some()
    }

    /// The sealed value, if it is on this node.
    pub fn get(&self, shown: &ShownValue) -> Option<SealedInMemory> {
        self.sealed.read().get(shown).cloned()
    }

    /// The extent of each value, for the saved state.
    pub fn extents(&self) -> Vec<(ShownValue, Extent)> {
        let values = self.sealed.read();
        values.iter().map(|(shown, sealed)| (*shown, sealed.extent())).collect()
    }

    /// The memory that contains the values.
    pub fn memory(&self) -> &ValueMemory {
        &self.memory
    }

    /// Drops these values.
    pub fn remove(&self, unwanted: &BTreeSet<ShownValue>) {
        let mut values = self.sealed.write();
        for shown in unwanted {
            values.remove(shown);
        }
    }

    /// Decrypts a value into a locked buffer.
    pub fn open(&self, shown: &ShownValue) -> Result<OpenValue<'_>, ValuesError> {
        let key = &shown.key;
        let sealed = self.get(shown).ok_or(ValuesError::Missing { key: *key })?;
        let not_authentic = || ValuesError::NotAuthentic { key: *key };
        let length = usize::try_from(sealed.extent().length).unwrap_or(usize::MAX);
        let length = length.checked_sub(HEAD_LEN).ok_or_else(not_authentic)?;
        if length > MAX_SECRET_BYTES {
            return Err(ValuesError::TooLarge { key: *key, length });
        }
        let mut slot = self.pool.take(length)?;
        let mut nonce = [0; NONCE_LEN];
        let mut tag = [0; TAG_LEN];
        sealed.0.read(&mut [&mut nonce, &mut tag, &mut slot])?;
        self.cipher()
            .open(&nonce, aad(key).as_bytes(), &mut slot, &tag)
            .map_err(|_| not_authentic())?;
        Ok(OpenValue(slot))
    }

    /// Seals a value, but does not add it to the node's values yet.
    pub fn seal(
        &self,
        key: ValueKey,
        mut value: SecretBytes,
    ) -> Result<SealedInMemory, ValuesError> {
        let length = value.len();
        if length > MAX_SECRET_BYTES {
            return Err(ValuesError::TooLarge { key, length });
        }
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce)?;
        let tag = self
            .cipher()
            .seal(&nonce, aad(&key).as_bytes(), value.as_mut_slice())
            // Encryption fails only for more than 64 GiB.
            .map_err(|_| ValuesError::TooLarge { key, length })?;
        Ok(SealedInMemory(self.memory.store(&[&nonce, &tag, value.as_slice()])?))
    }

    /// Creates a new cipher for each use. A cipher contains secret round keys, which are wiped only
    /// when the cipher is dropped.
    fn cipher(&self) -> Cipher {
        Cipher::new(self.key.expose())
    }
}

fn aad(key: &ValueKey) -> Aad {
    Aad::new().text("keyhole node value v1").text(key.secret.as_str()).number(key.version.get())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use keyhole_domain::{SecretId, Version};

    use super::*;
    use crate::memory::value_memory;

    fn key(secret: u8, version: u64) -> ShownValue {
        let version = Version::new(version).unwrap();
        let key = ValueKey { secret: SecretId::from_entropy([secret; 16]), version };
        ShownValue { incarnation: 1, key }
    }

    fn secret(bytes: &[u8]) -> SecretBytes {
        SecretBytes::copy_and_wipe(&mut bytes.to_vec()).unwrap()
    }

    /// A run of a node, with its key and its memory.
    struct Run(SecretFd, File);

    impl Run {
        fn new() -> Self {
            Self(SecretFd::create().unwrap(), value_memory::memfd())
        }

        /// Opens the values as a new worker does. `saved` says where the values are.
        fn worker(&self, saved: Vec<(ShownValue, Extent)>) -> SealedValues {
            SealedValues::open_in(&self.0, self.1.try_clone().unwrap(), saved).unwrap()
        }

        fn bytes(&self) -> Vec<u8> {
            let mut bytes = vec![0; self.1.metadata().unwrap().len() as usize];
            self.1.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        }
    }

    #[test]
    fn a_slice_is_clamped_to_the_value() {
        let values = Run::new().worker(Vec::new());
        values.insert(key(1, 1), secret(b"correct horse")).unwrap();
        let open = values.open(&key(1, 1)).unwrap();
        assert_eq!(open.slice(0, 4096), b"correct horse");
        assert_eq!(open.slice(8, 3), b"hor");
        assert_eq!(open.slice(13, 1), b"");
        assert_eq!(open.slice(u64::MAX, u32::MAX), b"");
    }

    #[test]
    fn the_largest_value_fits_and_one_byte_more_does_not() {
        let values = Run::new().worker(Vec::new());
        values.insert(key(1, 1), secret(&vec![7; MAX_SECRET_BYTES])).unwrap();
        let open = values.open(&key(1, 1)).unwrap();
        assert_eq!(open.slice(0, u32::MAX), vec![7; MAX_SECRET_BYTES]);
        let refused = values.insert(key(1, 2), secret(&vec![7; MAX_SECRET_BYTES + 1]));
        assert!(matches!(refused, Err(ValuesError::TooLarge { .. })));
    }

    #[test]
    fn the_next_worker_opens_what_this_one_sealed_and_no_other_run_can() {
        let run = Run::new();
        let values = run.worker(Vec::new());
        values.insert(key(1, 1), secret(b"s3cret")).unwrap();
        assert!(!run.bytes().windows(6).any(|window| window == b"s3cret"));
        let extents = values.extents();

        let next = run.worker(extents.clone());
        assert_eq!(next.open(&key(1, 1)).unwrap().slice(0, 99), b"s3cret");

        let other = Run(SecretFd::create().unwrap(), run.1);
        let other = other.worker(extents);
        assert!(matches!(other.open(&key(1, 1)), Err(ValuesError::NotAuthentic { .. })));
    }

    #[test]
    fn a_seal_is_bound_to_its_secret_and_version_and_to_every_byte() {
        let run = Run::new();
        let values = run.worker(Vec::new());
        values.insert(key(1, 1), secret(b"s3cret")).unwrap();
        let extent = values.extents()[0].1;
        for elsewhere in [key(2, 1), key(1, 2)] {
            let values = run.worker(vec![(elsewhere, extent)]);
            assert!(matches!(values.open(&elsewhere), Err(ValuesError::NotAuthentic { .. })));
        }
        let bytes = run.bytes();
        for at in 0..extent.length {
            let byte = bytes[(extent.offset + at) as usize];
            run.1.write_all_at(&[byte ^ 1], extent.offset + at).unwrap();
            assert!(values.open(&key(1, 1)).is_err(), "byte {at}");
            run.1.write_all_at(&[byte], extent.offset + at).unwrap();
        }
        assert_eq!(values.open(&key(1, 1)).unwrap().slice(0, 99), b"s3cret");
        let cut = Extent { length: HEAD_LEN as u64 - 1, ..extent };
        let values = run.worker(vec![(key(1, 1), cut)]);
        assert!(matches!(values.open(&key(1, 1)), Err(ValuesError::NotAuthentic { .. })));
    }

    #[test]
    fn equal_values_get_distinct_nonces_and_removed_ones_are_freed() {
        let run = Run::new();
        let values = run.worker(Vec::new());
        let nonce = || {
            let at = values.extents()[0].1.offset as usize;
            run.bytes()[at..at + NONCE_LEN].to_vec()
        };
        values.insert(key(1, 1), secret(b"same")).unwrap();
        let first = nonce();
        values.insert(key(1, 1), secret(b"same")).unwrap();
        assert_ne!(first, nonce());

        values.insert(key(2, 1), secret(b"other")).unwrap();
        values.remove(&[key(1, 1)].into());
        assert!(!values.contains(&key(1, 1)) && values.contains(&key(2, 1)));
        assert!(matches!(values.open(&key(1, 1)), Err(ValuesError::Missing { .. })));
        assert!(values.memory().has_dropped(), "its memory is given back with the next state");
    }
}
