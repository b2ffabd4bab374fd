//! Checks a root CA certificate that an operator provides. Everybody in the cluster must accept the
//! certificates that its key signs.
//!
//! Each certificate repeats the subject and the key id of the CA that signed it. Invariant: if
//! [`check_root`] accepts a root CA, its subject and key id can be copied exactly into other
//! certificates.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{DistinguishedName, DnType, DnValue};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{Error, RootCertStore};
use x509_parser::der_parser::asn1_rs::{Oid, Tag};
use x509_parser::der_parser::parse_der;
use x509_parser::oid_registry::{
    OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_KEY_USAGE, OID_X509_EXT_NAME_CONSTRAINTS,
};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};
use x509_parser::x509::AttributeTypeAndValue;

use super::{SERVER_NAME, key_id, provider};

/// The longest root CA certificate, in bytes. Most root CA certificates have less than 2,000 bytes.
pub const MAX_ROOT_BYTES: usize = 8 << 10;

/// Subject attributes that are allowed although rcgen has no [`DnType`] for them: serialNumber,
/// emailAddress and domainComponent.
const EXTRA_SUBJECT_OIDS: [&[u64]; 3] =
    [&[2, 5, 4, 5], &[1, 2, 840, 113_549, 1, 9, 1], &[0, 9, 2342, 19_200_300, 100, 1, 25]];

/// The critical extensions that a root CA may have. This module checks the first two, and the TLS
/// library checks nameConstraints.
const SUPPORTED_CRITICAL_EXTENSIONS: [Oid<'static>; 3] =
    [OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_KEY_USAGE, OID_X509_EXT_NAME_CONSTRAINTS];

const DAY: u64 = 24 * 3600;

/// Why a certificate cannot be the root CA of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RootError {
    #[error("it has {len} bytes; the limit is {MAX_ROOT_BYTES}")]
    TooLong { len: usize },
    #[error("it is not an X.509 certificate of version 3")]
    NotACertificate,
    #[error(
        "it is not signed by its own key, or the signature's algorithm is not allowed in TLS 1.3; use a root CA, not \
         an intermediate CA"
    )]
    NotSelfSigned,
    #[error("it is not a CA certificate; create one with basicConstraints CA:TRUE")]
    NotACa,
    /// The certificate does not allow its key to sign another CA. This must be allowed, because the
    /// key signs a certificate for the next root CA.
    #[error(
        "it may not sign another CA (pathlen:0), but it has to sign the next root CA; create a \
         certificate without a pathlen"
    )]
    PathLength,
    #[error(
        "its keyUsage does not include keyCertSign; create a certificate with keyCertSign, or \
         without a keyUsage"
    )]
    KeyUsage,
    #[error(
        "it has the critical extension {0}, which Keyhole does not support; create a certificate \
         without it"
    )]
    Critical(String),
    /// The certificate has no key id. Other certificates need this key id to name the CA that
    /// signed them.
    #[error(
        "it has no subjectKeyIdentifier; create a certificate that has one, for example with \
         'openssl req -x509'"
    )]
    NoKeyId,
    #[error(
        "its subject cannot be copied into other certificates; use only C, ST, L, O, OU, CN, DC, serialNumber and \
         emailAddress, each once at most, in UTF-8 or ASCII"
    )]
    Subject,
    #[error("it is not valid yet; check the clocks, or wait")]
    NotYetValid,
    #[error(
        "it is valid for {days} more days, but {needed} are needed; use a certificate that is valid for longer"
    )]
    ExpiresSoon { days: u64, needed: u64 },
}

/// Checks the root CA certificate `der`. The certificate must be valid during the whole range
/// `time`, in Unix seconds.
pub fn check_root(der: &[u8], time: RangeInclusive<u64>) -> Result<(), RootError> {
    if der.len() > MAX_ROOT_BYTES {
        return Err(RootError::TooLong { len: der.len() });
    }
    let root = parse(der)?;
    let unreadable = |_| RootError::NotACertificate;
    let is_self_signed =
        root.subject().as_raw() == root.issuer().as_raw() && has_signed(&root, &root);
    if !is_self_signed {
        return Err(RootError::NotSelfSigned);
    }
    let constraints = root.basic_constraints().map_err(unreadable)?;
    let constraints =
        constraints.filter(|extension| extension.value.ca).ok_or(RootError::NotACa)?;
    if constraints.value.path_len_constraint == Some(0) {
        return Err(RootError::PathLength);
    }
    if root.key_usage().map_err(unreadable)?.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err(RootError::KeyUsage);
    }
    if key_id(der).is_empty() {
        return Err(RootError::NoKeyId);
    }
    // The TLS library ignores critical extensions of a root CA. Refuse unknown critical extensions
    // here, because somebody made them critical for a reason.
    for extension in root.extensions() {
        if extension.critical && !SUPPORTED_CRITICAL_EXTENSIONS.contains(&extension.oid) {
            return Err(RootError::Critical(extension.oid.to_id_string()));
        }
    }
    ca_subject(der)?;
    check_validity(&root, time)
}

