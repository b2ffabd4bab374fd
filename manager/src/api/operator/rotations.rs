//! Credentials that a rotator creates and revokes at their source, such as a database.
//!
//! Invariant: a credential is revoked only if no running process has its version, unless an operator
//! forces it. The managers decide this, because a rotator may not see all tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::{Begin, Deliver, End, Ended, Step};
use keyhole_state::plan::doubts::Consent;
use keyhole_state::plan::rotator_run::{format_run, parse_run};
use keyhole_state::{
    Command, Credential, CredentialStatus, LookupIntent, RotateItem, Rotation, ScopedState, Secret,
    SourceStep,
};
use keyhole_wire::seal::InputPurpose;
use tonic::Status;

use super::credential_users::usage;
use super::rollouts::{Uptake, uptake};
use super::to_status;
use super::write::{
    CheckedVersions, NewVersions, WriteOptions, WritePlan, Writer, Written, requested_expiry, write,
};
use crate::authz::{Authorized, AuthorizedOperator, act};
use crate::clock;
use crate::manager::{AppliedCommand, Manager, entropy};
use crate::peer_reports::ClusterSessions;
use crate::rollouts::sanitize;
use crate::status::{invalid, rejected};
use crate::values::{input_opener, open_sent};

/// This long after a delivery, it is normal that a program still has the old version.
const READ_GRACE: Duration = Duration::from_secs(10);

type Reply<T> = Result<T, Status>;

pub(super) async fn request_rotation(
    manager: &Manager,
    by: &Authorized<act::AskRotation>,
    request: v1::AskRotationRequest,
) -> Reply<v1::RotationList> {
    let ids: BTreeSet<SecretId> = manager.read_scoped(by, |scoped| {
        request
            .secrets
            .iter()
            .map(|text| scoped.find_secret(text, LookupIntent::Change).map(|secret| secret.id))
            .collect::<Result<_, _>>()
            .map_err(|e| rejected(&e))
    })?;
    let id_list = ids.iter().copied().collect();
    manager.propose(by, Command::AskRotation { ids: id_list, now: request.now }).await?;
    let mut asked = visible_rotations(manager, by);
    asked.rotations.retain(|rotation| rotation.secret.parse().is_ok_and(|id| ids.contains(&id)));
    Ok(asked)
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListRotations>,
    _: v1::ListRequest,
) -> Reply<v1::RotationList> {
    Ok(visible_rotations(manager, by))
}

fn visible_rotations(manager: &Manager, by: &AuthorizedOperator) -> v1::RotationList {
    manager.read_scoped(by, |scoped| {
        let rotations = scoped
            .state
            .rotations()
            .values()
            .filter(|rotation| by.scope().has_secret(&rotation.name));
        v1::RotationList { rotations: rotations.map(|rotation| info(scoped, rotation)).collect() }
    })
}

fn info(scoped: ScopedState<'_>, rotation: &Rotation) -> v1::RotationInfo {
    let secret = scoped.state.secrets().get(&rotation.secret);
    let newest = secret.and_then(|secret| secret.versions.get(secret.last));
    let credentials = rotation
        .credentials
        .iter()
        .map(|(version, credential)| credential_info(rotation, secret, *version, credential));
    v1::RotationInfo {
        secret: rotation.secret.to_string(),
        name: rotation.name.to_string(),
        current: secret.map_or(0, |secret| secret.current.get()),
        made_at: newest.map_or(0, |version| version.created_at.0),
        asked_at: rotation.asked.map_or(0, |asked| asked.at.0),
        now: rotation.asked.is_some_and(|asked| asked.now),
        restored: rotation.run.incarnation < scoped.state.revision().incarnation,
        problem: rotation.problem.clone(),
        is_stopped: rotation.is_stopped,
        size: secret
            .and_then(|secret| secret.versions.get(secret.current))
            .map_or(0, |version| version.value.size()),
        needs_proof: !rotation.is_proven(),
        credentials: credentials.collect(),
        run: format_run(scoped.state, rotation.run),
    }
}

