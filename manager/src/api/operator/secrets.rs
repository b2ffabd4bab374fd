//! Creates, rotates, changes, shows and removes secrets.
//!
//! Invariant: operators send a value sealed to this process, and never get it back. The value is in
//! plaintext only in locked memory, until it is sealed for the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{ImportedVersions, SecretId, SecretName, ValueKey};
use keyhole_evidence::Change;
use keyhole_proto::v1;
use keyhole_state::plan::labels::edit_labels;
use keyhole_state::plan::leaks;
use keyhole_state::{Command, LookupIntent, ScopedState, Secret, State};
use keyhole_wire::seal::InputPurpose;
use tonic::Status;

use super::preview;
use super::replies::secret_changed;
use super::to_status;
use super::write::{
    CheckedVersions, NewVersions, WriteOptions, WritePlan, Written, requested_expiry, write,
};
use crate::authz::{Authorized, AuthorizedOperator, act};
use crate::codec::revision_out;
use crate::labels;
use crate::manager::Manager;
use crate::rollouts::sanitize;
use crate::status::{invalid, rejected};
use crate::values::{EmptyValue, input_opener, open_sent, written_value};

type Reply<T> = Result<T, Status>;

pub(super) async fn seal_key(
    manager: &Manager,
    by: &Authorized<act::GetSealKey>,
    _: v1::GetSealKeyRequest,
) -> Reply<v1::SealKey> {
    Ok(v1::SealKey {
        cluster: manager.own.cluster.to_string(),
        manager: manager.own.manager.to_string(),
        public_key: manager.input_key.public().to_vec().into(),
        sequences: true,
        origins: true,
        level: manager.view(by, State::level),
    })
}

pub(super) async fn create(
    manager: &Manager,
    by: &Authorized<act::CreateSecret>,
    request: v1::CreateSecretRequest,
) -> Reply<v1::SecretChanged> {
    let name: SecretName = request.name.parse().map_err(invalid)?;
    let labels = labels::parse(request.labels)?;
    let options = WriteOptions {
        empty: EmptyValue::policy(request.allow_empty),
        expires_at: requested_expiry(request.expires_at),
        consent: preview::consent(request.consent),
        ..WriteOptions::default()
    };
    let mut plan = |versions: &mut NewVersions<'_>, _: &Written| {
        let opener = &mut input_opener(manager, by);
        let sent = request.value.as_ref();
        let value = open_sent(opener, InputPurpose::Create, &request.name, sent, options.empty)?;
        let (_, command) = versions.create(name.clone(), labels.clone(), value)?;
        Ok(WritePlan::single(Some(command), versions.finish()?.findings))
    };
    write(manager, by, options, &mut plan).await?.into_only()
}

pub(super) async fn rotate(
    manager: &Manager,
    by: &Authorized<act::RotateSecrets>,
    request: v1::RotateSecretsRequest,
) -> Reply<v1::SecretsChanged> {
    if request.items.is_empty() {
        return Err(invalid("specify at least one secret to rotate"));
    }
    let options = WriteOptions {
        empty: EmptyValue::policy(request.allow_empty),
        expires_at: requested_expiry(request.expires_at),
        consent: preview::consent(request.consent),
        is_generated: request.is_generated,
        canary: request.trial.as_ref(),
        ..WriteOptions::default()
    };
    let mut plan = |versions: &mut NewVersions<'_>, _: &Written| {
        let keys = manager.read_scoped(by, |scoped| next_versions(scoped, &request))?;
        let opener = &mut input_opener(manager, by);
        let mut items = Vec::new();
        for (item, key) in request.items.iter().zip(keys) {
            let sent = item.value.as_ref();
            let value = open_sent(opener, InputPurpose::Rotate, &item.secret, sent, options.empty)?;
            items.push(versions.add(&item.secret, key, value)?);
        }
        let CheckedVersions { results, mismatches, findings } = versions.finish()?;
        Ok(WritePlan::single(Some(Command::RotateSecrets { items, results, mismatches }), findings))
    };
    let mut secrets = write(manager, by, options, &mut plan).await?.secrets;
    if request.no_fallback {
        forbid_fallback(manager, by, secrets.iter_mut().collect(), false).await?;
    }
    Ok(v1::SecretsChanged { secrets })
}

