//! Encrypts ("seals") values for one receiver, so that gRPC and TLS buffers never hold them in
//! plaintext. It uses HPKE (RFC 9180, base mode) with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and
//! AES-256-GCM. If the reader already has the key, use [`Cipher`] instead.
//!
//! Invariants: the plaintext of a sealed value is only ever in [`SecretBytes`]. A sealed value can
//! be opened (decrypted) only with the same [`SealInfo`] and the same [`Aad`]. The [`SealInfo`] names the
//! sender and the receiver, and the [`Aad`] names the record.

mod cipher;
mod context;
mod kem;
mod keys;

pub use cipher::{Cipher, NONCE_LEN};
pub use context::{Aad, InputPurpose, Protocol, SealInfo};
pub use keys::{ReceiverKeyPair, ReceiverPublicKey};

use hpke::aead::{AeadCtxR, AeadCtxS, AeadTag, AesGcm256};
use hpke::kdf::HkdfSha256;
use hpke::{Deserializable, HpkeError, Kem, OpModeR, OpModeS, Serializable};
use keyhole_secmem::{LockError, SecretBytes};

use kem::AwsLcKem;

type Suite = AwsLcKem;
type Tag = AeadTag<AesGcm256>;

/// The length of the AES-GCM tag in bytes. A sealed value is longer than its plaintext by this
/// much.
pub const TAG_LEN: usize = 16;

/// The longest [`SealInfo`], in bytes. HPKE stores the length in 16 bits and adds some bytes of its
/// own.
const INFO_LIMIT: usize = 60_000;

/// Why a value could not be sealed or opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SealError {
    #[error("the peer's X25519 key is unusable")]
    BadKey,
    #[error("a sealed value of {len} bytes is too short: it needs at least {TAG_LEN}")]
    TooShort { len: usize },
    #[error("a value of {len} bytes is too large to seal")]
    TooLong { len: usize },
    #[error(
        "cannot decrypt the sealed value: it was modified, or sealed for another receiver, \
         connection or record"
    )]
    NotAuthentic,
    #[error("this sealing context is used up; open a new stream")]
    Exhausted,
    #[error("the context of {len} bytes is too long to bind; the limit is {INFO_LIMIT}")]
    InfoTooLong { len: usize },
    /// There is no locked memory left for the plaintext.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// A single sealed value, with the key that the receiver needs to open it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedMessage {
    /// The encapsulated key of HPKE, 32 bytes.
    pub enc: Vec<u8>,
    /// The encrypted value, followed by its tag.
    pub ciphertext: Vec<u8>,
}

/// Seals one value for `receiver`.
pub fn seal_one(
    receiver: &ReceiverPublicKey,
    info: &SealInfo,
    aad: &Aad,
    plaintext: &SecretBytes,
) -> Result<SealedMessage, SealError> {
    let (mut sealer, enc) = StreamSealer::new(receiver, info)?;
    Ok(SealedMessage { enc, ciphertext: sealer.seal(aad, plaintext)? })
}

/// Seals a sequence of values for one receiver. The receiver has to open them in the same order.
pub struct StreamSealer {
    context: Box<AeadCtxS<AesGcm256, HkdfSha256, Suite>>,
}

impl StreamSealer {
    /// Starts a sequence for `receiver`. Also returns the encapsulated key that the
    /// receiver's [`StreamOpener`] needs.
    pub fn new(
        receiver: &ReceiverPublicKey,
        info: &SealInfo,
    ) -> Result<(Self, Vec<u8>), SealError> {
        let key = <Suite as Kem>::PublicKey::from_bytes(receiver.as_bytes()).map_err(key_error)?;
        let info = checked_info(info)?;
        let (enc, context) =
            hpke::setup_sender::<AesGcm256, HkdfSha256, Suite>(&OpModeS::Base, &key, info)
                .map_err(key_error)?;
        Ok((Self { context: Box::new(context) }, enc.to_bytes().to_vec()))
    }

    /// Seals the next value. Returns the encrypted value, followed by its tag.
    pub fn seal(&mut self, aad: &Aad, plaintext: &SecretBytes) -> Result<Vec<u8>, SealError> {
        let mut buffer = SecretBytes::zeroed(plaintext.len())?;
        buffer.as_mut_slice().copy_from_slice(plaintext.as_slice());
        let tag = self
            .context
            .seal_inout_detached(buffer.as_mut_slice().into(), aad.as_bytes())
            .map_err(aead_error)?;
        let mut ciphertext = Vec::with_capacity(buffer.len() + TAG_LEN);
        ciphertext.extend_from_slice(buffer.as_slice());
        ciphertext.extend_from_slice(&tag.to_bytes());
        Ok(ciphertext)
    }
}

impl std::fmt::Debug for StreamSealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StreamSealer(..)")
    }
}

/// Opens the values of one [`StreamSealer`], in the same order. A failure does not advance the
/// sequence, so later values fail too and the stream should be closed.
pub struct StreamOpener {
    context: Box<AeadCtxR<AesGcm256, HkdfSha256, Suite>>,
}

impl StreamOpener {
    fn new(secret: &[u8; 32], enc: &[u8], info: &SealInfo) -> Result<Self, SealError> {
        let secret = <Suite as Kem>::PrivateKey::from_bytes(secret).map_err(key_error)?;
        let enc = <Suite as Kem>::EncappedKey::from_bytes(enc).map_err(key_error)?;
        let info = checked_info(info)?;
        let context = hpke::setup_receiver::<AesGcm256, HkdfSha256, Suite>(
            &OpModeR::Base,
            &secret,
            &enc,
            info,
        )
        .map_err(key_error)?;
        Ok(Self { context: Box::new(context) })
    }

    /// Opens the next value.
    pub fn open(&mut self, aad: &Aad, ciphertext: &[u8]) -> Result<SecretBytes, SealError> {
        let too_short = SealError::TooShort { len: ciphertext.len() };
        let (body, tag) = ciphertext.split_last_chunk::<TAG_LEN>().ok_or(too_short)?;
        let tag = Tag::from_bytes(tag).map_err(aead_error)?;
        let mut buffer = SecretBytes::zeroed(body.len())?;
        buffer.as_mut_slice().copy_from_slice(body);
        self.context
            .open_inout_detached(buffer.as_mut_slice().into(), aad.as_bytes(), &tag)
            .map_err(aead_error)?;
        Ok(buffer)
    }
}

impl std::fmt::Debug for StreamOpener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StreamOpener(..)")
    }
}

fn checked_info(info: &SealInfo) -> Result<&[u8], SealError> {
    let bytes = info.as_bytes();
    if bytes.len() > INFO_LIMIT {
        return Err(SealError::InfoTooLong { len: bytes.len() });
    }
    Ok(bytes)
}

/// Setting up HPKE fails only if a key is invalid, or if the shared secret would be all zeros.
fn key_error(_: HpkeError) -> SealError {
    SealError::BadKey
}

fn aead_error(error: HpkeError) -> SealError {
    match error {
        HpkeError::MessageLimitReached => SealError::Exhausted,
        _ => SealError::NotAuthentic,
    }
}

#[cfg(test)]
mod tests;
