//! Parses `.env` files, for `--env-file` of both `keyhole run` and `keyhole secret import`.
//!
//! Invariants: values are borrowed from the file, so parsing leaves no copy of them. An error has
//! the line and the reason, but no part of a value.

mod shell_word;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;
use std::fmt;

pub(crate) use self::value::UNPORTABLE_COMMENT;
use self::value::{Piece, RawValue};
use crate::variable::check_value;

/// The limit for the size of an imported file, and for the bytes that references add to any file.
pub const MAX_FILE_BYTES: usize = 4 << 20;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const LONE_RETURN: &str = "a line ends with CR alone; save the file with LF or CRLF";

/// Who reads the file. All dialects agree where Compose and python-dotenv do, except as stated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnvDialect {
    /// For `run`, with a file that was stored as given. It can have any bytes.
    Written,
    /// As `Written`, but also joins the quoted parts that the template functions `sh` and `env` write.
    /// Versions from before cluster level 7 are read like this too.
    Rendered,
    /// Needs one value for each name. The caller checks that the file is UTF-8.
    Import,
    /// As `Import`, but removes only the outer quotes of a value. The last value of a name wins.
    Literal,
}

impl EnvDialect {
    fn is_for_run(self) -> bool {
        matches!(self, Self::Written | Self::Rendered)
    }
}

pub struct EnvVariable<'a> {
    /// The line on which the assignment starts.
    pub line: usize,
    pub name: &'a str,
    /// What some parsers read differently in this value, phrased to follow the word "has".
    pub caveat: Option<&'static str>,
    pieces: Vec<&'a [u8]>,
}

impl EnvVariable<'_> {
    /// May be empty.
    pub fn value(&self) -> Vec<u8> {
        self.pieces.concat()
    }

    fn bytes(&self) -> impl Iterator<Item = &u8> {
        self.pieces.iter().copied().flatten()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct EnvFileError {
    line: usize,
    reason: String,
}

impl fmt::Display for EnvFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

impl std::error::Error for EnvFileError {}

/// Returns the variables in file order, each name once.
pub fn parse(file: &[u8], dialect: EnvDialect) -> Result<Vec<EnvVariable<'_>>, EnvFileError> {
    if !dialect.is_for_run() {
        check_line_ends(file)?;
    }
    let mut parser =
        Parser { dialect, variables: Vec::new(), positions: BTreeMap::new(), expanded_bytes: 0 };
    let mut rest = file.trim_prefix(UTF8_BOM);
    let mut line = 1;
    while !rest.is_empty() {
        let start = rest;
        parser.parse_line(line, &mut rest).map_err(|reason| EnvFileError { line, reason })?;
        line += count(b'\n', &start[..start.len() - rest.len()]);
    }
    Ok(parser.variables)
}

fn check_line_ends(file: &[u8]) -> Result<(), EnvFileError> {
    let is_lone_return = |at: &usize| file[*at] == b'\r' && file.get(at + 1) != Some(&b'\n');
    let Some(at) = (0..file.len()).find(is_lone_return) else { return Ok(()) };
    Err(EnvFileError { line: 1 + count(b'\n', &file[..at]), reason: LONE_RETURN.to_owned() })
}

struct Parser<'a> {
    dialect: EnvDialect,
    variables: Vec<EnvVariable<'a>>,
    positions: BTreeMap<&'a str, usize>,
    expanded_bytes: usize,
}

impl<'a> Parser<'a> {
    /// Consumes one assignment, comment or blank line.
    fn parse_line(&mut self, line: usize, rest: &mut &'a [u8]) -> Result<(), String> {
        let Some(name) = take_name(rest) else {
            if is_blank_or_comment(take_line(rest)?) {
                return Ok(());
            }
            return Err("this is not NAME=VALUE in UTF-8; a name has only letters, digits and \
                        _.-, and a value of several lines needs quotes"
                .to_owned());
        };

        let mut variable = EnvVariable { line, name, caveat: None, pieces: Vec::new() };
        let may_join = match self.dialect {
            EnvDialect::Rendered => true,
            EnvDialect::Written => shell_word::has_spliced_apostrophe(rest),
            EnvDialect::Import | EnvDialect::Literal => false,
        };
        if may_join && let Some(pieces) = shell_word::take(rest)? {
            for piece in pieces {
                self.push_text(piece, &mut variable);
            }
        } else if self.dialect == EnvDialect::Literal {
            let raw = RawValue::take(rest)?;
            variable.caveat = raw.literal_caveat();
            self.push_text(raw.as_written, &mut variable);
        } else {
            self.evaluate(&RawValue::take(rest)?, &mut variable)?;
        }
        self.add(variable)
    }

