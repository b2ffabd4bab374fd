//! The syntax of one value as Compose and python-dotenv read it, and where parsers disagree on it.

use super::{is_blank, is_blank_or_comment, take_line, take_while};

/// The letters that can follow a backslash in double quotes, and the bytes that they stand for.
const ESCAPE_LETTERS: &[u8] = b"nrtabfv\"\\";
const ESCAPED_BYTES: &[u8] = b"\n\r\t\x07\x08\x0c\x0b\"\\";
const DOLLAR_EXPRESSION: &str = "a $ expression other than ${NAME}";
/// The one caveat with which Keyhole's value is not that of Compose.
pub(crate) const UNPORTABLE_COMMENT: &str = "a comment after a tab or without a value";

/// A value's source text, without quotes and comment.
pub(super) struct RawValue<'a> {
    text: &'a [u8],
    /// As `text`, but a value without quotes keeps what looks like a comment.
    pub(super) as_written: &'a [u8],
    quote: Option<u8>,
    /// Compose sees a comment only after a value and a space.
    has_unportable_comment: bool,
}

pub(super) enum Piece<'a> {
    Text(&'a [u8]),
    /// The byte that an escape stands for.
    Escaped(&'static [u8]),
    /// `${NAME}`.
    Reference(&'a str),
}

impl<'a> RawValue<'a> {
    /// Consumes a value and the rest of its last line. `rest` begins after the `=`.
    pub(super) fn take(rest: &mut &'a [u8]) -> Result<Self, String> {
        let mut start = *rest;
        take_while(&mut start, is_blank);
        let [quote @ (b'\'' | b'"'), quoted @ ..] = start else {
            return Ok(Self::unquoted(take_line(rest)?));
        };
        let end = match quote {
            b'"' => find_unescaped(b'"', quoted),
            _ => end_after_escaped_apostrophe(quoted)
                .or_else(|| quoted.iter().position(|byte| byte == quote)),
        };
        let symbol = char::from(*quote);
        let end = end.ok_or_else(|| format!("the quote {symbol} is never closed"))?;
        *rest = &quoted[end + 1..];
        if !is_blank_or_comment(take_line(rest)?) {
            return Err(format!(
                "text follows the closing quote {symbol}; put the value in the other kind of quotes"
            ));
        }
        let text = &quoted[..end];
        Ok(Self { text, as_written: text, quote: Some(*quote), has_unportable_comment: false })
    }

    fn unquoted(line: &'a [u8]) -> Self {
        let comment = find_comment(line);
        let text = line[..comment.unwrap_or(line.len())].trim_ascii();
        let has_unportable_comment =
            comment.is_some_and(|blank| text.is_empty() || line[blank] == b'\t');
        Self { text, as_written: line.trim_ascii(), quote: None, has_unportable_comment }
    }

    /// Without quotes, parsers also trim spaces that are not ASCII.
    fn trimmed(&self) -> &'a [u8] {
        match str::from_utf8(self.text) {
            Ok(text) if self.quote.is_none() => {
                text.trim_end().trim_start_matches([' ', '\t', '\u{a0}']).as_bytes()
            }
            _ => self.text,
        }
    }

    /// Splits the value at its escapes and references. The error is the syntax on which Compose
    /// and python-dotenv disagree.
    pub(super) fn pieces(&self) -> Result<Vec<Piece<'a>>, &'static str> {
        let mut rest = self.trimmed();
        let mut pieces = Vec::new();
        loop {
            pieces.push(Piece::Text(take_while(&mut rest, |byte| !b"$\\".contains(&byte))));
            let plain = || (Piece::Text(&rest[..1]), 1);
            let (piece, length) = match (self.quote, rest) {
                (_, []) => return Ok(pieces),
                (Some(b'\''), [b'\\', b'\'', ..]) => (Piece::Escaped(b"'"), 2),
                (Some(b'\''), _) => plain(),
                (_, [b'$', b'{', after @ ..]) => {
                    let name = reference(after).ok_or(DOLLAR_EXPRESSION)?;
                    (Piece::Reference(name), name.len() + "${}".len())
                }
                // Compose collapses `$$` to `$`.
                (_, [b'$', next, ..]) if is_name_start(*next) || *next == b'$' => {
                    return Err(DOLLAR_EXPRESSION);
                }
                (Some(_), [b'\\', b'$' | b'\'' | b'0', ..]) => {
                    return Err(r"\$, \' or \0 in double quotes");
                }
                (Some(_), [b'\\', next, ..]) => {
                    match ESCAPE_LETTERS.iter().position(|letter| letter == next) {
                        Some(index) => (Piece::Escaped(&ESCAPED_BYTES[index..=index]), 2),
                        None => plain(),
                    }
                }
                _ => plain(),
            };
            pieces.push(piece);
            rest = &rest[length..];
        }
    }

    /// Syntax whose intent is clear, but from which Compose, python-dotenv or npm's dotenv gets a
    /// different value.
    pub(super) fn caveat(&self) -> Option<&'static str> {
        let text = self.text;
        let has = |wanted: &[u8]| text.windows(2).any(|pair| pair == wanted);
        let mut escapes = text.split(|byte| *byte == b'\\').skip(1);
        Some(match self.quote {
            Some(b'\'') if has(b"${") => "${ in single quotes",
            Some(b'\'') if has(br"\\") || has(br"\'") || text.ends_with(br"\") => {
                "a backslash before a quote or a backslash"
            }
            Some(b'"') if escapes.any(|after| !after.starts_with(b"n")) => {
                r"a backslash escape other than \n"
            }
            Some(_) => return None,
            None if self.has_unportable_comment => UNPORTABLE_COMMENT,
            None if text.contains(&b'#') => "a # without quotes",
            // npm's dotenv takes it for a quote, which may end inside what is a comment here.
            None if text.starts_with(b"`") => "a backtick at its beginning",
            None if str::from_utf8(text).is_ok_and(|text| text != text.trim()) => {
                "an invisible space at its beginning or end"
            }
            None => return None,
        })
    }

    /// Why some parser does not get [`Self::as_written`].
    pub(super) fn literal_caveat(&self) -> Option<&'static str> {
        if self.as_written != self.text {
            return Some("what looks like a comment");
        }
        let first_special = |pieces: Vec<Piece<'_>>| {
            pieces.iter().find_map(|piece| match piece {
                Piece::Text(_) => None,
                Piece::Escaped(_) => Some("a backslash escape"),
                Piece::Reference(_) => Some("a reference"),
            })
        };
        self.pieces().map_or_else(Some, first_special).or_else(|| self.caveat())
    }

    /// Compose takes the closing quote of `'a\'` for a part of the value, and reads on to the next one.
    pub(super) fn ends_with_escaped_quote(&self) -> bool {
        let backslashes = self.text.iter().rev().take_while(|byte| **byte == b'\\').count();
        self.quote == Some(b'\'') && backslashes % 2 == 1
    }

    pub(super) fn is_base64_padding(&self) -> bool {
        self.quote.is_none() && self.text == b"="
    }
}

