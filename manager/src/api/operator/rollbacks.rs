//! Makes stored versions current again, and records the verdicts on canary versions.

use keyhole_domain::{SecretId, Version};
use keyhole_evidence::{RemovedParty, removed_parties_knowing};
use keyhole_proto::v1;
use keyhole_state::plan::rollback::{
    RollbackPlan, decided_canary, failed_target_warning, split_item_warnings,
};
use keyhole_state::{Command, Outcome, Rejection, State};
use tonic::Status;

use super::preview::consent;
use super::replies::secret_changed;
use super::secrets::find;
use super::write::{CheckedVersions, NewVersions, WriteOptions, WritePlan, Written, write};
use crate::authz::{Authorized, act};
use crate::manager::{AppliedCommand, CommandRefusal, Manager};
use crate::status::{invalid, rejected};
use crate::values::EmptyValue;
use keyhole_state::plan::doubts::Doubt;

type By = Authorized<act::RollbackSecret>;
type Reply<T> = Result<T, Status>;

pub(super) async fn rollback_one(
    manager: &Manager,
    by: &By,
    request: v1::RollbackSecretRequest,
) -> Reply<v1::SecretChanged> {
    let (id, _) = find(manager, by, &request.secret)?;
    let requested = Version::new(request.to);
    let decided = manager.view(by, |state| decided_canary(state.secrets().get(&id)?, requested));
    if let Some(version) = Version::new(request.trial).or(decided) {
        return end_canary(manager, by, id, version, requested == Some(version), &request.reason)
            .await;
    }
    let options = options(request.consent);
    Ok(roll_back(manager, by, &[(id, requested)], options).await?.pop().unwrap_or_default())
}

pub(super) async fn rollback_many(
    manager: &Manager,
    by: &By,
    request: v1::RollbackSecretsRequest,
) -> Reply<v1::SecretsChanged> {
    if request.items.is_empty() {
        return Err(invalid("specify at least one secret to roll back"));
    }
    let mut requested = Vec::new();
    for item in &request.items {
        let (id, _) = find(manager, by, &item.secret)?;
        requested.push((id, Version::new(item.to)));
    }
    let options = options(request.consent);
    Ok(v1::SecretsChanged { secrets: roll_back(manager, by, &requested, options).await? })
}

fn options(given: Option<v1::Consent>) -> WriteOptions<'static> {
    WriteOptions { empty: EmptyValue::Allowed, consent: consent(given), ..WriteOptions::default() }
}

async fn roll_back(
    manager: &Manager,
    by: &By,
    requested: &[(SecretId, Option<Version>)],
    options: WriteOptions<'_>,
) -> Reply<Vec<v1::SecretChanged>> {
    let mut plan = |versions: &mut NewVersions<'_>, _: &Written| {
        let plan = manager
            .view(by, |state| RollbackPlan::new(state, requested))
            .map_err(|e| rejected(&e))?;
        for item in &plan.items {
            versions.restore(item)?;
            let warnings =
                manager.view(by, |state| exposure_warnings(state, item.id, item.version));
            versions.warn(item.id, warnings);
            if requested.contains(&(item.id, None)) {
                let failure = manager.view(by, |state| failed_target_warning(state, item));
                versions.doubt(item.id, failure.map(Doubt::Mistake));
            }
        }
        for (id, text) in manager.read_scoped(by, |scoped| split_item_warnings(scoped, &plan.items))
        {
            versions.warn(id, [text]);
        }
        let CheckedVersions { results, mismatches, findings } = versions.finish()?;
        let command = plan.command(results, mismatches);
        Ok(WritePlan::single(Some(command), findings))
    };
    Ok(write(manager, by, options, &mut plan).await?.secrets)
}

fn exposure_warnings(state: &State, id: SecretId, version: Version) -> Vec<String> {
    let Some(secret) = state.secrets().get(&id) else { return Vec::new() };
    let mut warnings = Vec::new();
    for known in removed_parties_knowing(state, secret, version) {
        let (who, option) = match known {
            RemovedParty::RemovedOperator(name) => (
                format!("was written by the removed operator {name}"),
                format!("--operator {name}"),
            ),
            RemovedParty::RemovedNode => {
                ("may have been on a removed node".to_owned(), "--node NODE".to_owned())
            }
        };
        let name = &secret.name;
        let warning = format!(
            "version {version} of {name} {who}; if it may be compromised, rotate it with \
             --no-fallback and see 'keyhole audit exposed {option}'"
        );
        warnings.push(warning);
    }
    warnings
}

async fn end_canary(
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
        scoped
            .state
            .canary_group(id)
            .into_iter()
            .filter(|other| *other != id)
            .filter_map(|other| scoped.secret(other))
            .map(|secret| {
                let version = if has_passed { secret.last } else { secret.current };
                v1::ResultVersion { name: secret.name.to_string(), version: version.get() }
            })
            .collect()
    });
    let applied =
        match manager.propose(by, Command::EndTrial { id, version, has_passed, reason }).await {
            // The caller repeats its verdict if the answer is lost.
            Err(CommandRefusal::Rejected(Rejection::NotCanaryVersion { current, .. }))
                if has_passed == (current == version) =>
            {
                let outcome = Outcome::Secrets(vec![(id, current)]);
                AppliedCommand { revision: manager.view(by, State::revision), outcome }
            }
            applied => applied?,
        };
    Ok(v1::SecretChanged { results: others, ..secret_changed(manager, by, &applied)? })
}
