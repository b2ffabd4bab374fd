//! Makes the results of templates, for a command that changes their inputs or their texts.
//!
//! Invariant: the caller may have only an input in its scope. It then learns nothing of a template's name, or of
//! its other inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use keyhole_domain::{
    MAX_RENDER_BYTES, MAX_RESULTS_BYTES, ParsedTemplate, Placeholder, SecretId, ValueKey, Version,
};
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_state::{
    Rejection, RenderedResult, RotateItem, ScopedState, SealedValue, Secret, State, Template,
};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::MutexGuard;
use tokio::task::block_in_place;
use tonic::Status;

use super::OperatorAction;
use super::values::{EmptyValue, SealingKey, open_stored};
use crate::authz::Authorized;
use crate::fill::{FillError, FilledTemplate, fill, is_line};
use crate::manager::Manager;
use crate::status::{internal, rejected};

/// An input, with the version that a result is made from.
#[derive(Debug)]
pub(super) struct TemplateInput {
    pub(super) key: ValueKey,
    value: Arc<SealedValue>,
    /// `None` outside the caller's scope.
    pub(super) name: Option<String>,
    /// Whether the command brings this version.
    is_new: bool,
}

impl TemplateInput {
    pub(super) fn current(scoped: ScopedState<'_>, secret: &Secret) -> Option<Self> {
        Some(Self {
            key: ValueKey { secret: secret.id, version: secret.current },
            value: secret.versions.get(secret.current)?.value.clone(),
            name: scoped.secret(secret.id).map(|secret| secret.name.to_string()),
            is_new: false,
        })
    }
}

/// A result that is about to be made.
#[derive(Debug)]
pub(super) struct PendingResult {
    pub(super) key: ValueKey,
    /// `None` outside the caller's scope.
    pub(super) name: Option<String>,
    pub(super) inputs: Vec<TemplateInput>,
    /// The key, if grants with `field=` have it, so that nobody has written its template.
    pub(super) field: Option<String>,
}

/// A template of which a command changes an input.
struct StoredTemplate {
    pending: PendingResult,
    text: Arc<SealedValue>,
    /// The current result.
    current: TemplateInput,
}

/// Why a result was not rendered.
#[derive(Debug)]
pub(super) enum RenderError {
    /// The template does not accept the value of this input.
    Blocked {
        template: SecretId,
        input: SecretId,
        why: String,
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
            RenderError::Blocked { why, .. } => Self::failed_precondition(why),
            RenderError::Other(status) => status,
        }
    }
}

/// How much rendering has read for one command so far, in bytes.
#[derive(Debug, Default)]
pub(super) struct RenderBudget(u64);

impl RenderBudget {
    fn spend(&mut self, bytes: u64) -> Result<(), Status> {
        self.0 += bytes;
        if self.0 > MAX_RENDER_BYTES {
            return Err(Status::failed_precondition(format!(
                "rendering the templates of this change would read more than {} GiB, because each placeholder reads its \
                 whole input; split large inputs into several secrets",
                MAX_RENDER_BYTES >> 30
            )));
        }
        Ok(())
    }
}

/// Runs work that may take seconds, while other threads answer heartbeats and requests.
pub(super) fn off_runtime<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => block_in_place(work),
        _ => work(),
    }
}

impl PendingResult {
    /// The result, and the warnings about it.
    pub(super) fn render<A: OperatorAction>(
        &self,
        manager: &Manager,
        by: &Authorized<A>,
        template: &ParsedTemplate<'_>,
        budget: &mut RenderBudget,
    ) -> Result<(SecretBytes, Vec<String>), RenderError> {
        budget
            .spend(template.work_bytes(|number| {
                self.inputs.get(number).map_or(0, |input| input.value.size())
            }))?;
        let open = |number: usize| -> Result<SecretBytes, Status> {
            let input = self
                .inputs
                .get(number)
                .ok_or_else(|| internal("a template lacks an input", number))?;
            open_stored(manager, by, input.key, &input.value)
        };
        let rendered = fill(template, open).map_err(|error| match error {
            FillError::Input(status) => status.into(),
            FillError::Value(placeholder, fault) => self.blocked(placeholder, &fault),
            FillError::Lock(error) => internal("cannot fill a template", error).into(),
        })?;
        let warnings = self.warnings(&rendered);
        Ok((rendered.value, warnings))
    }

