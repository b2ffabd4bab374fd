//! The CAs that vouch for another system. An explicit CA is trusted alone.

use std::path::Path;

use keyhole_domain::{decode_text, strip_bom};
use keyhole_wire::file::{MAX_CREDENTIAL_BYTES, read_file};
use keyhole_wire::pem::PemError;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::BoxError;

/// Where Debian, Red Hat, SUSE and macOS keep the trusted certificates.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

#[derive(Debug)]
pub struct Roots {
    pub(super) store: RootCertStore,
    /// Why a file was left out, which may explain an unknown issuer later.
    pub(super) ignored: Option<String>,
}

impl Roots {
    /// For a server without TLS.
    pub fn none() -> Self {
        Self { store: RootCertStore::empty(), ignored: None }
    }

    /// This machine's bundle and `SSL_CERT_FILE`. One of them is enough.
    pub fn system() -> Result<Self, BoxError> {
        let bundle = SYSTEM_BUNDLES.into_iter().map(Path::new).find(|path| path.exists());
        let extra = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty());
        let mut all = RootCertStore::empty();
        let mut ignored = None;
        for path in bundle.into_iter().chain(extra.as_ref().map(Path::new)) {
            match Self::from_file(path) {
                Ok(found) => all.extend(found.store.roots),
                Err(error) => {
                    tracing::warn!(%error, "ignoring a file of trusted CAs");
                    ignored = Some(error.to_string());
                }
            }
        }
        if all.is_empty() {
            let missing =
                "this machine has no CA bundle; install ca-certificates, or set SSL_CERT_FILE";
            return Err(ignored.as_deref().unwrap_or(missing).into());
        }
        Ok(Self { store: all, ignored })
    }

    pub fn from_file(path: &Path) -> Result<Self, BoxError> {
        let name = path.display();
        let text = read_file(path, MAX_CREDENTIAL_BYTES)
            .map_err(|error| format!("cannot read {name}: {error}"))?;
        let mut roots = RootCertStore::empty();
        match roots
            .add_parsable_certificates(CertificateDer::pem_slice_iter(strip_bom(&text)).flatten())
        {
            (0, _) if decode_text(&text).is_err() => {
                Err(format!("cannot use {name}: {}", PemError::NotText).into())
            }
            (0, _) => Err(format!("{name} contains no PEM certificate").into()),
            _ => Ok(Self { store: roots, ignored: None }),
        }
    }

    pub fn from_der(certificates: &[impl AsRef<[u8]>]) -> Result<Self, BoxError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            roots.add(CertificateDer::from(certificate.as_ref()))?;
        }
        Ok(Self { store: roots, ignored: None })
    }
}
