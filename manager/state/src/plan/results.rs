//! Finds the templates that a command must render again, and the input versions to use.
//!
//! A *result* is a secret that a template renders from other secrets, its *inputs*.
//!
//! Invariant: a caller whose scope covers only an input learns neither the template's name nor the
//! names of its other inputs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use keyhole_domain::{MAX_RENDER_BYTES, Placeholder, SecretId, ValueKey};

use super::PlanError;
use crate::{RotateItem, ScopedState, SealedValue, Secret, Template};

/// An input, with the version that a result is rendered from.
#[derive(Debug)]
pub struct TemplateInput {
    pub key: ValueKey,
    pub value: Arc<SealedValue>,
    /// `None` outside the caller's scope.
    pub name: Option<String>,
    /// Whether the command makes this version current.
    pub is_new: bool,
}

impl TemplateInput {
    pub fn current(scoped: ScopedState<'_>, secret: &Secret) -> Option<Self> {
        Some(Self {
            key: ValueKey { secret: secret.id, version: secret.current },
            value: secret.versions.get(secret.current)?.value.clone(),
            name: scoped.secret(secret.id).map(|secret| secret.name.to_string()),
            is_new: false,
        })
    }
}

/// A result that is about to be rendered.
#[derive(Debug)]
pub struct PendingResult {
    pub key: ValueKey,
    /// `None` outside the caller's scope.
    pub name: Option<String>,
    pub inputs: Vec<TemplateInput>,
    /// The key, if the template was generated for grants with `field=`.
    pub field: Option<String>,
}

impl PendingResult {
    /// How messages refer to the result of a grant with `field=`.
    pub fn field_label(&self) -> Option<String> {
        Some(format!(
            "the field {:?} of {}",
            self.field.as_ref()?,
            self.inputs.first()?.name.as_ref()?
        ))
    }

    /// The input to blame for an error at `placeholder`. A new value can make the result too large at
    /// the placeholder of an unchanged input.
    pub fn blamed_input(&self, placeholder: &Placeholder) -> SecretId {
        let here = &self.inputs[placeholder.input];
        let cause = [here].into_iter().chain(&self.inputs).find(|input| input.is_new);
        cause.unwrap_or(here).key.secret
    }

    /// A message that says `predicate`, such as "is empty", of the value at `placeholder`.
    pub fn describe(&self, placeholder: &Placeholder, predicate: &dyn Display) -> String {
        let TemplateInput { name, is_new, .. } = &self.inputs[placeholder.input];
        let input = name.as_deref().unwrap_or("a secret outside your scope");
        if self.field.is_some() && !is_new {
            return format!("{input}: the value {predicate}");
        }
        let template = match &self.name {
            Some(name) if self.field.is_some() => {
                return format!(
                    "{input}: the new value {predicate}; a service has this field, or had it before its last update: see \
                     'keyhole secret inspect {name}'"
                );
            }
            Some(name) => format!("template {name}, line {}", placeholder.line),
            None => "a template outside your scope".to_owned(),
        };
        format!("{input}: {template}: the {}value {predicate}", if *is_new { "new " } else { "" })
    }
}

/// A template with an input that a command changes.
#[derive(Debug)]
pub struct StoredTemplate {
    pub pending: PendingResult,
    pub text: Arc<SealedValue>,
    /// The current result.
    pub current: TemplateInput,
}

/// The templates to render when `changed` become current, ordered by id. All data comes from one
/// state, so a result's version number identifies the versions of its inputs.
pub fn affected_templates<'a>(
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
    templates.into_values().filter_map(|template| prepare(scoped, template, &new)).collect()
}

fn prepare(
    scoped: ScopedState<'_>,
    template: &Template,
    new: &BTreeMap<SecretId, (ValueKey, Arc<SealedValue>)>,
) -> Option<StoredTemplate> {
    let state = scoped.state;
    let result = state.secrets().get(&template.secret)?;
    let key = ValueKey { secret: result.id, version: result.last.next() };
    let name = scoped.secret(template.secret).map(|result| result.name.to_string());
    let mut inputs = Vec::new();
    for id in &template.inputs {
        let current = TemplateInput::current(scoped, state.secrets().get(id)?)?;
        inputs.push(match new.get(id).cloned() {
            Some((key, value)) => TemplateInput { key, value, is_new: true, ..current },
            None => current,
        });
    }
    Some(StoredTemplate {
        pending: PendingResult { key, name, inputs, field: template.field.clone() },
        text: template.text.clone(),
        current: TemplateInput::current(scoped, result)?,
    })
}

/// How much rendering has read for one command so far, in bytes.
#[derive(Debug, Default)]
pub struct RenderBudget(u64);

impl RenderBudget {
    pub fn spend(&mut self, bytes: u64) -> Result<(), PlanError> {
        self.0 += bytes;
        if self.0 > MAX_RENDER_BYTES {
            return Err(PlanError::FailedPrecondition(format!(
                "rendering the templates of this change would read more than {} GiB, because each placeholder reads its \
                 whole input; split large inputs into several secrets",
                MAX_RENDER_BYTES >> 30
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, scope, version};

    #[test]
    fn a_template_is_rendered_once_from_new_and_current_inputs() {
        let (mut cluster, [a, b, c]) = TestCluster::with_secrets(["a", "b", "c"]);
        let result = cluster.create_template("all", &[a, b, c], None);
        cluster.create_template("unaffected", &[b], None);
        let changed = [cluster.next_version(a), cluster.next_version(c)];
        let templates = affected_templates(cluster.unscoped(), &changed);
        assert_eq!(templates.len(), 1);
        let pending = &templates[0].pending;
        assert_eq!(pending.key, ValueKey { secret: result, version: version(2) });
        let inputs: Vec<_> = pending.inputs.iter().map(|input| input.key.version.get()).collect();
        assert_eq!(inputs, [2, 1, 2]);
    }

    #[test]
    fn errors_blame_the_changed_input_and_hide_names_outside_the_scope() {
        let (mut cluster, [mine, theirs]) = TestCluster::with_secrets(["mine", "theirs"]);
        cluster.create_template("config", &[mine, theirs], None);
        let scope = scope("mine", "*");
        let templates =
            affected_templates(cluster.state.scoped_to(&scope), &[cluster.next_version(mine)]);
        let placeholder = Placeholder { input: 1, functions: Vec::new(), line: 1, is_alone: true };
        assert_eq!(templates[0].pending.blamed_input(&placeholder), mine);
        assert_eq!(
            templates[0].pending.describe(&placeholder, &"is bad"),
            "a secret outside your scope: a template outside your scope: the value is bad"
        );
    }

    #[test]
    fn the_budget_is_cumulative() {
        let mut budget = RenderBudget::default();
        assert_eq!(budget.spend(MAX_RENDER_BYTES), Ok(()));
        assert!(budget.spend(1).is_err());
    }
}
