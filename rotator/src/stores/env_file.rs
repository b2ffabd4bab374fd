//! Reads a `.env` file, as far as Compose, python-dotenv and npm's dotenv agree on it.
//!
//! Invariant: an error has the line and the reason, but no part of a value.

use std::collections::BTreeMap;

use zeroize::Zeroizing;

use super::fetch::FieldValue;

/// The largest file.
pub const MAX_FILE_BYTES: usize = 4 << 20;

const BLANKS: [char; 2] = [' ', '\t'];

/// One variable of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct EnvVariable {
    /// The line in which it begins.
    pub line: usize,
    /// Its name.
    pub name: String,
    /// Its value, which may be empty.
    pub value: FieldValue,
}

/// How values are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnvDialect {
    /// What readers differ on is refused.
    Common,
    /// What readers differ on stays as it is written.
    Literal,
}

/// Why a file is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct EnvFileError {
    line: usize,
    why: String,
}

/// The variables of a file, in its order.
pub fn parse(bytes: &[u8], dialect: EnvDialect) -> Result<Vec<EnvVariable>, EnvFileError> {
    let text = Zeroizing::new(as_text(bytes)?.replace("\r\n", "\n"));
    let mut rest = text.trim_start_matches('\u{feff}');
    let mut line = 1;
    let mut variables = Vec::<EnvVariable>::new();
    let mut places = BTreeMap::<&str, usize>::new();
    while !rest.is_empty() {
        let refuse = |why: String| EnvFileError { line, why };
        let mut after = rest;
        if let Some((name, value)) = assignment(&mut after, dialect).map_err(refuse)? {
            let variable = EnvVariable { line, name: name.to_owned(), value };
            match places.get(name).map(|place| &mut variables[*place]) {
                None => {
                    places.insert(name, variables.len());
                    variables.push(variable);
                }
                Some(first) if first.value == variable.value || dialect == EnvDialect::Literal => {
                    *first = variable
                }
                Some(first) => {
                    let why = format!(
                        "{name} has another value in line {}; remove one, or take the last with --literal",
                        first.line
                    );
                    return Err(refuse(why));
                }
            }
        }
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    Ok(variables)
}

fn as_text(bytes: &[u8]) -> Result<&str, EnvFileError> {
    let refuse = |at: usize, why: &str| EnvFileError {
        line: 1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count(),
        why: why.to_owned(),
    };
    let not_utf8 = "this is not UTF-8, but perhaps UTF-16 or Latin-1; save the file as UTF-8";
    let text = std::str::from_utf8(bytes).map_err(|error| refuse(error.valid_up_to(), not_utf8))?;
    let lone_return = text.match_indices('\r').find(|(at, _)| bytes.get(at + 1) != Some(&b'\n'));
    match (text.find('\0'), lone_return) {
        (Some(at), _) => Err(refuse(at, not_utf8)),
        (_, Some((at, _))) => {
            Err(refuse(at, "a line ends with CR alone; save the file with LF or CRLF"))
        }
        _ => Ok(text),
    }
}

/// Takes the rest of the present line from `rest`.
fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    *rest = after;
    line
}

/// Takes one assignment, comment or empty line from `rest`.
fn assignment<'a>(
    rest: &mut &'a str,
    dialect: EnvDialect,
) -> Result<Option<(&'a str, FieldValue)>, String> {
    let start = rest.trim_start_matches(BLANKS);
    let first = take_line(rest).trim_start_matches(BLANKS);
    if first.trim().is_empty() || first.starts_with('#') {
        return Ok(None);
    }
    let is_name = |name: &str| {
        !name.is_empty()
            && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_.-".contains(&it))
    };
    let no_assignment = || {
        "this is not NAME=VALUE; a name has only letters, digits and _.-, and a value of several lines needs quotes".to_owned()
    };
    let (left, right) = first.split_once('=').ok_or_else(no_assignment)?;
    let name = left.trim_end_matches(BLANKS);
    let name = name
        .strip_prefix("export")
        .filter(|it| it.starts_with(BLANKS))
        .unwrap_or(name)
        .trim_start_matches(BLANKS);
    if !is_name(name) {
        return Err(no_assignment());
    }
    let value = start[left.len() + 1..].trim_start_matches(BLANKS);
    // The line before may have lost its quotes, and then this "name" is a piece of a value. So errors do not have it.
    let (value, doubt) = match value.chars().next() {
        Some(quote @ ('\'' | '"')) => {
            *rest = &value[1..];
            quoted(rest, quote)?
        }
        _ => unquoted(right),
    };
    match doubt.filter(|_| dialect == EnvDialect::Common) {
        Some(what) => Err(format!(
            "the value has {what}, which programs read in different ways; put it in single quotes, or take each value as it is written with --literal"
        )),
        None => Ok(Some((name, FieldValue::new(value)))),
    }
}

