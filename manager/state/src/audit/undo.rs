//! What a line of the audit needs so that [`Exposure`](crate::Exposure) can take its change back.
//!
//! It is the difference between two looks at the state, before and after the command. Invariant: the looks cover
//! everything that the command can change in any assignment.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    AuditValue, GrantChange, NodeId, SecretId, ServiceId, TaskCount, Undo, Version,
};

use crate::{Command, RotateItem, Service, SourceStep, State, Task, TaskStanding};

/// The part of the state that one command may change.
#[derive(Debug)]
pub(super) struct Look {
    tasks: BTreeMap<(NodeId, ServiceId), TaskCount>,
    services: BTreeMap<ServiceId, (String, BTreeSet<AuditValue>)>,
    current: Vec<AuditValue>,
}

impl Look {
    pub(super) fn before(state: &State, command: &Command) -> Self {
        let tasks = touched_tasks(state, command);
        // Retained grants go with their last task.
        let retaining = tasks.iter().filter_map(|task| state.services.get(&task.service));
        let retaining = retaining.filter(|it| !it.retained.is_empty()).map(|it| it.id);
        // Many commands end a trial, and trials are few.
        let mut trying: BTreeSet<_> =
            state.trials().flat_map(|(_, it)| &it.canaries).map(|it| it.service).collect();
        if let Command::BeginTrial { tasks, .. } = command {
            trying.extend(tasks.iter().filter_map(|id| Some(state.tasks.get(id)?.service)));
        }
        let services: BTreeSet<_> =
            retaining.chain(changed_services(command)).chain(trying).collect();
        let granted = changed_secrets(state, command).into_iter();
        let granted = granted.filter(|id| state.users_of(*id).next().is_some());
        Self {
            tasks: state.count_tasks(tasks),
            services: services.into_iter().map(|id| (id, values(state, id))).collect(),
            current: granted.filter_map(|id| state.audit_value(id, None)).collect(),
        }
    }

    /// Compares this look with `state`, which has applied the command.
    pub(super) fn undo(self, state: &State, command: &Command) -> Undo {
        let mut tasks = state.count_tasks(touched_tasks(state, command));
        for (key, before) in self.tasks {
            let more = before.more;
            tasks.entry(key).or_insert(TaskCount { more: 0, ..before }).more -= more;
        }
        let change = |(id, (name, before)): (ServiceId, (String, BTreeSet<AuditValue>))| {
            let (later_name, now) = values(state, id);
            (before != now).then(|| GrantChange {
                service: if name.is_empty() { later_name } else { name },
                came: now.difference(&before).cloned().collect(),
                went: before.difference(&now).cloned().collect(),
            })
        };
        Undo {
            tasks: tasks.into_values().filter(|count| count.more != 0).collect(),
            grants: self.services.into_iter().filter_map(change).collect(),
            replaced: self.current,
        }
    }
}

fn values(state: &State, id: ServiceId) -> (String, BTreeSet<AuditValue>) {
    let service = state.services.get(&id);
    service.map(|it| (it.name.to_string(), state.granted_values(it))).unwrap_or_default()
}

/// The services whose specs a command changes.
pub(super) fn changed_services(command: &Command) -> Vec<ServiceId> {
    match command {
        Command::CreateService { id, .. }
        | Command::UpdateService { id, .. }
        | Command::RollbackService { id }
        | Command::RemoveService { id } => vec![*id],
        Command::ApplyServices { changes } => changes.iter().map(|change| change.id).collect(),
        _ => Vec::new(),
    }
}

