//! Creates, rotates, changes, shows and removes secrets.
//!
//! Invariant: operators send a value sealed to this process, and never get it back. The value is in
//! plaintext only in locked memory, until it is sealed for the Raft log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use futures::future::join_all;
use keyhole_domain::{
    ClusterId, Labels, SecretId, SecretName, Timestamp, ValueKey, ValueLenError, Version,
    check_value_len,
};
use keyhole_evidence::idle_project_warnings;
use keyhole_proto::v1;
use keyhole_secmem::{Key32, SecretBytes};
use keyhole_state::{
    Command, LookupIntent, Mismatch, Outcome, Rejection, RotateItem, ScopedState, SealedValue,
    Secret, State,
};
use keyhole_wire::seal::SealInfo;
use tonic::Status;

use super::key_pairs::KeyPairs;
use super::{OperatorAction, canaries, results, services};
use crate::authz::{Action, Authorized, act};
use crate::certificates::hides_certificate;
use crate::codec::revision_out;
use crate::labels;
use crate::labels::expiry::{self, VersionExpiries};
use crate::manager::{ATTEMPTS, AppliedCommand, CommandRefusal, Manager, PIECE, entropy};
use crate::seal::{InputFor, InputOpener, input_aad, input_info, open_value, seal_value};
use crate::status::{internal, invalid, rejected};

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

/// The key with which new values are sealed for the Raft log.
pub(super) struct SealingKey {
    cluster: ClusterId,
    epoch: u32,
    key: Arc<Key32>,
}

impl SealingKey {
    pub(super) fn current<A: OperatorAction>(manager: &Manager, by: &Authorized<A>) -> Reply<Self> {
        manager.view_cluster(by, |_, cluster| {
            let (epoch, key) = manager.value_key(cluster)?;
            Ok(Self { cluster: cluster.id, epoch, key })
        })
    }

    /// Seals a value for the Raft log.
    pub(super) fn seal(&self, value_key: ValueKey, value: SecretBytes) -> Reply<SealedValue> {
        seal_value(&self.key, self.epoch, &self.cluster, value_key, value)
            .map_err(|error| internal("cannot seal the value", error))
    }
}

/// Opens a value that an operator has sent, and checks its length. `name` is the name of the
/// secret in the request.
pub(super) fn open_sent(
    opener: &mut InputOpener<'_>,
    operation: InputFor,
    name: &str,
    input: Option<&v1::SealedInput>,
    empty: EmptyValue,
) -> Reply<SecretBytes> {
    let input = input.ok_or_else(|| invalid(format!("secret {name}: no value was sent")))?;
    let opened = opener.open(&input_aad(operation, name), input).map_err(|error| {
        Status::failed_precondition(format!(
            "the value of secret {name} does not open ({error}); if the manager has just restarted, run the command again"
        ))
    })?;
    match (check_value_len(opened.len() as u64), empty) {
        (Ok(()), _) | (Err(ValueLenError::Empty), EmptyValue::Allowed) => Ok(opened),
        (Err(ValueLenError::Empty), EmptyValue::NeedsLevel) => {
            let what = format!("the empty value of secret {name}");
            Err(rejected(&Rejection::NeedsLevel { what, level: 2 }))
        }
        (Err(error), _) => Err(invalid(format!("secret {name}: {error}"))),
    }
}

/// What becomes of an empty value in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EmptyValue {
    Refused,
    /// The caller allows it, but older managers would refuse it.
    NeedsLevel,
    Allowed,
}

impl EmptyValue {
    pub(super) fn policy<A: OperatorAction>(
        manager: &Manager,
        by: &Authorized<A>,
        allow_empty: bool,
    ) -> Self {
        match allow_empty.then(|| manager.view(by, State::level)) {
            None => Self::Refused,
            Some(..2) => Self::NeedsLevel,
            Some(_) => Self::Allowed,
        }
    }
}

