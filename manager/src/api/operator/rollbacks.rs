//! Makes stored versions current again, and records the verdicts on canary versions.
//!
//! Invariant: a request that names its versions changes nothing when it is repeated.

use keyhole_domain::{SecretId, ValueKey, Version};
use keyhole_evidence::{KnownTo, known_to};
use keyhole_proto::v1;
use keyhole_state::{
    Command, Outcome, Rejection, RotateItem, ScopedState, SealedValue, Secret, State,
};
use tonic::Status;

use super::key_pairs::KeyPairs;
use super::replies::{ValueWarnings, all_changed, secret_changed};
use super::secrets::find;
use super::values::{EmptyValue, open_stored};
use super::{ended_canaries, results};
use crate::authz::{Authorized, act};
use crate::manager::{ATTEMPTS, AppliedCommand, CommandRefusal, Manager};
use crate::status::{invalid, rejected};

type By = Authorized<act::RollbackSecret>;
type Reply<T> = Result<T, Status>;

pub(super) async fn rollback_one(
    manager: &Manager,
    by: &By,
    request: v1::RollbackSecretRequest,
) -> Reply<v1::SecretChanged> {
    let (id, _) = find(manager, by, &request.secret)?;
    let requested = Version::new(request.to);
    let decided = manager.view(by, |state| {
        let secret = state.secrets().get(&id)?;
        let tried = secret.trial.as_ref()?.version;
        requested.is_none_or(|to| to == tried || to == secret.current).then_some(tried)
    });
    if let Some(version) = Version::new(request.trial).or(decided) {
        return end_trial(manager, by, id, version, requested == Some(version), &request.reason)
            .await;
    }
    let change = async {
        Ok(roll_back(manager, by, &[(id, requested)], request.force)
            .await?
            .pop()
            .unwrap_or_default())
    };
    ended_canaries::with_warnings(manager, by, change).await
}

pub(super) async fn rollback_many(
    manager: &Manager,
    by: &By,
    request: v1::RollbackSecretsRequest,
) -> Reply<v1::SecretsChanged> {
    if request.items.is_empty() {
        return Err(invalid("no secret to roll back was named"));
    }
    let mut requested = Vec::new();
    for item in &request.items {
        requested.push((find(manager, by, &item.secret)?.0, Version::new(item.to)));
    }
    Ok(v1::SecretsChanged { secrets: roll_back(manager, by, &requested, request.force).await? })
}

async fn roll_back(
    manager: &Manager,
    by: &By,
    requested: &[(SecretId, Option<Version>)],
    force: bool,
) -> Reply<Vec<v1::SecretChanged>> {
    let mut attempt = 1;
    loop {
        let _turn = results::turn(manager, attempt).await;
        let (targets, items) = manager
            .view(by, |state| resolve(state, requested))
            .map_err(|rejection| rejected(&rejection))?;
        let mut pairs = KeyPairs::new(manager, by);
        let mut warnings = ValueWarnings::default();
        for &RotateItem { id, version, ref value } in &items {
            pairs.bring(id, &open_stored(manager, by, ValueKey { secret: id, version }, value)?)?;
            warnings.extend(manager.view(by, |state| exposure_warnings(state, id, version)));
        }
        warnings.extend(manager.read_scoped(by, |scoped| split_item_warnings(scoped, &items)));
        let broken = pairs.check(&items, force)?;
        warnings.extend(broken.warnings);
        let (results, mut report) =
            results::render_results(manager, by, &items, EmptyValue::Allowed)?;
        let depends_on_target =
            items.is_empty() || !results.is_empty() || !broken.mismatches.is_empty();
        let command = match targets[..] {
            // The state machine chooses the version, because a rotation may overtake this command.
            [ValueKey { secret: id, .. }] if requested == [(id, None)] && !depends_on_target => {
                Command::RollbackSecret { id, to: None, results }
            }
            [ValueKey { secret: id, version }] if manager.view(by, State::level) < 3 => {
                // This command would render the results again, and their programs would be notified.
                if items.is_empty() {
                    return all_changed(manager, by, &unchanged(manager, by, id, version));
                }
                Command::RollbackSecret { id, to: Some(version), results }
            }
            _ => Command::RollbackSecrets { targets, results, mismatches: broken.mismatches },
        };
        match manager.propose(by, command).await {
            Ok(applied) => {
                let secrets = all_changed(manager, by, &applied)?.into_iter();
                return Ok(secrets.map(|secret| warnings.add_to(report.add_to(secret))).collect());
            }
            Err(CommandRefusal::Rejected(rejection))
                if results::was_overtaken(&rejection) && attempt < ATTEMPTS =>
            {
                attempt += 1
            }
            Err(refused) => return Err(refused.into()),
        }
    }
}

