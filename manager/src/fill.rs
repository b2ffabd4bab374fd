//! Fills a template with values.
//!
//! Invariants: values and everything that is made from them are only in locked memory, and no error has a
//! part of them.

mod functions;

use keyhole_domain::{
    MAX_SECRET_BYTES, ParsedTemplate, Placeholder, TemplateFunction, TemplatePart,
};
use keyhole_secmem::{LockError, SecretBytes};

/// Why a value does not fit its place. Each text follows the words "the value".
#[derive(Debug, thiserror::Error)]
pub enum ValueFault {
    /// `field` needs an object.
    #[error("is not a JSON object, so it has no field {0:?}")]
    NoObject(String),
    /// The object lacks this key, or has `null` there.
    #[error("has no field {0:?}")]
    NoField(String),
    /// A function cannot write the value.
    #[error("{0}")]
    Unfit(&'static str),
    /// The result would be over the limit.
    #[error("makes the result larger than 512,000 bytes")]
    TooLarge,
    /// There is no locked memory for the result.
    #[error("cannot be filled in: {0}")]
    Lock(#[from] LockError),
}

/// A filled template.
#[derive(Debug)]
pub struct FilledTemplate<'a> {
    /// The result.
    pub value: SecretBytes,
    /// The places at which a value brings a newline that is probably a mistake.
    pub newlines: Vec<&'a Placeholder>,
    /// The places at which `field` gives an empty text.
    pub empty_fields: Vec<&'a Placeholder>,
}

/// Why a template was not filled.
#[derive(Debug)]
pub enum FillError<'a, E> {
    /// The caller could not give a value.
    Input(E),
    /// The value at this place does not fit.
    Value(&'a Placeholder, ValueFault),
    /// There is no locked memory for the result.
    Lock(LockError),
}

/// Makes the result. `value_of` opens the input with this number; it is asked for each placeholder, so that only
/// one input at a time needs locked memory.
pub fn fill<'a, E>(
    template: &'a ParsedTemplate<'a>,
    value_of: impl Fn(usize) -> Result<SecretBytes, E>,
) -> Result<FilledTemplate<'a>, FillError<'a, E>> {
    let text_of = |part: &'a TemplatePart<'a>| match part {
        TemplatePart::Text(text) => Some(text.as_ref()),
        TemplatePart::Value(_) => None,
    };
    let mut size: usize = template.parts.iter().filter_map(text_of).map(<[u8]>::len).sum();
    let mut values = Vec::new();
    let mut newlines = Vec::new();
    let mut empty_fields = Vec::new();
    for part in &template.parts {
        let TemplatePart::Value(place) = part else { continue };
        let mut value = value_of(place.input).map_err(FillError::Input)?;
        let mut is_doubtful = false;
        for function in &place.functions {
            let quotes = !matches!(
                function,
                TemplateFunction::Field(_)
                    | TemplateFunction::Trim
                    | TemplateFunction::Base64Decode
                    | TemplateFunction::Env
            );
            is_doubtful |= quotes && is_line(&value);
            value = functions::apply(function, value.as_slice())
                .map_err(|fault| FillError::Value(place, fault))?;
            if value.is_empty() && matches!(function, TemplateFunction::Field(_)) {
                empty_fields.push(place);
            }
        }
        newlines.extend((is_doubtful || !place.is_alone && is_line(&value)).then_some(place));
        size += value.len();
        if size > MAX_SECRET_BYTES {
            return Err(FillError::Value(place, ValueFault::TooLarge));
        }
        values.push(value);
    }
    let mut values = values.iter().map(SecretBytes::as_slice);
    let pieces: Vec<&[u8]> =
        template.parts.iter().filter_map(|part| text_of(part).or_else(|| values.next())).collect();
    Ok(FilledTemplate {
        value: SecretBytes::joined(&pieces).map_err(FillError::Lock)?,
        newlines,
        empty_fields,
    })
}

/// Whether it is one line with its newline, as `echo` and editors write a password. A certificate has more.
pub(crate) fn is_line(value: &SecretBytes) -> bool {
    value.as_slice().strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n'))
}

#[cfg(test)]
mod tests;
