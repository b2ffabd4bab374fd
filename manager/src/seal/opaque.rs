//! All that the rest of a manager can do with a decrypted value.
//!
//! Invariant: no method returns a part of a template's result, since a writer can put any secret
//! anywhere in it. Only a [`WrittenValue`] and a [`TemplateText`] reveal names.

use keyhole_domain::{
    ParsedTemplate, Placeholder, SecretName, TemplateError, Timestamp, encrypting_tool,
    has_stray_newline,
};
use keyhole_render::variables::{describe_lost, empties_field};
use keyhole_render::{TemplateRenderError, is_one_terminated_line, render_template};
use keyhole_secmem::{LockError, SecretBytes, ct_eq};
use keyhole_state::plan::values::ValueFacts;

use super::certificates::{Certificate, certificates, inspect};

/// The last line of one PEM block, joined to the first line of the next.
const JOINED_PEM_BLOCKS: &[u8] = b"----------BEGIN ";

/// A version in locked memory, which only this module's parent can read. It may be a template's result.
/// Two of them are compared in constant time.
#[derive(PartialEq, Eq)]
pub(crate) struct OpaqueValue(pub(super) SecretBytes);

impl OpaqueValue {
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

    /// When the certificate that expires `at` became valid.
    pub(crate) fn valid_since(&self, at: Timestamp) -> Option<Timestamp> {
        let chain = certificates(self.0.as_slice());
        chain.iter().find(|certificate| certificate.not_after == at).map(|found| found.not_before)
    }

    pub(crate) fn is_one_terminated_line(&self) -> bool {
        is_one_terminated_line(&self.0)
    }

    /// Whether it seems to be a password from `echo`, and `before` has no newline at its end.
    pub(crate) fn adds_newline_to(&self, before: &Self) -> bool {
        has_stray_newline(self.0.as_slice())
            && !before.is_empty()
            && !before.0.as_slice().ends_with(b"\n")
    }

    /// Whether it has only white space, as `echo "$UNSET"` prints it, and `before` has more.
    pub(crate) fn blanks(&self, before: &Self) -> bool {
        self.trimmed().is_empty() && !before.trimmed().is_empty()
    }

    /// The tool whose ciphertext it is, unless `before` is ciphertext too.
    pub(crate) fn encrypts(&self, before: &Self) -> Option<&'static str> {
        let was_encrypted = encrypting_tool(before.0.as_slice()).is_some();
        if was_encrypted { None } else { encrypting_tool(self.0.as_slice()) }
    }

    pub(crate) fn empties_field_of(&self, before: &Self) -> bool {
        empties_field(before.0.as_slice(), self.0.as_slice())
    }

    /// Whether it is more than a password: binary, several lines, a URL, or a JSON object or array.
    pub(crate) fn has_structure(&self) -> bool {
        let Ok(text) = str::from_utf8(self.trimmed()) else { return true };
        let is_within = |first, last| text.starts_with(first) && text.ends_with(last);
        text.contains(char::is_control)
            || text.contains("://")
            || is_within('{', '}')
            || is_within('[', ']')
    }

    /// Whether most programs would take both for the same password.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        ct_eq(self.trimmed(), other.trimmed())
    }

    fn trimmed(&self) -> &[u8] {
        self.0.as_slice().trim_ascii()
    }

    pub(crate) fn joins_pem_blocks(&self) -> bool {
        self.0.as_slice().windows(JOINED_PEM_BLOCKS.len()).any(|piece| piece == JOINED_PEM_BLOCKS)
    }
}

/// A value that is known not to be a template's result.
pub(crate) struct WrittenValue(pub(super) SecretBytes);

impl WrittenValue {
    pub(crate) fn certificates(&self) -> Vec<Certificate> {
        certificates(self.0.as_slice())
    }

    /// If both are `.env` files, lists the variables that `after` no longer has.
    pub(crate) fn lost_variables(&self, after: &OpaqueValue) -> Option<String> {
        describe_lost(self.0.as_slice(), after.0.as_slice())
    }
}

/// The text of a template. Two of them are compared in constant time.
#[derive(PartialEq, Eq)]
pub(crate) struct TemplateText(pub(super) SecretBytes);

impl TemplateText {
    /// For a template that the manager writes itself.
    pub(crate) fn new(text: &str) -> Result<Self, LockError> {
        SecretBytes::concat(&[text.as_bytes()]).map(Self)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn parse(&self) -> Result<OpaqueTemplate<'_>, TemplateError> {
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
