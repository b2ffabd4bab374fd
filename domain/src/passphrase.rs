//! Finds the passphrase of a backup in the text of a passphrase file.
//!
//! Invariant: the passphrase of a new backup is a single line, because operators have to remember
//! and type it. The CLI makes sure of this.

use crate::decode_text;

const NOT_UTF8: &str = "the passphrase is not UTF-8 text; save its file as UTF-8";

/// The only line of `text` that is not empty, without a byte-order mark and line ends.
///
/// # Errors
/// The reason why `text` has no such line.
pub fn only_line(text: &[u8]) -> Result<&str, &'static str> {
    let text = decode_text(text).map_err(|_| NOT_UTF8)?;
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
pub fn whole_text(text: &[u8]) -> Result<&str, &'static str> {
    let text = str::from_utf8(text).map_err(|_| NOT_UTF8)?.trim_suffix('\n').trim_suffix('\r');
    if text.is_empty() { Err("the passphrase is empty") } else { Ok(text) }
}