/// What the values of this caller's request are bound to.
pub(super) fn seal_info<A: OperatorAction>(manager: &Manager, by: &Authorized<A>) -> SealInfo {
    input_info(&manager.own.cluster, manager.own.manager.as_str(), by.subject().exporter())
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
            open_sent(opener, InputFor::Create, &request.name, request.value.as_ref(), empty)?
        };
        let mut warnings = ValueWarnings::default();
        let expires = warnings.check_expiry(id, &request.name, &value, request.expires_at);
        let value = key.seal(ValueKey { secret: id, version: Version::FIRST }, value)?;
        let name = name.clone();
        let labels = initial_labels(&labels, expires);
        match manager.propose(by, Command::CreateSecret { id, name, labels, value }).await {
            Ok(applied) => return Ok(warnings.add_to(secret_changed(manager, by, &applied)?)),
            // The value key was replaced in the meantime, so seal the value again.
            Err(CommandRefusal::Rejected(Rejection::Epoch { .. })) if attempt < ATTEMPTS => {
                attempt += 1
            }
            Err(refused) => return Err(refused.into()),
        }
    }
}

pub(super) async fn rotate(
    manager: &Manager,
    by: &Authorized<act::RotateSecrets>,
    request: v1::RotateSecretsRequest,
) -> Reply<v1::SecretsChanged> {
    if request.items.is_empty() {
        return Err(invalid("no secret to rotate was named"));
    }
    let mut attempt = 1;
    loop {
        let _turn = results::turn(manager, attempt).await;
        let SealedRotation { items, mismatches, expiring, mut warnings } =
            seal_rotation(manager, by, &request)?;
        let empty = EmptyValue::policy(manager, by, request.allow_empty);
        let (results, mut report) = results::render_results(manager, by, &items, empty)?;
        let rotation = Command::RotateSecrets { items, results, mismatches };
        let rotation =
            canaries::wrap_in_canary(manager, by, rotation, request.trial.as_ref()).await?;
        match manager.propose(by, rotation).await {
            Ok(applied) => {
                note_expiries(manager, by, expiring).await;
                let secrets = all_changed(manager, by, &applied)?.into_iter();
                return Ok(v1::SecretsChanged {
                    secrets: secrets.map(|secret| warnings.add_to(report.add_to(secret))).collect(),
                });
            }
            // Another rotation was faster, or the value key was replaced. Each value is sealed for
            // one version and under one key. So seal all values again.
            Err(CommandRefusal::Rejected(rejection))
                if results::was_overtaken(&rejection) && attempt < ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(refused) => return Err(refused.into()),
        }
    }
}

/// What an operator should know about new values, by the ids of their secrets.
#[derive(Debug, Default)]
pub(super) struct ValueWarnings(BTreeMap<String, Vec<String>>);

impl ValueWarnings {
    /// When a value expires. Warns if it seems to have a certificate whose end cannot be read. `explicit` is
    /// what the operator said, or 0.
    pub(super) fn check_expiry(
        &mut self,
        id: SecretId,
        name: &str,
        value: &SecretBytes,
        explicit: u64,
    ) -> Option<Timestamp> {
        let expires = expiry::value_expiry(value.as_slice(), explicit);
        if expires.is_none() && hides_certificate(value.as_slice()) {
            let text = format!(
                "{name} seems to have a certificate, but its end cannot be read; to be warned in time, give it \
                 with 'keyhole secret apply --expires DATE'"
            );
            self.extend([(id, text)]);
        }
        expires
    }

    pub(super) fn warn_of_idle_projects(&mut self, scoped: ScopedState<'_>, id: SecretId) {
        self.extend(idle_project_warnings(scoped, id).into_iter().map(|text| (id, text)));
    }

    pub(super) fn extend(&mut self, warnings: impl IntoIterator<Item = (SecretId, String)>) {
        for (id, text) in warnings {
            self.0.entry(id.to_string()).or_default().push(text);
        }
    }

    pub(super) fn forget(&mut self, id: SecretId) {
        self.0.remove(id.as_str());
    }

    pub(super) fn add_to(&mut self, mut changed: v1::SecretChanged) -> v1::SecretChanged {
        changed.warnings.extend(self.0.remove(&changed.id).unwrap_or_default());
        changed
    }
}

