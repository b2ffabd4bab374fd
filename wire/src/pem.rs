//! Reads certificates and private keys from PEM text.
//!
//! Invariant: no error message contains any part of the input, which may be a private key. The PEM
//! library's errors quote the offending line, which is the whole key if the file has lost its
//! newlines, so they are never shown.

use keyhole_domain::{decode_text, strip_bom};
use keyhole_secmem::{LockError, SecretBytes};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

const BEGIN: &str = "-----BEGIN ";

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    #[error("it has no {0}: expected a section that begins with -----BEGIN {0}-----")]
    Missing(&'static str),
    #[error(
        "its private key is not in PKCS #8 (BEGIN PRIVATE KEY); convert it with 'openssl pkcs8 -topk8 -nocrypt'"
    )]
    KeyFormat,
    #[error(
        "its line breaks are missing, perhaps because it was copied through a variable or JSON; \
         BEGIN and END must be on lines of their own"
    )]
    LineEnds,
    #[error("a PEM section is damaged or truncated; copy the file again")]
    Damaged,
    #[error("it is not UTF-8 text; save it as PEM in UTF-8")]
    NotText,
    /// There is no locked memory left for the key.
    #[error(transparent)]
    Lock(#[from] LockError),
}

/// Returns all certificates in the text, in DER. There is at least one.
pub fn certificates(text: &[u8]) -> Result<Vec<Vec<u8>>, PemError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(strip_bom(text)).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found.iter().map(|der| der.to_vec()).collect()),
        _ => Err(diagnose(text, "CERTIFICATE")),
    }
}

/// Returns the first private key in the text, in PKCS #8 DER.
pub fn private_key(text: &[u8]) -> Result<SecretBytes, PemError> {
    // The parser puts a copy of the key into ordinary memory. This copy is dropped at the end of
    // the function. The program's allocator overwrites all memory that it frees.
    let key = PrivatePkcs8KeyDer::from_pem_slice(strip_bom(text))
        .map_err(|_| diagnose(text, "PRIVATE KEY"))?;
    Ok(SecretBytes::copy_and_wipe(&mut key.secret_pkcs8_der().to_vec())?)
}

/// Explains why `text` has no readable section with this label.
fn diagnose(text: &[u8], label: &'static str) -> PemError {
    let mut lines = strip_bom(text).split(|byte| matches!(byte, b'\n' | b'\r'));
    if lines.any(|line| contains(line, BEGIN) && !is_single_boundary(line)) {
        PemError::LineEnds
    } else if contains(text, &format!("{BEGIN}{label}-----")) {
        PemError::Damaged
    } else if label == "PRIVATE KEY" && contains(text, "PRIVATE KEY-----") {
        PemError::KeyFormat
    } else if decode_text(text).is_err() {
        PemError::NotText
    } else {
        PemError::Missing(label)
    }
}

/// A correct BEGIN line has exactly two groups of dashes. More mean that the following lines were
/// joined to it.
fn is_single_boundary(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    line.ends_with(b"-----") && line.windows(5).filter(|part| part == b"-----").count() == 2
}

fn contains(haystack: &[u8], needle: &str) -> bool {
    haystack.windows(needle.len()).any(|part| part == needle.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
    const KEY: &str =
        "-----BEGIN PRIVATE KEY-----\nTUFSS0VS\nTUFSS0VS\n-----END PRIVATE KEY-----\n";

    #[test]
    fn accepts_bom_and_crlf() {
        for text in [KEY.to_owned(), format!("\u{feff}{}", KEY.replace('\n', "\r\n"))] {
            assert_eq!(private_key(text.as_bytes()).unwrap().as_slice(), b"MARKERMARKER");
        }
        let two = format!("\u{feff}{CERTIFICATE}some words\r\n{CERTIFICATE}");
        assert_eq!(certificates(two.as_bytes()).unwrap(), [[1, 2, 3], [1, 2, 3]]);
    }

    #[test]
    fn errors_are_specific_and_do_not_leak_the_key() {
        let cut = &KEY[..40];
        for (text, expected) in [
            (KEY.replace('\n', " "), "line breaks"),
            (KEY.replace('\n', "\\n"), "line breaks"),
            (KEY.replace('\n', ""), "line breaks"),
            (KEY.replacen('\n', "", 1), "line breaks"),
            (KEY.replace("END", "EMD"), "damaged"),
            (KEY.replace("TUFS", "T*FS"), "damaged"),
            (cut.to_owned(), "damaged"),
            (KEY.replace("PRIVATE", "EC PRIVATE"), "openssl pkcs8"),
            (KEY.replace("PRIVATE", "ENCRYPTED PRIVATE"), "openssl pkcs8"),
            (CERTIFICATE.to_owned(), "no PRIVATE KEY"),
            (String::new(), "no PRIVATE KEY"),
        ] {
            let error = private_key(text.as_bytes()).unwrap_err();
            let message = format!("{error} {error:?}");
            assert!(message.contains(expected), "{text:?}: {message}");
            assert!(!message.contains("TUFS") && !message.contains("84, 85"), "{message}");
        }
        let none = certificates(KEY.as_bytes()).unwrap_err().to_string();
        assert!(none.contains("no CERTIFICATE"), "{none}");
    }
}
