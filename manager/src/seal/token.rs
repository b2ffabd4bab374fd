//! Join tokens. Each token is derived from a key of the keyring and a random salt. So an operator
//! can see a token again, although the replicated state has only the token's hash.

use hkdf::Hkdf;
use keyhole_domain::JoinTerms;
use keyhole_secmem::Key32;
use keyhole_state::{Cluster, TokenRecord, TokenRole};
use keyhole_wire::token::JoinToken;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::{Keyring, KeyringError};
use crate::authz::{Authorized, act};

const INFO: &[u8] = b"keyhole join token v1";

fn role_label(role: TokenRole) -> &'static [u8] {
    match role {
        TokenRole::Worker => b"worker",
        TokenRole::Manager => b"manager",
    }
}

/// An `expiry` is stored in the token's first four bytes. The other twelve depend on it and on the
/// `terms`, so neither can be forged.
fn derive(
    root: &[u8],
    role: TokenRole,
    key: &Key32,
    salt: &[u8; 32],
    expiry: Option<u32>,
    terms: JoinTerms,
) -> JoinToken {
    let mut secret = Zeroizing::new([0; 16]);
    let expiry = expiry.map(u32::to_be_bytes);
    let expiry = expiry.as_ref().map_or(&[][..], |expiry| expiry);
    let digest =
        if terms.is_empty() { Vec::new() } else { Sha256::digest(terms.to_bytes()).to_vec() };
    // The parts are joined without their lengths. This is safe, because no role begins with the other,
    // and the two optional parts have different, fixed lengths.
    let derived = Hkdf::<Sha256>::new(Some(salt), key.expose())
        .expand_multi_info(&[INFO, b"|", role_label(role), expiry, &digest], secret.as_mut());
    secret[..expiry.len()].copy_from_slice(expiry);
    match derived {
        Ok(()) => JoinToken::from_secret(root, &mut secret, terms),
        // HKDF-SHA256 can give up to 8160 bytes, and this call asks for 16.
        Err(_) => unreachable!("HKDF can derive 16 bytes"),
    }
}

/// Generates a new token and returns its record for the state.
pub(super) fn new_token(
    root: &[u8],
    role: TokenRole,
    epoch: u32,
    key: &Key32,
) -> Result<TokenRecord, KeyringError> {
    let mut salt = [0; 32];
    getrandom::fill(&mut salt)?;
    Ok(TokenRecord {
        hash: derive(root, role, key, &salt, None, JoinTerms::default()).hash(),
        salt,
        epoch,
    })
}

/// A join token that this cluster has issued and not replaced.
pub(crate) struct VerifiedToken {
    role: TokenRole,
    /// In Unix seconds.
    pub(crate) expiry: Option<u32>,
}

impl VerifiedToken {
    pub(crate) fn role(&self) -> TokenRole {
        self.role
    }
}

impl Keyring {
    /// Generates the record of a token that replaces the current one.
    pub(crate) fn new_token(
        &self,
        cluster: &Cluster,
        role: TokenRole,
    ) -> Result<TokenRecord, KeyringError> {
        let key = self.key(cluster, cluster.epoch)?;
        new_token(&cluster.ca_certificate, role, cluster.epoch, &key)
    }

    /// The current join token for `role`, optionally with an `expiry` in Unix seconds. That of managers
    /// leads to all values, so only its own request gets it.
    pub(crate) fn reveal_token(
        &self,
        _: &Authorized<act::JoinToken>,
        cluster: &Cluster,
        role: TokenRole,
        expiry: Option<u32>,
        terms: JoinTerms,
    ) -> Result<JoinToken, KeyringError> {
        self.current_token(cluster, role, expiry, terms)
    }

    fn current_token(
        &self,
        cluster: &Cluster,
        role: TokenRole,
        expiry: Option<u32>,
        terms: JoinTerms,
    ) -> Result<JoinToken, KeyringError> {
        let record = match role {
            TokenRole::Worker => &cluster.worker_token,
            TokenRole::Manager => &cluster.manager_token,
        };
        let key = self.key(cluster, record.epoch)?;
        Ok(derive(&cluster.ca_certificate, role, &key, &record.salt, expiry, terms))
    }

    /// Each comparison takes constant time.
    pub(crate) fn verify_token(
        &self,
        cluster: &Cluster,
        token: &JoinToken,
    ) -> Result<Option<VerifiedToken>, KeyringError> {
        for role in [TokenRole::Worker, TokenRole::Manager] {
            for expiry in [None, Some(token.claimed_expiry())] {
                let own = self.current_token(cluster, role, expiry, token.terms.clone())?;
                if token.verify(&own.hash()) {
                    return Ok(Some(VerifiedToken { role, expiry }));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_derived_from_its_record_and_differs_by_role_and_salt() {
        let key = Key32::generate().unwrap();
        let record = |role| new_token(b"root", role, 1, &key).unwrap();
        let one = record(TokenRole::Worker);
        let again = derive(b"root", TokenRole::Worker, &key, &one.salt, None, JoinTerms::default());
        assert!(again.verify(&one.hash) && again.pins(b"root"));
        assert_ne!(one.hash, record(TokenRole::Worker).hash);
        assert!(
            !derive(b"root", TokenRole::Manager, &key, &one.salt, None, JoinTerms::default())
                .verify(&one.hash)
        );
    }

    #[test]
    fn a_tokens_expiry_cannot_be_changed() {
        let key = Key32::generate().unwrap();
        let expiring = |expiry| {
            derive(b"root", TokenRole::Manager, &key, &[1; 32], Some(expiry), JoinTerms::default())
        };
        assert_eq!(expiring(7).claimed_expiry(), 7);
        let secret = |expiry| {
            u128::from_str_radix(expiring(expiry).reveal().rsplit('-').next().unwrap(), 36).unwrap()
        };
        assert_ne!(secret(7) << 32, secret(8) << 32);
    }
}
