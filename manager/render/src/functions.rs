//! The template functions.
//!
//! Each function streams its output to a callback. It runs twice: first to count the bytes, then to
//! write them into locked memory.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use keyhole_domain::{MAX_SECRET_BYTES, TemplateFunction, strip_bom};
use keyhole_secmem::SecretBytes;
use serde_json::value::RawValue;

use super::ValueError;

type Output<'a> = &'a mut dyn FnMut(&[u8]);

pub(super) fn apply(function: &TemplateFunction, value: &[u8]) -> Result<SecretBytes, ValueError> {
    let mut size = 0;
    write(function, value, &mut |piece| size += piece.len())?;
    if size > MAX_SECRET_BYTES {
        return Err(ValueError::TooLarge);
    }
    let mut result = SecretBytes::zeroed(size)?;
    let mut at = 0;
    write(function, value, &mut |piece| {
        result.as_mut_slice()[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    })?;
    Ok(result)
}

fn write(function: &TemplateFunction, value: &[u8], out: Output<'_>) -> Result<(), ValueError> {
    match function {
        TemplateFunction::Field(key) => field(value, key, out)?,
        TemplateFunction::Trim => out(value.trim_ascii()),
        TemplateFunction::Base64 => {
            for bytes in value.chunks(3) {
                let mut symbols = [0; 4];
                let length = STANDARD.encode_slice(bytes, &mut symbols).unwrap_or_default();
                out(&symbols[..length]);
            }
        }
        TemplateFunction::Base64Decode => decode_base64(value, out)?,
        TemplateFunction::Properties => {
            let text = str::from_utf8(value).map_err(|_| {
                ValueError::Unsupported(
                    "is not UTF-8, which properties needs: put base64 before it",
                )
            })?;
            properties(text, out);
        }
        TemplateFunction::Env => env(value, out)?,
        TemplateFunction::Json => {
            let text = str::from_utf8(value).map_err(|_| {
                ValueError::Unsupported("is not UTF-8, which json needs: put base64 before it")
            })?;
            json(text, out);
        }
        TemplateFunction::Url => url(value, out),
        TemplateFunction::Sh => sh(value, out)?,
        TemplateFunction::Dotenv => dotenv(value, out)?,
        TemplateFunction::Pgpass => pgpass(value, out)?,
    }
    Ok(())
}

/// Percent-encodes `value`. A space must not become `+`, which only forms decode.
fn url(value: &[u8], out: Output<'_>) {
    for &byte in value {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => out(&[byte]),
            _ => out(&[b'%', hex_digit(byte.into(), 1), hex_digit(byte.into(), 0)]),
        }
    }
}

fn sh(value: &[u8], out: Output<'_>) -> Result<(), ValueError> {
    if value.contains(&0) {
        return Err(ValueError::Unsupported(
            "has a NUL byte, which no shell can hold: put base64 before sh",
        ));
    }
    out(b"'");
    escape_single_quotes(value, out);
    out(b"'");
    Ok(())
}

fn dotenv(value: &[u8], out: Output<'_>) -> Result<(), ValueError> {
    let is_ambiguous = value.windows(2).any(|pair| pair == b"${" || pair == br"\\")
        || value.iter().any(|byte| b"'\r\0".contains(byte))
        || value.ends_with(br"\")
        || str::from_utf8(value).is_err();
    if is_ambiguous {
        return Err(ValueError::Unsupported(
            r"has ', ${, \\, a trailing \, a carriage return or binary data, which .env parsers handle inconsistently: choose another value, or use sh",
        ));
    }
    out(b"'");
    out(value);
    out(b"'");
    Ok(())
}

fn pgpass(value: &[u8], out: Output<'_>) -> Result<(), ValueError> {
    if value.iter().any(|byte| b"\n\r\0".contains(byte)) {
        return Err(ValueError::Unsupported(
            "has a line break or a NUL byte, which .pgpass cannot hold: put trim before pgpass",
        ));
    }
    for byte in value {
        if br":\".contains(byte) { out(&[b'\\', *byte]) } else { out(&[*byte]) }
    }
    Ok(())
}

fn escape_single_quotes(text: &[u8], out: Output<'_>) {
    for byte in text {
        if *byte == b'\'' { out(br"'\''") } else { out(&[*byte]) }
    }
}

/// Decodes Base64. Accepts both alphabets, line breaks and missing padding.
fn decode_base64(text: &[u8], out: Output<'_>) -> Result<(), ValueError> {
    let not_base64 = || ValueError::Unsupported("is not Base64, which base64decode needs");
    let end = text
        .iter()
        .rposition(|byte| *byte != b'=' && !byte.is_ascii_whitespace())
        .ok_or_else(not_base64)?;
    let mut symbols = text[..=end].iter().filter(|byte| !byte.is_ascii_whitespace()).peekable();
    while symbols.peek().is_some() {
        let mut group = [0; 4];
        let mut count = 0;
        for symbol in symbols.by_ref().take(4) {
            group[count] = match symbol {
                b'-' => b'+',
                b'_' => b'/',
                other => *other,
            };
            count += 1;
        }
        let mut bytes = [0; 3];
        let length =
            STANDARD_NO_PAD.decode_slice(&group[..count], &mut bytes).map_err(|_| not_base64())?;
        out(&bytes[..length]);
    }
    Ok(())
}

/// Escapes `text` for a Java properties file. Writes only ASCII, because some programs read these
/// files as Latin-1 and others as UTF-8.
fn properties(text: &str, out: Output<'_>) {
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(special @ (b'\\' | b' ' | b'=' | b':' | b'#' | b'!')) => out(&[b'\\', special]),
            Ok(plain) if plain.is_ascii_graphic() => out(&[plain]),
            _ => unicode_escape(unit.into(), out),
        }
    }
}

