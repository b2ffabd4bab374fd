//! Secret values that describe themselves. A value begins with the number of its secret, its
//! sequence number and its length. One repeated byte and a checksum follow.
//!
//! Invariant: [`read`] accepts only bytes that [`value`] has made. So it rejects a value that is
//! truncated or mixed from two values.

/// The length of the header: four letters, secret (4 bytes), sequence (8 bytes) and length (4
/// bytes).
const HEADER: usize = 20;
const TRAILER: usize = 8;

/// What a value says about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Label {
    /// The number of the secret.
    pub secret: u32,
    /// The position of this value among the values of the secret.
    pub sequence: u64,
}

/// Generates the value for a label. Two values in a row usually differ in length. Every eighth
/// value may have about 12,000 bytes, which are three pages. The other values have at most about
/// 600 bytes.
pub fn value(label: Label) -> Vec<u8> {
    let hash = mix(label, 1);
    let max_padding = if label.sequence.is_multiple_of(8) { 12_000 } else { 600 };
    let length = HEADER + TRAILER + 1 + (hash % max_padding) as usize;
    let mut bytes = vec![(hash >> 32) as u8; length];
    bytes[..4].copy_from_slice(b"KHL1");
    bytes[4..8].copy_from_slice(&label.secret.to_le_bytes());
    bytes[8..16].copy_from_slice(&label.sequence.to_le_bytes());
    bytes[16..20].copy_from_slice(&(length as u32).to_le_bytes());
    bytes[length - TRAILER..].copy_from_slice(&mix(label, length as u64).to_le_bytes());
    bytes
}

/// Returns the label of a complete value, or says what is wrong with the bytes.
pub fn read(bytes: &[u8]) -> Result<Label, String> {
    let number = |at: usize, len: usize| {
        let mut word = [0; 8];
        word[..len].copy_from_slice(&bytes[at..at + len]);
        u64::from_le_bytes(word)
    };
    if bytes.len() < HEADER || bytes[..4] != *b"KHL1" {
        return Err(format!("{} bytes that are no labelled value", bytes.len()));
    }
    let label = Label { secret: number(4, 4) as u32, sequence: number(8, 8) };
    let expected = value(label);
    if bytes == expected {
        return Ok(label);
    }
    let same = bytes.iter().zip(&expected).take_while(|(a, b)| a == b).count();
    let got = bytes.len();
    let wanted = expected.len();
    Err(format!(
        "begins as {label:?}, but is {got} bytes instead of {wanted}, other from byte {same}"
    ))
}

/// Hashes a label with splitmix64.
fn mix(label: Label, salt: u64) -> u64 {
    let mut x = label.sequence ^ (u64::from(label.secret) << 40) ^ (salt << 20);
    for _ in 0..2 {
        x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^= x >> 31;
    }
    x
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_mixed_and_corrupt_values_are_rejected() {
        let label = Label { secret: 3, sequence: 70 };
        let whole = value(label);
        assert_eq!(read(&whole), Ok(label));
        assert!(read(&[]).is_err() && read(&whole[..whole.len() - 1]).is_err());
        let other = value(Label { secret: 3, sequence: 71 });
        assert_ne!(other.len(), whole.len());
        let half = whole.len().min(other.len()) / 2;
        let mixed = [&whole[..half], &other[half..]].concat();
        assert!(read(&mixed).is_err());
        for at in [0, 5, 9, 17, half, whole.len() - 1] {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            assert!(read(&flipped).is_err(), "byte {at}");
        }
    }
}
