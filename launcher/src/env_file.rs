//! Parses the file of `--env-file`: lines of `NAME=VALUE`, quoted as for a shell.
//!
//! Invariants: each value equals what `set -a; . FILE` would yield, or the file is rejected; the
//! exception is that operators, such as a URL's `&`, stay literal. No error quotes the file.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt;

use crate::variable::check_value;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EnvFileError {
    line: usize,
    reason: &'static str,
}

impl fmt::Display for EnvFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

/// Returns the variables in file order.
pub(crate) fn parse(file: &[u8]) -> Result<Vec<(OsString, OsString)>, EnvFileError> {
    let mut rest = file.strip_prefix(UTF8_BOM).unwrap_or(file);
    let mut variables = Vec::new();
    loop {
        take_while(&mut rest, |byte| b" \t\n".contains(&byte));
        let start = file.len() - rest.len();
        let error = |reason| EnvFileError {
            line: 1 + file[..start].iter().filter(|byte| **byte == b'\n').count(),
            reason,
        };
        match rest {
            [] => return Ok(variables),
            [b'\r'] | [b'\r', b'\r' | b'\n', ..] => rest = &rest[1..],
            [b'\r', ..] => {
                return Err(error("a line ends with CR alone: save the file with LF or CRLF"));
            }
            [b'#', ..] => {
                take_while(&mut rest, |byte| !b"\r\n".contains(&byte));
            }
            _ => variables.push(parse_assignment(&mut rest).map_err(error)?),
        }
    }
}

fn take_while<'a>(rest: &mut &'a [u8], predicate: impl Fn(u8) -> bool) -> &'a [u8] {
    let (prefix, after) = rest.split_at(rest.iter().take_while(|byte| predicate(**byte)).count());
    *rest = after;
    prefix
}

fn parse_assignment(rest: &mut &[u8]) -> Result<(OsString, OsString), &'static str> {
    *rest = rest.strip_prefix(b"export ").unwrap_or(rest).trim_ascii_start();
    let name = take_while(rest, |byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if name.first().is_none_or(u8::is_ascii_digit) || !rest.starts_with(b"=") {
        return Err(
            "write NAME=VALUE in UTF-8, with letters, digits and _ in the name, and no space before =",
        );
    }
    *rest = &rest[1..];
    let value = parse_value(rest)?;
    take_while(rest, |byte| b" \t".contains(&byte));
    if !matches!(rest, [] | [b'\r' | b'\n' | b'#', ..]) {
        return Err(
            "the value has a space outside quotes: put it in single quotes, or add | sh in the \
             template",
        );
    }
    check_value(name, &value)?;
    Ok((OsString::from_vec(name.to_vec()), OsString::from_vec(value)))
}

fn parse_value(rest: &mut &[u8]) -> Result<Vec<u8>, &'static str> {
    const SPECIAL: &[u8] = b"$`\\";
    const EXPANSION_ERROR: &str = r"the value has $, ` or \ outside single quotes, which a shell would expand: put it in single quotes, or add | sh in the template";
    let mut value = Vec::new();
    let initial_len = rest.len();
    loop {
        let is_start = rest.len() == initial_len;
        let plain = take_while(rest, |byte| {
            !byte.is_ascii_whitespace() && !b"'\"".contains(&byte) && !SPECIAL.contains(&byte)
        });
        // A shell expands `~` at the start of the value, and after each colon. It expands `~word`
        // only if that user exists, and a password may start like that.
        let mut segments = plain.split(|byte| *byte == b':');
        if !is_start {
            // The first segment follows a quote.
            segments.next();
        }
        if segments.filter_map(tilde_user).any(|user| user.is_empty() || is_in_etc_passwd(user)) {
            return Err(
                "the value has a ~ outside quotes, which a shell would expand: write the full \
                 path or quote it, or add | sh in the template",
            );
        }
        value.extend(plain);

        match *rest {
            [b'\\', b'\'', after @ ..] => {
                value.push(b'\'');
                *rest = after;
            }
            [quote @ (b'\'' | b'"'), after @ ..] => {
                *rest = after;
                let quoted = take_while(rest, |byte| byte != *quote);
                if *quote == b'"' && quoted.iter().any(|byte| SPECIAL.contains(byte)) {
                    return Err(EXPANSION_ERROR);
                }
                value.extend(quoted);
                *rest = rest.get(1..).ok_or(
                    "a quote is not closed: put the value in single quotes, or add | sh in the \
                     template",
                )?;
            }
            [b'$' | b'`' | b'\\', ..] => return Err(EXPANSION_ERROR),
            _ => return Ok(value),
        }
    }
}

/// Returns `USER` for `~USER`, alone or before a slash. It is empty for a plain `~`.
fn tilde_user(mut text: &[u8]) -> Option<&[u8]> {
    take_while(&mut text, |byte| byte != b'/').strip_prefix(b"~")
}

fn is_in_etc_passwd(user: &[u8]) -> bool {
    let users = std::fs::read("/etc/passwd").unwrap_or_default();
    users
        .split(|byte| *byte == b'\n')
        .any(|line| line.split(|byte| *byte == b':').next() == Some(user))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_bom_crlf_comments_and_quotes() {
        let file = "\u{feff}# it's\r\n\r\nexport A=x#y # z\r\n  B='it'\\''s\n$x'\"y z\"\r\nURL=a?b=1&c=%20\nC=";
        let expected = [("A", "x#y"), ("B", "it's\n$xy z"), ("URL", "a?b=1&c=%20"), ("C", "")];
        assert_eq!(
            parse(file.as_bytes()).unwrap(),
            expected.map(|(name, value)| (name.into(), value.into()))
        );
    }

    #[test]
    fn accepted_values_match_the_shell() {
        let pieces = ["", "a", "root", "~", ":", "/", "'", "\"", "\\", "$", "#", " ", "*", "\n"];
        let mut lines = vec!["V=".to_owned()];
        for _ in 0..4 {
            lines =
                lines.iter().flat_map(|start| pieces.map(|end| format!("{start}{end}"))).collect();
        }
        lines.retain(|line| parse(line.as_bytes()).is_ok());
        assert!(lines.len() > 5000);
        for lines in lines.chunks(1000) {
            let script: String =
                lines.iter().flat_map(|line| [line, "\nprintf '%s|' \"$V\"\n"]).collect();
            let shell = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            let mut theirs = str::from_utf8(&shell.stdout).unwrap().split('|');
            for line in lines {
                assert_eq!(parse(line.as_bytes()).unwrap()[0].1.to_str(), theirs.next(), "{line}");
            }
        }
    }

    #[test]
    fn shell_expansions_are_rejected_with_the_line_number() {
        for line in [
            "hunter2",
            "B = x",
            "1B=x",
            "B=a b",
            "B=$x",
            "B=\"`x`\"",
            "B=a\\b",
            "B='x",
            "B='\0'",
            "# x\rB=1",
            "B=1\rC=2",
            "B=~",
            "B=a:~/x",
            "B=~root",
        ] {
            let error = parse(format!("A='1\n2'\n{line}\n").as_bytes()).unwrap_err();
            assert_eq!(error.line, 3, "{line}");
        }
    }
}
