//! Decodes a text file that a person has saved: settings, a token, a key or a passphrase.
//!
//! Invariant: the text is borrowed, so a secret stays in its locked memory. An error has no part of it.

/// Windows editors put this at the beginning of a file in UTF-8.
const BOM: &[u8] = b"\xef\xbb\xbf";

/// Why a file is refused, and what to do. The caller adds the file's name.
pub const NOT_UTF8: &str = "this is not UTF-8 text; save the file as UTF-8";

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {NOT_UTF8}")]
pub struct EncodingError {
    line: usize,
}

/// The text of a file in UTF-8, without a byte-order mark. Line ends stay as they are.
///
/// # Errors
/// If the file is not UTF-8, or has a NUL. UTF-16 without a mark would otherwise pass as UTF-8.
pub fn decode_text(file: &[u8]) -> Result<&str, EncodingError> {
    let file = strip_bom(file);
    let offset = match str::from_utf8(file) {
        Ok(text) => match text.find('\0') {
            None => return Ok(text),
            Some(offset) => offset,
        },
        Err(error) => error.valid_up_to(),
    };
    Err(EncodingError { line: file[..offset].split(|byte| *byte == b'\n').count() })
}

/// Removes a leading byte-order mark, for formats that allow any bytes, such as PEM and templates.
#[must_use]
pub fn strip_bom(bytes: &[u8]) -> &[u8] {
    bytes.trim_prefix(BOM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_bom_is_stripped() {
        assert_eq!(decode_text(b"\xef\xbb\xbfK\xc3\xa4\r\n"), Ok("Kä\r\n"));
        assert_eq!(decode_text(b"KH-1\xef\xbb\xbf"), Ok("KH-1\u{feff}"));
        assert_eq!(decode_text(b""), Ok(""));
    }

    #[test]
    fn another_encoding_is_refused_with_its_line() {
        for (file, line) in [
            (&b"\xff\xfea\0"[..], 1),
            (b"\xfe\xff\0a", 1),
            (b"a\0\n\0", 1),
            (b"\0a\0\n", 1),
            (b"\xef\xbb", 1),
            (b"\xef\xbb\xbfa\r\n\nb\xe4", 3),
            (b"a\nb\0", 2),
        ] {
            assert_eq!(decode_text(file), Err(EncodingError { line }), "{file:?}");
        }
    }
}
