//! The cluster's root CA, and the certificates that it issues. In this module, the
//! *root* is the certificate of the root CA. It is generated here or imported by an operator. A
//! *leaf* is the certificate of a machine or an operator.
//!
//! Invariant: a leaf's id and role come from a join token or from the replicated state. Only its
//! public key comes from the request. The root's private key is in plaintext only while it signs.

pub(crate) mod certificate_record;
pub mod decoders;
mod imported;
pub(crate) mod successor;

pub use imported::ImportError;
pub(crate) use imported::ImportedCa;
pub(crate) use successor::{former_ca, new_ca, new_ca_from};

use keyhole_domain::{ClusterId, LoginSubject, NodeId};
use keyhole_secmem::{LockError, SecretBytes};
use keyhole_state::Cluster;
use keyhole_wire::tls::certificate::{
    CertificateError, add_login, backdated, ca_params, csr_public_key, leaf_params,
};
use keyhole_wire::tls::{Role, RootError, ca_subject, key_id};
use rcgen::{BasicConstraints, IsCa, Issuer, KeyIdMethod, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::clock;
use crate::seal::{CaKey, Keyring, KeyringError};

/// The shortest lifetime of a leaf certificate, in seconds. Only tests need such a short lifetime.
pub const MIN_CERTIFICATE_SECONDS: u64 = 10;
/// The lifetime of a leaf certificate, in seconds, unless the operator sets another lifetime.
pub const DEFAULT_CERTIFICATE_SECONDS: u64 = 24 * 3600;
/// The longest lifetime of a leaf certificate, in seconds: 366 days.
pub const MAX_CERTIFICATE_SECONDS: u64 = 366 * 24 * 3600;
/// The lifetime of a root CA's certificate, in seconds: 20 years.
const ROOT_SECONDS: u64 = 20 * 365 * 24 * 3600;

/// The error for a lifetime that is too short or too long for a leaf certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a certificate lifetime of {seconds} s is out of range: it must be {MIN_CERTIFICATE_SECONDS} s \
     to {MAX_CERTIFICATE_SECONDS} s (366 days)"
)]
pub struct LifetimeError {
    seconds: u64,
}

/// Checks the lifetime of a leaf certificate, in seconds.
pub fn check_lifetime(seconds: u64) -> Result<(), LifetimeError> {
    if (MIN_CERTIFICATE_SECONDS..=MAX_CERTIFICATE_SECONDS).contains(&seconds) {
        Ok(())
    } else {
        Err(LifetimeError { seconds })
    }
}

/// When a leaf certificate is renewed: after 50 to 80 % of its lifetime, depending on `random`. All
/// times are Unix milliseconds.
pub(crate) fn renewal_at(issued_millis: u64, expiry_millis: u64, random: u8) -> u64 {
    let lifetime = expiry_millis.saturating_sub(issued_millis);
    issued_millis + lifetime / 2 + lifetime * 3 / 10 * u64::from(random) / 255
}

