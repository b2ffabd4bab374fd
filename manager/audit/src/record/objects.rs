//! Maps each command to its audit action and objects.

use std::collections::BTreeMap;

use std::time::{Duration, UNIX_EPOCH};

use keyhole_domain::{NodeId, SecretId, ValueKey, Version};
use keyhole_state::{
    Command, FallbackDecision, ItemSync, Member, NewNode, NewTemplate, Operator, RenderedResult,
    RenewalReason, RotateItem, SourceStep, State, TokenRole, changed_results,
};

use super::deliveries::Footprint;
use crate::event::{MachineRef, Object, Rights, ServiceRef, Token};
use crate::value::{SecretRef, SecretVersionRef};

pub(super) fn action(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Init(_) => "cluster.init",
        Command::CreateSecret { .. } => "secret.create",
        Command::SetSecretLabels { .. }
        | Command::SetExpiry { .. }
        | Command::ForbidFallback { .. }
        | Command::ForgetOrigin { .. } => "secret.update",
        Command::UpdateFallback(update) => match update.decision {
            FallbackDecision::Begin => "service.fallback",
            FallbackDecision::Attempt => "service.fallback-attempt",
            FallbackDecision::AttemptFailed | FallbackDecision::AttemptInterrupted => {
                "service.fallback-continue"
            }
            FallbackDecision::End => "service.fallback-end",
        },
        Command::RenderFallback(_) => "service.fallback-render",
        Command::BeginTrial { .. } => "secret.trial",
        Command::EndTrial { has_passed: true, .. } => "secret.trial-passed",
        Command::EndTrial { has_passed: false, .. } => "secret.trial-failed",
        Command::SyncItems { .. } => "secret.sync",
        Command::ApplyServices { .. } => "service.apply",
        Command::RotateSecrets { .. } => "secret.rotate",
        Command::WriteTemplate(_) => "secret.template",
        Command::RollbackSecret { .. } | Command::RollbackSecrets { .. } => "secret.rollback",
        Command::RemoveSecret { .. } | Command::PurgeSecret { .. } => "secret.rm",
        Command::RestoreSecret { .. } => "secret.restore",
        Command::CreateService { .. } => "service.create",
        Command::UpdateService { .. } | Command::AbandonReplicas { .. } => "service.update",
        Command::RollbackService { .. } => "service.rollback",
        Command::OpenWindow { .. } => "service.open-window",
        Command::RemoveService { .. } => "service.rm",
        Command::ClaimTask { .. } => "task.claim",
        Command::EndTask { .. } => "task.end",
        Command::SyncTasks { .. } => "task.sync",
        Command::CreateOperator(_) => "operator.create",
        Command::ReplaceOperator { .. } => "operator.update",
        Command::RenewOperator { .. } => "operator.renew",
        Command::SetOperatorEnd { .. } => "operator.expiry",
        Command::RemoveOperator { .. } => "operator.rm",
        Command::JoinNode(_) => "node.join",
        Command::ChangeNode { .. } => "node.update",
        Command::RemoveNode { .. } => "node.rm",
        Command::NoteNodeShutdown { .. } => "node.shutdown",
        Command::ExpireNode { .. } => "node.expire",
        Command::ReturnNode { .. } => "node.return",
        Command::AddMember { .. } => "manager.join",
        Command::PromoteMember { .. } => "manager.promote",
        Command::DemoteMember { .. } => "manager.demote",
        Command::RotateKeyring(_) => "cluster.rotate-keys",
        Command::Reseal { .. } => "cluster.reseal",
        Command::RemoveMember { .. } => "manager.rm",
        Command::RenewStoreKeys(new) => match new.why {
            RenewalReason::Autolock => "cluster.autolock.on",
            RenewalReason::NoAutolock => "cluster.autolock.off",
            RenewalReason::UnlockKey => "cluster.unlock-key.rotate",
            RenewalReason::Stores => "cluster.rotate-store-keys",
            RenewalReason::Shred => "cluster.shred.stores",
        },
        Command::NoteStore { .. } => "manager.store-written",
        Command::Shred => "cluster.shred",
        Command::ShowUnlockKey => "cluster.unlock-key.show",
        Command::NoteUnlockKey { .. } => "cluster.unlock-key.seen",
        Command::TransferLeader { .. } => "manager.transfer-leader",
        Command::ShowToken { .. } | Command::ShowGroupToken { .. } => "cluster.join-token.show",
        Command::RotateToken { .. } => "cluster.join-token.rotate",
        Command::ChangeCluster(_) => "cluster.update",
        Command::NoteBackup { .. } => "cluster.backup",
        Command::ForgetFormerCas => "cluster.forget-former-cas",
        Command::RaiseLevel { .. } => "cluster.level",
        Command::NoteLevel { .. } => "node.level",
        Command::NoteNodeCertificate { .. } => "node.certificate",
        Command::AskRotation { .. } => "secret.ask",
        Command::RotateAtSource { step, .. } => match step {
            SourceStep::Begin { .. } => "secret.run",
            SourceStep::Deliver { .. } => "secret.rotate",
            SourceStep::Ending { .. } => "secret.ending",
            SourceStep::Ended { .. } => "secret.ended",
            SourceStep::Proven { .. } => "secret.proven",
            SourceStep::SetStopped { is_stopped: true } => "secret.stop",
            SourceStep::SetStopped { is_stopped: false } => "secret.resume",
            SourceStep::Failed { .. } => "secret.run-failed",
        },
        Command::Restore(_) => "cluster.restore",
        Command::ForceNewCluster { .. } => "cluster.force-new",
        Command::RotateCa(_) => "cluster.ca.rotate",
        Command::NoteAuditHead { .. }
        | Command::NoteCertificate { .. }
        | Command::UpdateRollouts { .. }
        | Command::ForgetCache { .. }
        | Command::NoteOlderCopy { .. }
        | Command::NoteNodeStop { .. }
        | Command::ForgetExpiredNodes
        | Command::ForgetRemovedSecrets
        | Command::WakeRollouts { .. }
        | Command::ConfirmRevocations { .. } => return None,
    })
}