    fn warnings(&self, rendered: &FilledTemplate<'_>) -> Vec<String> {
        if let Some(field) = self.field_label() {
            return match &rendered.value {
                value if value.is_empty() => vec![format!("{field} is empty")],
                value if is_line(value) => vec![format!(
                    "{field} ends with a newline, which programs get as a part of the value"
                )],
                _ => Vec::new(),
            };
        }
        // A rotation does not repeat what was said about the other inputs.
        let is_rotation = self.inputs.iter().any(|input| input.is_new);
        let newline =
            "ends with a newline, which is now inside a line; add | trim, or use --trim-newline";
        let mut warnings = Vec::new();
        for (placeholders, what) in
            [(&rendered.newlines, newline), (&rendered.empty_fields, "has an empty field here")]
        {
            let first = placeholders
                .iter()
                .find(|placeholder| !is_rotation || self.inputs[placeholder.input].is_new);
            warnings.extend(first.map(|placeholder| self.describe(placeholder, &what)));
        }
        warnings
    }

    /// How messages refer to the result of a grant with `field=`.
    fn field_label(&self) -> Option<String> {
        Some(format!(
            "the field {:?} of {}",
            self.field.as_ref()?,
            self.inputs.first()?.name.as_ref()?
        ))
    }

    /// A granted field is a file of its own, so it may become empty only if a whole value may.
    fn refuse_empty_field(&self) -> Result<(), RenderError> {
        let Some((field, input)) = self.field_label().zip(self.inputs.first()) else {
            return Ok(());
        };
        let why = format!(
            "{field} would become empty, and a service has it; if that is right, write it with --allow-empty"
        );
        Err(RenderError::Blocked { template: self.key.secret, input: input.key.secret, why })
    }

    pub(super) fn seal(&self, key: &SealingKey, value: SecretBytes) -> Result<RotateItem, Status> {
        let ValueKey { secret: id, version } = self.key;
        Ok(RotateItem { id, version, value: key.seal(self.key, value)? })
    }

    fn blocked(&self, placeholder: &Placeholder, fault: &dyn Display) -> RenderError {
        // A new value can make the result too large at the placeholder of an old one.
        let here = &self.inputs[placeholder.input];
        let cause = [here].into_iter().chain(&self.inputs).find(|input| input.is_new);
        RenderError::Blocked {
            template: self.key.secret,
            input: cause.unwrap_or(here).key.secret,
            why: self.describe(placeholder, fault),
        }
    }

    fn describe(&self, placeholder: &Placeholder, what: &dyn Display) -> String {
        let TemplateInput { name, is_new, .. } = &self.inputs[placeholder.input];
        let input = name.as_deref().unwrap_or("a secret outside your scope");
        let template = match &self.name {
            _ if self.field.is_some() && !is_new => return format!("{input}: the value {what}"),
            Some(name) if self.field.is_some() => {
                return format!(
                    "{input}: the new value {what}; a service has this field, or had it before its last update: see \
                     'keyhole secret inspect {name}'"
                );
            }
            Some(name) => format!("template {name}, line {}", placeholder.line),
            None => "a template outside your scope".to_owned(),
        };
        format!("{input}: {template}: the {}value {what}", if *is_new { "new " } else { "" })
    }
}

/// What the caller is told of the results of a command.
#[derive(Debug, Default)]
pub(super) struct ResultReport {
    /// By the first changed input of each result.
    versions: BTreeMap<String, Vec<v1::ResultVersion>>,
    warnings: BTreeMap<String, BTreeSet<String>>,
}

impl ResultReport {
    pub(super) fn add_to(&mut self, mut changed: v1::SecretChanged) -> v1::SecretChanged {
        changed.results = self.versions.remove(&changed.id).unwrap_or_default();
        changed.results.sort_by(|a, b| a.name.cmp(&b.name));
        changed.warnings.extend(self.warnings.remove(&changed.id).unwrap_or_default());
        changed
    }
}

/// The results for a command that makes these versions current.
pub(super) fn render_results<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    changed: &[RotateItem],
    empty: EmptyValue,
) -> Result<(Vec<RenderedResult>, ResultReport), Status> {
    Ok(within_budget(manager, by, changed, empty, &mut RenderBudget::default())?)
}

