//! What the functions of a template do to a value.
//!
//! Each function hands its output over piece by piece. It runs twice: to count the bytes, and to write them
//! into locked memory.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use keyhole_domain::{MAX_SECRET_BYTES, TemplateFunction, strip_bom};
use keyhole_secmem::SecretBytes;
use serde_json::value::RawValue;

use super::ValueFault;

type Output<'a> = &'a mut dyn FnMut(&[u8]);

pub(super) fn apply(function: &TemplateFunction, value: &[u8]) -> Result<SecretBytes, ValueFault> {
    let mut size = 0;
    write(function, value, &mut |piece| size += piece.len())?;
    if size > MAX_SECRET_BYTES {
        return Err(ValueFault::TooLarge);
    }
    let mut result = SecretBytes::zeroed(size)?;
    let mut at = 0;
    write(function, value, &mut |piece| {
        result.as_mut_slice()[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    })?;
    Ok(result)
}

fn write(function: &TemplateFunction, value: &[u8], out: Output<'_>) -> Result<(), ValueFault> {
    let refuse = |is_unfit: bool, why| if is_unfit { Err(ValueFault::Unfit(why)) } else { Ok(()) };
    match function {
        TemplateFunction::Field(key) => field(value, key, out)?,
        TemplateFunction::Trim => out(value.trim_ascii()),
        TemplateFunction::Base64 => {
            for bytes in value.chunks(3) {
                let mut letters = [0; 4];
                let length = STANDARD.encode_slice(bytes, &mut letters).unwrap_or_default();
                out(&letters[..length]);
            }
        }
        TemplateFunction::Base64Decode => decode_base64(value, out)
            .ok_or(ValueFault::Unfit("is not Base64, which base64decode needs"))?,
        TemplateFunction::Properties => {
            let unfit =
                ValueFault::Unfit("is not UTF-8, which properties needs: put base64 before it");
            properties(str::from_utf8(value).map_err(|_| unfit)?, out);
        }
        TemplateFunction::Env => env(value, out)?,
        TemplateFunction::Json => {
            let text = str::from_utf8(value);
            json(
                text.map_err(|_| {
                    ValueFault::Unfit("is not UTF-8, which json needs: put base64 before it")
                })?,
                out,
            );
        }
        // A space must not become `+`, which only forms decode.
        TemplateFunction::Url => {
            for byte in value {
                match byte {
                    b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                        out(&[*byte])
                    }
                    _ => out(&[b'%', digit(u32::from(*byte), 1), digit(u32::from(*byte), 0)]),
                }
            }
        }
        TemplateFunction::Sh => {
            refuse(
                value.contains(&0),
                "has a NUL byte, which no shell can hold: put base64 before sh",
            )?;
            out(b"'");
            escape_single_quotes(value, out);
            out(b"'");
        }
        TemplateFunction::Dotenv => {
            let has_pair = value.windows(2).any(|pair| pair == b"${" || pair == br"\\");
            let has_sign = value.iter().any(|byte| b"'\r\0".contains(byte));
            refuse(
                has_pair || has_sign || value.ends_with(br"\") || str::from_utf8(value).is_err(),
                r"has ', ${, \\, a last \, a carriage return or a byte that is no text, on which the readers of .env files disagree: choose another value, or use sh",
            )?;
            [b"'", value, b"'"].into_iter().for_each(out);
        }
        TemplateFunction::Pgpass => {
            let has_break = value.iter().any(|byte| b"\n\r\0".contains(byte));
            refuse(
                has_break,
                "has a line break or a NUL byte, which .pgpass cannot hold: put trim before pgpass",
            )?;
            value.iter().for_each(|byte| {
                if br":\".contains(byte) { out(&[b'\\', *byte]) } else { out(&[*byte]) }
            });
        }
    }
    Ok(())
}

fn escape_single_quotes(text: &[u8], out: Output<'_>) {
    for byte in text {
        if *byte == b'\'' { out(br"'\''") } else { out(&[*byte]) }
    }
}

/// Accepts both alphabets, line breaks and missing padding.
fn decode_base64(text: &[u8], out: Output<'_>) -> Option<()> {
    let end = text.iter().rposition(|byte| *byte != b'=' && !byte.is_ascii_whitespace())?;
    let mut letters = text[..=end].iter().filter(|byte| !byte.is_ascii_whitespace()).peekable();
    while letters.peek().is_some() {
        let mut group = [0; 4];
        let mut count = 0;
        for letter in letters.by_ref().take(4) {
            group[count] = match letter {
                b'-' => b'+',
                b'_' => b'/',
                other => *other,
            };
            count += 1;
        }
        let mut bytes = [0; 3];
        let length = STANDARD_NO_PAD.decode_slice(&group[..count], &mut bytes).ok()?;
        out(&bytes[..length]);
    }
    Some(())
}

/// Writes only ASCII, because some programs read these files as Latin-1 and others as UTF-8.
fn properties(text: &str, out: Output<'_>) {
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(special @ (b'\\' | b' ' | b'=' | b':' | b'#' | b'!')) => out(&[b'\\', special]),
            Ok(plain) if plain.is_ascii_graphic() => out(&[plain]),
            _ => unicode_escape(unit.into(), out),
        }
    }
}