/// The secrets that a command refers to, or whose current version it changes.
pub(super) fn named_secrets(state: &State, command: &Command) -> Vec<SecretId> {
    let mut named = Footprint::new(state, command).secrets;
    match command {
        Command::SetSecretLabels { id, .. }
        | Command::SetExpiry { id, .. }
        | Command::RemoveSecret { id }
        | Command::ForgetOrigin { id }
        | Command::RotateAtSource { id, .. } => named.push(*id),
        Command::SyncItems { items, .. } => {
            named.extend(items.iter().flat_map(|sync| &sync.same).map(|same| same.secret))
        }
        Command::EndTrial { id, .. } => {
            named.extend(state.canary_group(*id).into_iter().chain([*id]))
        }
        Command::BeginTrial { items, .. } => named.extend(items.iter().map(|item| item.id)),
        Command::AskRotation { ids, .. } | Command::ForbidFallback { ids, .. } => named.extend(ids),
        Command::WriteTemplate(new) => named.extend(new.inputs.iter().map(|input| input.secret)),
        _ => {}
    }
    named
}

pub(super) fn objects(state: &State, command: &Command) -> Vec<Object> {
    let secret = |id: &SecretId| Object::Secret(SecretRef::lookup_or_id(state, *id));
    let service = |id| Object::Service(ServiceRef::lookup(state, id));
    match command {
        Command::Init(init) => vec![Object::Setting(init.id.to_string())],
        Command::CreateSecret { id, name, .. } | Command::RestoreSecret { id, name, .. } => {
            vec![Object::Secret(SecretRef::named(*id, name))]
        }
        Command::PurgeSecret { id, name } => {
            vec![Object::Secret(SecretRef::named(*id, name)), Object::Setting("purge".to_owned())]
        }
        Command::SetSecretLabels { id, .. }
        | Command::SetExpiry { id, .. }
        | Command::ForgetOrigin { id }
        | Command::RemoveSecret { id } => vec![secret(id)],
        Command::SyncItems { items, results, .. } => synced(state, items, results),
        Command::RollbackSecrets { targets, results, .. } => {
            let changed = targets.iter().map(|target| (target.secret, target.version)).collect();
            targets
                .iter()
                .map(|target| secret(&target.secret))
                .chain(rendered_results(state, &changed, results))
                .collect()
        }
        Command::RollbackSecret { id, to, results } => {
            let changed = to.iter().map(|version| (*id, *version)).collect();
            [secret(id)].into_iter().chain(rendered_results(state, &changed, results)).collect()
        }
        Command::EndTrial { id, .. } => {
            let group = state.canary_group(*id);
            if group.is_empty() {
                return vec![secret(id)];
            }
            let canaries = state.canary_versions().filter(|(secret, _)| group.contains(&secret.id));
            canaries
                .map(|(secret, canary_version)| version(state, secret.id, canary_version.version))
                .collect()
        }
        Command::RotateSecrets { items, results, .. }
        | Command::BeginTrial { items, results, .. } => {
            let versions = items.iter().map(|item| version(state, item.id, item.version));
            versions.chain(rendered_results(state, &new_versions(items), results)).collect()
        }
        Command::ForbidFallback { ids, .. } => ids.iter().map(secret).collect(),
        Command::UpdateFallback(update) => vec![service(update.service)],
        Command::RenderFallback(new) => {
            vec![service(new.service), version(state, new.result.id(), new.result.version())]
        }
        Command::WriteTemplate(new) => vec![written_template(state, new)],
        Command::AskRotation { ids, now } => {
            let mut objects: Vec<_> = ids.iter().map(secret).collect();
            if *now {
                objects.push(Object::Setting("now".to_owned()));
            }
            objects
        }
        Command::RotateAtSource { id, step } => source_step(state, *id, step),
        Command::CreateService { id, name, .. } => {
            vec![Object::Service(ServiceRef { id: id.to_string(), name: name.to_string() })]
        }
        Command::ApplyServices { changes } => changes
            .iter()
            .map(|change| ServiceRef { id: change.id.to_string(), name: change.name.to_string() })
            .map(Object::Service)
            .collect(),
        Command::UpdateService { id, .. }
        | Command::RollbackService { id }
        | Command::AbandonReplicas { id }
        | Command::OpenWindow { id }
        | Command::RemoveService { id } => vec![service(*id)],
        Command::ClaimTask { id, service: service_id, node: node_id, pod, .. } => {
            let task = Object::Task {
                id: id.to_string(),
                service: ServiceRef::lookup(state, *service_id),
            };
            let mut objects = vec![task, service(*service_id), node(state, node_id)];
            if let Some(pod) = pod {
                objects.push(Object::Setting(format!("pod {pod}")));
            }
            objects
        }
        Command::EndTask { id, node: node_id, .. } => {
            let service =
                state.running_or_ended_task(id).map(|task| ServiceRef::lookup(state, task.service));
            let task = Object::Task { id: id.to_string(), service: service.unwrap_or_default() };
            vec![task, node(state, node_id)]
        }
        Command::SyncTasks { node: id, .. }
        | Command::NoteNodeCertificate { node: id, .. }
        | Command::ChangeNode { id, .. }
        | Command::NoteNodeShutdown { node: id, .. }
        | Command::ExpireNode { id }
        | Command::ReturnNode { node: id }
        | Command::RemoveNode { id, .. } => vec![node(state, id)],
        Command::ShowGroupToken { .. } => vec![Object::Token(Token::Worker)],
        Command::JoinNode(NewNode { id, hostname, .. }) => {
            vec![Object::Node(MachineRef { id: id.to_string(), hostname: Some(hostname.clone()) })]
        }
        Command::NoteLevel { node: id, level } => vec![node(state, id), numbered("level", level)],
        Command::CreateOperator(new) => new_operator(new),
        Command::ReplaceOperator { id, operator: new } => {
            let old =
                [Object::Text("replacing".to_owned()), operator(*id, state.operators().get(id))];
            new_operator(new).into_iter().chain(old).collect()
        }
        Command::SetOperatorEnd { id, ends_at } => {
            vec![operator(*id, state.operators().get(id)), Object::Text(describe_end(*ends_at))]
        }
        Command::RenewOperator { id, .. } | Command::RemoveOperator { id } => {
            vec![operator(*id, state.operators().get(id))]
        }
        Command::AddMember { member, .. } => vec![manager(member)],
        Command::Restore(new) => vec![manager(&new.member)],
        Command::TransferLeader { to: 0 } => Vec::new(),
        Command::PromoteMember { id, .. }
        | Command::DemoteMember { id, .. }
        | Command::RemoveMember { id, .. }
        | Command::ForceNewCluster { member: id }
        | Command::TransferLeader { to: id } => vec![member(state, *id)],
        Command::NoteStore { member: id, under } => {
            vec![member(state, *id), numbered("store keys", under.number)]
        }
        Command::RotateKeyring(new) => vec![numbered("epoch", new.epoch)],
        Command::Reseal { items } => vec![Object::Setting(format!("{} values", items.len()))],
        Command::RenewStoreKeys(new) => vec![numbered("store keys", new.number)],
        Command::NoteUnlockKey { number } => vec![numbered("store keys", number)],
        Command::RotateCa(new) => vec![numbered("CA", new.number)],
        Command::RaiseLevel { level, .. } => vec![numbered("level", level)],
        Command::ShowToken { role, .. } | Command::RotateToken { role, .. } => match role {
            TokenRole::Worker => vec![Object::Token(Token::Worker)],
            TokenRole::Manager => vec![Object::Token(Token::Manager)],
        },
        Command::NoteBackup { recipients } if recipients.is_empty() => {
            vec![Object::Setting("to a passphrase".to_owned())]
        }
        Command::NoteBackup { recipients } => {
            recipients.iter().cloned().map(Object::Setting).collect()
        }
        Command::Shred
        | Command::ShowUnlockKey
        | Command::ChangeCluster(_)
        | Command::ForgetFormerCas
        | Command::NoteAuditHead { .. }
        | Command::UpdateRollouts { .. }
        | Command::ForgetCache { .. }
        | Command::NoteOlderCopy { .. }
        | Command::NoteNodeStop { .. }
        | Command::ForgetExpiredNodes
        | Command::ForgetRemovedSecrets
        | Command::WakeRollouts { .. }
        | Command::ConfirmRevocations { .. }
        | Command::NoteCertificate { .. } => Vec::new(),
    }
}

