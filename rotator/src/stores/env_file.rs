//! Reads a `.env` file, as far as Compose, python-dotenv and npm's dotenv agree on it.
//!
//! Invariant: an error has the line and the reason, but no part of a value.

mod value;

use std::collections::BTreeMap;

use keyhole_domain::strip_bom_str;
use zeroize::Zeroizing;

use self::value::{Caveat, UnexpandedValue};
use super::fetch::FieldValue;

/// The limit for the file's size, and separately for the bytes that its references add.
pub const MAX_FILE_BYTES: usize = 4 << 20;

const BLANKS: [char; 2] = [' ', '\t'];

#[derive(Debug, PartialEq, Eq)]
pub struct EnvVariable {
    /// The line on which the assignment starts.
    pub line: usize,
    pub name: String,
    /// May be empty.
    pub value: FieldValue,
    /// What other parsers read differently in this value, phrased to follow the word "has".
    pub caveat: Option<&'static str>,
}

/// How values are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnvDialect {
    /// Expands references to earlier lines. Rejects syntax on which parsers disagree, unless it is
    /// in single quotes.
    Common,
    /// Keeps references and ambiguous syntax verbatim.
    Literal,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct EnvFileError {
    line: usize,
    reason: String,
}

/// Returns the variables in file order.
pub fn parse(bytes: &[u8], dialect: EnvDialect) -> Result<Vec<EnvVariable>, EnvFileError> {
    let text = Zeroizing::new(decode(bytes)?.replace("\r\n", "\n"));
    let mut rest = strip_bom_str(&text);
    let mut line = 1;
    let mut variables = Variables::default();
    while !rest.is_empty() {
        let to_error = |reason: String| EnvFileError { line, reason };
        let mut after = rest;
        if let Some((name, raw)) = parse_assignment(&mut after).map_err(to_error)? {
            variables.add(line, name, &raw, dialect).map_err(to_error)?;
        }
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    Ok(variables.in_order)
}

/// The variables parsed so far.
#[derive(Default)]
struct Variables<'a> {
    in_order: Vec<EnvVariable>,
    positions: BTreeMap<&'a str, usize>,
    expanded_bytes: usize,
}

impl<'a> Variables<'a> {
    fn add(
        &mut self,
        line: usize,
        name: &'a str,
        raw: &UnexpandedValue<'_>,
        dialect: EnvDialect,
    ) -> Result<(), String> {
        let (value, caveat) = self.evaluate(raw, dialect)?;
        let variable = EnvVariable { line, name: name.to_owned(), value, caveat };
        match self.positions.get(name).map(|position| &mut self.in_order[*position]) {
            None => {
                self.positions.insert(name, self.in_order.len());
                self.in_order.push(variable);
            }
            Some(first) if first.value == variable.value || dialect == EnvDialect::Literal => {
                *first = variable
            }
            Some(first) => {
                return Err(format!(
                    "{name} already has a different value in line {}; remove one, or add \
                     --literal to use the last value",
                    first.line
                ));
            }
        }
        Ok(())
    }

    fn evaluate(
        &mut self,
        raw: &UnexpandedValue<'_>,
        dialect: EnvDialect,
    ) -> Result<(FieldValue, Option<&'static str>), String> {
        let pieces = raw.pieces();
        let mut caveat = match (raw.caveat(), dialect) {
            // Omit the name: if the previous line lost its quotes, the name is part of a value.
            (Some(Caveat::Ambiguous(syntax)), EnvDialect::Common) => {
                return Err(format!(
                    "the value has {syntax}, which .env parsers interpret differently; put it in \
                     single quotes, or add --literal to import all values as written"
                ));
            }
            (Some(Caveat::Ambiguous(syntax)), EnvDialect::Literal) => {
                return Ok((FieldValue::new(raw.text), Some(syntax)));
            }
            (_, EnvDialect::Literal) if pieces.len() > 1 => {
                return Ok((FieldValue::new(raw.text), Some("a reference")));
            }
            (Some(Caveat::Misread(syntax)), _) => Some(syntax),
            (None, _) => None,
        };
        let mut value = Zeroizing::new(Vec::new());
        for (text, reference) in pieces {
            value.extend(raw.unescape(text).as_bytes());
            let Some(name) = reference else { continue };
            let earlier = self.positions.get(name).map(|position| &self.in_order[*position]).ok_or(
                "the value refers to a variable that no earlier line sets; set that first, or put the value in single quotes if it is plain text",
            )?;
            self.expanded_bytes += earlier.value.as_slice().len();
            if self.expanded_bytes > MAX_FILE_BYTES {
                return Err(format!(
                    "the references add more than {} MiB; split the file",
                    MAX_FILE_BYTES >> 20
                ));
            }
            if earlier.caveat.is_some() {
                caveat = Some("a reference to an ambiguous value");
            }
            value.extend(earlier.value.as_slice());
        }
        Ok((FieldValue::new(value.as_slice()), caveat))
    }
}

fn decode(bytes: &[u8]) -> Result<&str, EnvFileError> {
    let to_error = |at: usize, reason: &str| EnvFileError {
        line: 1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count(),
        reason: reason.to_owned(),
    };
    let not_utf8 = "this is not UTF-8, but perhaps UTF-16 or Latin-1; save the file as UTF-8";
    let text =
        std::str::from_utf8(bytes).map_err(|error| to_error(error.valid_up_to(), not_utf8))?;
    let lone_return = text.match_indices('\r').find(|(at, _)| bytes.get(at + 1) != Some(&b'\n'));
    match (text.find('\0'), lone_return) {
        (Some(at), _) => Err(to_error(at, not_utf8)),
        (_, Some((at, _))) => {
            Err(to_error(at, "a line ends with CR alone; save the file with LF or CRLF"))
        }
        _ => Ok(text),
    }
}