/// Why the CA could not do its work.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// A certificate or a certificate request could not be created or read.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("cannot sign a certificate: {0}")]
    Sign(#[from] rcgen::Error),
    /// This manager cannot open the CA's key.
    #[error(transparent)]
    Key(#[from] KeyringError),
    /// A key could not be locked in memory.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    /// A certificate and its key cannot be used together.
    #[error(transparent)]
    Identity(#[from] keyhole_wire::tls::IdentityError),
    #[error("the root CA's certificate: {0}")]
    Root(#[from] RootError),
    /// The root CA that an operator wants to import is refused.
    #[error(transparent)]
    Imported(#[from] ImportError),
}

/// Creates a new root and returns its certificate (DER) and its private key (PKCS #8, DER).
///
/// `from` is the first second in which the previous root is valid. The new root is valid from the
/// same second. So other machines can trust it even if this manager's clock is ahead.
pub fn new_root(cluster: &ClusterId, from: Option<u64>) -> Result<(Vec<u8>, SecretBytes), CaError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let now = clock::unix_seconds();
    let from = from.unwrap_or(u64::MAX).min(backdated(now));
    let params = ca_params(cluster, from, now + ROOT_SECONDS)?;
    let certificate = params.self_signed(&key)?;
    let secret = SecretBytes::copy_and_wipe(&mut key.serialize_der())?;
    Ok((certificate.der().to_vec(), secret))
}

/// A root CA with its key.
#[derive(Debug, Clone, Copy)]
pub struct RootCa<'a> {
    /// The certificate, in DER.
    pub certificate: &'a [u8],
    /// The key, in PKCS #8.
    pub key: &'a SecretBytes,
}

/// Creates a cross certificate for the new root `new`, signed by the key of the previous root.
/// With it, machines that trust only the previous root also accept the new root. It is
/// valid until `until` (Unix seconds), but not longer than the previous root.
pub(crate) fn cross_sign(
    cluster: &ClusterId,
    new: RootCa<'_>,
    former_certificate: &[u8],
    former_key: &CaKey,
    until: u64,
) -> Result<Vec<u8>, CaError> {
    let (from, to) = validity(former_certificate);
    let mut params = ca_params(cluster, from, until.min(to))?;
    params.distinguished_name = ca_subject(new.certificate)?;
    params.key_identifier_method = KeyIdMethod::PreSpecified(key_id(new.certificate));
    // Do not limit the length of chains. After further changes of the root, a chain may have
    // several cross certificates, each from one root to the next.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let signed =
        params.signed_by(&CaKey::from_pkcs8(new.key)?, &issuer(former_certificate, former_key)?)?;
    Ok(signed.der().to_vec())
}

/// The number of the root CA whose key has the id `authority`. Any id except that of the current
/// root CA counts as the previous root CA.
pub(crate) fn ca_number_for_authority(cluster: &Cluster, authority: &[u8]) -> u32 {
    let current = key_id(&cluster.ca_certificate) == authority;
    if current { cluster.ca_number } else { cluster.ca_number.saturating_sub(1) }
}

/// The first and the last second in which a certificate is valid, in Unix seconds. Both are 0 if
/// the certificate cannot be read.
pub(crate) fn validity(der: &[u8]) -> (u64, u64) {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return (0, 0);
    };
    let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
    let validity = certificate.validity();
    (seconds(validity.not_before.timestamp()), seconds(validity.not_after.timestamp()))
}

/// The last second in which a certificate is valid, in Unix seconds.
pub(crate) fn expires_at(der: &[u8]) -> u64 {
    validity(der).1
}

/// The machine or operator that gets a leaf certificate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CertificateHolder {
    pub(crate) id: NodeId,
    pub(crate) role: Role,
}

/// Issues a leaf certificate for the public key in a certificate request. It is valid for as long
/// as the cluster's settings say.
pub(crate) fn issue(
    cluster: &Cluster,
    keyring: &Keyring,
    holder: CertificateHolder,
    csr: &[u8],
) -> Result<Vec<u8>, CaError> {
    let not_after = clock::unix_seconds().saturating_add(cluster.certificate_seconds);
    issue_until(cluster, keyring, holder, csr, not_after, None)
}

/// As [`issue`], but the leaf certificate is valid until `not_after` (Unix seconds). It never outlives
/// the root certificate.
pub(crate) fn issue_until(
    cluster: &Cluster,
    keyring: &Keyring,
    holder: CertificateHolder,
    csr: &[u8],
    not_after: u64,
    login: Option<&LoginSubject>,
) -> Result<Vec<u8>, CaError> {
    let public_key = csr_public_key(csr)?;
    let now = clock::unix_seconds();
    let not_after = not_after.min(expires_at(&cluster.ca_certificate));
    let id = holder.id.to_string();
    let mut params = leaf_params(&cluster.id, holder.role, &id, backdated(now), not_after)?;
    if let Some(login) = login {
        add_login(&mut params, login);
    }
    let key = keyring.ca_key(cluster)?;
    let issuer = issuer(&cluster.ca_certificate, &key)?;
    Ok(params.signed_by(&public_key, &issuer)?.der().to_vec())
}

fn issuer<'a>(certificate: &[u8], key: &'a CaKey) -> Result<Issuer<'static, &'a CaKey>, CaError> {
    Ok(Issuer::from_ca_cert_der(&CertificateDer::from(certificate), key)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_are_renewed_between_half_and_four_fifths_of_their_life() {
        assert_eq!(renewal_at(1000, 11_000, 0), 6000);
        assert_eq!(renewal_at(1000, 11_000, 255), 9000);
        assert_eq!(renewal_at(1000, 500, 255), 1000);
    }
}
