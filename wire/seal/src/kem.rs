//! The key agreement of HPKE, DHKEM(X25519, HKDF-SHA256), with X25519 from aws-lc. aws-lc needs less
//! than half the time of the code that comes with the HPKE library. TLS uses aws-lc, too.
//!
//! Invariant: sender and receiver get the same bytes as with any other implementation of RFC 9180.

use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::error::Unspecified;
use hpke::kdf::{HkdfSha256, Kdf};
use hpke::kem::{SharedSecret, X25519HkdfSha256};
use hpke::rand_core::CryptoRng;
use hpke::{Deserializable, HpkeError, Kem, Serializable};
use zeroize::Zeroizing;

/// The `hpke` crate's implementation, whose key types are reused here.
type ReferenceKem = X25519HkdfSha256;

/// Only for HPKE's base mode, in which the sender has no key of its own.
pub(crate) enum AwsLcKem {}

impl Kem for AwsLcKem {
    type PublicKey = <ReferenceKem as Kem>::PublicKey;
    type PrivateKey = <ReferenceKem as Kem>::PrivateKey;
    type EncappedKey = <ReferenceKem as Kem>::EncappedKey;
    type NSecret = <ReferenceKem as Kem>::NSecret;

    const KEM_ID: u16 = ReferenceKem::KEM_ID;

    fn sk_to_pk(secret: &Self::PrivateKey) -> Self::PublicKey {
        ReferenceKem::sk_to_pk(secret)
    }

    fn derive_keypair(ikm: &[u8]) -> (Self::PrivateKey, Self::PublicKey) {
        ReferenceKem::derive_keypair(ikm)
    }

    fn decap(
        secret: &Self::PrivateKey,
        sender: Option<&Self::PublicKey>,
        enc: &Self::EncappedKey,
    ) -> Result<SharedSecret<Self>, HpkeError> {
        if sender.is_some() {
            return Err(HpkeError::DecapError);
        }
        let mut bytes = Zeroizing::new([0; 32]);
        secret.write_exact(bytes.as_mut_slice());
        let key = parse_private_key(&bytes).ok_or(HpkeError::DecapError)?;
        let enc = enc.to_bytes();
        let recipient = public_key(&key).ok_or(HpkeError::DecapError)?;
        shared_secret(&key, &enc, [&enc, &recipient]).ok_or(HpkeError::DecapError)
    }

    fn encap_with_rng(
        recipient: &Self::PublicKey,
        sender: Option<(&Self::PrivateKey, &Self::PublicKey)>,
        rng: &mut impl CryptoRng,
    ) -> Result<(SharedSecret<Self>, Self::EncappedKey), HpkeError> {
        if sender.is_some() {
            return Err(HpkeError::EncapError);
        }
        let mut bytes = Zeroizing::new([0; 32]);
        rng.fill_bytes(bytes.as_mut_slice());
        let key = parse_private_key(&bytes).ok_or(HpkeError::EncapError)?;
        let enc = public_key(&key).ok_or(HpkeError::EncapError)?;
        let recipient = recipient.to_bytes();
        let shared =
            shared_secret(&key, &recipient, [&enc, &recipient]).ok_or(HpkeError::EncapError)?;
        Ok((shared, Self::EncappedKey::from_bytes(&enc)?))
    }
}

/// Loads a secret key into aws-lc.
///
/// aws-lc keeps the key in memory of its own, and wipes this memory when the key is dropped.
fn parse_private_key(secret: &[u8; 32]) -> Option<PrivateKey> {
    PrivateKey::from_private_key(&X25519, secret).ok()
}

fn public_key(key: &PrivateKey) -> Option<[u8; 32]> {
    key.compute_public_key().ok()?.as_ref().try_into().ok()
}

/// `ExtractAndExpand` of RFC 9180, section 4.1. `None` if the other key is unusable.
fn shared_secret(
    private_key: &PrivateKey,
    peer_public_key: &[u8],
    context: [&[u8]; 2],
) -> Option<SharedSecret<AwsLcKem>> {
    let [kem_high, kem_low] = AwsLcKem::KEM_ID.to_be_bytes();
    let suite = [b'K', b'E', b'M', kem_high, kem_low];
    agree(private_key, UnparsedPublicKey::new(&X25519, peer_public_key), Unspecified, |agreed| {
        let mut shared = SharedSecret::default();
        HkdfSha256::extract_and_expand(agreed, &suite, &context.concat(), &mut shared.0)
            .map_err(|_| Unspecified)?;
        Ok(shared)
    })
    .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The library's own code is tested with the vectors of RFC 9180.
    #[test]
    fn interoperates_with_the_reference_implementation() {
        for _ in 0..100 {
            let (secret, public) = ReferenceKem::gen_keypair();
            let (sent, enc) = AwsLcKem::encap(&public, None).unwrap();
            assert_eq!(sent.0, ReferenceKem::decap(&secret, None, &enc).unwrap().0);
            let (sent, enc) = ReferenceKem::encap(&public, None).unwrap();
            assert_eq!(sent.0, AwsLcKem::decap(&secret, None, &enc).unwrap().0);
        }
    }

    #[test]
    fn a_sender_with_a_key_is_refused() {
        let (secret, public) = ReferenceKem::gen_keypair();
        let (_, enc) = AwsLcKem::encap(&public, None).unwrap();
        assert!(AwsLcKem::encap(&public, Some((&secret, &public))).is_err());
        assert!(AwsLcKem::decap(&secret, Some(&public), &enc).is_err());
    }
}