fn check_validity(root: &X509Certificate<'_>, time: RangeInclusive<u64>) -> Result<(), RootError> {
    let (now, until) = time.into_inner();
    let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
    let not_after = seconds(root.validity().not_after.timestamp());
    if seconds(root.validity().not_before.timestamp()) > now {
        return Err(RootError::NotYetValid);
    }
    if not_after < until {
        let needed = until.saturating_sub(now).div_ceil(DAY);
        return Err(RootError::ExpiresSoon { days: not_after.saturating_sub(now) / DAY, needed });
    }
    Ok(())
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, RootError> {
    match X509Certificate::from_der(der) {
        Ok(([], root)) if root.version() == X509Version::V3 => Ok(root),
        _ => Err(RootError::NotACertificate),
    }
}

fn has_signed(issuer: &X509Certificate<'_>, signed: &X509Certificate<'_>) -> bool {
    let key = &issuer.public_key().subject_public_key.data;
    let message = signed.tbs_certificate.as_ref();
    let signature = &signed.signature_value.data;
    let algorithms = provider().signature_verification_algorithms.all;
    algorithms.iter().any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Reads the subject of the CA certificate `der`, to use the same subject in another certificate.
pub fn ca_subject(der: &[u8]) -> Result<DistinguishedName, RootError> {
    let mut name = DistinguishedName::new();
    let root = parse(der)?;
    // The parser stops at a part that it does not understand, and silently drops the rest, so check
    // first that everything can be parsed.
    if parse_der(root.subject().as_raw()).is_err() {
        return Err(RootError::Subject);
    }
    for rdn in root.subject().iter() {
        let mut attributes = rdn.iter();
        let (Some(attribute), None) = (attributes.next(), attributes.next()) else {
            return Err(RootError::Subject);
        };
        let (kind, value) = convert_attribute(attribute).ok_or(RootError::Subject)?;
        if name.get(&kind).is_some() {
            return Err(RootError::Subject);
        }
        name.push(kind, value);
    }
    if name.iter().next().is_some() { Ok(name) } else { Err(RootError::Subject) }
}

/// Converts a subject attribute. `None` if the attribute or the type of its text is not supported.
/// This check is needed, because the encoder of rcgen panics on some unknown attributes.
fn convert_attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<(DnType, DnValue)> {
    let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
    let kind = match DnType::from_oid(&oid) {
        DnType::CustomDnType(oid) if !EXTRA_SUBJECT_OIDS.contains(&oid.as_slice()) => return None,
        kind => kind,
    };
    let text = std::str::from_utf8(attribute.attr_value().data).ok()?;
    let value = match attribute.attr_value().tag() {
        Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
        Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
        Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
        _ => return None,
    };
    Some((kind, value))
}

/// Checks that a peer that trusts only `root` accepts `leaf` as a manager's certificate, both as a
/// server and as a client. `cross` is the cross certificate that is sent with `leaf`. All
/// certificates are DER, and `now` is in Unix seconds.
pub fn check_chain(leaf: &[u8], cross: &[u8], root: &[u8], now: u64) -> Result<(), Error> {
    let mut store = RootCertStore::empty();
    store.add(CertificateDer::from(root))?;
    let store = Arc::new(store);
    let general_error = |error: VerifierBuilderError| Error::General(error.to_string());
    let server = WebPkiServerVerifier::builder_with_provider(Arc::clone(&store), provider())
        .build()
        .map_err(general_error)?;
    let client = WebPkiClientVerifier::builder_with_provider(store, provider())
        .build()
        .map_err(general_error)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(|e| Error::General(e.to_string()))?;
    let leaf = CertificateDer::from(leaf);
    let cross = &[CertificateDer::from(cross)];
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    server.verify_server_cert(&leaf, cross, &name, &[], now)?;
    client.verify_client_cert(&leaf, cross, now).map(drop)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};

    use super::*;

    const NOW: u64 = 1_000_000_000;
    const NEEDED: RangeInclusive<u64> = NOW..=NOW + 31 * DAY;

    /// A root CA as an organisation would make it. It is valid from one day before `NOW` until 100
    /// days after `NOW`.
    fn root() -> CertificateParams {
        let mut params = CertificateParams::default();
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        params.not_before = epoch + Duration::from_secs(NOW - DAY);
        params.not_after = epoch + Duration::from_secs(NOW + 100 * DAY);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn der(params: &CertificateParams) -> Vec<u8> {
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    fn rejection(change: impl FnOnce(&mut CertificateParams)) -> RootError {
        let mut params = root();
        change(&mut params);
        check_root(&der(&params), NEEDED).unwrap_err()
    }

    #[test]
    fn a_root_of_any_organisation_passes_with_its_subject() {
        let mut params = root();
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        let name = &mut params.distinguished_name;
        name.push(DnType::CountryName, DnValue::PrintableString("CH".try_into().unwrap()));
        name.push(
            DnType::CustomDnType(EXTRA_SUBJECT_OIDS[2].into()),
            DnValue::Ia5String("example".try_into().unwrap()),
        );
        name.push(DnType::OrganizationName, "Beispiel für alle");
        let root = der(&params);
        assert_eq!(check_root(&root, NEEDED), Ok(()));
        // The copied subject must have the same bytes. Otherwise certificate chains through this CA
        // would break.
        let mut again = params.clone();
        again.distinguished_name = ca_subject(&root).unwrap();
        let again = der(&again);
        let subject = |der| parse(der).unwrap().subject().as_raw().to_vec();
        assert_eq!(subject(&again), subject(&root));
    }

    #[test]
    fn unusable_ca_is_rejected_with_the_reason() {
        assert_eq!(rejection(|params| params.is_ca = IsCa::ExplicitNoCa), RootError::NotACa);
        assert_eq!(rejection(|params| params.is_ca = IsCa::NoCa), RootError::NotACa);
        let none_below = IsCa::Ca(BasicConstraints::Constrained(0));
        assert_eq!(rejection(|params| params.is_ca = none_below), RootError::PathLength);
        let crls_only = vec![KeyUsagePurpose::CrlSign];
        assert_eq!(rejection(|params| params.key_usages = crls_only), RootError::KeyUsage);
        let later = rcgen::date_time_ymd(2002, 1, 1);
        assert_eq!(rejection(|params| params.not_before = later), RootError::NotYetValid);
        let soon = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(NOW + 30 * DAY);
        let expires_soon = RootError::ExpiresSoon { days: 30, needed: 31 };
        assert_eq!(rejection(|params| params.not_after = soon), expires_soon);
    }

    #[test]
    fn subject_that_cannot_be_copied_is_rejected() {
        let empty =
            |params: &mut CertificateParams| params.distinguished_name = DistinguishedName::new();
        assert_eq!(rejection(empty), RootError::Subject);
        // This is the OID of the common name, so the subject has two common names.
        let twice = |params: &mut CertificateParams| {
            params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "again");
        };
        assert_eq!(rejection(twice), RootError::Subject);
        let unsupported = |params: &mut CertificateParams| {
            params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 65]), "pseudonym");
        };
        assert_eq!(rejection(unsupported), RootError::Subject);
    }

    #[test]
    fn tampered_or_intermediate_certificate_is_rejected() {
        let above = root();
        let key = KeyPair::generate().unwrap();
        let issuer = Issuer::from_params(&above, &key);
        let below = root().signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        assert_eq!(check_root(below.der(), NEEDED), Err(RootError::NotSelfSigned), "same names");
        let mut changed = der(&root());
        let last = changed.len() - 1;
        changed[last] ^= 1;
        assert_eq!(check_root(&changed, NEEDED), Err(RootError::NotSelfSigned));
        changed.push(0);
        assert_eq!(check_root(&changed, NEEDED), Err(RootError::NotACertificate));
        assert_eq!(check_root(b"", NEEDED), Err(RootError::NotACertificate));
        let long = vec![0x30; MAX_ROOT_BYTES + 1];
        assert_eq!(check_root(&long, NEEDED), Err(RootError::TooLong { len: long.len() }));
    }
}
