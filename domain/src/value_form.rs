//! The form of a generated value, as in `--generate=hex:32`.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The label in which a secret remembers the form of its generated values.
pub const FORM_LABEL: &str = "keyhole.generate";

const RANDOM_BYTES: RangeInclusive<usize> = 8..=1024;

/// A number of random bytes, and how they are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValueForm {
    pub encoding: ValueEncoding,
    pub bytes: usize,
}

/// How random bytes are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueEncoding {
    /// Lowercase hexadecimal digits.
    Hex,
    /// The standard alphabet of RFC 4648, padded, in one line.
    Base64,
}

/// The text is not repeated, because it may be a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the form must be hex:BYTES or base64:BYTES, with {} to {} random bytes; hex:32 gives 64 digits",
    RANDOM_BYTES.start(),
    RANDOM_BYTES.end()
)]
pub struct ValueFormError;

impl ValueForm {
    /// The number of characters of a value.
    pub fn length(self) -> usize {
        match self.encoding {
            ValueEncoding::Hex => 2 * self.bytes,
            ValueEncoding::Base64 => 4 * self.bytes.div_ceil(3),
        }
    }

    /// The label that records this form.
    pub fn label(self) -> (String, String) {
        (FORM_LABEL.to_owned(), self.to_string())
    }
}

impl FromStr for ValueForm {
    type Err = ValueFormError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (encoding, bytes) = match text.split_once(':') {
            Some(("hex", bytes)) => (ValueEncoding::Hex, bytes),
            Some(("base64", bytes)) => (ValueEncoding::Base64, bytes),
            _ => return Err(ValueFormError),
        };
        match bytes.parse() {
            Ok(bytes) if RANDOM_BYTES.contains(&bytes) => Ok(Self { encoding, bytes }),
            _ => Err(ValueFormError),
        }
    }
}

impl fmt::Display for ValueForm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.encoding {
            ValueEncoding::Hex => write!(f, "hex:{}", self.bytes),
            ValueEncoding::Base64 => write!(f, "base64:{}", self.bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_counts_random_bytes() {
        for (text, length) in [("hex:32", 64), ("hex:8", 16), ("base64:32", 44), ("base64:9", 12)] {
            let form: ValueForm = text.parse().unwrap();
            assert_eq!((form.length(), form.to_string().as_str()), (length, text));
        }
        for wrong in ["", "hex", "hex:", "32", "hex:7", "hex:1025", "hex:-8", "base32:20"] {
            assert_eq!(wrong.parse::<ValueForm>(), Err(ValueFormError), "{wrong}");
        }
    }
}
