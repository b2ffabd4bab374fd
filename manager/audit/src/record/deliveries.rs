//! Computes the [`Undo`] of a command: the difference between what nodes get before and after it.
//!
//! Invariant: a command's [`Footprint`] covers everything that it can change in any assignment.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId, ServiceId, Version};
use keyhole_state::{Command, RenderedResult, Service, SourceStep, State, Task, TaskAdmission};

use crate::undo::{GrantChange, TaskCount, Undo};
use crate::value::SecretVersionRef;

/// The part of the state that one command may change.
#[derive(Default)]
pub(super) struct Footprint<'a> {
    /// The secrets whose current version changes.
    pub(super) secrets: Vec<SecretId>,
    /// The services whose tasks may get other values for another reason.
    services: Vec<ServiceId>,
    /// The tasks that may get or lose their files.
    tasks: Vec<&'a Task>,
}

impl<'a> Footprint<'a> {
    /// The match is exhaustive, so that a new command cannot change an assignment unnoticed.
    pub(super) fn new(state: &'a State, command: &Command) -> Self {
        match command {
            Command::RotateSecrets { items, results, .. } => {
                Self::for_secrets(&Vec::from_iter(items.iter().map(|item| item.id)), results)
            }
            Command::RollbackSecret { id, results, .. }
            | Command::RotateAtSource { id, step: SourceStep::Deliver { results, .. } } => {
                Self::for_secrets(&[*id], results)
            }
            Command::RollbackSecrets { targets, results, .. } => Self::for_secrets(
                &Vec::from_iter(targets.iter().map(|target| target.secret)),
                results,
            ),
            Command::SyncItems { items, results, .. } => {
                let changed = items.iter().flat_map(|sync| &sync.changed);
                Self::for_secrets(&Vec::from_iter(changed.map(|item| item.id)), results)
            }
            Command::EndTrial { id, has_passed: true, .. } => {
                let mut promoted = BTreeSet::new();
                for secret in state.canary_group(*id) {
                    promoted.extend(
                        state.templates_of(secret).map(|template| template.secret).chain([secret]),
                    );
                }
                Self::for_secrets(&Vec::from_iter(promoted), &[])
            }
            Command::WriteTemplate(new) => Self::for_secrets(&[new.result.id], &[]),
            Command::BeginTrial { tasks, .. } => {
                let canaries = tasks.iter().filter_map(|id| state.running_or_ended_task(id));
                Self { services: canaries.map(|task| task.service).collect(), ..Self::default() }
            }
            Command::UpdateFallback(update) => {
                Self { services: vec![update.service], ..Self::default() }
            }
            Command::CreateService { id, .. }
            | Command::UpdateService { id, .. }
            | Command::RollbackService { id }
            | Command::RemoveService { id } => Self::for_services(state, vec![*id]),
            Command::ApplyServices { changes } => {
                Self::for_services(state, changes.iter().map(|change| change.id).collect())
            }
            Command::ClaimTask { id, .. } | Command::EndTask { id, .. } => {
                Self::for_tasks(state.running_or_ended_task(id).into_iter().collect())
            }
            Command::SyncTasks { node, .. }
            | Command::NoteLevel { node, .. }
            | Command::ChangeNode { id: node, .. }
            | Command::NoteNodeShutdown { node, .. }
            | Command::ExpireNode { id: node } => {
                Self::for_tasks(state.tasks_of_node(*node).running().collect())
            }
            // A removal may pass the name on to another node, whose tasks then get their files.
            Command::RemoveNode { .. } => Self::for_tasks(state.tasks().running().collect()),
            // It may replace a node, or take its name.
            Command::JoinNode(new) if !new.machine.is_empty() || new.terms.is_some() => {
                let replaced = state.namesakes(&new.hostname);
                Self::for_tasks(
                    replaced.flat_map(|node| state.tasks_of_node(node.id).running()).collect(),
                )
            }
            Command::ChangeCluster(_) | Command::RaiseLevel { .. } => {
                Self::for_tasks(state.tasks().with_ended().collect())
            }
            // No query walks back past these two commands.
            Command::Restore(_) | Command::ForceNewCluster { .. } => Self::default(),
            Command::Init(_)
            | Command::CreateSecret { .. }
            | Command::SetSecretLabels { .. }
            | Command::SetExpiry { .. }
            | Command::RemoveSecret { .. }
            | Command::PurgeSecret { .. }
            | Command::RestoreSecret { .. }
            | Command::ForgetRemovedSecrets
            | Command::ForgetOrigin { .. }
            | Command::AskRotation { .. }
            | Command::RotateAtSource { .. }
            | Command::EndTrial { .. }
            | Command::JoinNode(_)
            | Command::NoteNodeCertificate { .. }
            | Command::UpdateRollouts { .. }
            | Command::RenderFallback(_)
            | Command::ForbidFallback { .. }
            | Command::ForgetCache { .. }
            | Command::NoteOlderCopy { .. }
            | Command::NoteNodeStop { .. }
            | Command::ReturnNode { .. }
            | Command::ForgetExpiredNodes
            | Command::ShowGroupToken { .. }
            | Command::AbandonReplicas { .. }
            | Command::OpenWindow { .. }
            | Command::WakeRollouts { .. }
            | Command::ConfirmRevocations { .. }
            | Command::CreateOperator(_)
            | Command::ReplaceOperator { .. }
            | Command::RenewOperator { .. }
            | Command::SetOperatorEnd { .. }
            | Command::RemoveOperator { .. }
            | Command::AddMember { .. }
            | Command::PromoteMember { .. }
            | Command::DemoteMember { .. }
            | Command::RemoveMember { .. }
            | Command::TransferLeader { .. }
            | Command::RotateKeyring(_)
            | Command::Reseal { .. }
            | Command::RenewStoreKeys(_)
            | Command::NoteStore { .. }
            | Command::Shred
            | Command::ShowUnlockKey
            | Command::NoteUnlockKey { .. }
            | Command::ShowToken { .. }
            | Command::RotateToken { .. }
            | Command::NoteAuditHead { .. }
            | Command::RotateCa(_)
            | Command::NoteCertificate { .. }
            | Command::NoteBackup { .. }
            | Command::ForgetFormerCas => Self::default(),
        }
    }

