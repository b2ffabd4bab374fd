//! Writes the templates of `secret apply --template`.
//!
//! A template's *result* is the secret that holds its rendered text.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_audit::{SecretRef, SecretVersionRef};
use keyhole_domain::{
    Labels, MAX_TEMPLATES_OF_INPUT, Revision, SecretId, SecretName, ValueKey, Version,
};
use keyhole_proto::v1;
use keyhole_state::plan::labels::edit_labels;
use keyhole_state::plan::results::{PendingResult, TemplateInput};
use keyhole_state::{
    Command, LookupIntent, NewTemplate, Rejection, ScopedState, Secret, State, Template,
};
use tonic::Status;

use super::replies::applied_items;
use super::write::{NewVersions, WriteOptions, WritePlan, Written, write};
use super::{compare, results, to_status};
use crate::authz::{Authorized, AuthorizedOperator, act};
use crate::codec::revision_out;
use crate::manager::{Manager, entropy};
use crate::seal::{OpaqueTemplate, TemplateText};
use crate::status::{internal, invalid, rejected};
use crate::values::{input_opener, open_sent_template, open_template, run_blocking, sealing_key};

/// The log index that a command expects of a secret that does not exist yet.
const NEW_SECRET_INDEX: u64 = 0;

type Reply<T> = Result<T, Status>;
type AppliedItem = v1::secrets_applied::Item;

/// Creates or updates the templates of a request, whose names the caller has already validated.
pub(super) async fn apply(
    manager: &Manager,
    by: &Authorized<act::ApplySecrets>,
    request: &v1::ApplySecretsRequest,
) -> Reply<v1::SecretsApplied> {
    if request.expires_at != 0 || !request.origin.is_empty() {
        return Err(invalid(
            "--expires does not apply to a template: set it on the template's inputs",
        ));
    }

    let mut replies = vec![AppliedItem::default(); request.items.len()];
    let mut plan = |versions: &mut NewVersions<'_>, written: &Written| {
        let done: BTreeSet<&str> = written.secrets.iter().map(|secret| &*secret.id).collect();
        let opener = &mut input_opener(manager, by);
        let mut independent = Vec::new();
        for (item, reply) in request.items.iter().zip(&mut replies) {
            let text = open_sent_template(opener, &item.secret, item.value.as_ref())?;
            if reply.secret.as_ref().is_some_and(|secret| done.contains(secret.id.as_str())) {
                continue;
            }
            let (planned, command) =
                plan_template(manager, by, request, &item.secret, text, versions)?;
            *reply = AppliedItem { labelled: planned.labelled || reply.labelled, ..planned };
            independent.extend(command);
        }
        manager.view(by, |state| check_template_counts(state, &independent))?;
        Ok(WritePlan { independent, last: None, findings: versions.finish()?.findings })
    };
    let options = WriteOptions {
        dry_run: request.dry_run,
        consent: super::preview::consent(request.consent),
        ..WriteOptions::default()
    };
    let written = write(manager, by, options, &mut plan).await?;
    Ok(applied_items(replies, written.secrets, written.report))
}

/// Each template is a command of its own, so the state would refuse only those beyond the limit.
fn check_template_counts(state: &State, commands: &[Command]) -> Reply<()> {
    let mut results = BTreeMap::<SecretId, BTreeSet<SecretId>>::new();
    for command in commands {
        let Command::WriteTemplate(new) = command else { continue };
        for ValueKey { secret: input, .. } in &new.inputs {
            let stored = || state.templates_of(*input).map(|template| template.secret).collect();
            let of_input = results.entry(*input).or_insert_with(stored);
            of_input.insert(new.result.id);
            if of_input.len() > MAX_TEMPLATES_OF_INPUT
                && let Some(input) = state.secrets().get(input)
            {
                return Err(rejected(&Rejection::TooManyResults { name: input.name.to_string() }));
            }
        }
    }
    Ok(())
}

/// The reply for one template, and the command to propose unless the template is up to date.
fn plan_template(
    manager: &Manager,
    by: &Authorized<act::ApplySecrets>,
    request: &v1::ApplySecretsRequest,
    name: &str,
    text: TemplateText,
    versions: &mut NewVersions<'_>,
) -> Reply<(AppliedItem, Option<Command>)> {
    let template = text.parse().map_err(|error| invalid(format!("template {name}, {error}")))?;
    let (existing, stored, inputs, incarnation) = manager.read_scoped(by, |scoped| {
        let existing = scoped.find_secret(name, LookupIntent::Grant).ok().cloned();
        let stored = existing.as_ref().and_then(|secret| scoped.state.template(secret.id)).cloned();
        let inputs = find_inputs(scoped, name, &template, &request.input_names)?;
        Ok::<_, Status>((existing, stored, inputs, scoped.state.revision().incarnation))
    })?;
    let labels = match &existing {
        Some(secret) => edit_labels(&secret.labels, &[], &request.labels),
        None => edit_labels(&Labels::default(), &[], &request.labels),
    }
    .map_err(to_status)?;

    let names = inputs.iter().filter_map(|input| input.name.clone()).collect();
    let mut reply = AppliedItem { inputs: names, ..AppliedItem::default() };
    if let (Some(secret), Some(stored)) = (&existing, &stored)
        && is_unchanged(manager, by, stored, &inputs, &text)?
    {
        // "Unchanged" tells the caller that it has guessed the stored text, so audit the match.
        let equal = SecretVersionRef::plain(secret.id, &secret.name, secret.current);
        compare::record(manager, by, request.dry_run, &[equal], &[]);
        let revision = Some(revision_out(Revision { incarnation, index: secret.index }));
        reply.secret = Some(v1::SecretChanged {
            revision,
            ..changed(secret.id, &secret.name, secret.current)
        });
        reply.labelled = labels != secret.labels;
        let relabel = reply.labelled.then_some(Command::SetSecretLabels {
            id: secret.id,
            expected: secret.index,
            labels,
        });
        return Ok((reply, relabel));
    }

    let name = match &existing {
        Some(secret) => {
            let different = SecretRef::named(secret.id, &secret.name);
            compare::record(manager, by, request.dry_run, &[], &[different]);
            secret.name.clone()
        }
        None => name.parse().map_err(invalid)?,
    };
    let (new, warnings) = new_template(manager, by, name, existing.as_ref(), inputs, &text, None)?;
    versions.warn(new.result.id, warnings);
    versions.add_result(&new);
    reply.secret = Some(changed(new.result.id, &new.name, new.result.version));
    Ok((reply, Some(Command::WriteTemplate(Box::new(NewTemplate { labels, ..new })))))
}

