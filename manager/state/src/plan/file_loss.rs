//! Previews which running tasks a command takes files from.
//!
//! Invariant: this reads only the state, so it never waits for a node.

use std::collections::BTreeSet;
use std::fmt;

use keyhole_domain::{NodeId, ServiceId};

use super::service_warnings::contradictory;
use crate::{Command, Node, NodeChange, Service, ServiceRequest, State, Task, TaskAdmission};

const MAX_LISTED: usize = 5;

/// What running tasks lose. Never empty.
#[derive(Debug)]
pub struct FileLoss(Vec<GroupLoss>);

#[derive(Debug, Default)]
struct GroupLoss {
    tasks: usize,
    /// Such as "of service web".
    group: String,
    /// Empty for all files.
    targets: BTreeSet<String>,
    reason: Option<String>,
}

impl FileLoss {
    pub fn preview<'a>(
        state: &State,
        commands: impl IntoIterator<Item = &'a Command>,
    ) -> Option<Self> {
        let losses = commands.into_iter().flat_map(|command| losses(state, command));
        let losses = Vec::from_iter(losses.filter(|loss| loss.tasks > 0));
        (!losses.is_empty()).then_some(Self(losses))
    }

    pub fn tasks(&self) -> usize {
        self.0.iter().map(|loss| loss.tasks).sum()
    }
}

fn losses(state: &State, command: &Command) -> Vec<GroupLoss> {
    let service = |id: &ServiceId| state.services().get(id);
    match command {
        // An update removes a grant only if the operator has named it.
        Command::UpdateService { id, spec, .. } => {
            Vec::from_iter(service(id).map(|service| by_placement(state, service, spec)))
        }
        Command::RollbackService { id } => {
            let previous = service(id).and_then(|service| service.previous.as_ref());
            previous.map_or_else(Vec::new, |spec| by_replacement(state, *id, Some(&spec.request())))
        }
        Command::RemoveService { id } => by_replacement(state, *id, None),
        Command::ApplyServices { changes } => changes
            .iter()
            .flat_map(|change| by_replacement(state, change.id, change.spec.as_ref()))
            .collect(),
        Command::ChangeNode { id, change } => Vec::from_iter(on_node(state, *id, change)),
        _ => Vec::new(),
    }
}

fn has_files(state: &State, task: &Task) -> bool {
    let service = state.services().get(&task.service);
    state.admission(task) == TaskAdmission::Admitted
        && service.is_some_and(|service| !service.grants_of(task.id).is_empty())
}

fn tasks_with_files(state: &State, service: ServiceId) -> impl Iterator<Item = &Task> {
    state.tasks_of_service(service).running().filter(|task| has_files(state, task))
}

fn by_placement(state: &State, service: &Service, spec: &ServiceRequest) -> GroupLoss {
    let mut loss = GroupLoss::for_service(service);
    let mut changed = service.clone();
    changed.spec.constraints.clone_from(&spec.constraints);
    changed.spec.pods.clone_from(&spec.pods);
    changed.spec.any_node = spec.any_node;
    if changed.spec == service.spec {
        return loss;
    }
    let mut refusals: Vec<String> = tasks_with_files(state, service.id)
        .filter_map(|task| state.task_refusal(task, &changed, state.nodes().get(&task.node)?))
        .collect();
    loss.tasks = refusals.len();
    loss.reason = contradictory(&service.name, spec).or(refusals.pop());
    loss
}

/// A whole spec also revokes the files that it leaves out. `None` removes the service.
fn by_replacement(state: &State, id: ServiceId, spec: Option<&ServiceRequest>) -> Vec<GroupLoss> {
    let Some(service) = state.services().get(&id) else { return Vec::new() };
    let mut loss = GroupLoss::for_service(service);
    loss.tasks = tasks_with_files(state, id).count();
    let Some(spec) = spec else { return vec![loss] };

    let refused = by_placement(state, service, spec);
    let wanted = BTreeSet::from_iter(spec.grants.iter().map(|grant| &grant.target));
    let omitted = service.spec.grants.iter().filter(|grant| !wanted.contains(&grant.target));
    loss.targets = omitted.map(|grant| grant.target.to_string()).collect();
    loss.tasks -= refused.tasks;
    if loss.targets.is_empty() { vec![refused] } else { vec![refused, loss] }
}

fn on_node(state: &State, id: NodeId, change: &NodeChange) -> Option<GroupLoss> {
    let node = state.nodes().get(&id)?;
    let changed = Node {
        labels: change.labels.as_ref().unwrap_or(&node.labels).clone(),
        availability: change.availability.unwrap_or(node.availability),
        ..node.clone()
    };
    let tasks = state
        .tasks_of_node(id)
        .running()
        .filter(|task| has_files(state, task))
        .filter_map(|task| state.refusal(state.services().get(&task.service)?, &changed))
        .count();
    Some(GroupLoss { tasks, group: format!("on node {}", node.hostname), ..GroupLoss::default() })
}

impl GroupLoss {
    fn for_service(service: &Service) -> Self {
        Self { group: format!("of service {}", service.name), ..Self::default() }
    }
}

fn list(items: impl ExactSizeIterator<Item: ToString>, separator: &str) -> String {
    let more = items.len().saturating_sub(MAX_LISTED);
    let mut texts = Vec::from_iter(items.take(MAX_LISTED).map(|item| item.to_string()));
    texts.extend((more > 0).then(|| format!("and {more} more")));
    texts.join(separator)
}

impl fmt::Display for GroupLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tasks, group, targets, reason } = self;
        let (noun, verb, all) = if *tasks == 1 {
            ("task", "loses", "its files")
        } else {
            ("tasks", "lose", "their files")
        };
        let files = if targets.is_empty() { all.to_owned() } else { list(targets.iter(), ", ") };
        write!(f, "{tasks} {noun} {group} {verb} {files} now")?;
        reason.iter().try_for_each(|reason| write!(f, ": {reason}"))
    }
}

impl fmt::Display for FileLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&list(self.0.iter(), "; "))
    }
}