/// Carries out `--no-fallback`, and gives the replies its revision. This follows the write, because
/// ending a fallback first would bring the failed value back.
pub(super) async fn forbid_fallback(
    manager: &Manager,
    by: &AuthorizedOperator,
    mut secrets: Vec<&mut v1::SecretChanged>,
    includes_current: bool,
) -> Reply<()> {
    let ids: Vec<SecretId> = secrets.iter().filter_map(|secret| secret.id.parse().ok()).collect();
    let change = Change::Secrets(ids.iter().copied().collect());
    let fallbacks = || manager.read_scoped(by, |scoped| change.describe_fallbacks(scoped));
    let before = fallbacks();
    let command = Command::ForbidFallback { ids: ids.clone(), includes_current };
    let applied = manager.propose(by, command).await;
    let applied = applied.map_err(|refusal| {
        Status::aborted(format!(
            "the change was saved, but a service may still fall back: {}; run 'keyhole secret \
             update --no-fallback SECRET'",
            Status::from(refusal).message()
        ))
    })?;
    if let Some(first) = secrets.first_mut() {
        first
            .warnings
            .extend(manager.read_scoped(by, |scoped| leaks::remaining_pins(scoped, &ids)));
        // A template's result only follows its inputs.
        let remaining = fallbacks();
        for text in before {
            let outcome = if remaining.contains(&text) {
                "stays there until you give --no-fallback for that secret"
            } else {
                "now gets the failed value again"
            };
            first.warnings.push(format!("{text}; it {outcome}"));
        }
    }
    for secret in secrets {
        secret.revision = Some(revision_out(applied.revision));
    }
    Ok(())
}

fn next_versions(
    scoped: ScopedState<'_>,
    request: &v1::RotateSecretsRequest,
) -> Reply<Vec<ValueKey>> {
    let next = request.items.iter().map(|item| {
        let secret =
            scoped.find_secret(&item.secret, LookupIntent::Change).map_err(|e| rejected(&e))?;
        Ok(ValueKey { secret: secret.id, version: secret.last.next() })
    });
    next.collect()
}

pub(super) async fn update(
    manager: &Manager,
    by: &Authorized<act::UpdateSecret>,
    request: v1::UpdateSecretRequest,
) -> Reply<v1::SecretChanged> {
    let mut changed = update_settings(manager, by, &request).await?;
    if request.no_fallback {
        forbid_fallback(manager, by, vec![&mut changed], request.includes_current).await?;
    }
    Ok(changed)
}

async fn update_settings(
    manager: &Manager,
    by: &Authorized<act::UpdateSecret>,
    request: &v1::UpdateSecretRequest,
) -> Reply<v1::SecretChanged> {
    if request.origin_rm {
        let (id, _) = find(manager, by, &request.secret)?;
        let applied = manager.propose(by, Command::ForgetOrigin { id }).await?;
        if request.label_add.is_empty() && request.label_rm.is_empty() {
            return secret_changed(manager, by, &applied);
        }
    }
    let (_, applied) = manager
        .propose_from_state(by, || {
            manager.read_scoped(by, |scoped| {
                let secret = scoped
                    .find_secret(&request.secret, LookupIntent::Change)
                    .map_err(|e| rejected(&e))?;
                let labels = edit_labels(&secret.labels, &request.label_rm, &request.label_add)
                    .map_err(to_status)?;
                Ok(((), Command::SetSecretLabels { id: secret.id, expected: secret.index, labels }))
            })
        })
        .await?;
    secret_changed(manager, by, &applied)
}

