//! The audit records of commands. Each record has the caller, the action, the objects, the time and
//! the result. Invariant: a record never contains a secret value.

mod details;
mod undo;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, SecretName, Timestamp, ValueKey, Version};

use crate::{
    Actor, Command, CommandEffects, Envelope, Rejection, RenewalReason, RotateItem, RowKey,
    SourceStep, State,
};
use details::Details;
pub use keyhole_domain::{AuditFacts, AuditValue, GrantChange, TaskCount, Undo};
use undo::{Look, changed_secrets, changed_services};

/// One line of the audit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditRecord {
    /// The log index of the command.
    pub index: u64,
    /// The time by the clock of the manager that proposed the command.
    pub at: Timestamp,
    /// The caller of the command.
    pub actor: Actor,
    /// The caller's name, if it is an operator.
    pub operator: String,
    /// The Raft id of the manager that the caller sent the request to. 0 if the id is unknown.
    pub via: u64,
    /// The action, as `object.verb`.
    pub action: &'static str,
    /// The names or ids of the objects that the command concerns.
    pub objects: Vec<String>,
    /// The reason for a refusal. `None` if the command succeeded.
    pub refused: Option<String>,
    /// What has changed.
    pub facts: AuditFacts,
}

/// The part of a record that comes from the state before its command. Afterwards, an object that the command has
/// removed has no name any more.
#[derive(Debug)]
pub struct AuditDraft {
    record: AuditRecord,
    details: Details,
    look: Look,
    /// The tasks that the command may end without naming them.
    live: Vec<(RowKey, String)>,
}

impl AuditDraft {
    /// Call this before the command is applied at the log index `index`.
    ///
    /// `None` for the commands without a record, in which a machine only reports about itself:
    /// [`Command::NoteCertificate`], [`Command::ConfirmRevocations`] and [`Command::NoteAuditHead`]. A
    /// record of the last would be a new last line, which the manager would have to report again.
    pub fn begin(state: &State, index: u64, envelope: &Envelope) -> Option<Self> {
        let Envelope { at, actor, via, command } = envelope;
        let action = action(command)?;
        let details = Details::of(state, command);
        let named =
            named_secrets(state, command).into_iter().chain(details.secrets.iter().copied());
        let secrets =
            named.filter_map(|id| Some(state.secrets.get(&id)?.name.to_string())).collect();
        let mut facts =
            AuditFacts { secrets, service: service_name(state, command), ..AuditFacts::default() };
        if let Command::ApplyServices { .. } = command {
            facts.services = state.audit_objects(command);
        }
        let operator = if let Actor::Operator(id) = actor { state.operators.get(id) } else { None };
        let record = AuditRecord {
            index,
            at: *at,
            actor: actor.clone(),
            operator: operator.map(|it| it.name.to_string()).unwrap_or_default(),
            via: *via,
            action,
            objects: state.audit_objects(command),
            refused: None,
            facts,
        };
        let mut live = Vec::new();
        if let Command::SyncTasks { node, live: listed, .. } = command {
            let listed: BTreeSet<_> = listed.iter().collect();
            for task in state.live_tasks(*node).filter(|task| !listed.contains(&task.id)) {
                let service = state.services.get(&task.service).map_or("", |it| it.name.as_str());
                live.push((RowKey::Task(task.id), format!("{} of {service}", task.id)));
            }
        }
        Some(Self { record, details, look: Look::before(state, command), live })
    }

    /// Call this with the state that has applied or refused the command.
    pub fn finish(
        self,
        state: &State,
        command: &Command,
        result: &Result<CommandEffects, Rejection>,
    ) -> AuditRecord {
        let Self { mut record, mut details, look, live } = self;
        match result {
            Err(refused) => record.refused = Some(refused.to_string()),
            Ok(effects) => {
                details.add_effects(command, effects);
                details.add_ended(&live, effects);
                record.facts.undo = look.undo(state, command);
                for row in &effects.rows {
                    let RowKey::Version(id, version) = *row else { continue };
                    let kept =
                        state.secrets.get(&id).and_then(|secret| secret.versions.get(version));
                    let is_new = kept.is_some_and(|kept| kept.index == record.index);
                    let Some(value) =
                        is_new.then(|| state.audit_value(id, Some(version))).flatten()
                    else {
                        continue;
                    };
                    record.facts.secrets.insert(value.secret.clone());
                    record.facts.written.extend(
                        value.inputs.is_empty().then_some(AuditValue { pinned: false, ..value }),
                    );
                }
            }
        }
        record.facts.details = details.texts;
        record
    }
}

