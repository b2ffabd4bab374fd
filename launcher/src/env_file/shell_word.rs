//! Reads a value that is joined from quoted parts, such as `db://app:'pw'@host`. The template
//! function `sh` writes those.
//!
//! Invariant: if a template renders to a valid word, no line of a value that `sh` has quoted in it is
//! read as an assignment of its own.

use super::value::{end_after_escaped_apostrophe, find_comment};
use super::{count, is_blank, is_blank_or_comment, take_line, take_name, take_while};

const AMBIGUOUS: &str = "it is unclear whether a ' in the value is a quote or text; put the whole \
                         value in quotes";

/// Consumes a value and the rest of its last line, if the value is to be read as a shell does.
/// `rest` begins after the `=`.
pub(super) fn take<'a>(rest: &mut &'a [u8]) -> Result<Option<Vec<&'a [u8]>>, &'static str> {
    let line = take_while(&mut { *rest }, |byte| byte != b'\n');
    let has_quote = line[..find_comment(line).unwrap_or(line.len())].contains(&b'\'');
    let mut start = *rest;
    take_while(&mut start, is_blank);
    let mut after = start;
    let pieces = match (start, take_word(&mut after)) {
        ([b'\'', quoted @ ..], _) if end_after_escaped_apostrophe(quoted).is_some() => None,
        ([b'\'', ..], word) => Some(word?),
        ([b'"', ..], word) => word.ok().filter(|pieces| pieces.len() > 1),
        (_, Ok(pieces)) if has_quote => {
            if swallows_assignments(&start[..start.len() - after.len()]) {
                return Err(AMBIGUOUS);
            }
            Some(pieces)
        }
        _ if has_quote && count(b'\'', line) > 1 => return Err(AMBIGUOUS),
        _ => None,
    };
    if pieces.is_some() {
        *rest = after;
    }
    Ok(pieces)
}

/// Whether a value begins like `'it'\''s'`. Scripts write that, it has only one meaning, and Compose
/// refuses it. `rest` begins after the `=`.
pub(super) fn has_spliced_apostrophe(mut rest: &[u8]) -> bool {
    take_while(&mut rest, is_blank);
    let Some(mut quoted) = rest.strip_prefix(b"'") else { return false };
    take_while(&mut quoted, |byte| byte != b'\'');
    quoted.starts_with(br"'\''")
}

/// Returns the parts of a word without their quotes. A part in double quotes can only begin the
/// word or follow another quoted part, because JSON has double quotes too.
fn take_word<'a>(rest: &mut &'a [u8]) -> Result<Vec<&'a [u8]>, &'static str> {
    const SPECIAL: &[u8] = b"$`\\";
    const EXPANSION: &str = r"the value has $, ` or \ next to a quoted part; put the whole value in single quotes, or add | sh in the template";
    let begins_with_quote = matches!(rest, [b'\'' | b'"', ..]);
    let is_plain = |byte: u8| {
        !byte.is_ascii_whitespace() && !b"'\"".contains(&byte) && !SPECIAL.contains(&byte)
    };
    let mut may_double_quote = begins_with_quote;
    let mut pieces = Vec::new();
    loop {
        match *rest {
            [b'\\', b'\'', after @ ..] => {
                pieces.push(b"'".as_slice());
                *rest = after;
            }
            [quote @ (b'\'' | b'"'), after @ ..] if *quote == b'\'' || may_double_quote => {
                may_double_quote = true;
                *rest = after;
                let quoted = take_while(rest, |byte| byte != *quote);
                if *quote == b'"' && quoted.iter().any(|byte| SPECIAL.contains(byte)) {
                    return Err(EXPANSION);
                }
                pieces.push(quoted);
                *rest = rest.get(1..).ok_or(
                    "a quote is never closed; put the value in the other kind of quotes, or add \
                     | sh in the template",
                )?;
            }
            [b'$' | b'`' | b'\\', ..] => return Err(EXPANSION),
            [b'#', ..] if begins_with_quote && pieces.len() == 1 => {
                return Err("a # follows the closing quote; put a space before a comment, or put \
                            the # inside the quotes");
            }
            [first, ..] if is_plain(*first) => pieces.push(take_while(rest, is_plain)),
            _ => break,
        }
    }
    if !is_blank_or_comment(take_line(rest)?) {
        return Err("the value has a space outside quotes; put the whole value in single quotes, \
                    or add | sh in the template");
    }
    Ok(pieces)
}

/// Whether the lines that a quote in `word` encloses would also make sense as lines of the file.
/// The quote may then be an apostrophe.
fn swallows_assignments(word: &[u8]) -> bool {
    for mut line in word.split_inclusive(|byte| *byte == b'\n').skip(1) {
        if !is_blank_or_comment(line) && take_name(&mut line).is_none() {
            return false;
        }
        if line.contains(&b'\'') {
            return true;
        }
    }
    false
}
