//! Sends the values of a plan to the manager, and reports what has become of them.

use std::collections::BTreeMap;

use keyhole_client::manager::failure_about;
use keyhole_client::places::SHARED_ORIGIN;
use keyhole_client::secrets::{AppliedSecret, SecretChange, apply};
use keyhole_domain::{ImportedVersions, MAX_REQUEST_BYTES, encrypting_tool};
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::printable;
use keyhole_wire::seal::InputPurpose;
use tonic::Code;

use super::{Reconciler, SecretValues};
use crate::http::refused;
use crate::plan::{self, Comparison, StoredValue, ValueMatch, ValueWriter};

/// No place has this origin, so the manager compares a value with all stored versions.
const NEW_ORIGIN: &str = "/";

impl Reconciler<'_> {
    pub(super) async fn compare(
        &mut self,
        comparison: Comparison,
        value: &SecretBytes,
    ) -> Result<ValueMatch, Failure> {
        let origin = if comparison.input_names.is_some() { "" } else { NEW_ORIGIN };
        let request = v1::ApplySecretsRequest {
            dry_run: true,
            template: comparison.input_names.is_some(),
            input_names: comparison.input_names.unwrap_or_default(),
            ..apply_request(origin)
        };
        let change = match apply(&mut self.manager, [Ok((comparison.name, value))], request).await {
            Ok(mut applied) => applied.pop().map(|applied| applied.change),
            // Only a new value is refused, and only a new text can lack an input.
            Err(failure) if is_refusal(&failure) || failure.grpc_code() == Some(Code::NotFound) => {
                None
            }
            Err(failure) => return Err(failure),
        };
        let bytes = value.as_slice();
        Ok(match change {
            Some(SecretChange::Unchanged | SecretChange::Labelled) => ValueMatch::Current,
            Some(SecretChange::Kept) => ValueMatch::Older,
            _ if bytes.trim_ascii().is_empty() || encrypting_tool(bytes).is_some() => {
                ValueMatch::Unusable
            }
            _ => ValueMatch::Different,
        })
    }

    /// Asks the manager whether applying `value` would give the secret a new version.
    pub(super) async fn would_rotate(
        &mut self,
        id: &str,
        value: &SecretBytes,
        origin: &str,
    ) -> Result<bool, Failure> {
        // The other half of a key pair may change, too.
        let consent = Some(v1::Consent { is_piecewise: true, ..Default::default() });
        let request = v1::ApplySecretsRequest { dry_run: true, consent, ..apply_request(origin) };
        match apply(&mut self.manager, [Ok((id.to_owned(), value))], request).await {
            Ok(applied) => Ok(applied.iter().any(|result| result.change == SecretChange::Rotated)),
            Err(failure) if is_refusal(&failure) => Ok(!self.keeps_refused_values),
            Err(failure) => Err(failure),
        }
    }

    /// Creates a secret, and records that its first version came from its file.
    pub(crate) async fn create_secret(
        &mut self,
        name: &str,
        mut labels: BTreeMap<String, String>,
        value: &SecretBytes,
    ) -> Result<v1::SecretChanged, Failure> {
        if plan::describe_owner(&labels).is_some() {
            let imported = ImportedVersions::default()
                .with(self.facts.machine.origin(), keyhole_domain::Version::FIRST);
            labels.insert(ImportedVersions::LABEL.to_owned(), imported.to_string());
        }
        let value =
            Some(self.manager.seal_recipient().await?.seal(InputPurpose::Create, name, value)?);
        let request = v1::CreateSecretRequest {
            name: name.to_owned(),
            labels,
            value,
            allow_empty: true,
            consent: Some(v1::Consent::default()),
            ..Default::default()
        };
        let created = self.manager.api.create_secret(request).await.map_err(failure_about(name));
        Ok(created.map_err(add_remedy)?.into_inner())
    }

    pub(super) async fn write_template(
        &mut self,
        name: String,
        text: &SecretBytes,
        request: v1::ApplySecretsRequest,
        existing: Option<StoredValue>,
    ) -> Result<(), Failure> {
        let only_compares = request.dry_run;
        let outcome = apply(&mut self.manager, [Ok((name, text))], request).await;
        if let (Err(failure), Some(secret)) = (&outcome, existing)
            && is_refusal(failure)
        {
            return self.keep_value(&secret, &objection(failure)).await;
        }
        for applied in outcome? {
            if only_compares && applied.change == SecretChange::Rotated {
                return Err(refused(&format!(
                    "the template of {} has changed, and 'run' would change it for the other containers too: run \
                     'keyhole docker compose up -d' first",
                    applied.secret.name
                )));
            }
            self.report(&applied);
        }
        Ok(())
    }

    /// Sends as many values together as fit, so that a certificate and its key change at the same moment.
    pub(super) async fn apply_values(
        &mut self,
        writer: ValueWriter,
        secrets: &[StoredValue],
        values: &SecretValues,
    ) -> Result<(), Failure> {
        // A batch may exceed this by one value, and sealing adds overhead.
        const BATCH_BYTES: usize = MAX_REQUEST_BYTES / 2;
        let mut batches: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        let mut total_bytes = 0;
        for secret in secrets {
            let value = required_value(values, &secret.docker_name)?;
            total_bytes += value.len();
            batches.entry(total_bytes / BATCH_BYTES).or_default().push((secret, value));
        }
        let request = v1::ApplySecretsRequest {
            only_records: writer.only_records,
            ..apply_request(&writer.origin)
        };
        for batch in batches.into_values() {
            self.apply_acceptable(batch, &request).await?;
        }
        Ok(())
    }

    /// Leaves out what the manager refuses: first each value that is wrong in itself, and then the halves
    /// of key pairs.
    async fn apply_acceptable(
        &mut self,
        mut batch: Vec<(&StoredValue, &SecretBytes)>,
        request: &v1::ApplySecretsRequest,
    ) -> Result<(), Failure> {
        let mut checks = [true, false].into_iter();
        while !batch.is_empty() {
            let items = batch.iter().map(|(secret, value)| Ok((secret.id.clone(), *value)));
            let refusal =
                match apply(&mut self.manager, Vec::from_iter(items), request.clone()).await {
                    Ok(applied) => {
                        applied.iter().for_each(|applied| self.report(applied));
                        break;
                    }
                    Err(failure) if self.keeps_refused_values && is_refusal(&failure) => failure,
                    Err(failure) => return Err(failure),
                };
            let check = checks.next();
            let consent =
                Some(v1::Consent { is_piecewise: check == Some(true), ..Default::default() });
            for (secret, value) in std::mem::take(&mut batch) {
                let dry_run = v1::ApplySecretsRequest { dry_run: true, consent, ..request.clone() };
                match apply(&mut self.manager, [Ok((secret.id.clone(), value))], dry_run).await {
                    Ok(_) if check.is_some() => batch.push((secret, value)),
                    // Only their combination is wrong, as for a template with several inputs.
                    Ok(planned)
                        if planned.iter().any(|secret| secret.change == SecretChange::Rotated) =>
                    {
                        self.keep_value(secret, &objection(&refusal)).await?;
                    }
                    Ok(_) => {}
                    Err(failure) if is_refusal(&failure) => {
                        self.keep_value(secret, &objection(&failure)).await?
                    }
                    Err(failure) => return Err(failure),
                }
            }
        }
        Ok(())
    }

    /// Says why a secret does not take a value, and records that for `keyhole status`.
    pub(super) async fn keep_value(
        &mut self,
        secret: &StoredValue,
        reason: &str,
    ) -> Result<(), Failure> {
        let StoredValue { id, name, source, .. } = secret;
        self.session.warn(&format!(
            "secret {name} keeps its value, and does not take that of {source}: {reason}"
        ));
        self.session.refused_secrets.lock().insert(name.clone());
        let label =
            (plan::refusal_label(&self.facts.machine), printable(&format!("{source} ({reason})")));
        let request = v1::UpdateSecretRequest {
            secret: id.clone(),
            label_add: [label].into(),
            ..Default::default()
        };
        self.manager.api.update_secret(request).await?;
        Ok(())
    }

    /// Prints the manager's warnings, and what has happened to the secret.
    pub(crate) fn report(&self, applied: &AppliedSecret) {
        let v1::SecretChanged { name, version, warnings, .. } = &applied.secret;
        for warning in warnings {
            self.session.warn(warning);
        }
        if applied.change == SecretChange::Rotated {
            self.session.deployed_secrets.lock().insert(applied.secret.id.clone());
        }
        match applied.change {
            SecretChange::Unchanged => {}
            SecretChange::Kept => self.session.warn(&format!(
                "secret {name} keeps version {version}, which differs from its file; the secret \
                 is updated only when you edit the file"
            )),
            _ => self.session.hint(&format!("Secret {applied}")),
        }
    }
}