/// The version for each secret, and the values of those that are not current yet.
fn resolve(
    state: &State,
    requested: &[(SecretId, Option<Version>)],
) -> Result<(Vec<ValueKey>, Vec<RotateItem>), Rejection> {
    let mut targets = Vec::new();
    let mut items = Vec::new();
    for &(id, to) in requested {
        let secret = state.secrets().get(&id);
        // During a canary, going back means staying at the current version.
        let kept = secret.filter(|secret| secret.trial.is_some()).map(|secret| secret.current);
        let version = state.check_rollback(id, to.or(kept))?;
        targets.push(ValueKey { secret: id, version });
        if let Some(secret) = secret
            && secret.current != version
            && let Some(stored) = secret.versions.get(version)
        {
            items.push(RotateItem { id, version, value: SealedValue::clone(&stored.value) });
        }
    }
    Ok((targets, items))
}

fn unchanged(manager: &Manager, by: &By, id: SecretId, current: Version) -> AppliedCommand {
    let outcome = Outcome::Secrets(vec![(id, current)]);
    AppliedCommand { revision: manager.view(by, State::revision), outcome }
}

/// A user and its password have to go back together.
fn split_item_warnings(scoped: ScopedState<'_>, items: &[RotateItem]) -> Vec<(SecretId, String)> {
    let mut warnings = Vec::new();
    for secret in items.iter().filter_map(|item| scoped.secret(item.id)) {
        let mut left = scoped
            .state
            .synced_with(secret)
            .filter(|other| items.iter().all(|item| item.id != other.id));
        if let Some(other) = left.find_map(|other| scoped.secret(other.id)) {
            let text = format!(
                "{} has changed together with {}, which keeps its value; you may have to roll that back too",
                secret.name, other.name
            );
            warnings.push((secret.id, text));
        }
    }
    warnings
}

fn exposure_warnings(state: &State, id: SecretId, version: Version) -> Vec<(SecretId, String)> {
    let Some(secret) = state.secrets().get(&id) else { return Vec::new() };
    let warning = |known| {
        let (who, option) = match known {
            KnownTo::RemovedOperator(name) => (
                format!("was written by the removed operator {name}"),
                format!("--operator {name}"),
            ),
            KnownTo::RemovedNode => {
                ("may have been on a removed node".to_owned(), "--node NODE".to_owned())
            }
        };
        let name = &secret.name;
        (
            id,
            format!(
                "version {version} of {name} {who}; if it may be in other hands, rotate it, and see 'keyhole audit exposed {option}'"
            ),
        )
    };
    known_to(state, secret, version).into_iter().map(warning).collect()
}

async fn end_trial(
    manager: &Manager,
    by: &By,
    id: SecretId,
    version: Version,
    has_passed: bool,
    reason: &str,
) -> Reply<v1::SecretChanged> {
    const MAX_REASON_CHARS: usize = 1000;
    let reason = if reason.is_empty() { "decided by hand" } else { reason };
    let reason = reason.chars().filter(|c| !c.is_control()).take(MAX_REASON_CHARS).collect();
    let others = manager.read_scoped(by, |scoped| {
        let others = scoped.state.tried_with(id).into_iter().filter(|other| *other != id);
        let version = |secret: &Secret| if has_passed { secret.last } else { secret.current }.get();
        others
            .filter_map(|id| scoped.secret(id))
            .map(|secret| v1::ResultVersion {
                name: secret.name.to_string(),
                version: version(secret),
            })
            .collect()
    });
    let applied =
        match manager.propose(by, Command::EndTrial { id, version, has_passed, reason }).await {
            // The caller repeats its verdict if the answer is lost.
            Err(CommandRefusal::Rejected(Rejection::NoTrial { current, .. }))
                if has_passed == (current == version) =>
            {
                unchanged(manager, by, id, current)
            }
            applied => applied?,
        };
    Ok(v1::SecretChanged { results: others, ..secret_changed(manager, by, &applied)? })
}
