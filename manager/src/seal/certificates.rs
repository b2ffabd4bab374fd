//! Finds the certificates and private keys in a secret's value.
//!
//! A certificate is found wherever its DER or Base64 occurs. That covers PEM (also inside JSON or
//! YAML), DER, PKCS #7, Java's JKS and the output of `kubectl`.
//!
//! Invariant: the work is linear in the size of the value, and only public data leaves this module.

use keyhole_domain::{Timestamp, strip_bom};
use keyhole_state::plan::key_pairs::{PublicKeys, Unreadable};
use keyhole_state::plan::values::ValueFacts;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
use zeroize::Zeroizing;

/// How many candidates in a value are parsed. Mozilla's bundle has 150 certificates.
const MAX_ATTEMPTS: usize = 1_000;
/// How the Base64 of a certificate begins, and that of a PEM file.
const BASE64_PREFIXES: [&[u8]; 2] = [b"MII", b"LS0tLS1CRUdJTi"];
/// How deeply Base64 may be nested.
const MAX_DEPTH: usize = 2;

#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) subject: String,
    pub(crate) issuer: String,
    pub(crate) not_before: Timestamp,
    pub(crate) not_after: Timestamp,
    /// Its SubjectPublicKeyInfo.
    public_key: Vec<u8>,
    is_ca: bool,
    is_self_signed: bool,
}

pub(super) fn inspect(value: &[u8]) -> ValueFacts {
    let certs = certificates(value);
    let key = private_key(value);
    let from_private_key = key.as_ref().and_then(derive_public_key);
    let text = value.trim_ascii_start();
    let unreadable = if from_private_key.is_some() {
        None
    } else if is_keystore(value)
        || is_keystore(&decode_base64_prefix(&text[..text.len().min(16)]).0)
    {
        Some(Unreadable::Keystore)
    } else if key.is_some_and(|key| is_whole_sequence(key.secret_der())) || is_encrypted_key(value)
    {
        Some(Unreadable::Key)
    } else {
        None
    };
    ValueFacts {
        certificate_expiry: expiry(&certs, from_private_key.as_ref()),
        has_unreadable_certificate: certs.is_empty()
            && (unreadable == Some(Unreadable::Keystore)
                || contains(value, b"CERTIFICATE-----")
                || contains(value, b"-cert-v01@openssh.com ")),
        keys: PublicKeys {
            from_certificates: certs.into_iter().map(|cert| cert.public_key).collect(),
            from_private_key,
            unreadable,
        },
    }
}

/// When the certificates in a value expire.
pub fn certificate_expiry(value: &[u8]) -> Option<Timestamp> {
    inspect(value).certificate_expiry
}

/// A chain expires with its earliest non-root certificate, because the peer has its own copy of the
/// root. A bundle of roots expires with its latest.
fn expiry(certs: &[Certificate], own_key: Option<&Vec<u8>>) -> Option<Timestamp> {
    // `openssl req -x509` marks even a server's certificate as a CA. But a bundle of roots has no
    // private key.
    let (roots, chain): (Vec<_>, Vec<_>) = certs
        .iter()
        .partition(|cert| cert.is_ca && cert.is_self_signed && own_key != Some(&cert.public_key));
    if chain.is_empty() {
        roots.iter().map(|cert| cert.not_after).max()
    } else {
        chain.iter().map(|cert| cert.not_after).min()
    }
}

fn is_keystore(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        // PKCS #12 begins with its version 3. The others are Java's JKS and JCEKS.
        [0x30, 0x82, _, _, 2, 1, 3, 0x30, ..]
            | [0x30, 0x83, _, _, _, 2, 1, 3, 0x30, ..]
            | [0x30, 0x80, 2, 1, 3, 0x30, ..]
            | [0xfe, 0xed, 0xfe, 0xed, ..]
            | [0xce, 0xce, 0xce, 0xce, ..]
    )
}

