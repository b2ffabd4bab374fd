//! Removes the byte-order mark that Windows editors put at the beginning of a text file.
//!
//! An operator may have saved a key, certificate or passphrase with such an editor.

/// The UTF-8 byte-order mark.
const BOM: &[u8] = b"\xef\xbb\xbf";

/// Returns the text without a byte-order mark at its beginning.
#[must_use]
pub fn strip_bom(text: &[u8]) -> &[u8] {
    text.trim_prefix(BOM)
}

/// As [`strip_bom`], for a string.
#[must_use]
pub fn strip_bom_str(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_bom_is_stripped() {
        assert_eq!(strip_bom(b"\xef\xbb\xbfKH-1\r\n"), b"KH-1\r\n");
        assert_eq!(strip_bom(b"KH-1\xef\xbb\xbf"), b"KH-1\xef\xbb\xbf");
        assert_eq!(strip_bom(b"\xef\xbb"), b"\xef\xbb");
        assert_eq!(strip_bom(b""), b"");
    }
}
