//! Creates the templates that implement grants with `field=`.

use keyhole_domain::{SecretId, SecretName, field_template};
use keyhole_proto::v1;
use keyhole_state::plan::results::TemplateInput;
use keyhole_state::{Command, LookupIntent, NewTemplate, ScopedState, Secret};
use tonic::Status;

use super::templates::new_template;
use super::write::{NewVersions, WriteOptions, WritePlan, Written, write};
use crate::authz::AuthorizedOperator;
use crate::manager::{Manager, entropy};
use crate::seal::TemplateText;
use crate::status::{internal, invalid, rejected};

type Reply<T> = Result<T, Status>;

/// The secret that holds one field of another secret.
pub(super) enum FieldPlan {
    Exists(SecretId),
    New { template: Box<NewTemplate>, warnings: Vec<String> },
}

/// The fields that one request has created.
#[derive(Default)]
struct CreatedFields {
    ids: Vec<SecretId>,
    warnings: Vec<String>,
}

/// Points each grant with `field=` at the secret for that field, creating it if necessary, and runs
/// `change`. Also returns the warnings about new fields. On failure, the new fields are removed.
pub(super) async fn with_fields<T>(
    manager: &Manager,
    by: &AuthorizedOperator,
    grants: &[v1::GrantInput],
    change: impl AsyncFnOnce(Vec<v1::GrantInput>) -> Reply<T>,
) -> Reply<(T, Vec<String>)> {
    let mut created = CreatedFields::default();
    let outcome = async {
        let mut grants = grants.to_vec();
        for grant in &mut grants {
            if let Some(key) = grant.field.take() {
                grant.source =
                    find_or_create(manager, by, grant, &key, &mut created).await?.to_string();
            }
        }
        change(grants).await
    }
    .await;
    if outcome.is_err() {
        for id in created.ids {
            // This fails if a service was granted the field after all.
            let _in_use = manager.propose(by, Command::RemoveSecret { id }).await;
        }
    }
    Ok((outcome?, created.warnings))
}

async fn find_or_create(
    manager: &Manager,
    by: &AuthorizedOperator,
    grant: &v1::GrantInput,
    key: &str,
    created: &mut CreatedFields,
) -> Reply<SecretId> {
    let mut field = None;
    let mut plan = |versions: &mut NewVersions<'_>, _: &Written| {
        let mut independent = Vec::new();
        match plan_field(manager, by, grant, key)? {
            FieldPlan::Exists(id) => field = Some(id),
            FieldPlan::New { template, warnings } => {
                field = Some(template.result.id);
                versions.warn(template.result.id, warnings);
                versions.add_result(&template);
                independent.push(Command::WriteTemplate(template));
            }
        }
        Ok(WritePlan { independent, last: None, findings: versions.finish()?.findings })
    };
    let mut written = write(manager, by, WriteOptions::default(), &mut plan).await?;
    let id = field.ok_or_else(|| internal("a field was not planned", key))?;
    if let Some(secret) = written.secrets.pop() {
        created.ids.push(id);
        created.warnings.extend(secret.warnings);
    }
    Ok(id)
}

/// Finds or renders the field of a grant. It changes nothing.
pub(super) fn plan_field(
    manager: &Manager,
    by: &AuthorizedOperator,
    grant: &v1::GrantInput,
    key: &str,
) -> Reply<FieldPlan> {
    if grant.pinned != 0 {
        return Err(invalid(format!(
            "secret {}: a grant cannot have both field= and version=",
            grant.source
        )));
    }
    let (existing, name, text, input) = manager.read_scoped(by, |scoped| {
        let source = scoped
            .find_secret(&grant.source, LookupIntent::Grant)
            .map_err(|rejection| rejected(&rejection))?;
        let existing = scoped
            .state
            .templates_of(source.id)
            .find(|template| template.field.as_deref() == Some(key));
        Ok::<_, Status>((
            existing.map(|template| template.secret),
            field_name(scoped, source, key)?,
            field_template(&source.name, key),
            TemplateInput::current(scoped, source),
        ))
    })?;
    if let Some(existing) = existing {
        return Ok(FieldPlan::Exists(existing));
    }
    let text = TemplateText::new(&text).map_err(|e| internal("cannot render a template", e))?;
    let (template, warnings) =
        new_template(manager, by, name, None, Vec::from_iter(input), &text, Some(key.to_owned()))?;
    Ok(FieldPlan::New { template: Box::new(template), warnings })
}

/// Returns the name `SOURCE.field.KEY`. If it is invalid or in use, a random suffix replaces the key.
fn field_name(scoped: ScopedState<'_>, source: &Secret, key: &str) -> Reply<SecretName> {
    if let Ok(name) = format!("{}.field.{key}", source.name).parse()
        && scoped.state.secret_id(&name).is_none()
    {
        return Ok(name);
    }
    let suffix = SecretId::from_entropy(entropy()?);
    format!("{:.45}.field.{:.12}", source.name.as_str(), suffix.as_str()).parse().map_err(invalid)
}