/// The first private key in a value, unless it is encrypted.
fn private_key(value: &[u8]) -> Option<PrivateKeyDer<'_>> {
    // The parsers copy the key into ordinary memory, which the allocator overwrites when it is freed.
    if contains(value, b"PRIVATE KEY-----") {
        PrivateKeyDer::from_pem_slice(strip_bom(value)).ok().or_else(|| embedded_key(value))
    } else {
        PrivateKeyDer::try_from(value).ok()
    }
}

fn derive_public_key(key: &PrivateKeyDer<'_>) -> Option<Vec<u8>> {
    Some(any_supported_type(key).ok()?.public_key()?.to_vec())
}

/// Whether `der` has the length that it declares. A key that has lost a line does not.
fn is_whole_sequence(der: &[u8]) -> bool {
    match der {
        [0x30, 0x82, high, low, rest @ ..] => {
            rest.len() == usize::from(*high) << 8 | usize::from(*low)
        }
        [0x30, 0x81, length, rest @ ..] | [0x30, length @ ..=0x7f, rest @ ..] => {
            rest.len() == usize::from(*length)
        }
        _ => false,
    }
}

/// Looks for the last line of the key, which a truncated file does not have.
fn is_encrypted_key(value: &[u8]) -> bool {
    contains(value, b"-----END ENCRYPTED PRIVATE KEY-----")
        || memchr::memmem::find(value, b"Proc-Type: 4,ENCRYPTED")
            .is_some_and(|at| contains(&value[at..], b"PRIVATE KEY-----"))
}

/// A PEM key inside JSON or YAML. With several keys, nobody knows which one a certificate belongs to.
fn embedded_key(value: &[u8]) -> Option<PrivateKeyDer<'static>> {
    const MARK: &[u8] = b"PRIVATE KEY-----";
    let marks = (0..value.len()).filter(|at| value[*at..].starts_with(MARK));
    let [begin, _end] = marks.collect::<Vec<_>>()[..] else { return None };
    let (der, _) = decode_base64_prefix(&value[begin + MARK.len()..]);
    Some(PrivateKeyDer::try_from(der.as_slice()).ok()?.clone_key())
}

pub(super) fn certificates(value: &[u8]) -> Vec<Certificate> {
    let mut search = Search { found: Vec::new(), attempts: 0 };
    search.scan(value, 0);
    search.found
}

/// Public CAs may leave the subject empty, and list the host names only as alternative names.
fn subject(certificate: &X509Certificate<'_>) -> String {
    let subject = certificate.subject().to_string();
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    match alternatives.and_then(|names| names.value.general_names.first()) {
        Some(GeneralName::DNSName(name)) if subject.is_empty() => (*name).to_owned(),
        _ => subject,
    }
}

struct Search {
    found: Vec<Certificate>,
    attempts: usize,
}

impl Search {
    fn scan(&mut self, value: &[u8], depth: usize) {
        let mut at = 0;
        while at < value.len() && self.attempts < MAX_ATTEMPTS {
            let (before, rest) = value.split_at(at);
            at += match rest {
                // A sequence that begins with a sequence.
                [0x30, 0x82, _, _, 0x30, 0x81 | 0x82, ..] => self.parse(rest).unwrap_or(1),
                [b'M' | b'L', ..]
                    if depth < MAX_DEPTH
                        && BASE64_PREFIXES.iter().any(|prefix| rest.starts_with(prefix)) =>
                {
                    if before.trim_ascii_end().ends_with(b"PRIVATE KEY-----") {
                        rest.iter().position(|byte| *byte == b'-').unwrap_or(rest.len())
                    } else {
                        let (decoded, length) = decode_base64_prefix(rest);
                        self.scan(&decoded, depth + 1);
                        length
                    }
                }
                _ => 1,
            };
        }
    }