fn version(state: &State, id: SecretId, version: Version) -> Object {
    Object::Version(SecretVersionRef::new(SecretRef::lookup_or_id(state, id), version.get()))
}

fn new_versions(items: &[RotateItem]) -> BTreeMap<SecretId, Version> {
    items.iter().map(|item| (item.id, item.version)).collect()
}

/// The results of templates. `changed` has the versions that the command gives to their inputs.
fn rendered_results(
    state: &State,
    changed: &BTreeMap<SecretId, Version>,
    results: &[RenderedResult],
) -> Vec<Object> {
    let mut objects = Vec::new();
    for item in changed_results(results) {
        let Some(secret) = SecretRef::lookup(state, item.id) else { continue };
        let mut inputs = state.current_inputs(item.id);
        for input in &mut inputs {
            input.version = changed.get(&input.secret).copied().unwrap_or(input.version);
        }
        objects.push(result(state, secret, item.version, &inputs));
    }
    objects
}

fn result(state: &State, secret: SecretRef, version: Version, inputs: &[ValueKey]) -> Object {
    let inputs = inputs
        .iter()
        .filter_map(|key| {
            Some(SecretVersionRef::new(SecretRef::lookup(state, key.secret)?, key.version.get()))
        })
        .collect();
    Object::Version(SecretVersionRef { inputs, ..SecretVersionRef::new(secret, version.get()) })
}

