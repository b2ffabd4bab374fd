//! Encrypts data in place with AES-256-GCM. This is for data whose reader already has the key.
//!
//! Only this module uses the cipher library, whose generic code is instantiated in the calling
//! crate. Most crates are unoptimised in a debug build, which would make encryption slow; this
//! crate is always optimised.
//!
//! Invariant: the expanded keys are overwritten when a [`Cipher`] is dropped.

use aes_gcm::Aes256Gcm;
use aes_gcm::aead::{AeadInOut, KeyInit};

use super::{SealError, TAG_LEN};

/// The length of a nonce in bytes. Never use a nonce twice with the same key.
pub const NONCE_LEN: usize = 12;

/// An expanded AES key.
pub struct Cipher(Aes256Gcm);

impl Cipher {
    #[must_use]
    pub fn new(key: &[u8; 32]) -> Self {
        Self(Aes256Gcm::new(key.into()))
    }

    /// Derives the key from `key` with HKDF-SHA256.
    #[must_use]
    pub fn derived(key: &[u8; 32], salt: &[u8], info: &[u8]) -> Self {
        let mut derived = zeroize::Zeroizing::new([0; 32]);
        if hkdf::Hkdf::<sha2::Sha256>::new(Some(salt), key).expand(info, &mut *derived).is_err() {
            unreachable!("HKDF-SHA256 gives up to 8160 bytes");
        }
        Self::new(&derived)
    }

    /// Encrypts `text` in place and returns its tag. This fails only if `text` is longer than 64
    /// GiB.
    pub fn seal(
        &self,
        nonce: &[u8; NONCE_LEN],
        aad: &[u8],
        text: &mut [u8],
    ) -> Result<[u8; TAG_LEN], SealError> {
        let len = text.len();
        self.0
            .encrypt_inout_detached(nonce.into(), aad, text.into())
            .map(Into::into)
            .map_err(|_| SealError::TooLong { len })
    }

    /// Decrypts `text` in place. After an error, its contents are unspecified.
    pub fn open(
        &self,
        nonce: &[u8; NONCE_LEN],
        aad: &[u8],
        text: &mut [u8],
        tag: &[u8; TAG_LEN],
    ) -> Result<(), SealError> {
        self.0
            .decrypt_inout_detached(nonce.into(), aad, text.into(), tag.into())
            .map_err(|_| SealError::NotAuthentic)
    }
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cipher(..)")
    }
}