/// The position of the blank that precedes the comment of a line without quotes.
pub(super) fn find_comment(line: &[u8]) -> Option<usize> {
    line.windows(2).position(|pair| is_blank(pair[0]) && pair[1] == b'#')
}

fn find_unescaped(quote: u8, text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    text.iter().position(|byte| {
        let closes = *byte == quote && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        closes
    })
}

/// The position of the closing quote in a line such as `'it\'s'`. `quoted` begins after the opening
/// quote. `None` if a shell could read the line, or if it could be the first line of what `sh` writes.
pub(super) fn end_after_escaped_apostrophe(mut quoted: &[u8]) -> Option<usize> {
    let line = take_line(&mut quoted).ok()?;
    let end = find_unescaped(b'\'', line)?;
    let text = &line[..end];
    let after = &line[end + 1..];
    let is_whole_value = is_blank_or_comment(after) && !after.contains(&b'\'');
    (is_whole_value && text.contains(&b'\'') && !text.ends_with(br"\'\'")).then_some(end)
}

/// The name in `NAME}`.
fn reference(mut text: &[u8]) -> Option<&str> {
    let name = take_while(&mut text, |byte| is_name_start(byte) || byte.is_ascii_digit());
    if !is_name_start(*name.first()?) || !text.starts_with(b"}") {
        return None;
    }
    str::from_utf8(name).ok()
}

fn is_name_start(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_'
}