fn written_template(state: &State, new: &NewTemplate) -> Object {
    let mut secret = SecretRef::named(new.result.id, &new.name);
    if new.field.is_some() {
        secret.field_of =
            new.inputs.first().map(|input| SecretRef::lookup_or_id(state, input.secret).name);
    }
    result(state, secret, new.result.version, &new.inputs)
}

fn synced(state: &State, items: &[ItemSync], results: &[RenderedResult]) -> Vec<Object> {
    let new = items.iter().flat_map(|sync| &sync.new).map(|field| {
        Object::Version(SecretVersionRef::new(
            SecretRef::named(field.id, &field.name),
            Version::FIRST.get(),
        ))
    });
    let changed = items
        .iter()
        .flat_map(|sync| &sync.changed)
        .map(|item| version(state, item.id, item.version));
    let same = items.iter().flat_map(|sync| &sync.same).map(|key| {
        Object::Unchanged(SecretVersionRef::new(
            SecretRef::lookup_or_id(state, key.secret),
            key.version.get(),
        ))
    });
    let results =
        rendered_results(state, &items.iter().flat_map(ItemSync::new_versions).collect(), results);
    new.chain(changed).chain(same).chain(results).collect()
}

fn source_step(state: &State, id: SecretId, step: &SourceStep) -> Vec<Object> {
    let rotation = state.rotations().get(&id);
    let secret = match rotation {
        Some(rotation) => SecretRef::named(id, &rotation.name),
        None => SecretRef::lookup_or_id(state, id),
    };
    let numbered =
        |version: &Version| Object::Version(SecretVersionRef::new(secret.clone(), version.get()));
    let credential = |version| {
        let stored = rotation.and_then(|rotation| rotation.credentials.get(version));
        Object::Setting(stored.map(|stored| stored.id.clone()).unwrap_or_default())
    };
    match step {
        SourceStep::Begin { name } => vec![Object::Secret(SecretRef::named(id, name))],
        SourceStep::Deliver { credential, version, results, .. } => {
            let results = rendered_results(state, &[(id, *version)].into(), results);
            [numbered(version), Object::Setting(credential.clone())]
                .into_iter()
                .chain(results)
                .collect()
        }
        SourceStep::SetStopped { .. } => vec![Object::Secret(secret.clone())],
        SourceStep::Ending { version, .. } => vec![numbered(version), credential(version)],
        SourceStep::Ended { version, evidence, .. } => {
            vec![numbered(version), credential(version), Object::Text(evidence.clone())]
        }
        SourceStep::Failed { problem: text } | SourceStep::Proven { evidence: text } => {
            vec![Object::Secret(secret.clone()), Object::Text(text.clone())]
        }
    }
}

