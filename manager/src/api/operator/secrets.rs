//! Creates, rotates, changes, shows and removes secrets.
//!
//! Invariant: operators send a value sealed to this process, and never get it back. The value is in
//! plaintext only in locked memory, until it is sealed for the Raft log.

use std::collections::BTreeSet;

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_state::plan::labels::edit_labels;
use keyhole_state::plan::secret_removal::{explain_rejection, next_previous_spec};
use keyhole_state::{
    Command, LookupIntent, Mismatch, Rejection, RotateItem, ScopedState, Secret, State,
};
use tonic::Status;

use super::expiries::record_expiries;
use super::expiries::{ExpiringVersion, initial_labels};
use super::key_pairs::KeyPairs;
use super::replies::secret_changed;
use super::replies::{ValueWarnings, secrets_changed};
use super::values::EmptyValue;
use super::values::{SealingKey, open_sent, seal_info};
use super::{OperatorAction, canaries, results, to_status};
use crate::authz::{Authorized, act};
use crate::labels;
use crate::labels::expiry::VersionExpiries;
use crate::manager::{CommandRefusal, LIST_PAGE_SIZE, MAX_PROPOSE_ATTEMPTS, Manager, entropy};
use crate::seal::{InputOpener, InputPurpose};
use crate::status::{invalid, rejected};

type Reply<T> = Result<T, Status>;