    /// Returns the length of the certificate at the beginning of `bytes`, if there is one.
    fn parse(&mut self, bytes: &[u8]) -> Option<usize> {
        self.attempts += 1;
        let (rest, certificate) = X509Certificate::from_der(bytes).ok()?;
        let validity = certificate.validity();
        let [not_before, not_after] = [validity.not_before, validity.not_after]
            .map(|time| Timestamp::from_secs(u64::try_from(time.timestamp()).unwrap_or(1)));
        self.found.push(Certificate {
            subject: subject(&certificate),
            issuer: certificate.issuer().to_string(),
            not_before,
            not_after,
            public_key: certificate.public_key().raw.to_vec(),
            // Old roots have no extensions.
            is_ca: certificate.is_ca()
                || (certificate.extensions().is_empty() && certificate.version().0 == 0),
            is_self_signed: certificate.subject().as_raw() == certificate.issuer().as_raw(),
        });
        Some(bytes.len() - rest.len())
    }
}

/// Decodes Base64 up to the first invalid byte, and returns that byte's offset. Libraries accept
/// neither trailing data nor JSON-escaped newlines.
fn decode_base64_prefix(text: &[u8]) -> (Zeroizing<Vec<u8>>, usize) {
    let mut decoded = Zeroizing::new(Vec::new());
    let mut bits = 0_u32;
    let mut count = 0;
    for (at, byte) in text.iter().enumerate() {
        let is_escaped = at > 0 && text[at - 1] == b'\\';
        let digit = match byte {
            b'n' | b'r' | b't' if is_escaped => continue,
            b'\\' | b' ' | b'\t' | b'\r' | b'\n' => continue,
            b'A'..=b'Z' => byte - b'A',
            b'a'..=b'z' => byte - b'a' + 26,
            b'0'..=b'9' => byte - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return (decoded, at),
        };
        bits = bits << 6 | u32::from(digit);
        count += 6;
        if count >= 8 {
            count -= 8;
            decoded.push((bits >> count).to_le_bytes()[0]);
        }
    }
    (decoded, text.len())
}

