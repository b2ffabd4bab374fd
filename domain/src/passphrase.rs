//! Finds the passphrase of a backup in the text of a passphrase file.
//!
//! Invariant: the passphrase of a new backup is a single line, because operators have to remember
//! and type it. The CLI makes sure of this.

use crate::strip_bom;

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
pub fn whole_text(text: &[u8]) -> Result<&str, &'static str> {
    let text = utf8(text)?.trim_suffix('\n').trim_suffix('\r');
    if text.is_empty() { Err("the passphrase is empty") } else { Ok(text) }
}

const UTF_16: &str = "the passphrase is in UTF-16; save its file as UTF-8";

fn utf8(text: &[u8]) -> Result<&str, &'static str> {
    std::str::from_utf8(text).map_err(|_| match text {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => UTF_16,
        _ => "the passphrase is not in UTF-8; save its file as UTF-8",
    })
}
