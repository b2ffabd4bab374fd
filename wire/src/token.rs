//! Join tokens have the form `KH-1-<digest of the root CA>-<secret>`. The digest and the secret are
//! written in base 36. A token with [`JoinTerms`] has them as a fifth part.
//!
//! A joining machine checks the manager's root CA against the digest. The secret proves to the
//! manager that the machine was invited. Of the secret, the cluster stores only a hash
//! ([`JoinToken::hash`]). Invariant: no error message and no `Debug` output contains any part of a
//! token.

pub(crate) mod base36;

use std::fmt;

use keyhole_domain::{EncodingError, JoinTerms, decode_text};
use keyhole_secmem::ct_eq;
use sha2::{Digest, Sha256};
use zeroize::{Zeroize, Zeroizing};

const PREFIX: &str = "KH";
const FORMAT: &str = "1";
const DIGEST_DIGITS: usize = 50;
const SECRET_DIGITS: usize = 25;
const DIGITS_PER_BYTE: usize = 2;
const SECRET_LABEL: &[u8] = b"keyhole join token v1";

/// An invalid join token. The message does not quote the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    #[error(
        "not a join token: it must begin with KH-1-; get the token with 'keyhole cluster \
         join-token -q'"
    )]
    NotAToken,
    #[error(
        "this join token has an unsupported format (expected KH-1-); use the same keyhole version \
         as the managers"
    )]
    UnknownFormat,
    #[error(
        "a join token has 4 or 5 parts joined by dashes; this one has {parts}: was it cut off?"
    )]
    Parts { parts: usize },
    #[error(
        "the {part} of this join token has {len} characters instead of {wanted}: was it cut off?"
    )]
    Length { part: &'static str, len: usize, wanted: usize },
    #[error(
        "the {part} of this join token is not a number in base 36 (0-9, a-z): was it mistyped?"
    )]
    Digits { part: &'static str },
    #[error("the labels of this join token are damaged: was it cut off?")]
    Terms,
    #[error("not a join token: {0}")]
    Encoding(#[from] EncodingError),
}

/// The kernel returned no random bytes for a new token.
#[derive(Debug, thiserror::Error)]
#[error("cannot get random bytes from the kernel: {0}")]
pub struct TokenRandomError(getrandom::Error);

/// A join token. It lets a machine join one cluster.
pub struct JoinToken {
    ca_digest: [u8; 32],
    secret: Zeroizing<[u8; 16]>,
    /// The secret depends on them, so only a manager can tell whether they are genuine.
    pub terms: JoinTerms,
}

impl JoinToken {
    /// Generates a token for the cluster with the root CA certificate `ca_der`.
    pub fn generate(ca_der: &[u8]) -> Result<Self, TokenRandomError> {
        let mut secret = Zeroizing::new([0; 16]);
        getrandom::fill(secret.as_mut()).map_err(TokenRandomError)?;
        Ok(Self { ca_digest: ca_digest(ca_der), secret, terms: JoinTerms::default() })
    }

    /// Builds a token from `secret`, and wipes `secret`. Managers use this because they derive the
    /// secret from a value key.
    #[must_use]
    pub fn from_secret(ca_der: &[u8], secret: &mut [u8; 16], terms: JoinTerms) -> Self {
        let token = Self { ca_digest: ca_digest(ca_der), secret: Zeroizing::new(*secret), terms };
        secret.zeroize();
        token
    }

    /// Reads a token from text. A byte-order mark, and white space around the token, are ignored.
    pub fn parse(text: &(impl AsRef<[u8]> + ?Sized)) -> Result<Self, TokenError> {
        let text = decode_text(text.as_ref())?.trim();
        let mut parts = text.split('-');
        if parts.next() != Some(PREFIX) {
            return Err(TokenError::NotAToken);
        }
        if parts.next().is_some_and(|format| format != FORMAT) {
            return Err(TokenError::UnknownFormat);
        }
        match (parts.next(), parts.next(), parts.next(), parts.count()) {
            (Some(digest), Some(secret), terms, 0) => Ok(Self {
                ca_digest: decode("CA digest", digest, DIGEST_DIGITS)?,
                secret: Zeroizing::new(decode("secret", secret, SECRET_DIGITS)?),
                terms: decode_terms(terms.unwrap_or_default()).ok_or(TokenError::Terms)?,
            }),
            _ => Err(TokenError::Parts { parts: text.split('-').count() }),
        }
    }

    /// The token as text. The text is overwritten when it is dropped.
    #[must_use]
    pub fn reveal(&self) -> Zeroizing<String> {
        let terms = self.terms.to_bytes();
        let mut text = Zeroizing::new(String::with_capacity(96 + DIGITS_PER_BYTE * terms.len()));
        for part in [PREFIX, "-", FORMAT, "-"] {
            text.push_str(part);
        }
        base36::encode(&self.ca_digest, DIGEST_DIGITS, &mut text);
        text.push('-');
        base36::encode(self.secret.as_ref(), SECRET_DIGITS, &mut text);
        if !terms.is_empty() {
            text.push('-');
        }
        for byte in terms {
            base36::encode(&[byte], DIGITS_PER_BYTE, &mut text);
        }
        text
    }

    /// The hash by which the cluster checks the token: SHA-256 over a label and the secret.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        let mut hasher = Sha256::new();
        hasher.update(SECRET_LABEL);
        hasher.update(self.secret.as_ref());
        hasher.finalize().into()
    }

    /// Checks `hash` against this token in constant time.
    #[must_use]
    pub fn verify(&self, hash: &[u8; 32]) -> bool {
        ct_eq(&self.hash(), hash)
    }

    /// The expiry in Unix seconds, assuming that this is an expiring token. Only a manager can
    /// verify that it is.
    #[must_use]
    pub fn claimed_expiry(&self) -> u32 {
        let [a, b, c, d, ..] = *self.secret;
        u32::from_be_bytes([a, b, c, d])
    }

    /// The SHA-256 digest of the root CA certificate that this token trusts.
    #[must_use]
    pub fn ca_digest(&self) -> &[u8; 32] {
        &self.ca_digest
    }

    /// Whether `ca_der` is the root CA certificate that this token trusts.
    #[must_use]
    pub fn pins(&self, ca_der: &[u8]) -> bool {
        ct_eq(&ca_digest(ca_der), &self.ca_digest)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinToken(..)")
    }
}