/// A request to apply values, without its items. Docker sends a stack's secrets one by one.
fn apply_request(origin: &str) -> v1::ApplySecretsRequest {
    let consent = Some(v1::Consent { is_piecewise: origin == SHARED_ORIGIN, ..Default::default() });
    v1::ApplySecretsRequest {
        origin: origin.to_owned(),
        consent,
        allow_empty: true,
        ..Default::default()
    }
}

/// The manager's reason. Only that for a leak names an option, which Docker's commands lack.
fn objection(refusal: &Failure) -> String {
    let cause = refusal.cause();
    let command = if cause.ends_with("--allow-leaked") { " to 'keyhole secret apply'" } else { "" };
    format!("{cause}{command}")
}

/// Whether the manager objects to a value, and has changed nothing.
fn is_refusal(failure: &Failure) -> bool {
    failure.grpc_code() == Some(Code::FailedPrecondition)
}

pub(super) fn required_value<'v>(
    values: &'v SecretValues,
    name: &str,
) -> Result<&'v SecretBytes, Failure> {
    values.get(name).ok_or_else(|| {
        Failure::new(format!("secret {name} was removed during this command: repeat the command"))
    })
}

/// Says how to go ahead with a refused value, because Docker's commands have no options for that.
pub(crate) fn add_remedy(failure: Failure) -> Failure {
    let failure = match failure.question() {
        Some(_) => failure.unconfirmed("add --force"),
        None if failure.cause().ends_with("--allow-leaked") => failure,
        None => return failure,
    };
    Failure::declined(format!("{failure} to 'keyhole secret apply NAME FILE', and run that first"))
}