/// A stored value. `None` if the version is gone.
pub(super) fn stored_value<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    secret: SecretId,
    version: Version,
) -> Reply<Option<SecretBytes>> {
    let sealed = manager
        .view(by, |state| Some(state.secrets().get(&secret)?.versions.get(version)?.value.clone()));
    sealed.map(|sealed| open_stored(manager, by, ValueKey { secret, version }, &sealed)).transpose()
}

/// Opens a value that is sealed for the Raft log.
pub(super) fn open_stored<A: OperatorAction>(
    manager: &Manager,
    by: &Authorized<A>,
    value_key: ValueKey,
    sealed: &SealedValue,
) -> Reply<SecretBytes> {
    let failed = |error: &dyn Display| internal("cannot open a stored value", error);
    let (cluster, key) = manager.view_cluster(by, |_, cluster| {
        Ok((cluster.id, manager.keyring.key(cluster, sealed.epoch)))
    })?;
    let key = key.map_err(|error| failed(&error))?;
    open_value(&key, &cluster, value_key, sealed).map_err(|error| failed(&error))
}

/// The labels of a new secret whose value expires at this time.
pub(super) fn initial_labels(labels: &Labels, expires: Option<Timestamp>) -> Labels {
    match expires {
        Some(at) => VersionExpiries::default().with(Version::FIRST, at, labels),
        None => labels.clone(),
    }
}

/// A version that expires at a known time.
pub(super) struct ExpiringVersion {
    pub(super) id: SecretId,
    pub(super) version: Version,
    pub(super) at: Timestamp,
}

/// Notes when these versions expire. The versions exist already, so the request does not fail if this
/// does not work. The answer then lacks the time.
pub(super) async fn note_expiries<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    all: Vec<ExpiringVersion>,
) {
    let note = async |ExpiringVersion { id, version, at }| {
        let change = || {
            manager.view(by, |state| {
                let gone = || Status::not_found(format!("secret {id} not found"));
                let secret = state.secrets().get(&id).ok_or_else(gone)?;
                let labels = VersionExpiries::from_secret(secret).with(version, at, &secret.labels);
                Ok(((), Command::SetSecretLabels { id, expected: secret.index, labels }))
            })
        };
        if let Err(status) = manager.propose_from_state(by, change).await {
            let why = status.message();
            tracing::warn!(why, "cannot note when version {version} of secret {id} expires");
        }
    };
    join_all(all.into_iter().map(note)).await;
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
    let next: Vec<(SecretId, Version)> = manager.read_scoped(by, |scoped| {
        let place = |item: &v1::rotate_secrets_request::Item| {
            let secret = scoped.find_secret(&item.secret, LookupIntent::Change)?;
            Ok((secret.id, secret.last.next()))
        };
        let places: Result<_, Rejection> = items.iter().map(place).collect();
        places.map_err(|reason| rejected(&reason))
    })?;
    let info = seal_info(manager, by);
    let mut opener = InputOpener::new(&manager.input_key, &info);
    let mut expiring = Vec::new();
    let mut warnings = ValueWarnings::default();
    let mut pairs = KeyPairs::new(manager, by);
    let empty = EmptyValue::policy(manager, by, request.allow_empty);
    let sealed = items.iter().zip(next).map(|(item, (id, version))| {
        let value =
            open_sent(&mut opener, InputFor::Rotate, &item.secret, item.value.as_ref(), empty)?;
        let expires = warnings.check_expiry(id, &item.secret, &value, request.expires_at);
        pairs.bring(id, &value)?;
        manager.read_scoped(by, |scoped| warnings.warn_of_idle_projects(scoped, id));
        let value = key.seal(ValueKey { secret: id, version }, value)?;
        expiring.extend(expires.map(|at| ExpiringVersion { id, version, at }));
        Ok(RotateItem { id, version, value })
    });
    let items = sealed.collect::<Reply<Vec<_>>>()?;
    let broken = pairs.check(&items, request.force)?;
    warnings.extend(broken.warnings);
    Ok(SealedRotation { items, mismatches: broken.mismatches, expiring, warnings })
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
    let change = || {
        manager.read_scoped(by, |scoped| {
            let secret = scoped
                .find_secret(&request.secret, LookupIntent::Change)
                .map_err(|e| rejected(&e))?;
            let labels = labels::changed(&secret.labels, &request.label_rm, &request.label_add)?;
            let id = secret.id;
            let expected = secret.index;
            Ok((id, Command::SetSecretLabels { id, expected, labels }))
        })
    };
    let (_, applied) = manager.propose_from_state(by, change).await?;
    secret_changed(manager, by, &applied)
}

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveSecret>,
    request: v1::RemoveSecretRequest,
) -> Reply<v1::Removed> {
    let (id, name) = find(manager, by, &request.secret)?;
    let services = if request.forget_previous {
        services::forget_previous(manager, by, id).await?
    } else {
        Vec::new()
    };
    let removed = manager.propose(by, Command::RemoveSecret { id }).await;
    removed.map_err(|refused| services::in_use(manager, by, id, refused))?;
    Ok(v1::Removed { id: id.to_string(), name, services, ..v1::Removed::default() })
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListSecrets>,
    _: v1::ListRequest,
) -> Reply<v1::SecretList> {
    let batch = |scoped: ScopedState<'_>, last| {
        let secrets = scoped.secrets_after(last).take(PIECE);
        secrets.map(|secret| (secret.id, info(scoped, secret))).collect()
    };
    Ok(v1::SecretList { secrets: manager.view_all(by, batch).await })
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

