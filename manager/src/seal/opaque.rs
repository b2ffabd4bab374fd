//! All that the rest of a manager can do with a decrypted value.
//!
//! Invariant: no method returns a part of the value, except the public data of a certificate, and the
//! names of secrets, fields and variables.

use keyhole_domain::{ParsedTemplate, Placeholder, SecretName, TemplateError};
use keyhole_render::variables::describe_lost;
use keyhole_render::{TemplateRenderError, is_one_terminated_line, render_template};
use keyhole_secmem::{LockError, SecretBytes};
use keyhole_state::plan::values::ValueFacts;

use super::certificates::{Certificate, certificates, inspect};

/// The last line of one PEM block, joined to the first line of the next.
const JOINED_PEM_BLOCKS: &[u8] = b"----------BEGIN ";

/// A value or a template's text in locked memory, which only this module's parent can read. Two of them
/// are compared in constant time.
#[derive(PartialEq, Eq)]
pub(crate) struct OpaqueValue(pub(super) SecretBytes);

impl OpaqueValue {
    /// For the text of a template that the manager writes itself.
    pub(crate) fn from_text(text: &str) -> Result<Self, LockError> {
        SecretBytes::concat(&[text.as_bytes()]).map(Self)
    }

    pub(crate) fn try_clone(&self) -> Result<Self, LockError> {
        SecretBytes::concat(&[self.0.as_slice()]).map(Self)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Its expiry, and the public keys of its certificates and of its private key.
    pub(crate) fn facts(&self) -> ValueFacts {
        inspect(self.0.as_slice())
    }

    /// Do not show the names in a template's result: it could have another secret's value there.
    pub(crate) fn certificates(&self) -> Vec<Certificate> {
        certificates(self.0.as_slice())
    }

    /// If both are `.env` files, lists the variables that `after` no longer has.
    pub(crate) fn lost_variables(&self, after: &Self) -> Option<String> {
        describe_lost(self.0.as_slice(), after.0.as_slice())
    }

    pub(crate) fn is_one_terminated_line(&self) -> bool {
        is_one_terminated_line(&self.0)
    }

    pub(crate) fn joins_pem_blocks(&self) -> bool {
        self.0.as_slice().windows(JOINED_PEM_BLOCKS.len()).any(|piece| piece == JOINED_PEM_BLOCKS)
    }

    pub(crate) fn as_template(&self) -> Result<OpaqueTemplate<'_>, TemplateError> {
        ParsedTemplate::parse(self.0.as_slice()).map(OpaqueTemplate)
    }
}

/// Hides the text between a template's placeholders, which may have a password.
pub(crate) struct OpaqueTemplate<'a>(ParsedTemplate<'a>);

pub(crate) struct RenderedValue<'a> {
    pub(crate) value: OpaqueValue,
    /// The placeholders whose value has a trailing newline that is probably a mistake.
    pub(crate) newlines: Vec<&'a Placeholder>,
    /// The placeholders for which `field` returns an empty string.
    pub(crate) empty_fields: Vec<&'a Placeholder>,
}

impl OpaqueTemplate<'_> {
    /// The secrets that it refers to, in order of first appearance.
    pub(crate) fn inputs(&self) -> &[SecretName] {
        &self.0.inputs
    }

    pub(crate) fn work_bytes(&self, size_of_input: impl Fn(usize) -> u64) -> u64 {
        self.0.work_bytes(size_of_input)
    }

    /// Each warning with its line.
    pub(crate) fn warnings(&self) -> Vec<(usize, &'static str)> {
        self.0.warnings()
    }

    /// `open_input` is called for each placeholder, with an index into [`Self::inputs`].
    pub(crate) fn render<E>(
        &self,
        open_input: impl Fn(usize) -> Result<OpaqueValue, E>,
    ) -> Result<RenderedValue<'_>, TemplateRenderError<'_, E>> {
        let rendered = render_template(&self.0, |index| open_input(index).map(|input| input.0))?;
        Ok(RenderedValue {
            value: OpaqueValue(rendered.value),
            newlines: rendered.newlines,
            empty_fields: rendered.empty_fields,
        })
    }
}
