//! Finds the passphrase of a backup in the text of a passphrase file.
//!
//! Invariant: the passphrase of a new backup is a single line, because operators have to remember
//! and type it. The CLI makes sure of this.

use age::secrecy::SecretString;
use keyhole_domain::strip_bom;

/// The only line of `text` that is not empty, without a byte-order mark and line ends.
///
/// # Errors
/// The reason why `text` has no such line.
pub fn only_line(text: &[u8]) -> Result<&str, &'static str> {
    if text.contains(&0) {
        return Err(UTF_16);
    }
    let text = utf8(strip_bom(text))?;
    let mut lines = text.split(['\r', '\n']).filter(|line| !line.is_empty());
    match (lines.next(), lines.next()) {
        (None, _) => Err("the passphrase is empty"),
        (Some(line), None) => Ok(line),
        (Some(_), Some(_)) => {
            Err("the passphrase has several lines; its file must contain only one line")
        }
    }
}

/// The whole `text` without its last line end, even if the text has several lines. Earlier versions
/// used such a text as the passphrase. An earlier CLI may still send such a text.
///
/// # Errors
/// The reason why `text` is not a passphrase.
pub(super) fn whole_text(text: &[u8]) -> Result<&str, &'static str> {
    let text = utf8(text)?;
    let text = text.strip_suffix('\n').unwrap_or(text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    if text.is_empty() { Err("the passphrase is empty") } else { Ok(text) }
}

/// The passphrases to try if `text` is the content of a backup's passphrase file. Each attempt
/// takes much CPU time. So the most likely passphrase comes first, and no passphrase comes twice.
///
/// # Errors
/// The reason why `text` is not a passphrase.
pub(super) fn candidates(text: &[u8]) -> Result<Vec<SecretString>, &'static str> {
    let line = only_line(text).ok();
    let whole = whole_text(text)?;
    let line = line.filter(|line| line.len() != whole.len());
    Ok(line.into_iter().chain([whole]).map(SecretString::from).collect())
}

const UTF_16: &str = "the passphrase is in UTF-16; save its file as UTF-8";

fn utf8(text: &[u8]) -> Result<&str, &'static str> {
    std::str::from_utf8(text).map_err(|_| match text {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => UTF_16,
        _ => "the passphrase is not in UTF-8; save its file as UTF-8",
    })
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::*;

    /// Each attempt takes half a second of CPU time, or ten seconds on a machine with a slow CPU.
    #[test]
    fn a_passphrase_is_tried_once_unless_its_file_has_more_text() {
        let tried = |text: &[u8]| -> Vec<String> {
            let all = candidates(text).unwrap();
            all.iter().map(|one| one.expose_secret().to_owned()).collect()
        };
        for saved in ["a b", "a b\n", "a b\r\n"] {
            assert_eq!(tried(saved.as_bytes()), ["a b"], "{saved:?}");
        }
        assert_eq!(tried(b"\xef\xbb\xbfa b\r\n"), ["a b", "\u{feff}a b"]);
        assert_eq!(tried(b"a b\n\n"), ["a b", "a b\n"]);
        assert_eq!(tried(b"a b\nlogin: c\n"), ["a b\nlogin: c"]);
        assert_eq!(candidates(b"\n").unwrap_err(), "the passphrase is empty");
    }
}
