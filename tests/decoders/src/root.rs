//! The import of a root CA that an operator provides.
//!
//! Invariant: if the cluster accepts a root, a later root can replace it. A new certificate can
//! also repeat the accepted root's name byte by byte.

use std::sync::LazyLock;

use keyhole_domain::ClusterId;
use keyhole_manager::ca::{CaError, RootCa, decoders};
use keyhole_secmem::SecretBytes;
use keyhole_wire::tls::certificate::ca_params;
use keyhole_wire::tls::{ca_subject, check_chain, check_root};
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519, SigningKey};
use rustls::pki_types::PrivatePkcs8KeyDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::pieces;

const NOW: u64 = 1_800_000_000;

/// The key (Ed25519, PKCS #8) of the root CAs in the corpus. It is used nowhere else.
pub const ROOT_KEY: [u8; 48] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20\
                                 the key of a root CA for fuzzers";

/// [`ROOT_KEY`] as a key pair.
static KEY: LazyLock<KeyPair> = LazyLock::new(|| {
    let key = PrivatePkcs8KeyDer::from(ROOT_KEY.as_slice());
    KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519).expect("it is one")
});

/// The root CA that the cluster has before the import, with its key.
static PREVIOUS_ROOT: LazyLock<(Vec<u8>, SecretBytes)> = LazyLock::new(|| {
    let key = KeyPair::generate().expect("there are random bytes");
    let params = ca_params(&ClusterId::from_entropy([0; 16]), NOW - 9, NOW + 9).expect("a time");
    let root = params.self_signed(&key).expect("it can be signed");
    let secret = SecretBytes::copy_and_wipe(&mut key.serialize_der()).expect("there is memory");
    (root.der().to_vec(), secret)
});

/// Reads three pieces: a root certificate in DER, the root's key in PEM, and a manager's
/// certificate. The root may have signed the manager's certificate.
///
/// The root is tested as it is, and again with a valid signature. The signature in most inputs is
/// wrong. So without the second test, the code after the check of the signature would hardly run.
pub(crate) fn root(bytes: &[u8]) {
    let mut pieces = pieces(bytes);
    let mut next = || pieces.next().unwrap_or_default();
    let certificate = next();
    let key = next();
    let leaf = next();
    let key = SecretBytes::copy_and_wipe(&mut key.to_vec()).expect("there is memory");
    for root in [Some(certificate.to_vec()), re_sign(certificate)].into_iter().flatten() {
        let _ = check_chain(leaf, &root, &root, NOW);
        if check_root(&root, NOW..=NOW).is_ok() {
            assert_subject_round_trips(&root);
        }
        let previous = RootCa { certificate: &PREVIOUS_ROOT.0, key: &PREVIOUS_ROOT.1 };
        match decoders::imported_ca(root, &key, previous, NOW) {
            Ok(()) | Err(CaError::Imported(_)) => {}
            Err(error) => panic!("it is taken, and then: {error}"),
        }
    }
}

fn assert_subject_round_trips(root: &[u8]) {
    let mut params = CertificateParams::default();
    params.distinguished_name = ca_subject(root).expect("it was looked at");
    let reissued = params.self_signed(&*KEY).expect("it can be signed");
    assert_eq!(subject(reissued.der()), subject(root), "who follows it has another name");
}

fn subject(der: &[u8]) -> Option<&[u8]> {
    Some(X509Certificate::from_der(der).ok()?.1.tbs_certificate.subject.as_raw())
}

/// Signs the content of a certificate again, with [`ROOT_KEY`]. Returns `None` if the bytes are not
/// a certificate.
pub fn re_sign(der: &[u8]) -> Option<Vec<u8>> {
    let tbs = X509Certificate::from_der(der).ok()?.1.tbs_certificate.as_ref().to_vec();
    let signature = KEY.sign(&tbs).ok()?;
    let algorithm = der_element(0x30, b"\x06\x03\x2b\x65\x70");
    let signature = der_element(0x03, &[&[0], signature.as_slice()].concat());
    Some(der_element(0x30, &[tbs, algorithm, signature].concat()))
}

fn der_element(tag: u8, content: &[u8]) -> Vec<u8> {
    let [.., high, low] = content.len().to_be_bytes();
    let length = match content.len() {
        0..0x80 => vec![low],
        0x80..0x100 => vec![0x81, low],
        _ => vec![0x82, high, low],
    };
    [&[tag], length.as_slice(), content].concat()
}
