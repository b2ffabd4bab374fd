//! The template language: literal text and Go-style `{{ secret "NAME" | function … }}`
//! placeholders.
//!
//! There are no conditionals, because the result's size would leak information about a value.
//! Invariant: a template's text may itself be secret, so it is not copied and no error quotes it.

mod warnings;

use std::borrow::Cow;
use std::fmt;

use crate::{MAX_SECRET_BYTES, NOT_UTF8, SecretName, strip_bom};

/// Largest number of different secrets in one template.
pub const MAX_TEMPLATE_INPUTS: usize = 256;
/// Largest number of templates that use one secret.
pub const MAX_TEMPLATES_OF_INPUT: usize = 1_000;
/// Largest size of all results of one secret, in bytes. They change in one entry of the Raft log.
pub const MAX_RESULTS_BYTES: u64 = 8 << 20;
/// The most that rendering may read for one command, in bytes; see [`ParsedTemplate::work_bytes`].
pub const MAX_RENDER_BYTES: u64 = 1 << 30;
/// A step costs at least a page of locked memory, however small its value is.
const MIN_STEP_BYTES: u64 = 4096;
/// These limit the work for one template.
const MAX_PLACEHOLDERS: usize = 1_000;
const MAX_FUNCTIONS: usize = 8;
/// Longest key of a field, in bytes.
const MAX_FIELD_BYTES: usize = 256;

pub struct ParsedTemplate<'a> {
    /// The referenced secrets, in order of first appearance.
    pub inputs: Vec<SecretName>,
    pub parts: Vec<TemplatePart<'a>>,
}

impl ParsedTemplate<'_> {
    /// The bytes that rendering reads: each placeholder's input once, and once more per function.
    /// `size_of` returns the size of the input at an index.
    pub fn work_bytes(&self, size_of: impl Fn(usize) -> u64) -> u64 {
        self.parts
            .iter()
            .map(|part| match part {
                TemplatePart::Text(text) => text.len() as u64,
                TemplatePart::Value(placeholder) => {
                    size_of(placeholder.input).max(MIN_STEP_BYTES)
                        * (1 + placeholder.functions.len() as u64)
                }
            })
            .sum()
    }
}

/// A piece of a result.
pub enum TemplatePart<'a> {
    Text(Cow<'a, [u8]>),
    Value(Placeholder),
}

/// A `{{ secret … }}` expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placeholder {
    /// An index into [`ParsedTemplate::inputs`].
    pub input: usize,
    /// The functions to apply, in order.
    pub functions: Vec<TemplateFunction>,
    /// The line number, starting at 1.
    pub line: usize,
    /// Whether the placeholder is alone on its line.
    pub is_alone: bool,
}

/// What a template can do to a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplateFunction {
    /// Extracts a field from a JSON object.
    Field(String),
    /// Removes white space at both ends.
    Trim,
    /// Encodes it as Base64.
    Base64,
    /// Quotes as a JSON, YAML or TOML string.
    Json,
    /// Percent-encodes as a URL component.
    Url,
    /// Quotes as a shell word.
    Sh,
    /// Quotes as a value in a `.env` file.
    Dotenv,
    /// Escapes as a field in PostgreSQL's `.pgpass`.
    Pgpass,
    /// Decodes Base64.
    Base64Decode,
    /// Escapes as a value in a Java properties file.
    Properties,
    /// Writes a `KEY=VALUE` line for each field of a JSON object, quoted as by [`Self::Sh`].
    Env,
}

/// A syntax error or exceeded limit in a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub struct TemplateError {
    line: usize,
    column: usize,
    reason: &'static str,
}

impl fmt::Debug for ParsedTemplate<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ParsedTemplate({:?})", self.inputs)
    }
}

impl fmt::Debug for TemplatePart<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write!(f, "Text({} bytes)", text.len()),
            Self::Value(placeholder) => placeholder.fmt(f),
        }
    }
}