fn credential_info(
    rotation: &Rotation,
    secret: Option<&Secret>,
    version: Version,
    credential: &Credential,
) -> v1::CredentialInfo {
    let log_index = |version| Some(secret?.versions.get(version)?.index);
    let index = log_index(version);
    let previous_index = rotation
        .credentials
        .range(..version)
        .next_back()
        .and_then(|(previous, _)| log_index(*previous))
        .filter(|previous| Some(*previous) < index);
    v1::CredentialInfo {
        version: version.get(),
        id: credential.id.clone(),
        ending: matches!(credential.life, CredentialStatus::Revoking { .. }),
        now: matches!(credential.life, CredentialStatus::Revoking { now: true }),
        ended_at: match credential.life {
            CredentialStatus::Revoked(at) => at.0,
            CredentialStatus::Active | CredentialStatus::Revoking { .. } => 0,
        },
        made_after: credential.run.or(previous_index).unwrap_or(0),
        made_before: index.unwrap_or(0),
        warnings: credential.warnings.clone(),
    }
}

pub(super) async fn step(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    request: v1::RotateAtSourceRequest,
) -> Reply<v1::RotateAtSourceReply> {
    let name: SecretName = request.secret.parse().map_err(invalid)?;
    if !by.scope().has_secret(&name) {
        return Err(Status::permission_denied(format!("secret {name} is not in your scope")));
    }
    match request.step.ok_or_else(|| invalid("the step is missing"))? {
        Step::Begin(Begin { adopt }) => begin_run(manager, by, &name, adopt).await,
        Step::Deliver(credential) => {
            let changed = Some(deliver(manager, by, &name, &credential).await?);
            Ok(v1::RotateAtSourceReply { changed, ..Default::default() })
        }
        Step::End(request) => {
            revoke(manager, by, existing_or_new_id(manager, by, &name)?, request).await
        }
        Step::Ended(Ended { version, evidence, warnings }) => {
            let version = parse_version(version)?;
            propose_step(manager, by, &name, SourceStep::Ended { version, evidence, warnings })
                .await?;
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::Watch(watch) => {
            manager.rotators.record(name.clone(), watch);
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::FindProcess(process) => {
            let is_known = ClusterSessions::gather_detailed(manager).await.knows_rotator(process);
            Ok(v1::RotateAtSourceReply { is_known, ..Default::default() })
        }
        Step::Unproven(unproven) => {
            manager.rotators.record_unproven(name.clone(), unproven);
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::Proven(evidence) => {
            propose_step(manager, by, &name, SourceStep::Proven { evidence: sanitize(&evidence) })
                .await?;
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::SetStopped(is_stopped) => {
            propose_step(manager, by, &name, SourceStep::SetStopped { is_stopped }).await?;
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::Failed(problem) => {
            propose_step(manager, by, &name, SourceStep::Failed { problem }).await?;
            Ok(v1::RotateAtSourceReply::default())
        }
    }
}

async fn propose_step(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    name: &SecretName,
    step: SourceStep,
) -> Reply<AppliedCommand> {
    let id = existing_or_new_id(manager, by, name)?;
    Ok(manager.propose(by, Command::RotateAtSource { id, step }).await?)
}

async fn begin_run(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    name: &SecretName,
    adopt: bool,
) -> Reply<v1::RotateAtSourceReply> {
    if !adopt && manager.view(by, |state| state.is_unmanaged_secret(name)) {
        return Err(Status::failed_precondition(format!(
            "secret {name} already exists and was not created by a rotator: choose another name, \
             or let the rotator replace its value with 'keyhole rotator check --adopt {name}'"
        )));
    }
    let applied = propose_step(manager, by, name, SourceStep::Begin { name: name.clone() }).await?;
    Ok(manager.view(by, |state| {
        let rotation = state.secret_id(name).and_then(|id| state.rotations().get(&id));
        let unrevoked = rotation.into_iter().flat_map(Rotation::unrevoked);
        let keep = unrevoked.map(|(_, credential)| credential.id.clone()).collect();
        let credentials = rotation.into_iter().flat_map(|rotation| rotation.credentials.values());
        let known = credentials.map(|credential| credential.id.clone()).collect();
        v1::RotateAtSourceReply {
            run: format_run(state, applied.revision),
            keep,
            known,
            ..Default::default()
        }
    }))
}

/// Decides whether a credential may be revoked.
async fn revoke(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    id: SecretId,
    End { version, now: is_immediate, only_ask, unused, ignores_health }: End,
) -> Reply<v1::RotateAtSourceReply> {
    if only_ask && (version == 0 || ignores_health) {
        return Ok(usage(manager, by, id, Version::new(version)).await);
    }
    let version = parse_version(version)?;
    let is_decided = manager.view(by, |state| {
        let credential = state.rotations().get(&id)?.credentials.get(&version)?;
        Some(matches!(credential.life, CredentialStatus::Revoking { .. }))
    });
    let mut reply = v1::RotateAtSourceReply::default();
    if !is_immediate && manager.view(by, |state| state.lacks_credential(id)) {
        reply.needed_by = "the current version was written by hand, so this may be the only credential that works; roll back to it, or let 'keyhole secret rotate' create a new one".to_owned();
    } else if !is_immediate && is_decided != Some(true) {
        if !unused {
            reply = usage(manager, by, id, Some(version)).await;
        }
        // Health comes last, because a program that has crashed holds no version.
        let uptake = uptake(manager, by, id).await;
        let since = manager.view(by, |state| state.secrets().get(&id).map(Secret::current_since));
        reply.is_routine |= uptake == Uptake::Updating
            || since.is_some_and(|since| clock::now().since(since) < READ_GRACE);
        if reply.needed_by.is_empty() && uptake != Uptake::Healthy {
            reply.needed_by = "a service is not yet healthy with the current version".to_owned();
            reply.is_routine |= uptake == Uptake::Monitored;
        }
    }
    if !only_ask && reply.needed_by.is_empty() {
        let step = SourceStep::Ending { version, now: is_immediate };
        let applied = manager.propose(by, Command::RotateAtSource { id, step }).await?;
        reply.run = manager.view(by, |state| format_run(state, applied.revision));
    }
    Ok(reply)
}

fn existing_or_new_id(
    manager: &Manager,
    by: &AuthorizedOperator,
    name: &SecretName,
) -> Reply<SecretId> {
    match manager.view(by, |state| state.secret_id(name)) {
        Some(id) => Ok(id),
        None => Ok(SecretId::from_entropy(entropy()?)),
    }
}

async fn deliver(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    name: &SecretName,
    delivery: &Deliver,
) -> Reply<v1::SecretChanged> {
    let id = existing_or_new_id(manager, by, name)?;
    let run = manager.view(by, |state| parse_run(state, &delivery.run)).map_err(to_status)?;
    let options = WriteOptions {
        // Nobody could add `--force`, and the other half may have a source of its own.
        consent: Consent { is_piecewise: true, ..Consent::default() },
        expires_at: requested_expiry(delivery.expires_at),
        writer: Writer::Rotator,
        ..WriteOptions::default()
    };
    let mut plan = |versions: &mut NewVersions<'_>, _: &Written| {
        let version = manager.view(by, |state| {
            state.secrets().get(&id).map_or(Version::FIRST, |secret| secret.last.next())
        });
        let opener = &mut input_opener(manager, by);
        let sent = delivery.value.as_ref();
        let value = open_sent(opener, InputPurpose::Rotate, name.as_str(), sent, options.empty)?;
        let RotateItem { value, .. } =
            versions.add(name.as_str(), ValueKey { secret: id, version }, value)?;

        let CheckedVersions { results, mismatches, findings } = versions.finish()?;
        let credential = delivery.credential.clone();
        let step = SourceStep::Deliver { run, credential, version, value, results, mismatches };
        Ok(WritePlan::single(Some(Command::RotateAtSource { id, step }), findings))
    };
    write(manager, by, options, &mut plan).await?.into_only()
}

fn parse_version(version: u64) -> Reply<Version> {
    Version::new(version).ok_or_else(|| invalid("there is no version 0"))
}
