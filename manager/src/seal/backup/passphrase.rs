//! Chooses the passphrases with which to try to open a backup.

use age::secrecy::SecretString;
use keyhole_domain::passphrase::{only_line, whole_text};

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