/// The template that extracts one field of a secret.
pub fn field_template(secret: &SecretName, key: &str) -> String {
    let key = key.replace('\\', "\\\\").replace('"', "\\\"");
    format!("{{{{ secret \"{secret}\" | field \"{key}\" }}}}")
}

impl<'a> ParsedTemplate<'a> {
    /// Parses a template, ignoring a leading byte-order mark.
    pub fn parse(text: &'a [u8]) -> Result<Self, TemplateError> {
        let text = strip_bom(text);
        let mut parser = Parser { text, pos: 0, line: 1, line_start: 0 };
        if text.len() > MAX_SECRET_BYTES {
            return Err(parser.error("a template can have at most 512,000 bytes"));
        }
        let mut template = Self { inputs: Vec::new(), parts: Vec::new() };
        let mut count = 0;
        while let Some(length) = parser.rest().windows(2).position(|pair| pair == b"{{") {
            let mut before = parser.take(length);
            count += 1;
            if count > MAX_PLACEHOLDERS {
                return Err(parser.error("a template can have at most 1,000 placeholders"));
            }
            let begins_line = parser.pos == parser.line_start;
            parser.take(2);
            if matches!(parser.rest(), [b'-', next, ..] if next.is_ascii_whitespace()) {
                parser.take(1);
                before = before.trim_ascii_end();
            }
            template.parts.push(TemplatePart::Text(before.into()));
            let mut part = parser.action(&mut template.inputs)?;
            let trims = parser.end_of_action()?;
            if let TemplatePart::Value(placeholder) = &mut part {
                placeholder.is_alone =
                    begins_line && matches!(parser.rest(), [] | [b'\r' | b'\n', ..]);
            }
            template.parts.push(part);
            if trims {
                parser.skip_space();
            }
        }
        // Any bytes may stand around placeholders. But NULs between the braces, as in UTF-16, hide them all.
        if count == 0 && text.contains(&0) {
            return Err(parser.error(NOT_UTF8));
        }
        template.parts.push(TemplatePart::Text(parser.rest().into()));
        Ok(template)
    }
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    text: &'a [u8],
    pos: usize,
    line: usize,
    line_start: usize,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a [u8] {
        self.text.get(self.pos..).unwrap_or_default()
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        let taken = self.rest().get(..length).unwrap_or_default();
        for byte in taken {
            self.pos += 1;
            if *byte == b'\n' {
                self.line += 1;
                self.line_start = self.pos;
            }
        }
        taken
    }

