//! Seals and opens stored values with AES-256-GCM. Each value has its own key.
//!
//! Invariant: a value's key is derived from the keyring's key and 32 fresh random bytes. So no two
//! values ever have the same key. Each key is used only once, so its nonce can be all zeros.

use hkdf::Hkdf;
use keyhole_domain::{ClusterId, SecretId, Timestamp, ValueKey, Version};
use keyhole_secmem::{Key32, LockError, SecretBytes};
use keyhole_state::SealedValue;
use keyhole_wire::seal::{Aad, Cipher, NONCE_LEN, TAG_LEN};
use sha2::Sha256;

const INFO: &[u8] = b"keyhole value v1";

/// Why a value could not be sealed or opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    /// The tag does not match: the value belongs to another record, was sealed with another key, or
    /// was changed.
    #[error(
        "cannot decrypt the stored value of secret {secret} version {version} with the key of \
         epoch {epoch}"
    )]
    NotAuthentic { secret: SecretId, version: Version, epoch: u32 },
    /// There is no locked memory for the value.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
}

/// The associated data. It binds the seal to this cluster, secret, version and epoch.
fn aad(cluster: &ClusterId, secret: SecretId, version: Version, epoch: u32) -> Aad {
    Aad::new()
        .text(cluster.as_str())
        .text(secret.as_str())
        .number(version.get())
        .number(u64::from(epoch))
}

fn cipher(key: &Key32, salt: &[u8; 32]) -> Result<Cipher, LockError> {
    let mut derived = Ok(());
    let value_key = Key32::init_with(|out| {
        derived = Hkdf::<Sha256>::new(Some(salt), key.expose()).expand(INFO, out);
    })?;
    match derived {
        Ok(()) => Ok(Cipher::new(value_key.expose())),
        // HKDF-SHA256 can give up to 8160 bytes, and this call asks for 32.
        Err(_) => unreachable!("HKDF can derive 32 bytes"),
    }
}

/// Seals a value for the secret and the version that it will belong to. The value is consumed,
/// because it is encrypted in place.
pub(super) fn seal_value(
    key: &Key32,
    epoch: u32,
    cluster: &ClusterId,
    ValueKey { secret, version }: ValueKey,
    mut value: SecretBytes,
    expires_at: Option<Timestamp>,
) -> Result<SealedValue, ValueError> {
    let mut salt = [0; 32];
    getrandom::fill(&mut salt)?;
    let aad = aad(cluster, secret, version, epoch);
    let sealed = cipher(key, &salt)?.seal(&[0; NONCE_LEN], aad.as_bytes(), value.as_mut_slice());
    let tag = sealed.map_err(|_| ValueError::NotAuthentic { secret, version, epoch })?;
    let mut ciphertext = Vec::with_capacity(value.len() + TAG_LEN);
    ciphertext.extend_from_slice(value.as_slice());
    ciphertext.extend_from_slice(&tag);
    Ok(SealedValue { epoch, salt, ciphertext, expires_at })
}

/// Opens a stored value.
pub(super) fn open_value(
    key: &Key32,
    cluster: &ClusterId,
    ValueKey { secret, version }: ValueKey,
    sealed: &SealedValue,
) -> Result<SecretBytes, ValueError> {
    let epoch = sealed.epoch;
    let not_authentic = || ValueError::NotAuthentic { secret, version, epoch };
    let (body, tag) = sealed.ciphertext.split_last_chunk::<TAG_LEN>().ok_or_else(not_authentic)?;
    let mut value = SecretBytes::concat(&[body])?;
    let aad = aad(cluster, secret, version, epoch);
    cipher(key, &sealed.salt)?
        .open(&[0; NONCE_LEN], aad.as_bytes(), value.as_mut_slice(), tag)
        .map_err(|_| not_authentic())?;
    Ok(value)
}

/// Whether a value opens with a key that the caller has. The fuzzer calls this.
#[must_use]
pub fn is_authentic(key: &Key32, cluster: &ClusterId, id: ValueKey, sealed: &SealedValue) -> bool {
    open_value(key, cluster, id, sealed).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value_id() -> ValueKey {
        ValueKey { secret: SecretId::from_entropy([1; 16]), version: Version::FIRST }
    }

    fn sealed(key: &Key32) -> SealedValue {
        let value = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        seal_value(key, 1, &ClusterId::from_entropy([2; 16]), value_id(), value, None).unwrap()
    }

    #[test]
    fn a_value_opens_where_it_belongs_and_nowhere_else() {
        let key = Key32::generate().unwrap();
        let cluster = ClusterId::from_entropy([2; 16]);
        let value = sealed(&key);
        assert_eq!(value.size(), 7);
        let opened = open_value(&key, &cluster, value_id(), &value).unwrap();
        assert_eq!(opened.as_slice(), b"hunter2");
        let refused = |key: &Key32, cluster: &ClusterId, value_id, value: &SealedValue| {
            assert!(open_value(key, cluster, value_id, value).is_err());
        };
        refused(&Key32::generate().unwrap(), &cluster, value_id(), &value);
        refused(&key, &ClusterId::from_entropy([3; 16]), value_id(), &value);
        let value_id = value_id();
        let version = value_id.version.next();
        let secret = SecretId::from_entropy([9; 16]);
        refused(&key, &cluster, ValueKey { version, ..value_id }, &value);
        refused(&key, &cluster, ValueKey { secret, ..value_id }, &value);
        let mut epoch = value.clone();
        let mut salt = value.clone();
        let mut text = value.clone();
        epoch.epoch = 2;
        salt.salt[0] ^= 1;
        text.ciphertext[0] ^= 1;
        for changed in [epoch, salt, text] {
            refused(&key, &cluster, value_id, &changed);
        }
    }

    #[test]
    fn two_seals_of_one_value_share_nothing() {
        let key = Key32::generate().unwrap();
        let one = sealed(&key);
        let other = sealed(&key);
        assert_ne!(one.salt, other.salt);
        assert_ne!(one.ciphertext, other.ciphertext);
    }
}