pub(super) async fn seal_key(
    manager: &Manager,
    by: &Authorized<act::GetSealKey>,
    _: v1::GetSealKeyRequest,
) -> Reply<v1::SealKey> {
    Ok(v1::SealKey {
        cluster: manager.own.cluster.to_string(),
        manager: manager.own.manager.to_string(),
        public_key: manager.input_key.public().as_bytes().to_vec().into(),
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
    let id = SecretId::from_entropy(entropy()?);
    let mut attempt = 1;
    loop {
        let key = SealingKey::current(manager, by)?;
        let value = {
            let info = seal_info(manager, by);
            let opener = &mut InputOpener::new(&manager.input_key, &info);
            let empty = EmptyValue::policy(manager, by, request.allow_empty);
            open_sent(opener, InputPurpose::Create, &request.name, request.value.as_ref(), empty)?
        };
        let mut warnings = ValueWarnings::default();
        let expires = warnings.check_expiry(id, &request.name, &value, request.expires_at);
        let value = key.seal(ValueKey { secret: id, version: Version::FIRST }, value)?;
        let name = name.clone();
        let labels = initial_labels(&labels, expires);
        match manager.propose(by, Command::CreateSecret { id, name, labels, value }).await {
            Ok(applied) => return Ok(warnings.add_to(secret_changed(manager, by, &applied)?)),
            // The value key was replaced in the meantime, so seal the value again.
            Err(CommandRefusal::Rejected(Rejection::Epoch { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                attempt += 1
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
}

pub(super) async fn rotate(
    manager: &Manager,
    by: &Authorized<act::RotateSecrets>,
    request: v1::RotateSecretsRequest,
) -> Reply<v1::SecretsChanged> {
    if request.items.is_empty() {
        return Err(invalid("specify at least one secret to rotate"));
    }
    let mut attempt = 1;
    loop {
        let _retry_guard = results::retry_lock(manager, attempt).await;
        let SealedRotation { items, mismatches, expiring, mut warnings } =
            seal_rotation(manager, by, &request)?;
        let empty = EmptyValue::policy(manager, by, request.allow_empty);
        let (results, mut report) = results::render_results(manager, by, &items, empty)?;
        let rotation = Command::RotateSecrets { items, results, mismatches };
        let rotation =
            canaries::wrap_in_canary(manager, by, rotation, request.trial.as_ref()).await?;
        match manager.propose(by, rotation).await {
            Ok(applied) => {
                record_expiries(manager, by, expiring).await;
                let secrets = secrets_changed(manager, by, &applied)?.into_iter();
                return Ok(v1::SecretsChanged {
                    secrets: secrets.map(|secret| warnings.add_to(report.add_to(secret))).collect(),
                });
            }
            // Another rotation was faster, or the value key was replaced. Each value is sealed for
            // one version and under one key. So seal all values again.
            Err(CommandRefusal::Rejected(rejection))
                if results::lost_race(&rejection) && attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
}

/// The values of a request, each sealed for the next version of its secret.
struct SealedRotation {
    items: Vec<RotateItem>,
    mismatches: Vec<Mismatch>,
    expiring: Vec<ExpiringVersion>,
    warnings: ValueWarnings,
}

fn seal_rotation(
    manager: &Manager,
    by: &Authorized<act::RotateSecrets>,
    request: &v1::RotateSecretsRequest,
) -> Reply<SealedRotation> {
    let items = &request.items;
    let key = SealingKey::current(manager, by)?;
    let next: Result<Vec<(SecretId, Version)>, Rejection> = manager.read_scoped(by, |scoped| {
        items
            .iter()
            .map(|item| {
                let secret = scoped.find_secret(&item.secret, LookupIntent::Change)?;
                Ok((secret.id, secret.last.next()))
            })
            .collect()
    });
    let next = next.map_err(|e| rejected(&e))?;
    let info = seal_info(manager, by);
    let mut opener = InputOpener::new(&manager.input_key, &info);
    let mut expiring = Vec::new();
    let mut warnings = ValueWarnings::default();
    let mut pairs = KeyPairs::new(manager, by);
    let empty = EmptyValue::policy(manager, by, request.allow_empty);
    let mut sealed = Vec::new();
    for (item, (id, version)) in items.iter().zip(next) {
        let value =
            open_sent(&mut opener, InputPurpose::Rotate, &item.secret, item.value.as_ref(), empty)?;
        let expires = warnings.check_expiry(id, &item.secret, &value, request.expires_at);
        pairs.add_value(id, &value)?;
        manager.read_scoped(by, |scoped| warnings.warn_of_idle_projects(scoped, id));
        let value = key.seal(ValueKey { secret: id, version }, value)?;
        expiring.extend(expires.map(|at| ExpiringVersion { id, version, at }));
        sealed.push(RotateItem { id, version, value });
    }
    let broken = pairs.check(&sealed, request.force)?;
    warnings.extend(broken.warnings);
    Ok(SealedRotation { items: sealed, mismatches: broken.mismatches, expiring, warnings })
}

pub(super) async fn update(
    manager: &Manager,
    by: &Authorized<act::UpdateSecret>,
    request: v1::UpdateSecretRequest,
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

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    request: v1::RemoveSecretRequest,
) -> Reply<v1::Removed> {
    let (id, name) = find(manager, by, &request.secret)?;
    let services =
        if request.forget_previous { forget_previous(manager, by, id).await? } else { Vec::new() };
    match manager.propose(by, Command::RemoveSecret { id }).await {
        Ok(_) => Ok(v1::Removed { id: id.to_string(), name, services, ..v1::Removed::default() }),
        Err(CommandRefusal::Rejected(rejection)) => Err(to_status(
            manager.read_scoped(by, |scoped| explain_rejection(scoped, id, rejection)),
        )),
        Err(refusal) => Err(refusal.into()),
    }
}

/// Makes the previous specs forget a secret that no present spec grants, so that the secret can be
/// removed. Returns the names of the services that can no longer be rolled back.
async fn forget_previous(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    secret: SecretId,
) -> Reply<Vec<String>> {
    let mut names = Vec::new();
    let mut attempt = 1;
    while let Some((name, update)) =
        manager.read_scoped(by, |scoped| next_previous_spec(scoped, secret))
    {
        match manager.propose(by, update).await {
            Ok(_) => names.push(name.to_string()),
            // Somebody else has changed the service. The secret may have to stay now.
            Err(CommandRefusal::Rejected(Rejection::OutOfSequence { .. }))
                if attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    Ok(names)
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListSecrets>,
    _: v1::ListRequest,
) -> Reply<v1::SecretList> {
    let secrets = manager
        .list_paged(by, |scoped, last| {
            let batch = scoped.secrets_after(last).take(LIST_PAGE_SIZE);
            batch.map(|secret| (secret.id, info(scoped, secret))).collect()
        })
        .await;
    Ok(v1::SecretList { secrets })
}

pub(super) async fn inspect(
    manager: &Manager,
    by: &Authorized<act::InspectSecret>,
    request: v1::ObjectRequest,
) -> Reply<v1::SecretInfo> {
    manager.read_scoped(by, |scoped| {
        let secret = scoped.find_secret(&request.object, LookupIntent::Show);
        secret.map(|secret| info(scoped, secret)).map_err(|e| rejected(&e))
    })
}

/// The id and the name of the secret to change.
pub(super) fn find<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    text: &str,
) -> Reply<(SecretId, String)> {
    manager.read_scoped(by, |scoped| {
        let secret = scoped.find_secret(text, LookupIntent::Change).map_err(|e| rejected(&e))?;
        Ok((secret.id, secret.name.to_string()))
    })
}

pub(super) fn info(scoped: ScopedState<'_>, secret: &Secret) -> v1::SecretInfo {
    let pinned = scoped.state.pinned_versions(secret.id);
    let expiries = VersionExpiries::from_secret(secret);
    let templates: BTreeSet<String> = scoped
        .state
        .templates_of(secret.id)
        .filter_map(|template| scoped.secret(template.secret))
        .map(|result| result.name.to_string())
        .collect();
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
        expires_at: expiries.proto_expires_at(version),
    });
    v1::SecretInfo {
        id: secret.id.to_string(),
        name: secret.name.to_string(),
        labels: labels::visible(&secret.labels),
        created_at: secret.created_at.0,
        updated_at: secret.updated_at.0,
        index: secret.index,
        current: secret.current.get(),
        versions: versions.collect(),
        services: scoped.users_of(secret.id),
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
