//! Builds rustls's root store, and defines the errors of TLS configuration.

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::server::VerifierBuilderError;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    #[error("no root CA certificate to trust")]
    NoRoots,
    #[error("root CA certificate {} is unusable: {source}", index + 1)]
    BadRoot { index: usize, source: rustls::Error },
    #[error("no server certificate is available yet")]
    NoIdentity,
    #[error("cannot set up TLS: {0}")]
    Setup(#[from] rustls::Error),
    #[error("cannot set up TLS: {0}")]
    Verifier(#[from] VerifierBuilderError),
}

pub(super) fn root_store(roots: &[Vec<u8>]) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for (index, root) in roots.iter().enumerate() {
        store
            .add(CertificateDer::from(root.as_slice()))
            .map_err(|source| TlsError::BadRoot { index, source })?;
    }
    if store.is_empty() { Err(TlsError::NoRoots) } else { Ok(store) }
}