/// Consumes the current line of `rest`.
fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    *rest = after;
    line
}

/// Consumes one assignment, comment or blank line of `rest`.
fn parse_assignment<'a>(
    rest: &mut &'a str,
) -> Result<Option<(&'a str, UnexpandedValue<'a>)>, String> {
    let start = rest.trim_start_matches(BLANKS);
    let first = take_line(rest).trim_start_matches(BLANKS);
    if first.trim().is_empty() || first.starts_with('#') {
        return Ok(None);
    }
    let no_assignment = || {
        "this is not NAME=VALUE; a name has only letters, digits and _.-, and a value of several lines needs quotes".to_owned()
    };
    let (left, right) = first.split_once('=').ok_or_else(no_assignment)?;
    let name = left.trim_end_matches(BLANKS);
    let name = name
        .strip_prefix("export")
        .filter(|tail| tail.starts_with(BLANKS))
        .unwrap_or(name)
        .trim_start_matches(BLANKS);
    if !is_valid_name(name) {
        return Err(no_assignment());
    }
    let value = start[left.len() + 1..].trim_start_matches(BLANKS);
    let raw = match value.chars().next() {
        Some(quote @ ('\'' | '"')) => {
            *rest = &value[1..];
            UnexpandedValue::quoted(rest, quote)?
        }
        _ => UnexpandedValue::unquoted(right),
    };
    Ok(Some((name, raw)))
}

fn is_valid_name(name: &str) -> bool {
    !name.is_empty()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str, dialect: EnvDialect) -> Vec<String> {
        let describe = |variable: &EnvVariable| {
            format!(
                "{} {}={}",
                variable.line,
                variable.name,
                str::from_utf8(variable.value.as_slice()).unwrap()
            )
        };
        parse(text.as_bytes(), dialect).unwrap().iter().map(describe).collect()
    }

    #[test]
    fn accepts_syntax_that_parsers_agree_on() {
        let text = "# top\n\nexport A = b=c  # note\n B='x $Y # \\n'\nC=\"1\\n2\" # note\nD=\"3\n4\"\nE=\nexport=5$\nE=''\nF=a\\b";
        let expected = [
            "3 A=b=c",
            "4 B=x $Y # \\n",
            "5 C=1\n2",
            "6 D=3\n4",
            "10 E=",
            "9 export=5$",
            "11 F=a\\b",
        ];
        assert_eq!(values(text, EnvDialect::Common), expected);
        assert_eq!(
            values(&format!("\u{feff}{}\r\n", text.replace('\n', "\r\n")), EnvDialect::Common),
            expected
        );
    }

    #[test]
    fn ambiguous_syntax_needs_literal() {
        for (raw, literal) in [
            ("hun$ter", "hun$ter"),
            ("\"hun${ter:-x}\"", "hun${ter:-x}"),
            ("hun$$1", "hun$$1"),
            ("hun#ter", "hun#ter"),
            ("=", "="),
            ("`hun`", "`hun`"),
            ("hun\u{a0}", "hun\u{a0}"),
            (r#""hun\"ter""#, r#"hun\"ter"#),
            (r#""hun\\n""#, r"hun\\n"),
        ] {
            let text = format!("A=1\nB={raw}\n");
            let error = parse(text.as_bytes(), EnvDialect::Common).unwrap_err().to_string();
            assert!(
                error.starts_with("line 2: ")
                    && error.contains("--literal")
                    && !error.contains("hun"),
                "{error}"
            );
            assert_eq!(values(&text, EnvDialect::Literal)[1], format!("2 B={literal}"));
        }
        assert_eq!(values("A= # set me\nB=\"1\\n2\"", EnvDialect::Literal), ["1 A=", "2 B=1\n2"]);
        let error = parse(b"A=1\nA=2", EnvDialect::Common).unwrap_err().to_string();
        assert!(error.starts_with("line 2: A already has a different value in line 1"), "{error}");
        assert_eq!(values("A=1\nA=2", EnvDialect::Literal), ["2 A=2"]);
    }

    #[test]
    fn a_reference_needs_an_earlier_line_and_has_a_limit() {
        let text = "A='$x\\n'\nB=\"${A}\\n${A}\"";
        assert_eq!(values(text, EnvDialect::Common)[1], "2 B=$x\\n\n$x\\n");
        assert!(parse(text.as_bytes(), EnvDialect::Literal).unwrap()[1].caveat.is_some());
        let doubling = (0..64).map(|n| format!("A{}=${{A{n}}}${{A{n}}}\n", n + 1));
        let bomb = format!("A0=x\n{}", doubling.collect::<String>());
        for (text, expected) in [("B=${A}\nA=1", "no earlier line"), (&bomb, "more than 4 MiB")] {
            let error = parse(text.as_bytes(), EnvDialect::Common).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_broken_file_is_refused_with_its_line() {
        for (text, expected) in [
            (&b"A=1\nhunter2"[..], "line 2: this is not NAME=VALUE"),
            (b"A=1\nB: hunter2=", "line 2: this is not NAME=VALUE"),
            (b"A='hunter2\nB=1", "line 1: the quote ' is never closed"),
            (b"A='hun'ter2", "line 1: text follows"),
            (b"A=1\nB=hunter\xe4", "line 2: this is not UTF-8"),
            (b"A\0=\0", "line 1: this is not UTF-8"),
            (b"A=1\rB=hunter2\r", "line 1: a line ends with CR"),
        ] {
            let error = parse(text, EnvDialect::Literal).unwrap_err().to_string();
            assert!(error.starts_with(expected) && !error.contains("hun"), "{error}");
        }
    }
}
