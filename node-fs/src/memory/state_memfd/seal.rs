//! Seals the saved state with AES-256-GCM, with a new key for each record.
//!
//! The supervisor generates one key when the node starts. From this key and 32 new random bytes, a
//! new key is derived for each record. So no nonce is ever used twice with the same key, however
//! often the state is written. Invariant: a derived key exists only during one call.

use hkdf::Hkdf;
use keyhole_secmem::{Key32, LockError, MappedKey};
use keyhole_wire::seal::{Aad, Cipher, NONCE_LEN};
use sha2::Sha256;

const INFO: &[u8] = b"keyhole node state v1";

/// Why the state could not be sealed or opened.
#[derive(Debug, thiserror::Error)]
pub enum StateSealError {
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    #[error(
        "cannot decrypt the previous worker's state: it is damaged, or from another run of the \
         node"
    )]
    NotAuthentic,
    #[error("the worker's state is too large to encrypt ({len} bytes)")]
    TooLong { len: usize },
    /// There is no locked memory for the key.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// The salt and the tag of a sealed record. With these two and the key of this run of the node, the
/// record can be opened again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordSeal {
    pub(super) salt: [u8; 32],
    pub(super) tag: [u8; 16],
}

impl RecordSeal {
    /// `None` if one of the lengths is wrong.
    pub(super) fn from_parts(salt: &[u8], tag: &[u8]) -> Option<Self> {
        Some(Self { salt: salt.try_into().ok()?, tag: tag.try_into().ok()? })
    }
}

/// Encrypts and decrypts records with the key of this run of the node.
pub(super) struct StateSeal {
    key: MappedKey,
}

impl std::fmt::Debug for StateSeal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StateSeal(..)")
    }
}

impl StateSeal {
    pub(super) fn new(key: MappedKey) -> Self {
        Self { key }
    }

    /// Encrypts `record` in place.
    pub(super) fn seal(&self, aad: &Aad, record: &mut [u8]) -> Result<RecordSeal, StateSealError> {
        let mut salt = [0; 32];
        getrandom::fill(&mut salt)?;
        let len = record.len();
        let tag = self
            .cipher(&salt)?
            .seal(&[0; NONCE_LEN], aad.as_bytes(), record)
            .map_err(|_| StateSealError::TooLong { len })?;
        Ok(RecordSeal { salt, tag })
    }

    /// Decrypts `record` in place. After an error, the content of `record` is meaningless.
    pub(super) fn open(
        &self,
        seal: &RecordSeal,
        aad: &Aad,
        record: &mut [u8],
    ) -> Result<(), StateSealError> {
        self.cipher(&seal.salt)?
            .open(&[0; NONCE_LEN], aad.as_bytes(), record, &seal.tag)
            .map_err(|_| StateSealError::NotAuthentic)
    }

    fn cipher(&self, salt: &[u8; 32]) -> Result<Cipher, StateSealError> {
        let mut derived = Ok(());
        let key = Key32::init_with(|key| {
            derived = Hkdf::<Sha256>::new(Some(salt), self.key.expose()).expand(INFO, key);
        })?;
        // This never fails, because HKDF can derive far more than 32 bytes.
        derived.map_err(|_| StateSealError::TooLong { len: 32 })?;
        Ok(Cipher::new(key.expose()))
    }
}