/// SHA-256 of a CA certificate in DER.
#[must_use]
pub fn ca_digest(ca_der: &[u8]) -> [u8; 32] {
    Sha256::digest(ca_der).into()
}

fn decode_terms(digits: &str) -> Option<JoinTerms> {
    if digits.len() > DIGITS_PER_BYTE * JoinTerms::MAX_BYTES {
        return None;
    }
    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(DIGITS_PER_BYTE) {
        let mut byte = [0];
        base36::decode(digits.get(start..start + DIGITS_PER_BYTE)?, &mut byte).ok()?;
        bytes.extend(byte);
    }
    JoinTerms::from_bytes(&bytes)
}

fn decode<const N: usize>(
    part: &'static str,
    digits: &str,
    wanted: usize,
) -> Result<[u8; N], TokenError> {
    let len = digits.chars().count();
    if len != wanted {
        return Err(TokenError::Length { part, len, wanted });
    }
    let mut bytes = [0; N];
    if base36::decode(digits, &mut bytes).is_err() {
        bytes.zeroize();
        return Err(TokenError::Digits { part });
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: &[u8] = b"a certificate";

    #[test]
    fn token_round_trips() {
        let token = JoinToken::generate(CA).unwrap();
        let text = token.reveal();
        assert_eq!(text.len(), "KH-1-".len() + 50 + 1 + 25);
        let read = JoinToken::parse(&format!(" {}\n", text.as_str())).unwrap();
        assert_eq!(read.hash(), token.hash());
        let saved_on_windows = format!("\u{feff}{}\r\n", text.as_str());
        assert_eq!(JoinToken::parse(&saved_on_windows).unwrap().hash(), token.hash());
        assert!(read.pins(CA) && !read.pins(b"another"));
        assert_eq!(read.reveal(), text);
    }

    #[test]
    fn extreme_values_round_trip() {
        for byte in [0, 0xff] {
            let token = JoinToken {
                ca_digest: [byte; 32],
                secret: Zeroizing::new([byte; 16]),
                terms: JoinTerms::default(),
            };
            let read = JoinToken::parse(&token.reveal()).unwrap();
            assert_eq!((read.ca_digest, *read.secret), ([byte; 32], [byte; 16]));
        }
    }

    #[test]
    fn only_the_right_secret_verifies() {
        let token = JoinToken::generate(CA).unwrap();
        let other = JoinToken::generate(CA).unwrap();
        assert!(token.verify(&token.hash()));
        assert!(!token.verify(&other.hash()));
    }

    #[test]
    fn errors_help_and_never_repeat_the_token() {
        let text = JoinToken::generate(CA).unwrap().reveal();
        let (rest, secret) = text.rsplit_once('-').unwrap();
        let cases = [
            (format!("SWMTKN-1-{secret}-{secret}"), "must begin with KH-1-"),
            (String::new(), "must begin with KH-1-"),
            (text.replacen("KH-1", "KH-2", 1), "unsupported format"),
            (rest.to_owned(), "has 3"),
            (format!("{}-x", text.as_str()), "are damaged"),
            (format!("{}-0é0", text.as_str()), "are damaged"),
            (format!("{}-x-x", text.as_str()), "has 6"),
            ("KH".to_owned(), "has 1"),
            (text[..text.len() - 1].to_owned(), "secret of this join token has 24 characters"),
            (format!("{rest}-{}", secret.to_uppercase()), "not a number"),
            (format!("{rest}-{}", "z".repeat(25)), "not a number"),
            (format!("KH-1-{}-{secret}", "z".repeat(50)), "CA digest of this join token is not"),
        ];
        for (bad, wanted) in cases {
            let error = JoinToken::parse(&bad).unwrap_err();
            assert!(error.to_string().contains(wanted), "{error}");
            assert!(!error.to_string().contains(&secret[..8]), "{error}");
            assert!(!format!("{error:?}").contains(&secret[..8]));
        }
        assert_eq!(format!("{:?}", JoinToken::parse(&text).unwrap()), "JoinToken(..)");
    }
}
