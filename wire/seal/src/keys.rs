//! The X25519 keys of a receiver. Invariant: the secret key is stored only in locked memory
//! ([`Key32`]). It is copied from there only during a computation.

use std::fmt;

use hpke::{Deserializable, Kem, Serializable};
use keyhole_secmem::{Key32, LockError, SecretBytes};

use super::{Aad, SealError, SealInfo, StreamOpener, Suite, key_error};

/// The X25519 public key of a receiver.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ReceiverPublicKey([u8; 32]);

impl ReceiverPublicKey {
    /// Wraps a raw X25519 key.
    ///
    /// Does not validate the key. Sealing for an unusable key fails.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl TryFrom<&[u8]> for ReceiverPublicKey {
    type Error = SealError;

    fn try_from(bytes: &[u8]) -> Result<Self, SealError> {
        bytes.try_into().map(Self).map_err(|_| SealError::BadKey)
    }
}

impl fmt::Debug for ReceiverPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, ..] = self.0;
        write!(f, "ReceiverPublicKey({a:02x}{b:02x}{c:02x}{d:02x}..)")
    }
}

/// The X25519 key pair with which a manager, node or CLI opens the values sealed for it.
pub struct ReceiverKeyPair {
    secret: Key32,
    public: ReceiverPublicKey,
}

impl ReceiverKeyPair {
    pub fn generate() -> Result<Self, LockError> {
        // Any 32 bytes are a valid X25519 secret key, because the key is clamped when it is used.
        Ok(Self::from_secret(Key32::generate()?))
    }

    #[must_use]
    pub fn from_secret(secret: Key32) -> Self {
        let public = derive_public_key(&secret);
        Self { secret, public }
    }

    #[must_use]
    pub fn public(&self) -> ReceiverPublicKey {
        self.public
    }

    /// The secret key, so that the caller can store it encrypted.
    #[must_use]
    pub fn secret(&self) -> &Key32 {
        &self.secret
    }

    /// Opens a value that [`seal_one`](crate::seal_one) sealed for this key pair.
    pub fn open_one(
        &self,
        enc: &[u8],
        info: &SealInfo,
        aad: &Aad,
        ciphertext: &[u8],
    ) -> Result<SecretBytes, SealError> {
        self.stream_opener(enc, info)?.open(aad, ciphertext)
    }

    /// The opener for a [`StreamSealer`](crate::StreamSealer) that seals for this key pair.
    pub fn stream_opener(&self, enc: &[u8], info: &SealInfo) -> Result<StreamOpener, SealError> {
        StreamOpener::new(self.secret.expose(), enc, info)
    }
}

impl fmt::Debug for ReceiverKeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReceiverKeyPair({:?})", self.public)
    }
}

fn derive_public_key(secret: &Key32) -> ReceiverPublicKey {
    let mut public = [0; 32];
    // This cannot fail, because any 32 bytes are a valid secret key. If it failed, the public key
    // would be all zeros, and nothing could be sealed for it.
    if let Ok(secret) = <Suite as Kem>::PrivateKey::from_bytes(secret.expose()).map_err(key_error) {
        Suite::sk_to_pk(&secret).write_exact(&mut public);
    }
    ReceiverPublicKey(public)
}
