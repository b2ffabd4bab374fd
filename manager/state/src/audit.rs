//! The audit records of commands. Each record has the caller, the action, the objects, the time and
//! the result. Invariant: a record never contains a secret value.

use keyhole_domain::Timestamp;

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};

use crate::{
    Actor, Command, CommandEffects, Envelope, Rejection, RenewalReason, RotateItem, SourceStep,
    State,
};

/// One line of the audit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditRecord {
    /// The log index of the command.
    pub index: u64,
    /// The time by the clock of the manager that proposed the command.
    pub at: Timestamp,
    /// The caller of the command.
    pub actor: Actor,
    /// The Raft id of the manager that the caller sent the request to. 0 if the id is unknown.
    pub via: u64,
    /// The action, as `object.verb`.
    pub action: &'static str,
    /// The names or ids of the objects that the command concerns.
    pub objects: Vec<String>,
    /// The reason for a refusal. `None` if the command succeeded.
    pub refused: Option<String>,
}

/// Makes the audit record of a command that was applied or refused. `names` comes from
/// [`State::audit_objects`].
///
/// `None` for two kinds of commands, which have no record. With [`Command::NoteCertificate`], a
/// manager reports its new certificate. With [`Command::NoteAuditHead`], a manager reports the last
/// line of its own audit. A record of this report would be a new last line. The manager would have
/// to report that line too, and so on without end.
pub fn audit(
    index: u64,
    envelope: &Envelope,
    names: Vec<String>,
    result: &Result<CommandEffects, Rejection>,
) -> Option<AuditRecord> {
    Some(AuditRecord {
        index,
        at: envelope.at,
        actor: envelope.actor.clone(),
        via: envelope.via,
        action: action(&envelope.command)?,
        objects: names,
        refused: result.as_ref().err().map(ToString::to_string),
    })
}

fn action(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Init(_) => "cluster.init",
        Command::CreateSecret { .. } => "secret.create",
        Command::SetSecretLabels { .. } => "secret.update",
        Command::RotateSecrets { .. } => "secret.rotate",
        Command::WriteTemplate(_) => "secret.template",
        Command::RollbackSecret { .. } => "secret.rollback",
        Command::RemoveSecret { .. } => "secret.rm",
        Command::CreateService { .. } => "service.create",
        Command::UpdateService { .. } => "service.update",
        Command::RollbackService { .. } => "service.rollback",
        Command::RemoveService { .. } => "service.rm",
        Command::ClaimTask { .. } => "task.claim",
        Command::EndTask { .. } => "task.end",
        Command::SyncTasks { .. } => "task.sync",
        Command::CreateOperator(_) => "operator.create",
        Command::RenewOperator { .. } => "operator.renew",
        Command::RemoveOperator { .. } => "operator.rm",
        Command::JoinNode { .. } => "node.join",
        Command::ChangeNode { .. } => "node.update",
        Command::RemoveNode { .. } => "node.rm",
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
        Command::ShowToken { .. } => "cluster.join-token.show",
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
            SourceStep::Failed { .. } => "secret.run-failed",
        },
        Command::Restore(_) => "cluster.restore",
        Command::ForceNewCluster { .. } => "cluster.force-new",
        Command::RotateCa(_) => "cluster.ca.rotate",
        Command::NoteAuditHead { .. } | Command::NoteCertificate { .. } => return None,
    })
}

impl State {
    /// `changed` has the versions that the command makes current.
    fn audit_results(
        &self,
        changed: BTreeMap<SecretId, Version>,
        results: &[RotateItem],
    ) -> Vec<String> {
        let describe = |result: &RotateItem| {
            let mut inputs = self.current_inputs(result.id);
            for input in &mut inputs {
                input.version = changed.get(&input.secret).copied().unwrap_or(input.version);
            }
            Some(self.audit_result(&self.secrets.get(&result.id)?.name, result.version, &inputs))
        };
        results.iter().filter_map(describe).collect()
    }

    /// Such as `app.env v3 from db v2 and api_key v1`.
    fn audit_result(&self, name: &SecretName, version: Version, inputs: &[ValueKey]) -> String {
        let describe = |input: &ValueKey| {
            Some(format!("{} v{}", self.secrets.get(&input.secret)?.name, input.version))
        };
        match inputs.iter().filter_map(describe).collect::<Vec<_>>().join(" and ") {
            inputs if inputs.is_empty() => format!("{name} v{version}"),
            inputs => format!("{name} v{version} from {inputs}"),
        }
    }

