//! Renders templates.
//!
//! A template's *inputs* are the secrets that it refers to, and its *result* is the rendered text.
//!
//! Invariants: values and everything derived from them stay in locked memory, and no error contains
//! any part of them.

mod functions;
pub mod variables;

use keyhole_domain::{
    MAX_SECRET_BYTES, ParsedTemplate, Placeholder, TemplateFunction, TemplatePart,
};
use keyhole_secmem::{LockError, SecretBytes};

/// Why a placeholder's value cannot be rendered. Each message follows the words "the value".
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    /// `field` needs an object.
    #[error("is not a JSON object, so it has no field {0:?}")]
    NotAnObject(String),
    /// The key is missing or `null`.
    #[error("has no field {0:?}")]
    MissingField(String),
    /// A function cannot encode or decode the value.
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("makes the rendered secret larger than 512,000 bytes")]
    TooLarge,
    #[error("cannot be rendered: {0}")]
    Lock(#[from] LockError),
}

#[derive(Debug)]
pub struct RenderedTemplate<'a> {
    pub value: SecretBytes,
    /// The placeholders whose value has a trailing newline that is probably a mistake.
    pub newlines: Vec<&'a Placeholder>,
    /// The placeholders for which `field` returns an empty string.
    pub empty_fields: Vec<&'a Placeholder>,
}

#[derive(Debug)]
pub enum TemplateRenderError<'a, E> {
    /// The caller could not provide a value.
    Input(E),
    Value(&'a Placeholder, ValueError),
    /// There is no locked memory for the result.
    Lock(LockError),
}

/// Renders `template`. `open_input` decrypts the input with the given index. It is called for each
/// placeholder, so that only one input at a time needs locked memory.
pub fn render_template<'a, E>(
    template: &'a ParsedTemplate<'a>,
    open_input: impl Fn(usize) -> Result<SecretBytes, E>,
) -> Result<RenderedTemplate<'a>, TemplateRenderError<'a, E>> {
    let mut size: usize = template.parts.iter().filter_map(literal).map(<[u8]>::len).sum();
    let mut values = Vec::new();
    let mut newlines = Vec::new();
    let mut empty_fields = Vec::new();
    for part in &template.parts {
        let TemplatePart::Value(placeholder) = part else { continue };
        let input = open_input(placeholder.input).map_err(TemplateRenderError::Input)?;
        let RenderedPlaceholder { value, has_stray_newline, empty_field_count } =
            render_placeholder(placeholder, input)
                .map_err(|error| TemplateRenderError::Value(placeholder, error))?;
        empty_fields.extend(std::iter::repeat_n(placeholder, empty_field_count));
        if has_stray_newline {
            newlines.push(placeholder);
        }
        size += value.len();
        if size > MAX_SECRET_BYTES {
            return Err(TemplateRenderError::Value(placeholder, ValueError::TooLarge));
        }
        values.push(value);
    }

    let mut values = values.iter().map(SecretBytes::as_slice);
    let pieces: Vec<&[u8]> =
        template.parts.iter().filter_map(|part| literal(part).or_else(|| values.next())).collect();
    Ok(RenderedTemplate {
        value: SecretBytes::concat(&pieces).map_err(TemplateRenderError::Lock)?,
        newlines,
        empty_fields,
    })
}

struct RenderedPlaceholder {
    value: SecretBytes,
    /// Whether a trailing newline was encoded, or ends up inside a line.
    has_stray_newline: bool,
    /// How many calls of `field` returned an empty string.
    empty_field_count: usize,
}

/// Passes `value` through the functions of `placeholder`.
fn render_placeholder(
    placeholder: &Placeholder,
    mut value: SecretBytes,
) -> Result<RenderedPlaceholder, ValueError> {
    let mut has_stray_newline = false;
    let mut empty_field_count = 0;
    for function in &placeholder.functions {
        has_stray_newline |= is_encoding(function) && is_one_terminated_line(&value);
        value = functions::apply(function, value.as_slice())?;
        if value.is_empty() && matches!(function, TemplateFunction::Field(_)) {
            empty_field_count += 1;
        }
    }
    has_stray_newline |= !placeholder.is_alone && is_one_terminated_line(&value);
    Ok(RenderedPlaceholder { value, has_stray_newline, empty_field_count })
}

fn is_encoding(function: &TemplateFunction) -> bool {
    !matches!(
        function,
        TemplateFunction::Field(_)
            | TemplateFunction::Trim
            | TemplateFunction::Base64Decode
            | TemplateFunction::Env
    )
}

fn literal<'a>(part: &'a TemplatePart<'a>) -> Option<&'a [u8]> {
    match part {
        TemplatePart::Text(text) => Some(text.as_ref()),
        TemplatePart::Value(_) => None,
    }
}

/// Whether `value` is a single line with a trailing newline, as `echo` and editors write a password.
/// A certificate has several lines.
pub fn is_one_terminated_line(value: &SecretBytes) -> bool {
    value.as_slice().strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n'))
}

#[cfg(test)]
mod tests;
