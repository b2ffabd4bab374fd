//! The syntax of systemd's `EnvironmentFile=`.

use std::iter::Peekable;
use std::str::Chars;

/// A line that is neither empty nor a comment. It has no `Debug`, because its value may be a PIN or a token.
pub struct Line {
    pub number: usize,
    pub name: String,
    /// `None` if the line has no `=`.
    pub value: Option<String>,
    pub has_comment: bool,
}

pub fn parse(text: &str) -> Vec<Line> {
    let mut reader = Reader { rest: text.chars().peekable(), line: 1 };
    let mut lines = Vec::new();
    loop {
        reader.take_while(char::is_whitespace);
        match reader.rest.peek() {
            None => return lines,
            Some('#' | ';') => reader.skip_line(),
            Some(_) => lines.push(reader.assignment()),
        }
    }
}

/// Quotes a value for the file, if necessary.
pub fn quoted(value: &str) -> String {
    if value.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.:[]".contains(c)) {
        value.to_owned()
    } else {
        format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
    }
}

struct Reader<'a> {
    rest: Peekable<Chars<'a>>,
    line: usize,
}

impl Reader<'_> {
    fn next_if(&mut self, is_wanted: impl Fn(char) -> bool) -> Option<char> {
        let next = self.rest.next_if(|c| is_wanted(*c))?;
        if next == '\n' {
            self.line += 1;
        }
        Some(next)
    }

    fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.next_if(&is_wanted)).collect()
    }

    fn skip_line(&mut self) {
        self.take_while(|c| !is_line_end(c));
    }

    fn assignment(&mut self) -> Line {
        let number = self.line;
        let name = self.take_while(|c| c != '=' && !is_line_end(c)).trim_end().to_owned();
        if self.next_if(|c| c == '=').is_none() {
            return Line { number, name, value: None, has_comment: false };
        }
        let mut value = String::new();
        // Quotes count only at the beginning of the value, and directly after other quotes.
        let has_comment = loop {
            let spaces = self.take_while(|c| c == ' ' || c == '\t');
            match self.next_if(|c| c == '\'' || c == '"') {
                Some('\'') => value += &self.take_while(|c| c != '\''),
                Some(_) => value += &self.unescape(|c| c == '"', |c| "\"\\`$".contains(c)),
                None => {
                    let plain = self.unescape(is_line_end, |_| true);
                    value += plain.trim_end();
                    break format!("{spaces}{plain}").replace('\t', " ").contains(" #");
                }
            }
            // Skip the closing quote.
            self.next_if(|_| true);
        };
        Line { number, name, value: Some(value), has_comment }
    }

    fn unescape(&mut self, is_end: fn(char) -> bool, is_escapable: fn(char) -> bool) -> String {
        let mut text = String::new();
        while let Some(next) = self.next_if(|c| !is_end(c)) {
            if next != '\\' {
                text.push(next);
                continue;
            }
            match self.next_if(|_| true) {
                None | Some('\n') => {}
                Some(escaped) if is_escapable(escaped) => text.push(escaped),
                Some(other) => text.extend(['\\', other]),
            }
        }
        text
    }
}

fn is_line_end(c: char) -> bool {
    c == '\n' || c == '\r'
}