    fn evaluate(
        &mut self,
        raw: &RawValue<'a>,
        variable: &mut EnvVariable<'a>,
    ) -> Result<(), String> {
        if self.dialect == EnvDialect::Written && raw.ends_with_escaped_quote() {
            return Err(r"the value ends with \ in single quotes, which .env parsers interpret differently; put it in double quotes, and write each \ twice".to_owned());
        }
        variable.caveat = raw.caveat();
        for piece in raw.pieces().map_err(|syntax| self.ambiguous(syntax))? {
            match piece {
                Piece::Text(text) => self.push_text(text, variable),
                Piece::Escaped(byte) => variable.pieces.push(byte),
                Piece::Reference(name) => self.push_reference(name, variable)?,
            }
        }
        if self.dialect == EnvDialect::Import && raw.is_base64_padding() {
            return Err(self.ambiguous("only a =, like the last line of Base64 without quotes"));
        }
        Ok(())
    }

    /// Omits the name: if the previous line lost its quotes, the name is part of a value.
    fn ambiguous(&self, syntax: &str) -> String {
        let advice = match self.dialect {
            EnvDialect::Written => "",
            EnvDialect::Rendered => ", or add | sh in the template",
            EnvDialect::Import | EnvDialect::Literal => {
                ", or add --literal to import all values as written"
            }
        };
        format!(
            "the value has {syntax}, which .env parsers interpret differently; put it in single \
             quotes{advice}"
        )
    }

    /// An import turns CRLF into LF. `run` must not, because the CR may be part of a secret.
    fn push_text(&self, text: &'a [u8], variable: &mut EnvVariable<'a>) {
        let is_dropped = |byte: &u8| !self.dialect.is_for_run() && *byte == b'\r';
        variable.pieces.extend(text.split(is_dropped).filter(|piece| !piece.is_empty()));
    }

    fn push_reference(&mut self, name: &str, variable: &mut EnvVariable<'a>) -> Result<(), String> {
        let earlier = self.positions.get(name).map(|position| &self.variables[*position]).ok_or(
            "the value refers to a variable that no earlier line sets; set that first, or put the \
             value in single quotes if it is plain text",
        )?;
        self.expanded_bytes += earlier.bytes().count();
        if self.expanded_bytes > MAX_FILE_BYTES {
            let limit = MAX_FILE_BYTES >> 20;
            return Err(format!("the references add more than {limit} MiB; split the file"));
        }
        if earlier.caveat.is_some() {
            variable.caveat = Some("a reference to an ambiguous value");
        }
        variable.pieces.extend(&earlier.pieces);
        Ok(())
    }

    fn add(&mut self, variable: EnvVariable<'a>) -> Result<(), String> {
        if self.dialect.is_for_run() {
            check_value(variable.name.as_bytes(), &variable.value())?;
        }
        let position = *self.positions.entry(variable.name).or_insert(self.variables.len());
        match self.variables.get_mut(position) {
            None => self.variables.push(variable),
            Some(first)
                if self.dialect == EnvDialect::Import && first.bytes().ne(variable.bytes()) =>
            {
                return Err(format!(
                    "{} already has a different value in line {}; remove one, or add --literal \
                     to use the last value",
                    first.name, first.line
                ));
            }
            Some(first) => *first = variable,
        }
        Ok(())
    }
}

/// Consumes `NAME=` or `export NAME=`, if `rest` starts with one.
fn take_name<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let is_in_name = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let mut after = *rest;
    take_while(&mut after, is_blank);
    let mut name = take_while(&mut after, is_in_name);
    take_while(&mut after, is_blank);
    if name == b"export" && !after.starts_with(b"=") {
        name = take_while(&mut after, is_in_name);
        take_while(&mut after, is_blank);
    }
    if name.is_empty() {
        return None;
    }
    *rest = after.strip_prefix(b"=")?;
    str::from_utf8(name).ok()
}

/// Consumes the current line, and returns it without its line ending.
fn take_line<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], &'static str> {
    let line = take_while(rest, |byte| !b"\r\n".contains(&byte));
    if line.contains(&0) {
        return Err("this line has a NUL byte, which no variable can hold; save the file as UTF-8");
    }
    take_while(rest, |byte| byte == b'\r');
    if !rest.is_empty() {
        *rest = rest.strip_prefix(b"\n").ok_or(LONE_RETURN)?;
    }
    Ok(line)
}

fn take_while<'a>(rest: &mut &'a [u8], predicate: impl Fn(u8) -> bool) -> &'a [u8] {
    let (prefix, after) = rest.split_at(rest.iter().take_while(|byte| predicate(**byte)).count());
    *rest = after;
    prefix
}

fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

fn is_blank_or_comment(line: &[u8]) -> bool {
    line.trim_ascii_start().starts_with(b"#")
        || str::from_utf8(line).is_ok_and(|line| line.trim().is_empty())
}

fn count(wanted: u8, text: &[u8]) -> usize {
    text.iter().filter(|byte| **byte == wanted).count()
}
