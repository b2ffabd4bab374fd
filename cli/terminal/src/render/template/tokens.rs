//! Splits an action, the text between `{{` and `}}`, into tokens.

use super::{TemplateError, fail};
use crate::render::datum::Datum;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    /// A function or a constant.
    Word(String),
    /// `.A.B`, or `.` without names.
    Path(Vec<String>),
    /// `$name`. The name is empty for `$`, the outermost value.
    Variable(String),
    Literal(Datum),
    Pipe,
    Open,
    Close,
    Comma,
    /// `:=`
    Declare,
    /// `=`
    Assign,
}

/// Splits an action into tokens. The flag tells whether there is no space between a token and the
/// previous token.
pub(super) fn tokens(text: &str) -> Result<Vec<(Token, bool)>, TemplateError> {
    let mut found = Vec::new();
    let mut rest = text;
    let mut joined = false;
    while let Some(c) = rest.chars().next() {
        if c.is_whitespace() {
            rest = &rest[c.len_utf8()..];
            joined = false;
            continue;
        }
        let (token, length) = token(rest, c)?;
        found.push((token, joined));
        rest = &rest[length..];
        joined = true;
    }
    Ok(found)
}

fn token(rest: &str, first: char) -> Result<(Token, usize), TemplateError> {
    let word_end = |from: usize, dots: bool| {
        rest[from..]
            .find(|c: char| !(c.is_alphanumeric() || c == '_' || (dots && c == '.')))
            .map_or(rest.len(), |at| from + at)
    };
    match first {
        '|' => Ok((Token::Pipe, 1)),
        '(' => Ok((Token::Open, 1)),
        ')' => Ok((Token::Close, 1)),
        ',' => Ok((Token::Comma, 1)),
        '=' => Ok((Token::Assign, 1)),
        ':' if rest.starts_with(":=") => Ok((Token::Declare, 2)),
        '$' => {
            let end = word_end(1, false);
            Ok((Token::Variable(rest[1..end].to_owned()), end))
        }
        '.' => {
            let end = word_end(1, true);
            let path: Vec<String> = match &rest[1..end] {
                "" => Vec::new(),
                path => path.split('.').map(str::to_owned).collect(),
            };
            if path.iter().any(String::is_empty) {
                return fail(format!("{:?} is not a field", &rest[..end]));
            }
            Ok((Token::Path(path), end))
        }
        '"' => quoted(rest),
        '`' => match rest[1..].find('`') {
            Some(end) => Ok((Token::Literal(Datum::from(&rest[1..=end])), end + 2)),
            None => fail("a quote is not closed"),
        },
        c if c.is_alphanumeric() || c == '_' => {
            let end = word_end(0, false);
            Ok((Token::Word(rest[..end].to_owned()), end))
        }
        c => fail(format!("unexpected {c:?} in {{{{{rest}}}}}")),
    }
}

fn quoted(rest: &str) -> Result<(Token, usize), TemplateError> {
    let mut text = String::new();
    let mut chars = rest.char_indices().skip(1);
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Ok((Token::Literal(Datum::Text(text)), at + 1)),
            '\\' => match chars.next() {
                Some((_, 'n')) => text.push('\n'),
                Some((_, 't')) => text.push('\t'),
                Some((_, c @ ('"' | '\\'))) => text.push(c),
                _ => return fail("only \\n, \\t, \\\" and \\\\ may follow a backslash in quotes"),
            },
            c => text.push(c),
        }
    }
    fail("a quote is not closed")
}
