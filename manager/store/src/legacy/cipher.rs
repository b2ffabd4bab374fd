//! Opens the seals of format 1. A sealed row is the byte 1, a salt, a counter, for log entries the
//! term, and then the content with its tag.
//!
//! Invariant: a row opens only in its own table, under its own key, and in its manager's store.
use hkdf::Hkdf;
use hmac::{Hmac, KeyInit, Mac};
use keyhole_secmem::{Key32, ct_eq};
use keyhole_wire::seal::{Cipher, NONCE_LEN};
use sha2::Sha256;
use zeroize::Zeroizing;

pub(super) struct LegacyCipher {
    pub(super) dek: Key32,
    pub(super) identity: Vec<u8>,
}

impl LegacyCipher {
    /// Opens a row of the given kind in place. Returns its term, or 0, and its content.
    pub(super) fn open<'r>(
        &self,
        kind: &str,
        key: &[u8],
        row: &'r mut [u8],
    ) -> Option<(u64, &'r [u8])> {
        let (1, rest) = row.split_first_mut()? else { return None };
        let (salt, rest) = rest.split_at_mut_checked(16)?;
        let (counter, mut rest) = rest.split_first_chunk_mut()?;
        let mut term = &mut [0; 8];
        if kind == "log" {
            (term, rest) = rest.split_first_chunk_mut()?;
        }
        let (content, tag) = rest.split_last_chunk_mut()?;
        let mut nonce = [0; NONCE_LEN];
        nonce[8..].copy_from_slice(&u32::from_le_bytes(*counter).to_be_bytes());
        let aad = [&self.identity, &length_prefixed([kind.as_bytes(), key]), &term[..]].concat();
        let cipher = Cipher::derived(self.dek.expose(), salt, b"keyhole store batch v1");
        cipher.open(&nonce, &aad, content, tag).ok()?;
        Some((u64::from_le_bytes(*term), content))
    }

    /// Opens a row that is stored under a keyed hash of its name. Returns the name and the value.
    pub(super) fn open_named<'r>(
        &self,
        kind: &str,
        hash: &[u8],
        row: &'r mut [u8],
    ) -> Option<(&'r [u8], &'r [u8])> {
        let (len, rest) = self.open(kind, hash, row)?.1.split_first_chunk()?;
        let (name, value) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        let expected = self.mac(b"keyhole store row names v1", [kind.as_bytes(), name])?;
        expected.starts_with(hash).then_some((name, value))
    }

    /// The number of the last acknowledged commit, from the bytes of `store.mark`.
    pub(super) fn open_mark(&self, bytes: &[u8]) -> Option<u64> {
        let (number, tag) = bytes.strip_prefix(b"KHMARK1\n")?.split_first_chunk()?;
        let expected = self.mac(b"keyhole store mark v1", [&self.identity, number])?;
        ct_eq(tag, &expected).then_some(u64::from_le_bytes(*number))
    }

    fn mac(&self, purpose: &[u8], parts: [&[u8]; 2]) -> Option<[u8; 32]> {
        let mut key = Zeroizing::new([0; 32]);
        Hkdf::<Sha256>::new(None, self.dek.expose()).expand(purpose, &mut *key).ok()?;
        let mut mac = Hmac::<Sha256>::new_from_slice(&*key).ok()?;
        mac.update(&length_prefixed(parts));
        Some(mac.finalize().into_bytes().into())
    }
}

fn length_prefixed(parts: [&[u8]; 2]) -> Vec<u8> {
    parts.map(|part| [&(part.len() as u64).to_le_bytes(), part].concat()).concat()
}
