//! Renders the results of templates, for a command that changes their inputs or their texts.
//!
//! A template's *inputs* are the secrets that it refers to. Its *result* is the secret that holds
//! the rendered text.

use std::fmt::Display;

use keyhole_domain::{MAX_RESULTS_BYTES, Placeholder, SecretId, ValueKey};
use keyhole_proto::v1;
use keyhole_render::TemplateRenderError;
use keyhole_state::plan::results::{
    PendingResult, RenderBudget, StoredTemplate, affected_templates,
};
use keyhole_state::{Rejection, RenderedResult, RotateItem};
use tonic::Status;

use super::replies::WriteReport;
use super::to_status;
use crate::authz::AuthorizedOperator;
use crate::manager::Manager;
use crate::seal::{OpaqueTemplate, OpaqueValue, RenderedValue, SealingKey};
use crate::status::{internal, rejected};
use crate::values::{
    EmptyValue, open_stored, open_template, run_blocking, seal_for_log, sealing_key,
};

/// Why a result was not rendered.
#[derive(Debug)]
pub(super) enum RenderError {
    /// The template does not accept the value of this input.
    Blocked {
        template: SecretId,
        input: SecretId,
        reason: String,
    },
    Other(Status),
}

impl From<Status> for RenderError {
    fn from(status: Status) -> Self {
        Self::Other(status)
    }
}

impl From<RenderError> for Status {
    fn from(error: RenderError) -> Self {
        match error {
            RenderError::Blocked { reason, .. } => Self::failed_precondition(reason),
            RenderError::Other(status) => status,
        }
    }
}

/// Returns the result and the warnings about it.
pub(super) fn render_one(
    pending: &PendingResult,
    manager: &Manager,
    by: &AuthorizedOperator,
    template: &OpaqueTemplate<'_>,
    budget: &mut RenderBudget,
) -> Result<(OpaqueValue, Vec<String>), RenderError> {
    let bytes = template
        .work_bytes(|number| pending.inputs.get(number).map_or(0, |input| input.value.size()));
    budget.spend(bytes).map_err(to_status)?;
    let open = |number: usize| -> Result<OpaqueValue, Status> {
        let input = pending
            .inputs
            .get(number)
            .ok_or_else(|| internal("a template input is missing", number))?;
        open_stored(manager, by, input.key, &input.value)
    };
    let rendered = template.render(open).map_err(|error| match error {
        TemplateRenderError::Input(status) => status.into(),
        TemplateRenderError::Value(placeholder, fault) => {
            blocked_error(pending, placeholder, &fault)
        }
        TemplateRenderError::Lock(error) => internal("cannot render a template", error).into(),
    })?;
    let warnings = warnings(pending, &rendered);
    Ok((rendered.value, warnings))
}

fn warnings(pending: &PendingResult, rendered: &RenderedValue<'_>) -> Vec<String> {
    if let Some(field) = pending.field_label() {
        if rendered.value.is_empty() {
            return vec![format!("{field} is empty")];
        }
        if rendered.value.is_one_terminated_line() {
            return vec![format!(
                "{field} ends with a newline, which programs will read as part of the value"
            )];
        }
        return Vec::new();
    }

    // A rotation does not repeat what was said about the other inputs.
    let is_rotation = pending.inputs.iter().any(|input| input.is_new);
    let newline =
        "ends with a newline, which is now inside a line; add | trim, or use --trim-newline";
    let mut warnings = Vec::new();
    for (placeholders, problem) in
        [(&rendered.newlines, newline), (&rendered.empty_fields, "has an empty field here")]
    {
        let first = placeholders
            .iter()
            .find(|placeholder| !is_rotation || pending.inputs[placeholder.input].is_new);
        warnings.extend(first.map(|placeholder| pending.describe(placeholder, &problem)));
    }
    if let Some(name) = &pending.name
        && rendered.value.joins_pem_blocks()
    {
        warnings.push(format!(
            "template {name} joins two PEM blocks in one line, so TLS will fail; put each \
             placeholder on a line of its own"
        ));
    }
    warnings
}

/// Fails if the empty result is a granted field. Such a field is a file of its own, so it may become
/// empty only if a whole value may.
fn refuse_empty_field(pending: &PendingResult) -> Result<(), RenderError> {
    let Some((field, input)) = pending.field_label().zip(pending.inputs.first()) else {
        return Ok(());
    };
    let reason = format!(
        "{field} would become empty, but a service uses it; if that is intended, write it with \
         --allow-empty"
    );
    Err(RenderError::Blocked { template: pending.key.secret, input: input.key.secret, reason })
}

pub(super) fn seal(
    pending: &PendingResult,
    key: &SealingKey,
    value: OpaqueValue,
) -> Result<RotateItem, Status> {
    let ValueKey { secret: id, version } = pending.key;
    Ok(RotateItem { id, version, value: seal_for_log(key, pending.key, value, None)? })
}

fn blocked_error(
    pending: &PendingResult,
    placeholder: &Placeholder,
    fault: &dyn Display,
) -> RenderError {
    RenderError::Blocked {
        template: pending.key.secret,
        input: pending.blamed_input(placeholder),
        reason: pending.describe(placeholder, fault),
    }
}

/// The results for a command that makes these versions current.
pub(super) fn render_results<'a>(
    manager: &Manager,
    by: &AuthorizedOperator,
    changed: impl IntoIterator<Item = &'a RotateItem>,
    empty: EmptyValue,
    budget: &mut RenderBudget,
) -> Result<(Vec<RenderedResult>, WriteReport), RenderError> {
    let pending = manager.read_scoped(by, |scoped| affected_templates(scoped, changed));
    if pending.is_empty() {
        return Ok(Default::default());
    }
    run_blocking(|| render_all(manager, by, pending, empty, budget))
}

fn render_all(
    manager: &Manager,
    by: &AuthorizedOperator,
    pending: Vec<StoredTemplate>,
    empty: EmptyValue,
    budget: &mut RenderBudget,
) -> Result<(Vec<RenderedResult>, WriteReport), RenderError> {
    let mut results = Vec::new();
    let mut report = WriteReport::default();
    let mut size = 0;
    for StoredTemplate { pending, text, current } in pending {
        let text = open_template(manager, by, pending.key.secret, &text)?;
        let template =
            text.parse().map_err(|error| internal("cannot read a stored template", error))?;
        let (value, warnings) = render_one(&pending, manager, by, &template, budget)?;
        let current = open_stored(manager, by, current.key, &current.value)?;
        if value.is_empty() && !current.is_empty() && empty == EmptyValue::Refused {
            refuse_empty_field(&pending)?;
        }
        if current == value {
            results.push(RenderedResult::Unchanged(pending.key));
            continue;
        }

        let result = seal(&pending, &sealing_key(manager, by)?, value)?;
        size += result.value.size();
        if size > MAX_RESULTS_BYTES {
            return Err(rejected(&Rejection::ResultsTooLarge).into());
        }
        if let Some(cause) = pending.inputs.iter().find(|input| input.is_new) {
            let cause = cause.key.secret;
            if let Some(name) = pending.name {
                report.add_result(cause, v1::ResultVersion { name, version: result.version.get() });
            }
            warnings.into_iter().for_each(|text| report.warn(cause, text));
        }
        results.push(RenderedResult::Changed(result));
    }
    Ok((results, report))
}