fn contains(text: &[u8], needle: &[u8]) -> bool {
    memchr::memmem::find(text, needle).is_some()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    const JANUARY_2: Timestamp = Timestamp(1_798_848_000_000_000_000);
    const MARCH_1: Timestamp = Timestamp(1_803_859_200_000_000_000);
    const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

    /// A certificate that is valid until the beginning of this day in 2027, and its key.
    fn certificate(month: u8, day: u8, is_ca: IsCa) -> (rcgen::Certificate, String) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["shop".to_owned()]).unwrap();
        params.not_after = date_time_ymd(2027, month, day);
        params.is_ca = is_ca;
        (params.self_signed(&key).unwrap(), key.serialize_pem())
    }

    fn has_unreadable_certificate(value: &[u8]) -> bool {
        inspect(value).has_unreadable_certificate
    }

    fn expiry(text: &str) -> Option<Timestamp> {
        certificate_expiry(text.as_bytes())
    }

    #[test]
    fn a_chain_expires_with_its_earliest_certificate_and_a_bundle_with_its_latest() {
        let [first, later, old_root, root] =
            [(1, 2, IsCa::NoCa), (3, 1, IsCa::NoCa), (1, 2, CA), (3, 1, CA)]
                .map(|(month, day, is_ca)| certificate(month, day, is_ca).0.pem());
        assert_eq!(expiry(&format!("{later}{first}")), Some(JANUARY_2));
        assert_eq!(expiry(&format!("{later}{old_root}")), Some(MARCH_1));
        assert_eq!(expiry(&format!("{root}{old_root}")), Some(MARCH_1));
        assert_eq!(expiry(&old_root), Some(JANUARY_2));
        let (server, key) = certificate(1, 2, CA);
        assert_eq!(expiry(&format!("{}{key}{root}", server.pem())), Some(JANUARY_2));
    }

    #[test]
    fn the_expiry_is_found_in_each_format() {
        let (certificate, key) = certificate(3, 1, IsCa::NoCa);
        let pem = certificate.pem();
        let der = certificate.der().to_vec();
        let texts = [
            format!("subject=shop\r\n{key}{}", pem.replace('\n', "\r\n")),
            format!("tls:\n  crt: |\n    {}", pem.replace('\n', "\n    ")),
            serde_json::json!({"certificate": pem}).to_string().replace('/', "\\/"),
            pem.replace('\n', " "),
            pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
        ];
        let in_a_store = [b"\xfe\xed\xfe\xedX.509", &der[..], b"rest"].concat();
        for value in texts.map(String::into_bytes).into_iter().chain([der, in_a_store]) {
            assert_eq!(
                certificate_expiry(&value),
                Some(MARCH_1),
                "{}",
                String::from_utf8_lossy(&value)
            );
        }
        assert_eq!(expiry(&format!("\u{e9}{key}\0")), None);
    }

    #[test]
    fn a_corrupt_certificate_does_not_hide_the_next() {
        let (good, key) = certificate(3, 1, IsCa::NoCa);
        let good = good.pem();
        let head = "-----BEGIN CERTIFICATE-----";
        let end = "-----END CERTIFICATE-----";
        for broken in [
            head.to_owned(),
            format!("{head}\nAAAA\n{end}\n"),
            format!("{head}\n\u{e9}\n{end}\n"),
            good[..good.len() / 2].to_owned(),
            format!("{head}\n{key}{end}\n"),
        ] {
            assert_eq!(expiry(&broken), None, "{broken}");
            assert!(has_unreadable_certificate(broken.as_bytes()));
            assert_eq!(expiry(&(broken.clone() + &good)), Some(MARCH_1), "{broken}");
        }
        assert!(
            !has_unreadable_certificate(b"hunter2") && !has_unreadable_certificate(key.as_bytes())
        );
    }

    #[test]
    fn a_certificate_matches_only_its_own_key() {
        let (one, key) = certificate(1, 2, CA);
        let (_, other) = certificate(1, 2, CA);
        let [one, key, other] = [one.pem(), key, other].map(|text| inspect(text.as_bytes()).keys);
        assert!(one.matches_key(&key) && !one.matches_key(&other) && !key.matches_key(&one));
    }

    #[test]
    fn only_an_intact_key_counts_as_unreadable() {
        let block = |label: &str, der: &[u8]| pem::encode(&pem::Pem::new(label, der));
        // PKCS #8 for Ed448.
        let header = b"\x30\x47\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x71\x04\x3b\x04\x39";
        let rare = [&header[..], &[7; 57]].concat();
        let encrypted = block("ENCRYPTED PRIVATE KEY", b"\x30\x03abc");
        let legacy = block("RSA PRIVATE KEY", &[7; 48]).replacen(
            "\r\n",
            "\r\nProc-Type: 4,ENCRYPTED\r\nDEK-Info: AES-128-CBC,00\r\n\r\n",
            1,
        );
        let (_, usual) = certificate(1, 2, IsCa::NoCa);
        for (value, is_unreadable) in [
            (&*block("PRIVATE KEY", &rare), true),
            (&encrypted, true),
            (&legacy, true),
            (&usual, false),
            (&usual[..usual.len() / 2], false),
            (&block("PRIVATE KEY", &rare[..48]), false),
            (&encrypted[..encrypted.len() / 2], false),
            (&legacy[..legacy.len() - 20], false),
            (&block("OPENSSH PRIVATE KEY", b"openssh-key-v1"), false),
        ] {
            let found = inspect(value.as_bytes()).keys.unreadable;
            assert_eq!(found, is_unreadable.then_some(Unreadable::Key), "{value}");
        }
    }

    #[test]
    fn a_key_in_a_field_is_compared_with_its_certificate() {
        let [key, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let certificate = CertificateParams::default().self_signed(&key).unwrap().pem();
        let matches = [key, other].map(|key| {
            let object = serde_json::json!({"crt": certificate, "key": key.serialize_pem()});
            let found = inspect(object.to_string().as_bytes()).keys;
            found.matches_key(&found)
        });
        assert_eq!(matches, [true, false]);
    }
}