    fn take_while(&mut self, predicate: impl Fn(&u8) -> bool) -> &'a [u8] {
        self.take(self.rest().iter().take_while(|byte| predicate(byte)).count())
    }

    /// Returns whether any white space was skipped.
    fn skip_space(&mut self) -> bool {
        !self.take_while(u8::is_ascii_whitespace).is_empty()
    }

    fn error(&self, reason: &'static str) -> TemplateError {
        let before = self.text.get(self.line_start..self.pos).unwrap_or_default();
        // Columns count characters, so skip UTF-8 continuation bytes.
        let chars = before.iter().filter(|byte| !matches!(byte, 0x80..0xc0)).count();
        TemplateError { line: self.line, column: chars + 1, reason }
    }

    fn action(&mut self, inputs: &mut Vec<SecretName>) -> Result<TemplatePart<'a>, TemplateError> {
        self.skip_space();
        if matches!(self.rest(), [b'"' | b'`', ..]) {
            return self.quoted().map(TemplatePart::Text);
        }
        let start = *self;
        let keyword = self.take_while(u8::is_ascii_alphanumeric);
        if keyword == b"with" {
            return Err(start.error(
                "templates have no 'with': for Vault's {{ with secret \"secret/shop/db\" }}{{ .Data.data.password }}{{ end }}, \
                 write {{ secret \"shop.db.password\" }}, or {{ secret \"shop.db\" | field \"password\" }} for a whole item",
            ));
        }
        if keyword != b"secret" {
            return Err(start.error(
                "only secret \"NAME\" can follow {{, because templates have no conditions, loops \
                 or variables; for literal braces, write {{ \"{{\" }}",
            ));
        }
        self.skip_space();
        let name_start = *self;
        let name: SecretName = str::from_utf8(&self.quoted()?)
            .ok()
            .and_then(|name| name.parse().ok())
            .ok_or_else(|| name_start.error("invalid secret name"))?;
        let input = inputs.iter().position(|known| *known == name).unwrap_or(inputs.len());
        if input == MAX_TEMPLATE_INPUTS {
            return Err(name_start.error("a template can use at most 256 different secrets"));
        }
        if input == inputs.len() {
            inputs.push(name);
        }
        let functions = self.pipeline()?;
        Ok(TemplatePart::Value(Placeholder { input, functions, line: start.line, is_alone: false }))
    }

    fn pipeline(&mut self) -> Result<Vec<TemplateFunction>, TemplateError> {
        let mut functions = Vec::new();
        while self.rest().trim_ascii_start().starts_with(b"|") {
            self.skip_space();
            if functions.len() == MAX_FUNCTIONS {
                return Err(self.error("a placeholder can have at most 8 functions"));
            }
            self.take(1);
            self.skip_space();
            functions.push(self.function()?);
        }
        Ok(functions)
    }

    fn function(&mut self) -> Result<TemplateFunction, TemplateError> {
        let start = *self;
        Ok(match self.take_while(u8::is_ascii_alphanumeric) {
            b"field" => {
                self.skip_space();
                match String::from_utf8(self.quoted()?.into_owned()) {
                    Ok(key) if key.len() <= MAX_FIELD_BYTES => TemplateFunction::Field(key),
                    _ => {
                        return Err(
                            start.error("a field's key must be UTF-8 text of at most 256 bytes")
                        );
                    }
                }
            }
            b"trim" => TemplateFunction::Trim,
            b"base64" => TemplateFunction::Base64,
            b"json" => TemplateFunction::Json,
            b"url" => TemplateFunction::Url,
            b"sh" => TemplateFunction::Sh,
            b"dotenv" => TemplateFunction::Dotenv,
            b"pgpass" => TemplateFunction::Pgpass,
            b"base64decode" => TemplateFunction::Base64Decode,
            b"properties" => TemplateFunction::Properties,
            b"env" => TemplateFunction::Env,
            _ => return Err(start.error(
                "unknown function; the functions are field \"KEY\", trim, base64, base64decode, \
                 json, url, sh, dotenv, env, properties and pgpass",
            )),
        })
    }

    /// Consumes the closing delimiter, and returns whether it was `-}}`.
    fn end_of_action(&mut self) -> Result<bool, TemplateError> {
        let trims = self.skip_space() && self.rest().starts_with(b"-}}");
        if trims {
            self.take(1);
        }
        if !self.rest().starts_with(b"}}") {
            return Err(self.error("expected }}, or | and a function"));
        }
        self.take(2);
        Ok(trims)
    }

    /// Parses a string in double quotes or backticks.
    fn quoted(&mut self) -> Result<Cow<'a, [u8]>, TemplateError> {
        let start = *self;
        let &[quote @ (b'"' | b'`')] = self.take(1) else {
            return Err(start.error("expected a string in straight double quotes"));
        };
        let is_plain = |byte: &u8| *byte != quote && (quote == b'`' || !b"\\\n".contains(byte));
        let mut text = Cow::from(self.take_while(is_plain));
        while self.rest().starts_with(b"\\") {
            let escape = *self;
            text.to_mut().push(match self.take(2) {
                b"\\n" => b'\n',
                b"\\r" => b'\r',
                b"\\t" => b'\t',
                &[_, same @ (b'"' | b'\\')] => same,
                _ => return Err(escape.error(r#"a quoted text can have only \n, \r, \t, \" and \\"#)),
            });
            text.to_mut().extend(self.take_while(is_plain));
        }
        if self.take(1) == [quote] {
            Ok(text)
        } else {
            Err(start.error("this quote is not closed"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parts, with the name of the secret in place of each value.
    fn shown(text: &str) -> String {
        let template = ParsedTemplate::parse(text.as_bytes()).unwrap();
        let show = |part: &TemplatePart<'_>| match part {
            TemplatePart::Text(text) => String::from_utf8(text.to_vec()).unwrap(),
            TemplatePart::Value(placeholder) => {
                format!("<{}{:?}>", template.inputs[placeholder.input], placeholder.functions)
            }
        };
        template.parts.iter().map(show).collect()
    }

    #[test]
    fn white_space_and_quotes_are_as_in_go() {
        for (text, expected) in [
            ("\u{feff}a }} {b}", "a }} {b}"),
            ("a {{secret \"x\"}} {{ secret `y`|trim| sh }}\n", "a <x[]> <y[Trim, Sh]>\n"),
            ("a \n {{- secret \"x\" -}} \r\n b", "a<x[]>b"),
            ("{{ \"{{\" }} x {{ `\\n\"` }}{{ \"\\n\\\"}}\" }}", "{{ x \\n\"\n\"}}"),
            ("{{ secret \"x\"\n | field \"a.b\" }}", "<x[Field(\"a.b\")]>"),
        ] {
            assert_eq!(shown(text), expected);
        }
        let key = r#"a"\b"#;
        assert_eq!(
            shown(&field_template(&"x".parse().unwrap(), key)),
            format!("<x[Field({key:?})]>")
        );
    }

    #[test]
    fn errors_give_the_position_without_quoting_the_template() {
        for (text, place) in [
            ("ä\nä {{ if hunter2 }}", "line 2, column 6: only secret"),
            ("{{- with secret `hunter2` }}", "line 1, column 5: templates have no 'with'"),
            ("{{/* hunter2 */}}", "line 1, column 3: only secret"),
            ("{{-secret \"x\"}}", "line 1, column 3: only secret"),
            ("{{ secret hunter2 }}", "line 1, column 11: expected a string"),
            ("{{ secret \"hunter2!\" }}", "line 1, column 11: invalid secret name"),
            ("{{ secret \"x\" | hunter2 }}", "line 1, column 17: unknown function"),
            ("{{ secret \"x\" hunter2 }}", "line 1, column 15: expected }}"),
            ("{{ secret \"x\"-}}", "line 1, column 14: expected }}"),
            ("{{ \"hunter2\n\" }}", "line 1, column 4: this quote"),
            ("{{ \"hunter2\\", "line 1, column 12: a quoted text"),
            ("{{ secret \"x\"", "line 1, column 14: expected }}"),
        ] {
            let error = ParsedTemplate::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(place) && !error.contains("hunter2"), "{text}: {error}");
        }
    }

    #[test]
    fn the_limits_are_exact() {
        let parse = |text: String| ParsedTemplate::parse(text.as_bytes()).is_ok();
        let different = |count| (0..count).map(|n| format!("{{{{secret `s{n}`}}}}")).collect();
        assert!(parse(different(256)) && !parse(different(257)));
        assert!(parse("{{secret `s`}}".repeat(1000)) && !parse("{{secret `s`}}".repeat(1001)));
        let trimmed = |count| format!("{{{{secret `s`{}}}}}", "|trim".repeat(count));
        assert!(parse(trimmed(8)) && !parse(trimmed(9)));
    }

    #[test]
    fn hidden_placeholders_are_refused_and_other_bytes_are_kept() {
        let text = "{{ secret `a` }}";
        for mark in ["", "\u{feff}"] {
            let marked = format!("{mark}{text}");
            let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
            assert_eq!(ParsedTemplate::parse(&utf16).unwrap_err().reason, NOT_UTF8);
        }
        assert!(ParsedTemplate::parse(&[b"\xe4\0", text.as_bytes()].concat()).is_ok());
    }
}