fn new_operator(new: &Operator) -> Vec<Object> {
    let secrets = new.scope.secrets().iter().map(|pattern| format!("secrets {pattern}"));
    let services = new.scope.services().iter().map(|pattern| format!("services {pattern}"));
    let pods = new.pods.iter().map(|pattern| format!("pods {pattern}"));
    let login = new.login.iter().flat_map(|rule| {
        let issuer = format!("issuer {} for {}", rule.settings.issuer, rule.settings.audience);
        let claims =
            rule.claims.iter().map(|claim| format!("claim {}={}", claim.name, claim.value));
        [issuer].into_iter().chain(claims)
    });
    let role = [new.role.to_string()].into_iter().chain(pods).chain(login);
    let end = new.ends_at.map(|at| describe_end(Some(at)));
    let texts =
        role.chain(secrets).chain(services).chain(new.recipients.iter().cloned()).chain(end);
    [operator(new.id, Some(new))].into_iter().chain(texts.map(Object::Text)).collect()
}

fn operator(id: NodeId, stored: Option<&Operator>) -> Object {
    Object::Operator {
        id: id.to_string(),
        name: stored.map(|stored| stored.name.to_string()),
        rights: stored.map(operator_rights),
    }
}

fn describe_end(ends_at: Option<keyhole_domain::Timestamp>) -> String {
    match ends_at {
        Some(at) => format!(
            "until {}",
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(at.0))
        ),
        None => "without an end".to_owned(),
    }
}

pub(crate) fn operator_rights(operator: &Operator) -> Rights {
    Rights {
        role: operator.role.to_string(),
        secrets: operator.scope.secrets().iter().map(ToString::to_string).collect(),
        services: operator.scope.services().iter().map(ToString::to_string).collect(),
    }
}

fn node(state: &State, id: &NodeId) -> Object {
    let hostname = state.member_or_expired_node(*id).map(|node| node.hostname.clone());
    Object::Node(MachineRef { id: id.to_string(), hostname })
}

fn member(state: &State, id: u64) -> Object {
    match state.members().get(&id) {
        Some(member) => manager(member),
        None => Object::Manager(MachineRef { id: id.to_string(), hostname: None }),
    }
}

fn manager(member: &Member) -> Object {
    Object::Manager(MachineRef {
        id: member.node.to_string(),
        hostname: Some(member.hostname.clone()),
    })
}

fn numbered(name: &str, number: impl std::fmt::Display) -> Object {
    Object::Setting(format!("{name} {number}"))
}
