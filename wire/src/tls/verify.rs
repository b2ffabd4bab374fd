//! Verifies client certificates in the TLS handshake. Another verifier in this module accepts every
//! server. It is for the first contact of a joining machine.
//!
//! Invariants: a client certificate must pass the checks of webpki. The only exception is a
//! certificate that is outside its time by less than [`CERTIFICATE_GRACE_PERIOD`]. If a client certificate
//! names a trusted root CA, that root CA must have signed it.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

use super::trust::root_store;
use super::{CERTIFICATE_GRACE_PERIOD, PeerIdentity, TlsError, key_id, provider};

/// Verifies client certificates. A client may connect without a certificate. If a client sends a
/// certificate, it must be valid, or outside its time by less than [`CERTIFICATE_GRACE_PERIOD`]. A certificate
/// of a retired CA is refused as revoked.
#[derive(Debug)]
pub(super) struct GraceVerifier {
    /// Accepts certificates of all trusted root CAs.
    any_root: Arc<dyn ClientCertVerifier>,
    /// One verifier for each trusted root CA, with the CA's key id. Empty if only one root CA is
    /// trusted.
    per_root: Vec<(Vec<u8>, Arc<dyn ClientCertVerifier>)>,
    /// The key ids of CAs that are no longer trusted.
    retired: Vec<Vec<u8>>,
}

impl GraceVerifier {
    /// Makes a verifier. `roots` are the trusted CA certificates, and `store` contains the same
    /// certificates. `retired` are CA certificates that are no longer trusted. `roots` and
    /// `retired` are in DER.
    pub(super) fn new(
        roots: &[Vec<u8>],
        store: &Arc<RootCertStore>,
        retired: &[Vec<u8>],
    ) -> Result<Self, TlsError> {
        let verifier_for = |store: &Arc<RootCertStore>| {
            WebPkiClientVerifier::builder_with_provider(Arc::clone(store), provider()).build()
        };
        let mut per_root = Vec::new();
        if roots.len() > 1 {
            for root in roots {
                let single = Arc::new(root_store(std::slice::from_ref(root))?);
                per_root.push((key_id(root), verifier_for(&single)?));
            }
        }
        let trusted_ids: Vec<_> = roots.iter().map(|root| key_id(root)).collect();
        let retired = retired.iter().map(|ca| key_id(ca));
        let retired = retired.filter(|id| !id.is_empty() && !trusted_ids.contains(id)).collect();
        Ok(Self { any_root: verifier_for(store)?, per_root, retired })
    }

    /// Chooses the verifier for a client certificate. If the certificate names a trusted root CA,
    /// that root CA must have signed it. The managers use this name to find out which CA signed a
    /// peer's certificate, so a certificate with a false name must be refused.
    fn for_issuer(&self, peer: &PeerIdentity) -> &dyn ClientCertVerifier {
        let named = self.per_root.iter().find(|(id, _)| !id.is_empty() && *id == peer.authority);
        named.map_or(&*self.any_root, |(_, verifier)| &**verifier)
    }

    /// Whether this verifier accepts a certificate chain that was accepted earlier, at `time`. It
    /// does not matter if the chain has expired since then. The chain begins with the client's own
    /// certificate.
    pub(super) fn still_trusts(&self, chain: &[CertificateDer<'_>], time: UnixTime) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        self.verify_client_cert(leaf, intermediates, time).is_ok()
    }
}

impl ClientCertVerifier for GraceVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.any_root.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let peer = PeerIdentity::from_der(leaf, now.as_secs())
            .map_err(|error| CertificateError::Other(OtherError(Arc::new(error))))?;
        // The certificate may be outside its time by less than `CERTIFICATE_GRACE_PERIOD`. If it has expired,
        // it is checked as of its last valid second. If it is not valid yet, it is checked as of
        // its first valid second. A certificate that is not valid yet was issued while a clock was
        // ahead.
        let nearest = now.as_secs().clamp(peer.not_before, peer.not_after.max(peer.not_before));
        let at = if now.as_secs().abs_diff(nearest) < CERTIFICATE_GRACE_PERIOD.as_secs() {
            UnixTime::since_unix_epoch(Duration::from_secs(nearest))
        } else {
            now
        };
        let result = self.for_issuer(&peer).verify_client_cert(leaf, intermediates, at);
        // If the certificate is of a retired CA, report "revoked", whatever else is wrong with
        // the certificate. This tells the client that the certificate will never be accepted again.
        result.map_err(|error| {
            if self.retired.contains(&peer.authority) {
                CertificateError::Revoked.into()
            } else {
                error
            }
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.any_root.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.any_root.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.any_root.supported_verify_schemes()
    }
}

/// Accepts every server. Use this verifier only to fetch a root CA, and check that root CA against
/// a join token.
#[derive(Debug)]
pub(super) struct DangerUnverified {
    algorithms: WebPkiSupportedAlgorithms,
}

impl DangerUnverified {
    pub(super) fn new() -> Self {
        Self { algorithms: provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for DangerUnverified {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
