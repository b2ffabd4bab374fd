//! A certificate with its private key. Invariants: the key belongs to the certificate. The DER form
//! of the key is kept in locked memory. The TLS library also keeps the key, in memory of its own.

use std::fmt;
use std::sync::Arc;

use keyhole_secmem::SecretBytes;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

use super::{PeerIdentity, PeerIdentityError, provider, unix_now};

/// Why a certificate and a key cannot be used together.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    #[error("the certificate chain is empty")]
    NoCertificate,
    /// The certificate was not issued by a keyhole cluster.
    #[error(transparent)]
    Leaf(#[from] PeerIdentityError),
    #[error("the private key is damaged, or belongs to another certificate")]
    Key(#[source] rustls::Error),
}

/// A certificate and its private key. A process uses them to prove its identity.
pub struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: SecretBytes,
    certified: Arc<CertifiedKey>,
    subject: PeerIdentity,
}

impl Identity {
    /// Validates a certificate chain (DER, leaf first) and its private key (PKCS #8, DER).
    pub fn new(chain: Vec<Vec<u8>>, key: SecretBytes) -> Result<Self, IdentityError> {
        let leaf = chain.first().ok_or(IdentityError::NoCertificate)?;
        let subject = PeerIdentity::from_der(leaf, unix_now())?;
        let chain: Vec<_> = chain.into_iter().map(CertificateDer::from).collect();
        // The TLS library needs a copy of the DER form in ordinary memory. This copy is dropped at
        // once. The allocator of the daemons overwrites all memory that it frees.
        let copy = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.as_slice().to_vec()));
        let certified =
            CertifiedKey::from_der(chain.clone(), copy, &provider()).map_err(IdentityError::Key)?;
        Ok(Self { chain, key, certified: Arc::new(certified), subject })
    }

    /// The identity in the certificate. Its `expired` field is computed once, at construction.
    #[must_use]
    pub fn subject(&self) -> &PeerIdentity {
        &self.subject
    }

    /// The certificate chain in DER, leaf first.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.chain.iter().map(AsRef::as_ref)
    }

    /// The private key in PKCS #8 DER, so that the caller can store it encrypted.
    #[must_use]
    pub fn key(&self) -> &SecretBytes {
        &self.key
    }

    pub(super) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("subject", &self.subject).finish_non_exhaustive()
    }
}