/// A value, and what in it is read in different ways.
type DoubtedValue = (String, Option<&'static str>);

fn variable_in(value: &str) -> Option<&'static str> {
    let begins_name = |it: char| it.is_ascii_alphabetic() || it == '_' || it == '{';
    let mut after_dollars = value.split('$').skip(1);
    // Compose makes one dollar of two.
    (value.contains("$$") || after_dollars.any(|it| it.starts_with(begins_name)))
        .then_some("a $ before a name, a brace or another $")
}

fn unquoted(text: &str) -> DoubtedValue {
    let comment = text.match_indices('#').find(|(at, _)| text[..*at].ends_with(BLANKS));
    let value = comment.map_or(text, |(at, _)| &text[..at]).trim_matches(BLANKS);
    let hash = value.contains('#').then_some("a # without quotes");
    let backticks =
        (value.starts_with('`') && value.ends_with('`')).then_some("backticks around it");
    let space = (value != value.trim()).then_some("an invisible space at its beginning or end");
    let padding = (value == "=").then_some("only a =, like the last line of Base64 without quotes");
    (value.to_owned(), variable_in(value).or(hash).or(backticks).or(space).or(padding))
}

/// `rest` begins after the opening quote.
fn quoted(rest: &mut &str, quote: char) -> Result<DoubtedValue, String> {
    let mut is_escaped = false;
    let is_end = |letter: char| {
        let ends = letter == quote && !is_escaped;
        is_escaped = quote == '"' && letter == '\\' && !is_escaped;
        ends
    };
    let end = rest.find(is_end).ok_or_else(|| format!("the quote {quote} is never closed"))?;
    let value = &rest[..end];
    *rest = &rest[end + 1..];
    let after = take_line(rest).trim_start_matches(BLANKS);
    if !after.is_empty() && !after.starts_with('#') {
        return Err(format!(
            "text follows the closing quote {quote}; put the value in the other kind of quotes"
        ));
    }
    if quote == '\'' {
        return Ok((value.to_owned(), None));
    }
    let backslash = value.split('\\').skip(1).any(|after| !after.starts_with('n'));
    let doubt =
        variable_in(value).or(backslash.then_some("a backslash before something else than n"));
    Ok((doubt.map_or_else(|| value.replace("\\n", "\n"), |_| value.to_owned()), doubt))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str, dialect: EnvDialect) -> Vec<String> {
        let text_of = |it: &EnvVariable| {
            format!("{} {}={}", it.line, it.name, str::from_utf8(it.value.as_slice()).unwrap())
        };
        parse(text.as_bytes(), dialect).unwrap().iter().map(text_of).collect()
    }

    #[test]
    fn what_readers_agree_on_is_taken() {
        let text = "# top\n\nexport A = b=c  # note\n B='x $Y # \\n'\nC=\"1\\n2\" # note\nD=\"3\n4\"\nE=\nexport=5$\nE=''\nF=a\\b";
        let wanted = [
            "3 A=b=c",
            "4 B=x $Y # \\n",
            "5 C=1\n2",
            "6 D=3\n4",
            "10 E=",
            "9 export=5$",
            "11 F=a\\b",
        ];
        assert_eq!(values(text, EnvDialect::Common), wanted);
        assert_eq!(
            values(&format!("\u{feff}{}\r\n", text.replace('\n', "\r\n")), EnvDialect::Common),
            wanted
        );
    }

    #[test]
    fn what_readers_differ_on_needs_literal() {
        for (written, literal) in [
            ("hun$ter", "hun$ter"),
            ("\"hun${ter}\"", "hun${ter}"),
            ("hun$$1", "hun$$1"),
            ("hun#ter", "hun#ter"),
            ("=", "="),
            ("`hun`", "`hun`"),
            ("hun\u{a0}", "hun\u{a0}"),
            (r#""hun\"ter""#, r#"hun\"ter"#),
            (r#""hun\\n""#, r"hun\\n"),
        ] {
            let text = format!("A=1\nB={written}\n");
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
        assert!(error.starts_with("line 2: A has another value in line 1"), "{error}");
        assert_eq!(values("A=1\nA=2", EnvDialect::Literal), ["2 A=2"]);
    }

    #[test]
    fn a_broken_file_is_refused_with_its_line() {
        for (text, wanted) in [
            (&b"A=1\nhunter2"[..], "line 2: this is not NAME=VALUE"),
            (b"A=1\nB: hunter2=", "line 2: this is not NAME=VALUE"),
            (b"A='hunter2\nB=1", "line 1: the quote ' is never closed"),
            (b"A='hun'ter2", "line 1: text follows"),
            (b"A=1\nB=hunter\xe4", "line 2: this is not UTF-8"),
            (b"A\0=\0", "line 1: this is not UTF-8"),
            (b"A=1\rB=hunter2\r", "line 1: a line ends with CR"),
        ] {
            let error = parse(text, EnvDialect::Literal).unwrap_err().to_string();
            assert!(error.starts_with(wanted) && !error.contains("hun"), "{error}");
        }
    }
}
