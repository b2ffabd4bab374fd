//! Wipes bytes, and compares them in constant time, with the library memsec.
#![expect(unsafe_code, reason = "memsec takes raw addresses")]

/// Overwrites `bytes` with zeros. The compiler does not remove this write, even if nothing reads
/// the bytes afterwards.
pub fn memzero(bytes: &mut [u8]) {
    // SAFETY: a slice is valid for writes in all its length.
    unsafe { memsec::memzero(bytes.as_mut_ptr(), bytes.len()) }
}

/// Compares two slices. The time that this takes depends only on their lengths.
#[must_use]
pub fn ct_eq(a: &[u8], b: &[u8]) -> bool {
    // SAFETY: both slices are valid for reads of this length.
    a.len() == b.len() && unsafe { memsec::memeq(a.as_ptr(), b.as_ptr(), a.len()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memzero_wipes_every_byte() {
        let mut bytes = [0xa5_u8; 777];
        memzero(&mut bytes);
        assert!(bytes.iter().all(|b| *b == 0));
    }

    #[test]
    fn ct_eq_compares_contents_and_length() {
        assert!(ct_eq(b"same", b"same"));
        assert!(!ct_eq(b"same", b"sane"));
        assert!(!ct_eq(b"same", b"sam"));
        assert!(ct_eq(b"", b""));
    }
}