    /// The names of the objects that a command concerns. Call this function before the command is
    /// applied. Afterwards, an object that the command removed has no name any more.
    pub fn audit_objects(&self, command: &Command) -> Vec<String> {
        let secret = |id| self.secrets.get(id).map_or(format!("{id}"), |s| s.name.to_string());
        let service = |id| self.services.get(id).map_or(format!("{id}"), |s| s.name.to_string());
        let node =
            |id| self.nodes.get(id).map_or(format!("{id}"), |n| format!("{} ({id})", n.hostname));
        let member = |id: &u64| {
            let known = self.members.get(id);
            known.map_or(format!("{id}"), |m| format!("{} ({})", m.hostname, m.node))
        };
        match command {
            Command::Init(init) => vec![init.id.to_string()],
            Command::CreateSecret { name, .. } => vec![name.to_string()],
            Command::SetSecretLabels { id, .. } | Command::RemoveSecret { id } => vec![secret(id)],
            Command::RollbackSecret { id, to, results } => {
                let changed = to.map(|version| (*id, version));
                [secret(id)]
                    .into_iter()
                    .chain(self.audit_results(changed.into_iter().collect(), results))
                    .collect()
            }
            Command::RotateSecrets { items, results } => {
                let changed = items.iter().map(|item| (item.id, item.version)).collect();
                let items =
                    items.iter().map(|item| format!("{} v{}", secret(&item.id), item.version));
                items.chain(self.audit_results(changed, results)).collect()
            }
            Command::WriteTemplate(new) => {
                vec![self.audit_result(&new.name, new.result.version, &new.inputs)]
            }
            Command::CreateService { name, .. } => vec![name.to_string()],
            Command::UpdateService { id, .. }
            | Command::RollbackService { id }
            | Command::RemoveService { id } => vec![service(id)],
            Command::ClaimTask { id, service: of, node: on, pod, .. } => {
                let pod = pod.iter().map(|pod| format!("pod {pod}"));
                [id.to_string(), service(of), node(on)].into_iter().chain(pod).collect()
            }
            Command::EndTask { id, node: on, .. } => vec![id.to_string(), node(on)],
            Command::SyncTasks { node: on, .. } | Command::NoteNodeCertificate { node: on, .. } => {
                vec![node(on)]
            }
            Command::CreateOperator(new) => {
                let mut objects = vec![format!("{} ({})", new.name, new.id), new.role.to_string()];
                objects.extend(new.scope.secrets().iter().map(|some| format!("secrets {some}")));
                objects.extend(new.scope.services().iter().map(|some| format!("services {some}")));
                objects.extend(new.recipients.iter().cloned());
                objects
            }
            Command::RenewOperator { id, .. } | Command::RemoveOperator { id } => {
                let known = self.operators.get(id);
                vec![known.map_or(format!("{id}"), |known| format!("{} ({id})", known.name))]
            }
            Command::JoinNode { id, hostname, .. } => vec![format!("{hostname} ({id})")],
            Command::ChangeNode { id, .. } | Command::RemoveNode { id } => vec![node(id)],
            Command::AddMember { member, .. } => {
                vec![format!("{} ({})", member.hostname, member.node)]
            }
            Command::PromoteMember { id, .. }
            | Command::DemoteMember { id, .. }
            | Command::RemoveMember { id, .. } => vec![member(id)],
            Command::RotateKeyring(new) => vec![format!("epoch {}", new.epoch)],
            Command::Reseal { items } => vec![format!("{} values", items.len())],
            Command::RenewStoreKeys(new) => vec![format!("store keys {}", new.number)],
            Command::NoteStore { member: id, under } => {
                vec![member(id), format!("store keys {}", under.number)]
            }
            Command::NoteUnlockKey { number } => vec![format!("store keys {number}")],
            Command::Shred | Command::ShowUnlockKey => Vec::new(),
            Command::ShowToken { role, .. } | Command::RotateToken { role, .. } => {
                vec![format!("{role:?}").to_lowercase()]
            }
            Command::ChangeCluster(_)
            | Command::ForgetFormerCas
            | Command::NoteAuditHead { .. }
            | Command::NoteCertificate { .. } => Vec::new(),
            Command::RotateCa(new) => vec![format!("CA {}", new.number)],
            Command::RaiseLevel { level, .. } => vec![format!("level {level}")],
            Command::AskRotation { ids, now } => {
                let names = ids.iter().map(secret);
                names.chain(now.then(|| "now".to_owned())).collect()
            }
            Command::RotateAtSource { id, step } => {
                let rotation = self.rotations.get(id);
                let credential = |version| {
                    let known = rotation.and_then(|rotation| rotation.credentials.get(version));
                    known.map_or_else(String::new, |known| known.id.clone())
                };
                let name = rotation.map_or_else(|| secret(id), |known| known.name.to_string());
                match step {
                    SourceStep::Begin { name } => vec![name.to_string()],
                    SourceStep::Deliver { credential, version, results, .. } => {
                        let results = self.audit_results([(*id, *version)].into(), results);
                        [format!("{name} v{version}"), credential.clone()]
                            .into_iter()
                            .chain(results)
                            .collect()
                    }
                    SourceStep::Ending { version, .. } => {
                        vec![format!("{name} v{version}"), credential(version)]
                    }
                    SourceStep::Ended { version, evidence, .. } => {
                        vec![format!("{name} v{version}"), credential(version), evidence.clone()]
                    }
                    SourceStep::Failed { problem } => vec![name, problem.clone()],
                }
            }
            Command::NoteLevel { node: on, level } => vec![node(on), format!("level {level}")],
            Command::NoteBackup { recipients } if recipients.is_empty() => {
                vec!["to a passphrase".to_owned()]
            }
            Command::NoteBackup { recipients } => recipients.clone(),
            Command::Restore(new) => vec![format!("{} ({})", new.member.hostname, new.member.node)],
            Command::TransferLeader { to: 0 } => Vec::new(),
            Command::ForceNewCluster { member: id } | Command::TransferLeader { to: id } => {
                vec![member(id)]
            }
        }
    }
}
