//! `--generate`: random values, whose form a secret remembers in a label.

use std::collections::BTreeMap;

use clap::Args;
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_client::secrets::{self, AppliedSecret, FoundSecrets, SecretChange};
use keyhole_domain::{FORM_LABEL, SecretName, ValueForm};
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_secrets_request::Item as SealedItem;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value;
use keyhole_wire::seal::InputPurpose;
use tonic::Code;

use super::remedy;

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct GenerateOption {
    /// Generate the value: 32 random letters and digits, or random bytes as hex:BYTES or base64:BYTES
    #[arg(
        long = "generate",
        id = "generate",
        value_name = "FORM",
        require_equals = true,
        conflicts_with_all = ["trim_newline", "allow_empty"]
    )]
    pub(super) form: Option<Option<ValueForm>>,
}

/// Parses the arguments of a command with `--generate`. One of them may be meant for an option.
pub(super) fn parse_names(args: &[String]) -> Result<Vec<SecretName>, Failure> {
    if let Some(form) = args.iter().find_map(|arg| arg.parse::<ValueForm>().ok()) {
        return Err(Failure::usage(format!("the form needs an equals sign: --generate={form}")));
    }
    if let [name] = args {
        return Ok(vec![remedy::parse_name(name)?]);
    }
    if args.iter().any(|arg| humantime::parse_duration(arg).is_ok()) {
        return Err(Failure::usage("durations are written as --canary=30s or --wait-timeout 30s"));
    }
    let names: Result<_, _> = args.iter().map(|arg| arg.parse()).collect();
    names.map_err(|error| Failure::usage(format!("--generate takes no file: {error}")))
}

/// As [`parse_names`], for a command that may create a secret. A second name is usually a file.
pub(super) fn parse_name(args: &[String]) -> Result<SecretName, Failure> {
    let [name] = parse_names(args)?.try_into().map_err(|_: Vec<_>| {
        Failure::usage("--generate takes one name, and no file; only 'secret rotate' takes several")
    })?;
    Ok(name)
}

/// New values for existing secrets. Without `form`, each secret keeps its own.
pub(super) async fn seal_next_values(
    manager: &mut ManagerClient,
    names: &[SecretName],
    form: Option<ValueForm>,
) -> Result<Vec<SealedItem>, Failure> {
    let found = secrets::look_up(manager, names.iter().map(ToString::to_string).collect()).await?;
    let values = names.iter().map(|name| {
        let form = match form {
            Some(form) => Some(form),
            None => remembered_form(&found, name.as_str())?,
        };
        Ok((name.to_string(), value::generate(form)?))
    });
    secrets::seal(&manager.seal_recipient().await?, InputPurpose::Rotate, values)
}

fn remembered_form(found: &FoundSecrets, typed: &str) -> Result<Option<ValueForm>, Failure> {
    let form = found.get(typed).and_then(|secret| secret.labels.get(FORM_LABEL));
    form.map(|form| form.parse()).transpose().map_err(|error| {
        Failure::new(format!(
            "secret {typed} has an invalid label {FORM_LABEL}: {error}; to set it, use --generate=FORM"
        ))
        .about(typed)
    })
}

/// Lets later rotations of these secrets keep `form`.
pub(super) async fn remember_form(
    manager: &mut ManagerClient,
    rotated: &[v1::SecretChanged],
    form: ValueForm,
) -> Result<(), Failure> {
    for v1::SecretChanged { id, name, .. } in rotated {
        add_labels(manager, id, [form.label()].into()).await.map_err(|failure| {
            Failure::new(format!(
                "secret {name} was rotated, but its form was not saved: {failure}"
            ))
            .with_details([format!(
                "to save it: keyhole secret update --label-add {FORM_LABEL}={form} {name}"
            )])
        })?;
    }
    Ok(())
}

/// Creates the secret with a random value.
/// An existing secret only gets the labels. If two commands race, only one creates the secret.
pub(super) async fn create_if_missing(
    manager: &mut ManagerClient,
    mut request: v1::CreateSecretRequest,
    form: Option<ValueForm>,
) -> Result<AppliedSecret, Failure> {
    request.labels.extend(form.map(ValueForm::label));
    let name = request.name.clone();
    let mut labels = request.labels.clone();
    let recipient = manager.seal_recipient().await?;
    request.value = Some(recipient.seal(InputPurpose::Create, &name, &value::generate(form)?)?);
    let (secret, change) = match manager.api.create_secret(request).await {
        Err(status) if status.code() == Code::AlreadyExists => {
            let found = manager.api.inspect_secret(object_request(&name)).await?.into_inner();
            labels.retain(|key, value| found.labels.get(key) != Some(value));
            let (mut secret, change) = if labels.is_empty() {
                let same = v1::SecretChanged { name, version: found.current, ..Default::default() };
                (same, SecretChange::Unchanged)
            } else {
                (add_labels(manager, &found.id, labels).await?, SecretChange::Labelled)
            };
            secret.warnings.extend(form.and_then(|form| secrets::other_form_warning(&found, form)));
            (secret, change)
        }
        created => (created?.into_inner(), SecretChange::Created),
    };
    Ok(AppliedSecret { secret, change, inputs: Vec::new() })
}

async fn add_labels(
    manager: &mut ManagerClient,
    secret: &str,
    label_add: BTreeMap<String, String>,
) -> Result<v1::SecretChanged, Failure> {
    let request =
        v1::UpdateSecretRequest { secret: secret.to_owned(), label_add, ..Default::default() };
    Ok(manager.api.update_secret(request).await?.into_inner())
}