/// The secrets that get another current version from a command.
pub(super) fn changed_secrets(state: &State, command: &Command) -> Vec<SecretId> {
    let with = |id: &SecretId, results: &[RotateItem]| {
        [*id].into_iter().chain(results.iter().map(|result| result.id)).collect()
    };
    match command {
        Command::RotateSecrets { items, results } => {
            items.iter().chain(results).map(|item| item.id).collect()
        }
        Command::RollbackSecret { id, results, .. }
        | Command::RotateAtSource { id, step: SourceStep::Deliver { results, .. } } => {
            with(id, results)
        }
        Command::SyncItem(sync) => {
            sync.changed.iter().chain(&sync.results).map(|it| it.id).collect()
        }
        Command::EndTrial { id, has_passed: true, .. } => state.tried_with(*id),
        Command::WriteTemplate(new) => vec![new.result.id],
        _ => Vec::new(),
    }
}

/// The tasks that may get or lose their files by a command.
fn touched_tasks<'a>(state: &'a State, command: &Command) -> Vec<&'a Task> {
    match command {
        Command::ClaimTask { id, .. } | Command::EndTask { id, .. } => {
            state.tasks.get(id).into_iter().collect()
        }
        Command::SyncTasks { node, .. }
        | Command::NoteLevel { node, .. }
        | Command::ChangeNode { id: node, .. }
        | Command::RemoveNode { id: node, .. } => state.live_tasks(*node).collect(),
        Command::JoinNode { hostname, machine, .. } if !machine.is_empty() => {
            let namesakes = state.nodes.values().filter(|node| node.hostname == *hostname);
            namesakes.flat_map(|node| state.live_tasks(node.id)).collect()
        }
        Command::ChangeCluster(_) | Command::RaiseLevel { .. } => state.tasks.values().collect(),
        _ => changed_services(command)
            .into_iter()
            .flat_map(|id| state.tasks.of_service(id))
            .collect(),
    }
}

impl State {
    /// A version of a secret, or else its current one. The inputs of a dropped version have the number 0.
    pub fn audit_value(&self, id: SecretId, pinned: Option<Version>) -> Option<AuditValue> {
        let plain = |id: SecretId, version: u64| {
            let secret = self.secrets.get(&id)?.name.to_string();
            Some(AuditValue { secret, id: id.to_string(), version, pinned: false, inputs: vec![] })
        };
        let secret = self.secrets.get(&id)?;
        let version = pinned.unwrap_or(secret.current);
        let inputs = match secret.versions.get(version) {
            Some(kept) => {
                kept.inputs.iter().filter_map(|it| plain(it.secret, it.version.get())).collect()
            }
            None => self.ingredients_of(id).skip(1).filter_map(|it| plain(it.id, 0)).collect(),
        };
        Some(AuditValue { pinned: pinned.is_some(), inputs, ..plain(id, version.get())? })
    }

    /// The values that some task of a service gets now.
    pub(crate) fn granted_values(&self, service: &Service) -> BTreeSet<AuditValue> {
        let tried = |grant: &crate::Grant| {
            let trial = self
                .secrets
                .get(&grant.secret)?
                .trial
                .as_ref()
                .filter(|_| grant.pinned.is_none())?;
            let has_canary = trial.canaries.iter().any(|canary| canary.service == service.id);
            self.audit_value(grant.secret, Some(trial.version)).filter(|_| has_canary)
        };
        let usual = service.live_grants().filter_map(|it| self.audit_value(it.secret, it.pinned));
        usual.chain(service.live_grants().filter_map(tried)).collect()
    }

    pub(crate) fn count_tasks<'a>(
        &self,
        tasks: impl IntoIterator<Item = &'a Task>,
    ) -> BTreeMap<(NodeId, ServiceId), TaskCount> {
        let mut counts = BTreeMap::new();
        for task in tasks.into_iter().filter(|task| self.standing(task) == TaskStanding::Admitted) {
            let (Some(node), Some(service)) =
                (self.nodes.get(&task.node), self.services.get(&task.service))
            else {
                continue;
            };
            let count = counts.entry((node.id, service.id)).or_insert_with(|| TaskCount {
                node: node.id.to_string(),
                hostname: node.hostname.clone(),
                service: service.name.to_string(),
                more: 0,
            });
            count.more += 1;
        }
        counts
    }
}