/// `aliases` maps names in the template's text to the names of secrets.
fn find_inputs(
    scoped: ScopedState<'_>,
    name: &str,
    template: &OpaqueTemplate<'_>,
    aliases: &BTreeMap<String, String>,
) -> Reply<Vec<TemplateInput>> {
    let mut inputs = Vec::new();
    for input in template.inputs() {
        let input = aliases.get(input.as_str()).map_or(input.as_str(), String::as_str);
        let secret = scoped.find_secret(input, LookupIntent::Grant).ok();
        let Some(current) = secret.and_then(|secret| TemplateInput::current(scoped, secret)) else {
            return Err(Status::not_found(format!(
                "template {name}: secret {input} not found: create it first"
            )));
        };
        inputs.push(current);
    }
    Ok(inputs)
}

fn is_unchanged(
    manager: &Manager,
    by: &Authorized<act::ApplySecrets>,
    stored: &Template,
    inputs: &[TemplateInput],
    text: &TemplateText,
) -> Reply<bool> {
    let has_same_inputs = stored.inputs.iter().eq(inputs.iter().map(|input| &input.key.secret));
    Ok(has_same_inputs && open_template(manager, by, stored.secret, &stored.text)? == *text)
}

fn changed(id: SecretId, name: &SecretName, version: Version) -> v1::SecretChanged {
    v1::SecretChanged {
        id: id.to_string(),
        name: name.to_string(),
        version: version.get(),
        ..Default::default()
    }
}

/// Renders a removed secret from the present values of its inputs. `None` if it has no template.
pub(super) fn render_removed(
    manager: &Manager,
    by: &AuthorizedOperator,
    secret: &Secret,
    name: &SecretName,
) -> Reply<Option<NewTemplate>> {
    let found = manager.read_scoped(by, |scoped| {
        let (text, inputs) = scoped.state.removed_template(secret.id)?;
        let current = |id| TemplateInput::current(scoped, scoped.secret(id)?);
        Some((text.clone(), inputs.into_iter().map(current).collect::<Option<Vec<_>>>()))
    });
    let Some((text, inputs)) = found else { return Ok(None) };
    let inputs = inputs.ok_or_else(|| {
        Status::failed_precondition(format!(
            "{} is made from a secret that is removed or outside your scope; restore that first",
            secret.name
        ))
    })?;
    let text = open_template(manager, by, secret.id, &text)?;
    let (new, _) = new_template(manager, by, name.clone(), Some(secret), inputs, &text, None)?;
    Ok(Some(NewTemplate { labels: secret.labels.clone(), ..new }))
}

/// Renders and seals a template. Also returns the warnings about it.
pub(super) fn new_template(
    manager: &Manager,
    by: &AuthorizedOperator,
    name: SecretName,
    existing: Option<&Secret>,
    inputs: Vec<TemplateInput>,
    text: &TemplateText,
    field: Option<String>,
) -> Reply<(NewTemplate, Vec<String>)> {
    let value_key = match existing {
        Some(secret) => ValueKey { secret: secret.id, version: secret.last.next() },
        None => ValueKey { secret: SecretId::from_entropy(entropy()?), version: Version::FIRST },
    };
    let template = text.parse().map_err(|error| invalid(format!("template {name}, {error}")))?;

    let key = sealing_key(manager, by)?;
    let pending = PendingResult { key: value_key, name: Some(name.to_string()), inputs, field };
    let (value, mut warnings) = run_blocking(|| {
        results::render_one(&pending, manager, by, &template, &mut Default::default())
    })?;
    let result = results::seal(&pending, &key, value)?;
    for (line, warning) in template.warnings() {
        warnings.push(format!("template {name}, line {line}: {warning}"));
    }
    if template.inputs().is_empty() {
        warnings.push(format!(
            r#"template {name} has no {{{{ secret "NAME" }}}}, so it stays as it is"#
        ));
    }

    let text = key
        .seal_template(value_key.secret, text)
        .map_err(|error| internal("cannot encrypt the template", error))?;
    let inputs = pending.inputs.iter().map(|input| input.key).collect();
    let expected = existing.map_or(NEW_SECRET_INDEX, |secret| secret.index);
    Ok((
        NewTemplate {
            name,
            labels: Labels::default(),
            expected,
            text,
            inputs,
            field: pending.field,
            result,
        },
        warnings,
    ))
}