/// The answer to a change of one secret.
pub(super) fn secret_changed<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    applied: &AppliedCommand,
) -> Reply<v1::SecretChanged> {
    let changed = all_changed(manager, by, applied)?.pop();
    changed.ok_or_else(|| internal("a change returned no secret", format!("{:?}", applied.outcome)))
}

/// The answer to a change of several secrets. It has the versions that this change made, even if
/// there are newer versions by now.
pub(super) fn all_changed<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    applied: &AppliedCommand,
) -> Reply<Vec<v1::SecretChanged>> {
    let Outcome::Secrets(versions) = &applied.outcome else {
        return Err(internal("a change returned no versions", format!("{:?}", applied.outcome)));
    };
    let changed = |state: &State, id: &SecretId, version: &Version| {
        let secret = state.secrets().get(id);
        v1::SecretChanged {
            id: id.to_string(),
            name: secret.map(|secret| secret.name.to_string()).unwrap_or_default(),
            version: version.get(),
            revision: Some(revision_out(applied.revision)),
            expires_at: secret
                .map_or(0, |secret| VersionExpiries::from_secret(secret).at(*version)),
            ..Default::default()
        }
    };
    let all =
        |state: &State| versions.iter().map(|(id, version)| changed(state, id, version)).collect();
    Ok(manager.view(by, all))
}

pub(super) fn info(scoped: ScopedState<'_>, secret: &Secret) -> v1::SecretInfo {
    let pinned = scoped.state.pinned_versions(secret.id);
    let expiries = VersionExpiries::from_secret(secret);
    let input = |input: &ValueKey| {
        Some(v1::ResultVersion {
            name: scoped.secret(input.secret)?.name.to_string(),
            version: input.version.get(),
        })
    };
    let templates =
        scoped.state.templates_of(secret.id).filter_map(|template| scoped.secret(template.secret));
    let templates: std::collections::BTreeSet<String> =
        templates.map(|result| result.name.to_string()).collect();
    let versions = secret.versions.iter().map(|(version, stored)| v1::VersionInfo {
        inputs: stored.inputs.iter().filter_map(input).collect(),
        version: version.get(),
        created_at: stored.created_at.0,
        author: stored.author.to_string(),
        trial: match &secret.trial {
            Some(trial) if trial.version == version => "on trial",
            _ if stored.has_failed => "failed",
            _ => "",
        }
        .to_owned(),
        size: stored.value.size(),
        current: version == secret.current,
        pinned: pinned.contains(&version),
        expires_at: expiries.at(version),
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
