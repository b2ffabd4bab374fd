//! The hash chain of the managers' and nodes' audit logs. Each line has a sequence number, and a
//! hash over the line and the previous line's hash.
//!
//! Invariant: a line is `BODY,"hash":"HASH"}`. BODY is everything before `,"hash"`, and ends with
//! `,"seq":NUMBER`. HASH is a SHA-256 hash, as 64 hexadecimal digits. Its input is first the
//! previous line's hash (32 bytes) and then BODY. For the first line, the previous hash is 32 zero
//! bytes.

use sha2::{Digest, Sha256};

const SEQ: &str = ",\"seq\":";
const HASH: &str = ",\"hash\":\"";
const END: &str = "\"}";
const HASH_DIGITS: usize = 64;

/// The sequence number and hash of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChainHead {
    /// The first line has number 1. 0 means that there is no line yet.
    pub seq: u64,
    pub hash: [u8; 32],
}

impl ChainHead {
    /// Appends `record`, a JSON object, to the chain. Returns the line, without a newline, and the
    /// new head.
    #[must_use]
    pub fn extend(&self, record: &str) -> (String, Self) {
        // A forged line may carry `u64::MAX`. The next line then repeats that number, which
        // verification detects.
        let seq = self.seq.saturating_add(1);
        let body = format!("{}{SEQ}{seq}", record.trim_suffix('}'));
        let head = Self { seq, hash: chain_hash(&self.hash, body.as_bytes()) };
        (format!("{body}{HASH}{}{END}", hex(&head.hash)), head)
    }
}

/// A well-formed line. Its sequence number and hash have not been verified.
#[derive(Debug, Clone, Copy)]
pub struct ChainedLine<'a> {
    /// Everything before the hash.
    pub body: &'a [u8],
    pub head: ChainHead,
}

impl<'a> ChainedLine<'a> {
    /// Returns `None` if the line is malformed.
    #[must_use]
    pub fn parse(line: &'a [u8]) -> Option<Self> {
        let (rest, digits) =
            line.strip_suffix(END.as_bytes())?.split_last_chunk::<HASH_DIGITS>()?;
        let body = rest.strip_suffix(HASH.as_bytes())?;
        let colon = body.iter().rposition(|byte| *byte == b':')?;
        let (start, number) = body.split_at_checked(colon + 1)?;
        let seq = std::str::from_utf8(number).ok()?.parse().ok()?;
        if !start.ends_with(SEQ.as_bytes()) || !body.starts_with(b"{") {
            return None;
        }
        Some(Self { body, head: ChainHead { seq, hash: unhex(digits)? } })
    }

    /// The original record, without the chain's fields.
    #[must_use]
    pub fn record(&self) -> Vec<u8> {
        let end = self.body.iter().rposition(|byte| *byte == b',').unwrap_or(0);
        [self.body.get(..end).unwrap_or_default(), b"}"].concat()
    }

    /// The hash that this line must have if it follows a line with the hash `previous`.
    #[must_use]
    pub fn hash_after(&self, previous: &[u8; 32]) -> [u8; 32] {
        chain_hash(previous, self.body)
    }
}

fn chain_hash(previous: &[u8; 32], body: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(previous).chain_update(body).finalize().into()
}

/// Encodes a hash as 64 lower-case hexadecimal digits.
#[must_use]
pub fn hex(bytes: &[u8; 32]) -> String {
    let digit =
        |nibble: u8| char::from(if nibble < 10 { b'0' + nibble } else { b'a' + nibble - 10 });
    let mut text = String::with_capacity(HASH_DIGITS);
    for byte in bytes {
        text.push(digit(byte >> 4));
        text.push(digit(byte & 15));
    }
    text
}

/// Decodes a hash from 64 lower-case hexadecimal digits.
#[must_use]
pub fn unhex(digits: &[u8]) -> Option<[u8; 32]> {
    // A manager decodes the hashes of 64 MiB of lines at startup. A lookup table avoids a branch
    // per digit, which would be mispredicted half of the time.
    const VALUES: [u8; 256] = {
        let mut values = [u8::MAX; 256];
        let mut value = 0;
        while value < 16 {
            values[b"0123456789abcdef"[value] as usize] = value as u8;
            value += 1;
        }
        values
    };
    let digits: &[u8; HASH_DIGITS] = digits.try_into().ok()?;
    let mut bytes = [0; 32];
    let mut seen_bits = 0;
    for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        let [high, low] = pair.map(|digit| VALUES[usize::from(digit)]);
        *byte = high << 4 | low;
        seen_bits = seen_bits | high | low;
    }
    (seen_bits < 16).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The format must never change, so the test computes the hash without the code above.
    #[test]
    fn hash_covers_the_previous_hash_and_the_body() {
        let (first, head) = ChainHead::default().extend("{\"index\":1}");
        let mut bytes = vec![0; 32];
        bytes.extend_from_slice(b"{\"index\":1,\"seq\":1");
        let expected: [u8; 32] = Sha256::digest(&bytes).into();
        assert_eq!(first, format!("{{\"index\":1,\"seq\":1,\"hash\":\"{}\"}}", hex(&expected)));
        assert_eq!(head, ChainHead { seq: 1, hash: expected });
        let (second, _) = head.extend("{\"x\":\",\\\"seq\\\":9\"}");
        let line = ChainedLine::parse(second.as_bytes()).unwrap();
        assert_eq!((line.head.seq, line.hash_after(&expected)), (2, line.head.hash));
        assert_eq!(line.record(), b"{\"x\":\",\\\"seq\\\":9\"}");
    }

    #[test]
    fn only_64_lower_case_digits_are_a_hash() {
        let hash = std::array::from_fn(|at| (at * 37) as u8);
        let digits = hex(&hash).into_bytes();
        assert_eq!(unhex(&digits), Some(hash));
        assert_eq!((unhex(&digits[2..]), unhex(&[&digits[..], b"00"].concat())), (None, None));
        for (at, byte) in (0..HASH_DIGITS).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut other = digits.clone();
            other[at] = byte;
            assert_eq!(unhex(&other).is_some(), matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let (line, _) = ChainHead::default().extend("{\"a\":1}");
        assert!(ChainedLine::parse(line.as_bytes()).is_some());
        for cut in 0..line.len() {
            assert!(ChainedLine::parse(&line.as_bytes()[..cut]).is_none(), "{cut}");
        }
        for other in [
            "",
            "{}",
            "\"}",
            "{\"a\":1}",
            &line.replace("seq\":1", "seq\":x"),
            &line.replace("seq", "sag"),
        ] {
            assert!(ChainedLine::parse(other.as_bytes()).is_none(), "{other}");
        }
        assert_eq!(unhex(hex(&[7; 32]).as_bytes()), Some([7; 32]));
        assert_eq!(unhex(b"0"), None);
    }
}
