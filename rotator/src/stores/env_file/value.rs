//! The syntax of one value in a `.env` file, and where parsers disagree on it.

use zeroize::Zeroizing;

use super::{BLANKS, take_line};

/// Syntax that parsers treat differently.
#[derive(Clone, Copy)]
pub(super) enum Caveat {
    /// The author's intent is unclear.
    Ambiguous(&'static str),
    /// The intent is clear, but some parser yields a different value.
    Misread(&'static str),
}

/// A value's source text, without quotes and comment.
pub(super) struct UnexpandedValue<'a> {
    pub(super) text: &'a str,
    quote: Option<char>,
    /// Compose sees a comment only after a value and a space.
    has_unportable_comment: bool,
}

impl<'a> UnexpandedValue<'a> {
    pub(super) fn unquoted(line: &'a str) -> Self {
        let comment = line.match_indices('#').find(|(at, _)| line[..*at].ends_with(BLANKS));
        let before = comment.map_or(line, |(at, _)| &line[..at]);
        let text = before.trim_matches(BLANKS);
        let has_unportable_comment =
            comment.is_some() && (text.is_empty() || before.ends_with('\t'));
        Self { text, quote: None, has_unportable_comment }
    }

    /// `rest` begins after the opening quote.
    pub(super) fn quoted(rest: &mut &'a str, quote: char) -> Result<Self, String> {
        let mut is_escaped = false;
        let end = rest.find(|c| {
            let closes = c == quote && !is_escaped;
            is_escaped = quote == '"' && c == '\\' && !is_escaped;
            closes
        });
        let end = end.ok_or_else(|| format!("the quote {quote} is never closed"))?;
        let text = &rest[..end];
        *rest = &rest[end + 1..];
        let after = take_line(rest).trim_start_matches(BLANKS);
        if !after.is_empty() && !after.starts_with('#') {
            return Err(format!(
                "text follows the closing quote {quote}; put the value in the other kind of quotes"
            ));
        }
        Ok(Self { text, quote: Some(quote), has_unportable_comment: false })
    }

    /// Splits the value into literal pieces, each with the name of the `${NAME}` reference that
    /// follows it.
    pub(super) fn pieces(&self) -> Vec<(&'a str, Option<&'a str>)> {
        let mut pieces = Vec::new();
        let mut rest = self.text;
        while self.quote != Some('\'')
            && let Some((text, after)) = rest.split_once("${")
            && let Some((name, after)) = after.split_once('}')
            && !text.ends_with(['$', '\\'])
            && name.starts_with(is_name_start)
            && name.chars().all(|c| is_name_start(c) || c.is_ascii_digit())
        {
            pieces.push((text, Some(name)));
            rest = after;
        }
        pieces.push((rest, None));
        pieces
    }

    pub(super) fn unescape(&self, piece: &str) -> Zeroizing<String> {
        Zeroizing::new(if self.quote == Some('"') {
            piece.replace("\\n", "\n")
        } else {
            piece.to_owned()
        })
    }

    pub(super) fn caveat(&self) -> Option<Caveat> {
        use Caveat::{Ambiguous, Misread};
        let text = self.text;
        Some(match self.quote {
            Some('\'') if text.contains("${") => Misread("${ in single quotes"),
            Some('\'') if text.contains(r"\\") || text.ends_with('\\') => {
                Misread("a double or trailing backslash in single quotes")
            }
            Some('\'') => return None,
            _ if self.pieces().iter().any(|(text, _)| has_special_dollar(text)) => {
                Ambiguous("a $ expression other than ${NAME}")
            }
            Some(_) if text.split('\\').skip(1).any(|after| !after.starts_with('n')) => {
                Ambiguous("a backslash escape other than \\n")
            }
            Some(_) => return None,
            None if text.contains('#') => Ambiguous("a # without quotes"),
            None if text.starts_with('`') && text.ends_with('`') => {
                Ambiguous("backticks around it")
            }
            None if text != text.trim() => Ambiguous("an invisible space at its beginning or end"),
            None if text == "=" => {
                Ambiguous("only a =, like the last line of Base64 without quotes")
            }
            None if self.has_unportable_comment => {
                Misread("a comment after a tab or without a value")
            }
            None => return None,
        })
    }
}

fn is_name_start(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_'
}

fn has_special_dollar(text: &str) -> bool {
    // Compose collapses `$$` to `$`.
    text.match_indices('$').any(|(at, _)| {
        text[at + 1..].starts_with(|next| is_name_start(next) || matches!(next, '{' | '$'))
    })
}