    fn for_secrets(secrets: &[SecretId], results: &[RenderedResult]) -> Self {
        // Unchanged results count too, because they now stand for other versions of their inputs.
        let results = results.iter().map(RenderedResult::id);
        Self { secrets: secrets.iter().copied().chain(results).collect(), ..Self::default() }
    }

    fn for_services(state: &'a State, services: Vec<ServiceId>) -> Self {
        let tasks =
            services.iter().flat_map(|id| state.tasks_of_service(*id).with_ended()).collect();
        Self { services, tasks, ..Self::default() }
    }

    fn for_tasks(tasks: Vec<&'a Task>) -> Self {
        Self { tasks, ..Self::default() }
    }
}

/// What nodes get within a command's footprint.
#[derive(Debug)]
pub(super) struct Deliveries {
    tasks: BTreeMap<(NodeId, ServiceId), TaskCount>,
    services: BTreeMap<ServiceId, Option<ServiceValues>>,
    current: Vec<SecretVersionRef>,
}

#[derive(Debug, Default)]
struct ServiceValues {
    name: String,
    values: BTreeSet<SecretVersionRef>,
}

impl Deliveries {
    pub(super) fn before(state: &State, command: &Command) -> Self {
        let Footprint { secrets, services, tasks } = Footprint::new(state, command);
        // Retained grants are dropped with their last task.
        let task_services = tasks.iter().filter_map(|task| state.services().get(&task.service));
        let retaining = task_services.filter(|service| !service.retained.is_empty());
        // Many commands can cancel a canary or end a fallback. Both are few, so include them all.
        let canaries =
            state.canary_versions().flat_map(|(_, canary_version)| &canary_version.canaries);
        let services: BTreeSet<_> = services
            .into_iter()
            .chain(retaining.map(|service| service.id))
            .chain(canaries.map(|canary| canary.service))
            .chain(state.fallbacks().map(|(service, _)| service.id))
            .collect();
        let granted = secrets.into_iter().filter(|id| state.users_of(*id).next().is_some());
        Self {
            tasks: count_tasks(state, tasks),
            services: services.into_iter().map(|id| (id, ServiceValues::new(state, id))).collect(),
            current: granted.filter_map(|id| granted_value(state, id, None)).collect(),
        }
    }

    /// Compares these deliveries with those of `state`, which has applied the command.
    pub(super) fn undo(&mut self, state: &State, command: &Command) -> Undo {
        let mut tasks = count_tasks(state, Footprint::new(state, command).tasks);
        for (key, before) in std::mem::take(&mut self.tasks) {
            let more = before.more;
            tasks.entry(key).or_insert(TaskCount { more: 0, ..before }).more -= more;
        }
        let mut grants = Vec::new();
        for (id, before) in std::mem::take(&mut self.services) {
            let after = ServiceValues::new(state, id).unwrap_or_default();
            let before =
                before.unwrap_or(ServiceValues { name: after.name, values: BTreeSet::new() });
            if before.values != after.values {
                grants.push(GrantChange {
                    service: before.name,
                    came: after.values.difference(&before.values).cloned().collect(),
                    went: before.values.difference(&after.values).cloned().collect(),
                });
            }
        }
        Undo {
            tasks: tasks.into_values().filter(|count| count.more != 0).collect(),
            grants,
            replaced: std::mem::take(&mut self.current),
        }
    }
}

impl ServiceValues {
    fn new(state: &State, id: ServiceId) -> Option<Self> {
        let service = state.services().get(&id)?;
        Some(Self { name: service.name.to_string(), values: granted_values(state, service) })
    }
}

fn granted_value(state: &State, id: SecretId, pinned: Option<Version>) -> Option<SecretVersionRef> {
    let version = pinned.unwrap_or(state.secrets().get(&id)?.current);
    Some(SecretVersionRef {
        pinned: pinned.is_some(),
        ..SecretVersionRef::stored(state, id, version)?
    })
}

/// The values that some task of a service gets now. The version of a canary counts as pinned, and so
/// does that of a fallback. The current version counts even then, because a replica may try it.
pub(crate) fn granted_values(state: &State, service: &Service) -> BTreeSet<SecretVersionRef> {
    let mut values = BTreeSet::new();
    for grant in service.live_grants() {
        values.extend(granted_value(state, grant.secret, grant.pinned));
        if service.fallback.is_some() {
            values.extend(granted_value(state, grant.secret, service.fixed_version(grant)));
        }
        if grant.pinned.is_none()
            && let Some(canary_version) =
                state.secrets().get(&grant.secret).and_then(|secret| secret.canary.as_ref())
            && canary_version.canaries.iter().any(|canary| canary.service == service.id)
        {
            values.extend(granted_value(state, grant.secret, Some(canary_version.version)));
        }
    }
    values
}

/// How many of these tasks have files, for each node and service.
pub(crate) fn count_tasks<'a>(
    state: &State,
    tasks: impl IntoIterator<Item = &'a Task>,
) -> BTreeMap<(NodeId, ServiceId), TaskCount> {
    let mut counts = BTreeMap::new();
    for task in tasks.into_iter().filter(|task| state.admission(task) == TaskAdmission::Admitted) {
        let (Some(node), Some(service)) =
            (state.nodes().get(&task.node), state.services().get(&task.service))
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