pub(super) async fn inspect(
    manager: &Manager,
    by: &Authorized<act::InspectSecret>,
    request: v1::ObjectRequest,
) -> Reply<v1::SecretInfo> {
    let (mut info, key, expiry) = manager.read_scoped(by, |scoped| {
        let secret =
            scoped.find_secret(&request.object, LookupIntent::Show).map_err(|e| rejected(&e))?;
        let key = ValueKey { secret: secret.id, version: secret.current };
        Ok::<_, Status>((info(scoped, secret), key, secret.expiry(secret.current)))
    })?;
    if expiry.is_some()
        && let Ok(Some(value)) = written_value(manager, by, key)
    {
        info.certificate =
            value.certificates().first().map(|first| v1::secret_info::CertificateNames {
                subject: sanitize(&first.subject),
                issuer: sanitize(&first.issuer),
            });
    }
    Ok(info)
}

/// The id and the name of the secret to change.
pub(super) fn find(
    manager: &Manager,
    by: &AuthorizedOperator,
    text: &str,
) -> Reply<(SecretId, String)> {
    manager.read_scoped(by, |scoped| {
        let secret = scoped.find_secret(text, LookupIntent::Change).map_err(|e| rejected(&e))?;
        Ok((secret.id, secret.name.to_string()))
    })
}

pub(super) fn info(scoped: ScopedState<'_>, secret: &Secret) -> v1::SecretInfo {
    let pinned = scoped.state.pinned_versions(secret.id);
    let expiries: BTreeMap<_, _> = secret.expiries().collect();
    let versions = secret.versions.iter().map(|(version, stored)| v1::VersionInfo {
        inputs: stored.inputs.iter().filter_map(|input| input_version(scoped, input)).collect(),
        version: version.get(),
        created_at: stored.created_at.0,
        author: stored.author.to_string(),
        trial: if secret.canary.as_ref().is_some_and(|canary| canary.version == version) {
            "on trial".to_owned()
        } else if stored.has_failed {
            "failed".to_owned()
        } else {
            String::new()
        },
        size: stored.value.size(),
        current: version == secret.current,
        pinned: pinned.contains(&version),
        is_leaked: scoped.state.contains_leak(ValueKey { secret: secret.id, version }),
        has_failed_rollout: stored.has_failed_rollout && version != secret.current,
        expires_at: expiries.get(&version).map_or(0, |at| at.0),
    });
    v1::SecretInfo { versions: versions.collect(), ..summary(scoped, secret) }
}

/// Everything but the versions.
pub(super) fn summary(scoped: ScopedState<'_>, secret: &Secret) -> v1::SecretInfo {
    let templates: BTreeSet<String> = scoped
        .state
        .templates_of(secret.id)
        .filter_map(|template| scoped.secret(template.secret))
        .map(|result| result.name.to_string())
        .collect();
    v1::SecretInfo {
        id: secret.id.to_string(),
        name: secret.name.to_string(),
        labels: labels::visible(&secret.labels),
        created_at: secret.created_at.0,
        updated_at: secret.updated_at.0,
        index: secret.index,
        current: secret.current.get(),
        versions: Vec::new(),
        services: scoped.users_of(secret.id),
        is_unused: !scoped.is_used(secret.id),
        certificate: None,
        imported_from: ImportedVersions::from_labels(&secret.labels)
            .unwrap_or_default()
            .origins()
            .collect(),
        is_result: scoped.state.template(secret.id).is_some(),
        templates: templates.into_iter().collect(),
        origin: secret.origin.as_ref().map(|origin| origin.item.to_string()).unwrap_or_default(),
    }
}

fn input_version(scoped: ScopedState<'_>, input: &ValueKey) -> Option<v1::ResultVersion> {
    Some(v1::ResultVersion {
        name: scoped.secret(input.secret)?.name.to_string(),
        version: input.version.get(),
    })
}
