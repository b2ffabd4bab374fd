//! Reconstructs past deliveries by undoing changes, newest first, from the current grants and
//! tasks.
//!
//! Invariant: the walk finds every value that [`State::assignment`] delivered to the subject during
//! the period. During a rolling update, it also counts grants that only the service's other tasks
//! had.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use keyhole_state::State;

use super::{QueryFilter, matches_node};
use crate::event::Route;
use crate::record::{count_tasks, granted_values};
use crate::undo::{TaskCount, Undo};
use crate::value::{SecretRef, SecretVersionRef};

/// Why somebody may know a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// A task received it.
    Delivered,
    Wrote,
    SentSame,
    /// A task that they have started with `keyhole run` opened it.
    Read,
    ChangedService,
    ChangedTemplate,
    RolledBack,
    ChangedNode,
    ChangedAdmission,
    WorkerToken,
    ManagerToken,
    Backup,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Delivered => "",
            Self::Wrote => "wrote it",
            Self::SentSame => "sent the same value",
            Self::Read => "read it with keyhole run",
            Self::ChangedService => "changed the service",
            Self::ChangedTemplate => "changed its template",
            Self::RolledBack => "rolled it back",
            Self::ChangedNode => "changed its node",
            Self::ChangedAdmission => "changed where it may run",
            Self::WorkerToken => "saw its node's join token",
            Self::ManagerToken => "saw the token for managers",
            Self::Backup => "made a backup",
        })
    }
}

/// One way in which a secret was exposed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finding {
    pub(super) secret: SecretRef,
    pub(super) service: Option<String>,
    pub(super) cause: Cause,
}

/// The exposed versions for each finding.
#[derive(Debug, Default)]
pub(super) struct Findings(pub(super) BTreeMap<Finding, BTreeSet<u64>>);

impl Findings {
    /// Adds a value and its inputs.
    pub(super) fn add(&mut self, value: &SecretVersionRef, service: Option<&str>, cause: Cause) {
        for value in value.with_inputs() {
            let finding =
                Finding { secret: value.secret_ref(), service: service.map(Into::into), cause };
            self.0.entry(finding).or_default().insert(value.version);
        }
    }
}

/// Whose values the walk looks for.
#[derive(Debug)]
pub(super) enum Subject {
    /// The tasks on all nodes that have had this host name, id or id prefix.
    Node(String),
    /// The tasks of all services that have had this name.
    Service(String),
    /// The services with this secret, whether or not they have tasks.
    Secret(QueryFilter),
    /// Each route, from its own log index up to but excluding `until`.
    Routes { routes: BTreeMap<Route, (u64, Cause)>, until: u64 },
}

impl Subject {
    /// Drops irrelevant entries, because a walk keeps a whole file's changes in memory.
    pub(super) fn narrow(&self, undo: &mut Undo) {
        undo.tasks.retain(|count| self.includes_tasks(count));
        if let Self::Service(name) = self {
            undo.grants.retain(|change| change.service == *name);
        }
    }

    fn includes_tasks(&self, count: &TaskCount) -> bool {
        match self {
            Self::Node(text) => matches_node(text, &count.node, &count.hostname),
            Self::Service(name) => *name == count.service,
            Self::Secret(_) => false,
            Self::Routes { routes, .. } => routes.contains_key(&Route::Node(count.node.clone())),
        }
    }

    /// The cause that exposes all of a service's values just before the change at `index`.
    fn cause_for_service(&self, name: &str, service: &PastService, index: u64) -> Option<Cause> {
        let mut nodes = service.tasks.iter().filter(|(_, tasks)| **tasks > 0).map(|(node, _)| node);
        match self {
            Self::Node(_) | Self::Service(_) => nodes.next().map(|_| Cause::Delivered),
            Self::Secret(_) => None,
            Self::Routes { .. } => {
                self.cause_for_route(&Route::Service(name.to_owned()), index).or_else(|| {
                    nodes.find_map(|id| self.cause_for_route(&Route::Node(id.clone()), index))
                })
            }
        }
    }

    /// The cause that exposes a value regardless of its service.
    fn cause_for_value(&self, value: &SecretVersionRef, index: u64) -> Option<Cause> {
        match self {
            Self::Node(_) | Self::Service(_) => None,
            Self::Secret(filter) => value
                .with_inputs()
                .any(|value| filter.matches_value(value))
                .then_some(Cause::Delivered),
            Self::Routes { .. } => self.cause_for_route(&Route::Result(value.id.clone()), index),
        }
    }

    fn cause_for_route(&self, route: &Route, index: u64) -> Option<Cause> {
        let Self::Routes { routes, .. } = self else { return None };
        routes.get(route).filter(|(from, _)| *from <= index).map(|(_, cause)| *cause)
    }
}

/// The grants and tasks at one log index. It is a copy, so that the state is not locked during the
/// walk.
#[derive(Debug)]
pub struct DeliverySnapshot {
    pub(super) index: u64,
    services: Vec<(String, BTreeSet<SecretVersionRef>)>,
    tasks: Vec<TaskCount>,
}