fn env(value: &[u8], out: Output<'_>) -> Result<(), ValueFault> {
    let fields = fields(value).ok_or(ValueFault::Unfit("is not a JSON object, which env needs"))?;
    let mut separator = "";
    for (key, json) in fields {
        if !key.starts_with(|first: char| !first.is_ascii_digit())
            || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        {
            return Err(ValueFault::Unfit(
                "has a key that is no name for a variable: for env, use only letters, digits and _, and no digit first",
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
            return Err(ValueFault::Unfit("has a NUL byte in a field, which no variable can hold"));
        }
        out(b"'");
        separator = "\n";
    }
    Ok(())
}

fn unicode_escape(number: u32, out: Output<'_>) {
    out(br"\u");
    out(&[3, 2, 1, 0].map(|place| digit(number, place)));
}

/// The hexadecimal digit at this place of a number, counted from the right.
fn digit(number: u32, place: u32) -> u8 {
    b"0123456789ABCDEF"[(number >> (4 * place) & 15) as usize]
}

/// YAML and TOML refuse more characters than JSON does, and YAML takes some for line breaks.
fn json(text: &str, out: Output<'_>) {
    out(b"\"");
    for letter in text.chars() {
        match letter {
            '"' => out(br#"\""#),
            '\\' => out(br"\\"),
            '\n' => out(br"\n"),
            '\0'..' '
            | '\x7f'..='\u{9f}'
            | '\u{2028}'
            | '\u{2029}'
            | '\u{feff}'
            | '\u{fffe}'
            | '\u{ffff}' => unicode_escape(letter.into(), out),
            _ => out(letter.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    out(b"\"");
}

fn field(value: &[u8], key: &str, out: Output<'_>) -> Result<(), ValueFault> {
    let fields = fields(value).ok_or_else(|| ValueFault::NoObject(key.to_owned()))?;
    field_content(fields.get(key).ok_or_else(|| ValueFault::NoField(key.to_owned()))?, out)
}

/// The fields of a JSON object that are not `null`.
fn fields(value: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
    let value = strip_bom(value).trim_ascii_start();
    // The library copies a text into its error, and each text that it decodes. So it sees only an object, and
    // decodes only the keys.
    if !value.starts_with(b"{") {
        return None;
    }
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(value).ok()?;
    fields.retain(|_, json| json.get() != "null");
    Some(fields)
}

/// A text gives its content. All else gives its JSON, so that a number keeps each digit.
fn field_content(json: &RawValue, out: Output<'_>) -> Result<(), ValueFault> {
    let found = json.get();
    match found.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        Some(text) => {
            unescape(text, out).ok_or(ValueFault::Unfit("has half of a character in this field"))
        }
        None => {
            out(found.as_bytes());
            Ok(())
        }
    }
}

fn unescape(mut text: &str, out: Output<'_>) -> Option<()> {
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    while let Some(at) = text.find('\\') {
        out(&text.as_bytes()[..at]);
        text = &text[at..];
        let (letter, length) = match text[1..].chars().next()? {
            'b' => ('\x08', 2),
            'f' => ('\x0c', 2),
            'n' => ('\n', 2),
            'r' => ('\r', 2),
            't' => ('\t', 2),
            'u' => {
                let units = [unit(text), text.get(6..).and_then(unit)];
                let letter = char::decode_utf16(units.into_iter().flatten()).next()?.ok()?;
                (letter, 6 * letter.len_utf16())
            }
            same => (same, 2),
        };
        out(letter.encode_utf8(&mut [0; 4]).as_bytes());
        text = text.get(length..)?;
    }
    out(text.as_bytes());
    Some(())
}