fn named_secrets(state: &State, command: &Command) -> Vec<SecretId> {
    let mut named = changed_secrets(state, command);
    match command {
        Command::SetSecretLabels { id, .. }
        | Command::RemoveSecret { id }
        | Command::ForgetOrigin { id }
        | Command::RotateAtSource { id, .. } => named.push(*id),
        Command::SyncItem(sync) => named.extend(sync.existing()),
        Command::EndTrial { id, .. } => {
            named.extend(state.tried_with(*id).into_iter().chain([*id]))
        }
        Command::BeginTrial { items, .. } => named.extend(items.iter().map(|item| item.id)),
        Command::AskRotation { ids, .. } => named.extend(ids),
        Command::WriteTemplate(new) => named.extend(new.inputs.iter().map(|input| input.secret)),
        _ => {}
    }
    named
}

fn service_name(state: &State, command: &Command) -> String {
    let id = match command {
        Command::CreateService { name, .. } => return name.to_string(),
        Command::ClaimTask { service, .. } => Some(*service),
        Command::EndTask { id, .. } => state.tasks.get(id).map(|task| task.service),
        Command::ApplyServices { .. } => None,
        _ => changed_services(command).pop(),
    };
    id.and_then(|id| state.services.get(&id)).map(|it| it.name.to_string()).unwrap_or_default()
}

fn action(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Init(_) => "cluster.init",
        Command::CreateSecret { .. } => "secret.create",
        Command::SetSecretLabels { .. } | Command::ForgetOrigin { .. } => "secret.update",
        Command::BeginTrial { .. } => "secret.trial",
        Command::EndTrial { has_passed: true, .. } => "secret.trial-passed",
        Command::EndTrial { has_passed: false, .. } => "secret.trial-failed",
        Command::SyncItem(_) => "secret.sync",
        Command::ApplyServices { .. } => "service.apply",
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
        Command::NoteAuditHead { .. }
        | Command::NoteCertificate { .. }
        | Command::ConfirmRevocations { .. } => return None,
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

    /// The names of the objects that a command concerns.
    fn audit_objects(&self, command: &Command) -> Vec<String> {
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
            Command::SetSecretLabels { id, .. }
            | Command::ForgetOrigin { id }
            | Command::RemoveSecret { id } => vec![secret(id)],
            Command::SyncItem(sync) => {
                let changed: BTreeMap<_, _> =
                    sync.changed.iter().map(|it| (it.id, it.version)).collect();
                let new = sync.new.iter().map(|field| format!("{} v1", field.name));
                let rotated =
                    sync.changed.iter().map(|it| format!("{} v{}", secret(&it.id), it.version));
                let same = sync.same.iter().map(|it| format!("{} unchanged", secret(&it.secret)));
                new.chain(rotated)
                    .chain(same)
                    .chain(self.audit_results(changed, &sync.results))
                    .collect()
            }
            Command::ApplyServices { changes } => {
                changes.iter().map(|it| it.name.to_string()).collect()
            }
            Command::RollbackSecret { id, to, results } => {
                let changed = to.map(|version| (*id, version));
                [secret(id)]
                    .into_iter()
                    .chain(self.audit_results(changed.into_iter().collect(), results))
                    .collect()
            }
            Command::EndTrial { id, .. } => {
                let all = self.tried_with(*id);
                let tried = self.trials().filter(|(secret, _)| all.contains(&secret.id));
                let tried =
                    tried.map(|(secret, trial)| format!("{} v{}", secret.name, trial.version));
                tried.chain(all.is_empty().then(|| secret(id))).collect()
            }
            Command::RotateSecrets { items, results }
            | Command::BeginTrial { items, results, .. } => {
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
            Command::ChangeNode { id, .. } | Command::RemoveNode { id, .. } => vec![node(id)],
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
            | Command::ConfirmRevocations { .. }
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