impl DeliverySnapshot {
    /// Copies all services, or only the one called `only_service`.
    pub fn from_state(state: &State, only_service: Option<&str>) -> Self {
        let services = state
            .services()
            .values()
            .filter(|service| only_service.is_none_or(|name| service.name.as_str() == name))
            .map(|service| (service.name.to_string(), granted_values(state, service)))
            .collect();
        Self {
            index: state.index(),
            services,
            tasks: count_tasks(state, state.tasks().with_ended()).into_values().collect(),
        }
    }
}

/// A service at the moment that the walk has reached.
#[derive(Debug, Default)]
struct PastService {
    /// How many of its tasks have files, on each watched node.
    tasks: BTreeMap<String, i64>,
    /// By the secret's id and the pinned version.
    values: BTreeMap<(String, Option<u64>), SecretVersionRef>,
    /// Whether all of `values` are among the findings.
    is_recorded: bool,
}

/// A walk back through the changes.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    subject: &'a Subject,
    /// The index of the last undone change. `None` until the walk reaches the subject's period.
    index: Option<u64>,
    services: BTreeMap<String, PastService>,
    /// The services that have ever had a secret, by its id.
    users: BTreeMap<String, BTreeSet<String>>,
    pub(super) findings: Findings,
}

impl<'a> Walk<'a> {
    pub(super) fn new(snapshot: DeliverySnapshot, subject: &'a Subject) -> Self {
        let mut walk = Self {
            subject,
            index: None,
            services: BTreeMap::new(),
            users: BTreeMap::new(),
            findings: Findings::default(),
        };
        for (name, values) in snapshot.services {
            for value in values {
                walk.grant(&name, value);
            }
        }
        for count in snapshot.tasks.into_iter().filter(|count| subject.includes_tasks(count)) {
            walk.add_tasks(&count, count.more);
        }
        if !matches!(subject, Subject::Routes { until, .. } if *until < u64::MAX) {
            walk.enter_period();
        }
        walk
    }

    /// Undoes the next older change. `undo` must have been [narrowed](Subject::narrow).
    pub(super) fn undo(&mut self, index: u64, undo: Undo) {
        if matches!(self.subject, Subject::Routes { until, .. } if index < *until) {
            self.enter_period();
        }
        if self.index.is_some() {
            self.index = Some(index);
        }
        // Undo tasks first, so that tasks added by this change do not count as having the older
        // values.
        for count in &undo.tasks {
            self.add_tasks(count, count.more.saturating_neg());
        }
        for value in undo.replaced {
            let users = self.users.get(&value.id).cloned().unwrap_or_default();
            let replaced_key = grant_key(&value);
            for name in users {
                if self
                    .services
                    .get(&name)
                    .is_some_and(|user| user.values.contains_key(&replaced_key))
                {
                    self.grant(&name, value.clone());
                }
            }
        }
        for change in undo.grants {
            let service = self.services.entry(change.service.clone()).or_default();
            for value in &change.came {
                service.values.remove(&grant_key(value));
            }
            for value in change.went {
                self.grant(&change.service, value);
            }
        }
        for count in undo.tasks.iter().filter(|count| count.more < 0) {
            self.record_service(&count.service);
        }
    }

    /// Starts recording findings.
    pub(super) fn enter_period(&mut self) {
        if self.index.is_none() {
            self.index = Some(u64::MAX);
            let names: Vec<String> = self.services.keys().cloned().collect();
            for name in &names {
                self.record_service(name);
            }
        }
    }

    fn add_tasks(&mut self, count: &TaskCount, delta: i64) {
        let tasks = &mut self.services.entry(count.service.clone()).or_default().tasks;
        let on_node = tasks.entry(count.node.clone()).or_default();
        *on_node = on_node.saturating_add(delta);
        if *on_node == 0 {
            tasks.remove(&count.node);
        }
    }

    fn grant(&mut self, name: &str, value: SecretVersionRef) {
        self.users.entry(value.id.clone()).or_default().insert(name.to_owned());
        let service = self.services.entry(name.to_owned()).or_default();
        let cause = self.index.and_then(|index| {
            let service_cause = self.subject.cause_for_service(name, service, index);
            service_cause.or_else(|| self.subject.cause_for_value(&value, index))
        });
        match cause {
            Some(cause) => self.findings.add(&value, Some(name), cause),
            None => service.is_recorded = false,
        }
        service.values.insert(grant_key(&value), value);
    }

    fn record_service(&mut self, name: &str) {
        let (Some(index), Some(service)) = (self.index, self.services.get_mut(name)) else {
            return;
        };
        if service.is_recorded {
            return;
        }
        let service_cause = self.subject.cause_for_service(name, service, index);
        for value in service.values.values() {
            if let Some(cause) =
                service_cause.or_else(|| self.subject.cause_for_value(value, index))
            {
                self.findings.add(value, Some(name), cause);
            }
        }
        service.is_recorded = service_cause.is_some();
    }
}

fn grant_key(value: &SecretVersionRef) -> (String, Option<u64>) {
    (value.id.clone(), value.pinned.then_some(value.version))
}
