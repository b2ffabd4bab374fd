//! Object ids: 25 characters of base 36, as in Docker. Each kind of object has its own type of id.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

/// Length of an id in characters.
pub const ID_LEN: usize = 25;
/// Length of the short id that lists show. Twelve characters are enough to identify an object.
pub const SHORT_ID_LEN: usize = 12;

const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Why a text cannot be parsed as an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} id {text:?} is not 25 characters of 0-9 and a-z")]
pub struct IdError {
    kind: &'static str,
    text: String,
}

/// Writes 128 bits as 25 base-36 digits, most significant digit first. Every value fits, because
/// 36^25 > 2^128.
fn encode(entropy: [u8; 16]) -> [u8; ID_LEN] {
    let mut number = u128::from_be_bytes(entropy);
    let mut text = [b'0'; ID_LEN];
    for digit in text.iter_mut().rev() {
        *digit = DIGITS[(number % 36) as usize];
        number /= 36;
    }
    text
}

/// The first 16 bytes as an integer that sorts the same way.
fn prefix(id: &[u8; ID_LEN]) -> u128 {
    id.first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes))
}

fn is_base36_digit(byte: &u8) -> bool {
    byte.is_ascii_digit() || byte.is_ascii_lowercase()
}

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident, $kind:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
        pub struct $name([u8; ID_LEN]);

        impl Ord for $name {
            /// Byte order, but usually without calling `memcmp`. A node with many tasks compares
            /// ids very often, and the first 16 bytes almost always differ.
            fn cmp(&self, other: &Self) -> Ordering {
                prefix(&self.0).cmp(&prefix(&other.0)).then_with(|| self.0.cmp(&other.0))
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// The lowest id, at which a range of ids can begin.
            pub const MIN: Self = Self([b'0'; ID_LEN]);

            /// Creates an id from 16 random bytes. The caller provides them, because this crate has
            /// no source of randomness.
            pub fn from_entropy(entropy: [u8; 16]) -> Self {
                Self(encode(entropy))
            }

            /// The id as text: 25 characters.
            pub fn as_str(&self) -> &str {
                // Cannot fail: the constructors store only ASCII digits and letters.
                std::str::from_utf8(&self.0).unwrap_or_default()
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                match <[u8; ID_LEN]>::try_from(text.as_bytes()) {
                    Ok(bytes) if bytes.iter().all(is_base36_digit) => Ok(Self(bytes)),
                    _ => Err(IdError { kind: $kind, text: text.chars().take(64).collect() }),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    )*};
}

ids! {
    /// A cluster. Its id is generated once, by `keyhole manager run --init`.
    ClusterId, "cluster";
    /// A secret. Its id stays the same when the value is rotated, and is never reused.
    SecretId, "secret";
    /// A service. Its id stays the same when the service is updated.
    ServiceId, "service";
    /// A task: a cgroup on one node, whose processes may read the secrets of one service.
    TaskId, "task";
    /// A node, a manager or an operator. The id is never reused.
    NodeId, "node";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entropy_round_trips_through_text() {
        for entropy in [[0; 16], [0xff; 16], [7; 16]] {
            let id = SecretId::from_entropy(entropy);
            assert_eq!(id.as_str().len(), ID_LEN);
            assert_eq!(id.as_str().parse::<SecretId>(), Ok(id));
        }
        assert_ne!(SecretId::from_entropy([0; 16]), SecretId::from_entropy([1; 16]));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        for text in
            ["", "abc", "ABCDEFGHIJKLMNOPQRSTUVWXY", &"a".repeat(26), "é23456789012345678901234"]
        {
            assert!(text.parse::<NodeId>().is_err(), "{text:?}");
        }
        for byte in 0..128_u8 {
            let text = char::from(byte).to_string().repeat(ID_LEN);
            assert_eq!(text.parse::<NodeId>().is_ok(), DIGITS.contains(&byte), "{text:?}");
        }
    }
}