fn env(value: &[u8], out: Output<'_>) -> Result<(), ValueError> {
    let fields =
        fields(value).ok_or(ValueError::Unsupported("is not a JSON object, which env needs"))?;
    let mut separator = "";
    for (key, json) in fields {
        if !is_variable_name(&key) {
            return Err(ValueError::Unsupported(
                "has a key that is not a valid variable name: for env, use only letters, digits \
                 and _, and do not start with a digit",
            ));
        }
        for text in [separator, &key, "='"] {
            out(text.as_bytes());
        }
        let mut has_nul = false;
        field_content(json, &mut |piece| {
            has_nul |= piece.contains(&0);
            escape_single_quotes(piece, out);
        })?;
        if has_nul {
            return Err(ValueError::Unsupported(
                "has a NUL byte in a field, which no variable can hold",
            ));
        }
        out(b"'");
        separator = "\n";
    }
    Ok(())
}

pub(super) fn is_variable_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn unicode_escape(number: u32, out: Output<'_>) {
    out(br"\u");
    out(&[3, 2, 1, 0].map(|position| hex_digit(number, position)));
}

/// Returns one hex digit of `number`. `position` counts from the least significant digit.
fn hex_digit(number: u32, position: u32) -> u8 {
    b"0123456789ABCDEF"[(number >> (4 * position) & 15) as usize]
}

/// Writes `text` as a JSON string. Escapes more than JSON requires: YAML and TOML reject some
/// characters, and YAML treats others as line breaks.
fn json(text: &str, out: Output<'_>) {
    out(b"\"");
    for ch in text.chars() {
        match ch {
            '"' => out(br#"\""#),
            '\\' => out(br"\\"),
            '\n' => out(br"\n"),
            '\0'..' '
            | '\x7f'..='\u{9f}'
            | '\u{2028}'
            | '\u{2029}'
            | '\u{feff}'
            | '\u{fffe}'
            | '\u{ffff}' => unicode_escape(ch.into(), out),
            _ => out(ch.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    out(b"\"");
}

fn field(value: &[u8], key: &str, out: Output<'_>) -> Result<(), ValueError> {
    let fields = fields(value).ok_or_else(|| ValueError::NotAnObject(key.to_owned()))?;
    field_content(fields.get(key).ok_or_else(|| ValueError::MissingField(key.to_owned()))?, out)
}

/// The fields of a JSON object that are not `null`.
pub(super) fn fields(value: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
    let value = strip_bom(value).trim_ascii_start();
    // serde_json copies a string into its error, and copies each string that it decodes. So it is
    // given only objects, and decodes only their keys.
    if !value.starts_with(b"{") {
        return None;
    }
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(value).ok()?;
    fields.retain(|_, json| json.get() != "null");
    Some(fields)
}

/// Writes a string unescaped, and anything else as raw JSON, so that a number keeps all its digits.
fn field_content(json: &RawValue, out: Output<'_>) -> Result<(), ValueError> {
    let raw = json.get();
    match raw.strip_circumfix('"', '"') {
        Some(text) => unescape(text, out)?,
        None => out(raw.as_bytes()),
    }
    Ok(())
}

fn unescape(mut text: &str, out: Output<'_>) -> Result<(), ValueError> {
    while let Some(at) = text.find('\\') {
        out(&text.as_bytes()[..at]);
        let (ch, rest) = split_escape(&text[at..])
            .ok_or(ValueError::Unsupported("has an invalid Unicode escape in this field"))?;
        out(ch.encode_utf8(&mut [0; 4]).as_bytes());
        text = rest;
    }
    out(text.as_bytes());
    Ok(())
}

/// Decodes the JSON escape at the start of `text`. Returns its character and the remaining text.
fn split_escape(text: &str) -> Option<(char, &str)> {
    const UNIT_LEN: usize = r"\uXXXX".len();
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let (ch, length) = match text[1..].chars().next()? {
        'b' => ('\x08', 2),
        'f' => ('\x0c', 2),
        'n' => ('\n', 2),
        'r' => ('\r', 2),
        't' => ('\t', 2),
        'u' => {
            let units = [unit(text), text.get(UNIT_LEN..).and_then(unit)];
            let ch = char::decode_utf16(units.into_iter().flatten()).next()?.ok()?;
            (ch, UNIT_LEN * ch.len_utf16())
        }
        literal => (literal, 2),
    };
    Some((ch, text.get(length..)?))
}
