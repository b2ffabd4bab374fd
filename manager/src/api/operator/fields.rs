//! Creates the templates that implement grants with `field=`.

use keyhole_domain::{SecretId, SecretName, field_template};
use keyhole_proto::v1;
use keyhole_state::plan::results::TemplateInput;
use keyhole_state::{Command, LookupIntent, NewTemplate, Rejection, ScopedState, Secret};
use tonic::Status;

use super::templates::{copy_to_locked_memory, new_template};
use super::{OperatorAction, results};
use crate::authz::Authorized;
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager, entropy};
use crate::status::{invalid, rejected};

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
pub(super) async fn with_fields<A: OperatorAction, T>(
    manager: &Manager,
    by: &Authorized<A>,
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

async fn find_or_create<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    grant: &v1::GrantInput,
    key: &str,
    created: &mut CreatedFields,
) -> Reply<SecretId> {
    let mut attempt = 1;
    loop {
        let (template, warnings) = match plan_field(manager, by, grant, key)? {
            FieldPlan::Exists(id) => return Ok(id),
            FieldPlan::New { template, warnings } => (template, warnings),
        };
        let id = template.result.id;
        match manager.propose(by, Command::WriteTemplate(template)).await {
            Ok(_) => {
                created.ids.push(id);
                created.warnings.extend(warnings);
                return Ok(id);
            }
            Err(CommandRefusal::Rejected(rejection))
                if attempt < MAX_PROPOSE_ATTEMPTS
                    && (results::lost_race(&rejection)
                        || matches!(rejection, Rejection::Exists { .. })) =>
            {
                attempt += 1
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
}

/// Finds or renders the field of a grant. It changes nothing.
pub(super) fn plan_field<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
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
    let text = copy_to_locked_memory(text.as_bytes())?;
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