/// As [`render_results`], for a request that renders more than once.
pub(super) fn within_budget<'a, A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    changed: impl IntoIterator<Item = &'a RotateItem>,
    empty: EmptyValue,
    budget: &mut RenderBudget,
) -> Result<(Vec<RenderedResult>, ResultReport), RenderError> {
    let pending = manager.read_scoped(by, |scoped| affected_templates(scoped, changed));
    if pending.is_empty() {
        return Ok(Default::default());
    }
    off_runtime(|| render_all(manager, by, pending, empty, budget))
}

fn render_all<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    pending: Vec<StoredTemplate>,
    empty: EmptyValue,
    budget: &mut RenderBudget,
) -> Result<(Vec<RenderedResult>, ResultReport), RenderError> {
    let mut results = Vec::new();
    let mut report = ResultReport::default();
    let mut size = 0;
    for StoredTemplate { pending, text, current } in pending {
        let text = open_stored(
            manager,
            by,
            ValueKey { version: Version::TEMPLATE, ..pending.key },
            &text,
        )?;
        let template = ParsedTemplate::parse(text.as_slice());
        let template =
            template.map_err(|error| internal("cannot read a stored template", error))?;
        let (value, warnings) = pending.render(manager, by, &template, budget)?;
        let current = open_stored(manager, by, current.key, &current.value)?;
        if value.is_empty() && !current.is_empty() && empty == EmptyValue::Refused {
            pending.refuse_empty_field()?;
        }
        if current == value && manager.view(by, State::level) >= 3 {
            results.push(RenderedResult::Unchanged(pending.key));
            continue;
        }
        let result = pending.seal(&SealingKey::current(manager, by)?, value)?;
        size += result.value.size();
        if size > MAX_RESULTS_BYTES {
            return Err(rejected(&Rejection::ResultsTooLarge).into());
        }
        if let Some(cause) = pending
            .inputs
            .iter()
            .find(|input| input.is_new)
            .map(|input| input.key.secret.to_string())
        {
            let versions =
                pending.name.map(|name| v1::ResultVersion { name, version: result.version.get() });
            report.versions.entry(cause.clone()).or_default().extend(versions);
            report.warnings.entry(cause).or_default().extend(warnings);
        }
        results.push(RenderedResult::Changed(result));
    }
    Ok((results, report))
}

/// Each result with its template's text, in the order of their ids. All comes from one moment, so that the
/// result's number stands for the versions of its inputs.
fn affected_templates<'a>(
    scoped: ScopedState<'_>,
    changed: impl IntoIterator<Item = &'a RotateItem>,
) -> Vec<StoredTemplate> {
    let state = scoped.state;
    let mut templates: BTreeMap<SecretId, &Template> = BTreeMap::new();
    let mut new = BTreeMap::new();
    for item in changed.into_iter().filter(|item| state.templates_of(item.id).next().is_some()) {
        templates.extend(state.templates_of(item.id).map(|template| (template.secret, template)));
        new.insert(
            item.id,
            (ValueKey { secret: item.id, version: item.version }, Arc::new(item.value.clone())),
        );
    }
    let input = |id: &SecretId| {
        let current = TemplateInput::current(scoped, state.secrets().get(id)?)?;
        Some(match new.get(id).cloned() {
            Some((key, value)) => TemplateInput { key, value, is_new: true, ..current },
            None => current,
        })
    };
    let due = |template: &Template| {
        let result = state.secrets().get(&template.secret)?;
        let key = ValueKey { secret: result.id, version: result.last.next() };
        let name = scoped.secret(template.secret).map(|result| result.name.to_string());
        let inputs = template.inputs.iter().map(input).collect::<Option<_>>()?;
        Some(StoredTemplate {
            pending: PendingResult { key, name, inputs, field: template.field.clone() },
            text: template.text.clone(),
            current: TemplateInput::current(scoped, result)?,
        })
    };
    templates.into_values().filter_map(due).collect()
}

/// Whether a command was made from a state that another one has changed since, so that it has to be made again.
pub(super) fn was_overtaken(refusal: &Rejection) -> bool {
    matches!(
        refusal,
        Rejection::VersionRaced { .. } | Rejection::Epoch { .. } | Rejection::ResultsRaced
    )
}

/// Lets commands that were overtaken take turns. Otherwise, of many rotations of the inputs of one template, only
/// one would succeed in each round.
pub(super) async fn turn(manager: &Manager, attempt: usize) -> Option<MutexGuard<'_, ()>> {
    if attempt > 1 { Some(manager.repetitions.lock().await) } else { None }
}
