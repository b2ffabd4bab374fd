//! The key of one generation, which protects its three files.
//!
//! Invariant: a pair of key and nonce is never used twice. Each seal has a key of its own, derived
//! from the generation's key and 16 fresh random bytes. So a crash, a half-written file or a copied
//! disk cannot repeat a pair.
use super::header::{FORMAT, SealedFor, SealedStore};
use super::{StoreError, StoreIdentity};
use crate::keys::Kek;
use keyhole_secmem::{Key32, SecretBytes};
use keyhole_wire::seal::{Cipher, NONCE_LEN, TAG_LEN};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const SALT_LEN: usize = 16;

/// The secrets that only this manager has, by name.
pub(super) type LocalSecrets = BTreeMap<String, Arc<SecretBytes>>;

/// [`LocalSecrets`] in a file. Each secret has a seal of its own, because the frame around it is opened
/// in ordinary memory.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SealedSecrets {
    #[prost(btree_map = "string, bytes", tag = "1")]
    secrets: BTreeMap<String, Vec<u8>>,
}

pub(super) struct GenerationKey {
    pub(super) header: SealedStore,
    /// Wraps the key of the next generation, too.
    pub(super) kek: Kek,
    dek: Key32,
}

impl GenerationKey {
    pub(super) fn new(
        identity: StoreIdentity,
        generation: u64,
        kek: &Kek,
        SealedFor { number: demand, locked }: SealedFor,
    ) -> Result<Self, StoreError> {
        let dek =
            Key32::generate().map_err(|e| StoreError::keys("generate the database key", e))?;
        let wrapped_dek = kek
            .wrap(&dek, &identity.aad())
            .map_err(|e| StoreError::keys("wrap the database key", e))?;
        let header =
            SealedStore { format: FORMAT, identity, wrapped_dek, locked, generation, demand };
        Ok(Self { header, kek: kek.clone(), dek })
    }

    pub(super) fn from_header(
        header: SealedStore,
        kek: &Kek,
        file: &str,
    ) -> Result<Self, StoreError> {
        Ok(Self { dek: header.unwrap_key(kek, file)?, header, kek: kek.clone() })
    }

    /// Seals in place. `bytes` is room for the salt, then the content, then room for the tag.
    pub(super) fn seal(&self, aad: &[u8], bytes: &mut [u8]) -> Result<(), StoreError> {
        let (salt, rest) = bytes.split_at_mut(SALT_LEN);
        let (content, tag) = rest.split_at_mut(rest.len() - TAG_LEN);
        getrandom::fill(salt).map_err(|e| StoreError::keys("generate a salt", e))?;
        let sealed = self.cipher(salt).seal(&[0; NONCE_LEN], aad, content);
        tag.copy_from_slice(&sealed.map_err(|e| StoreError::keys("seal", e))?);
        Ok(())
    }

    /// Opens in place, and returns the content. `None` if authentication fails.
    pub(super) fn open<'b>(&self, aad: &[u8], bytes: &'b mut [u8]) -> Option<&'b [u8]> {
        let (salt, rest) = bytes.split_at_mut_checked(SALT_LEN)?;
        let (content, tag) = rest.split_last_chunk_mut()?;
        self.cipher(salt).open(&[0; NONCE_LEN], aad, content, tag).ok()?;
        Some(content)
    }

    pub(super) fn seal_secrets(
        &self,
        local_secrets: &LocalSecrets,
    ) -> Result<SealedSecrets, StoreError> {
        let mut secrets = BTreeMap::new();
        for (name, secret) in local_secrets {
            let mut buffer = locked_copy(&[&[0; SALT_LEN], secret.as_slice(), &[0; TAG_LEN]])?;
            self.seal(name.as_bytes(), buffer.as_mut_slice())?;
            secrets.insert(name.clone(), buffer.as_slice().to_vec());
        }
        Ok(SealedSecrets { secrets })
    }

    pub(super) fn open_secrets(&self, sealed: &SealedSecrets) -> Result<LocalSecrets, StoreError> {
        let mut local_secrets = LocalSecrets::new();
        for (name, bytes) in &sealed.secrets {
            let mut buffer = locked_copy(&[bytes])?;
            let secret = self.open(name.as_bytes(), buffer.as_mut_slice());
            let secret =
                secret.ok_or_else(|| StoreError::keys("decrypt the manager's own secret", name))?;
            local_secrets.insert(name.clone(), Arc::new(locked_copy(&[secret])?));
        }
        Ok(local_secrets)
    }

    fn cipher(&self, salt: &[u8]) -> Cipher {
        Cipher::derived(self.dek.expose(), salt, b"keyhole store frame v2")
    }
}

/// Joins `parts` in locked memory.
pub(super) fn locked_copy(parts: &[&[u8]]) -> Result<SecretBytes, StoreError> {
    SecretBytes::concat(parts).map_err(|e| StoreError::keys("lock a secret in memory", e))
}
