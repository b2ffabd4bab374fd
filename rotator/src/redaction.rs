//! Removes known values from the messages of a custom source.
//!
//! Invariant: only fingerprints are kept, so a value does not stay in the rotator's memory for this.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

/// Shorter values would match ordinary words.
const MIN_BYTES: usize = 4;
/// Longer values are matched by prefix, so a truncated copy is redacted too.
const PREFIX_BYTES: usize = 16;
/// The shortest word of a structured value that may be its password.
const MIN_WORD_BYTES: usize = 6;
/// The delimiters in a URL, a JSON object or a configuration file.
const SEPARATORS: &[u8] = b":@/=\"',;&?{}[] \t\r\n";
const MAX_MESSAGE_BYTES: usize = 500;

/// The values that sources have returned to this process.
#[derive(Debug, Default)]
pub(crate) struct KnownValues {
    hasher: RandomState,
    /// The length of each value, keyed by the hash of its prefix.
    lengths: HashMap<u64, usize>,
}

impl KnownValues {
    /// Remembers the lines of a value, and the words in it that look like a password.
    pub(crate) fn learn(&mut self, value: &[u8]) {
        let lines = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let words =
            value.split(|byte| SEPARATORS.contains(byte)).filter(|word| may_be_password(word));
        for piece in lines.chain(words).filter(|piece| piece.len() >= MIN_BYTES) {
            let hash = self.hasher.hash_one(&piece[..piece.len().min(PREFIX_BYTES)]);
            let length = self.lengths.entry(hash).or_default();
            *length = piece.len().max(*length);
        }
    }

    /// The message as one short line, without known values.
    pub(crate) fn redact(&self, message: &str) -> String {
        let mut redacted = String::new();
        let mut hidden_until = 0;
        for (offset, c) in message.char_indices() {
            if redacted.len() >= MAX_MESSAGE_BYTES {
                break;
            }
            if let Some(length) = self.match_length(&message.as_bytes()[offset..]) {
                if offset >= hidden_until {
                    redacted.push_str("[value]");
                }
                hidden_until = hidden_until.max(offset + length);
            }
            if offset >= hidden_until {
                redacted.push(if c.is_control() { ' ' } else { c });
            }
        }
        redacted.trim().to_owned()
    }

    /// The length of the longest known value with which `text` begins.
    fn match_length(&self, text: &[u8]) -> Option<usize> {
        let prefixes = (MIN_BYTES..=PREFIX_BYTES).filter_map(|length| text.get(..length));
        prefixes.filter_map(|prefix| self.lengths.get(&self.hasher.hash_one(prefix))).max().copied()
    }
}

/// Guesses from its length and characters whether `word` is a password.
///
/// Words such as `postgresql` and `db.example` stay readable in messages.
fn may_be_password(word: &[u8]) -> bool {
    let is_plain = word.iter().all(|byte| byte.is_ascii_lowercase() || b"-_.".contains(byte));
    word.len() >= if is_plain { PREFIX_BYTES } else { MIN_WORD_BYTES }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_their_passwords_are_removed() {
        let mut known = KnownValues::default();
        for value in ["swordfish\n", "postgresql://shop:hunter2@db.example/shop", "pässwörd", "ab"]
        {
            known.learn(value.as_bytes());
        }
        for (message, redacted) in [
            ("cannot use swordfish: expired", "cannot use [value]: expired"),
            (
                "postgresql at db.example refuses 'hunter2'",
                "postgresql at db.example refuses '[value]'",
            ),
            ("bad URL postgresql://shop:hun...", "bad URL [value]"),
            ("ä pässwörd\nab", "ä [value] ab"),
        ] {
            assert_eq!(known.redact(message), redacted);
        }
    }

    #[test]
    fn a_value_at_the_length_limit_is_not_cut_in_half() {
        let mut known = KnownValues::default();
        known.learn(b"swordfish");
        let start = "x".repeat(MAX_MESSAGE_BYTES - 5);
        assert_eq!(known.redact(&format!("{start}swordfish and more")), format!("{start}[value]"));
    }
}
