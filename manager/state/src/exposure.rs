//! Which values a node or a service has got in the past, and who can get a secret today.
//!
//! [`Exposure`] begins with the present grants and tasks, and takes the changes back, the newest first. Invariant: it
//! finds every value that [`State::assignment`] has given out in between. During a rolling update, it also counts the
//! grants that only the other tasks of the service had.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SHORT_ID_LEN, SecretId, Version};

use crate::{AuditValue, Node, Operator, Role, Service, State, TaskCount, Undo};

/// Whose values are looked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExposedParty {
    /// All nodes that have had this host name, id or beginning of an id.
    Node(String),
    /// All services that have had this name.
    Service(String),
    /// No task counts. The caller says which services and values do.
    Operator,
}

/// A secret that somebody has got.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExposedSecret {
    /// The secret's name.
    pub secret: String,
    /// The secret's id.
    pub id: String,
    /// The service through which they got it. It is empty if there is none.
    pub service: String,
    /// How an operator got it. It is empty for tasks.
    pub why: &'static str,
}

/// A service at the moment that the walk has reached.
#[derive(Debug, Default)]
struct PastService {
    /// Its tasks with files, as far as they belong to the party.
    tasks: i64,
    /// By the secret's id and the pinned version.
    values: BTreeMap<(String, Option<u64>), AuditValue>,
    /// Whether all of `values` are among the findings.
    is_noted: bool,
    /// For an operator: the highest version of each secret that the service has got later, by the secret's id.
    later: BTreeMap<String, u64>,
}

/// The versions that were found, by secret.
pub type ExposedVersions = BTreeMap<ExposedSecret, BTreeSet<u64>>;

/// A walk back through the changes.
#[derive(Debug)]
pub struct Exposure {
    party: ExposedParty,
    services: BTreeMap<String, PastService>,
    /// The services that have ever had a secret, by its id.
    users: BTreeMap<String, BTreeSet<String>>,
    found: ExposedVersions,
}

/// Whether `text` is the host name of a node, its id, or enough of the id's beginning.
pub fn names_node(text: &str, id: &str, hostname: &str) -> bool {
    text == hostname || text.len() >= SHORT_ID_LEN && id.starts_with(text)
}

impl ExposedParty {
    fn has_tasks(&self, count: &TaskCount) -> bool {
        match self {
            Self::Node(text) => names_node(text, &count.node, &count.hostname),
            Self::Service(name) => *name == count.service,
            Self::Operator => false,
        }
    }

    fn cares_about(&self, service: &str) -> bool {
        !matches!(self, Self::Service(name) if name != service)
    }

    /// Drops what cannot matter for this party, because a walk keeps many changes in memory.
    pub fn narrow(&self, undo: &mut Undo) {
        undo.tasks.retain(|count| self.has_tasks(count));
        undo.grants.retain(|change| self.cares_about(&change.service));
    }
}

impl Exposure {
    /// Begins with what the party has now.
    pub fn new(state: &State, party: ExposedParty) -> Self {
        let mut walk = Self {
            party,
            services: BTreeMap::new(),
            users: BTreeMap::new(),
            found: BTreeMap::new(),
        };
        for service in state.services.values() {
            if walk.party.cares_about(service.name.as_str()) {
                walk.grant(service.name.as_str(), state.granted_values(service));
            }
        }
        for count in state.count_tasks(state.tasks.values()).into_values() {
            if walk.party.has_tasks(&count) {
                walk.services.entry(count.service.clone()).or_default().tasks += count.more;
                walk.note_tasks(&count.service);
            }
        }
        walk
    }

    /// Takes back the newest change that was not taken back yet.
    pub fn undo(&mut self, mut undo: Undo) {
        self.party.narrow(&mut undo);
        for value in undo.replaced {
            for name in self.users.get(&value.id).into_iter().flatten() {
                let Some(service) = self.services.get_mut(name) else { continue };
                let Some(shown) = service.values.get_mut(&(value.id.clone(), None)) else {
                    continue;
                };
                if self.party == ExposedParty::Operator {
                    for AuditValue { id, version, .. } in [&*shown].into_iter().chain(&shown.inputs)
                    {
                        let highest = service.later.entry(id.clone()).or_default();
                        *highest = (*version).max(*highest);
                    }
                }
                shown.clone_from(&value);
                if service.tasks > 0 {
                    note(&mut self.found, &value, name, "");
                } else {
                    service.is_noted = false;
                }
            }
        }
        let mut touched = Vec::new();
        for change in undo.grants {
            let service = self.services.entry(change.service.clone()).or_default();
            change.came.iter().for_each(|value| drop(service.values.remove(&key(value))));
            self.grant(&change.service, change.went);
            touched.push(change.service);
        }
        for count in undo.tasks {
            self.services.entry(count.service.clone()).or_default().tasks -= count.more;
            touched.push(count.service);
        }
        touched.iter().for_each(|name| self.note_tasks(name));
    }

    /// Counts all that a service has at this moment of the walk. For an operator, the later versions of these secrets
    /// count too, because their change may lead to a task of their own.
    pub fn note_service(&mut self, name: &str, why: &'static str) {
        let Some(service) = self.services.get(name) else { return };
        for value in service.values.values().flat_map(|it| [it].into_iter().chain(&it.inputs)) {
            let highest = service.later.get(&value.id).filter(|_| !value.pinned).copied();
            let versions = value.version..=highest.unwrap_or(0).max(value.version);
            self.found.entry(exposed(value, name, why)).or_default().extend(versions);
        }
    }

    /// The walk has reached the removal of the operator. What came after it does not count for them.
    pub fn forget_later_versions(&mut self) {
        self.services.values_mut().for_each(|service| service.later.clear());
    }

    /// Counts one value.
    pub fn note_value(&mut self, value: &AuditValue, why: &'static str) {
        note(&mut self.found, value, "", why);
    }

    /// All that was found.
    pub fn finish(self) -> ExposedVersions {
        self.found
    }

    fn grant(&mut self, name: &str, values: impl IntoIterator<Item = AuditValue>) {
        let service = self.services.entry(name.to_owned()).or_default();
        for value in values {
            self.users.entry(value.id.clone()).or_default().insert(name.to_owned());
            service.values.insert(key(&value), value);
            service.is_noted = false;
        }
    }

    fn note_tasks(&mut self, name: &str) {
        if let Some(service) = self.services.get_mut(name).filter(|it| it.tasks > 0 && !it.is_noted)
        {
            service.is_noted = true;
            self.note_service(name, "");
        }
    }
}

fn key(value: &AuditValue) -> (String, Option<u64>) {
    (value.id.clone(), value.pinned.then_some(value.version))
}

fn note(found: &mut ExposedVersions, value: &AuditValue, service: &str, why: &'static str) {
    for value in [value].into_iter().chain(&value.inputs) {
        found.entry(exposed(value, service, why)).or_default().insert(value.version);
    }
}

fn exposed(value: &AuditValue, service: &str, why: &'static str) -> ExposedSecret {
    ExposedSecret {
        secret: value.secret.clone(),
        id: value.id.clone(),
        service: service.to_owned(),
        why,
    }
}

/// The services, nodes and operators that can get a secret today.
#[derive(Debug)]
pub struct SecretAccess<'a> {
    /// The services that have it, each with the secret that carries it.
    pub services: Vec<(&'a Service, &'a crate::Secret)>,
    /// The nodes that may run one of these services.
    pub nodes: Vec<(&'a Node, &'a Service)>,
    /// The operators who have a way to it.
    pub operators: Vec<(&'a Operator, &'static str)>,
}

impl State {
    /// Whether a thief could still use this version: it is current or pinned, or its source still accepts it.
    pub fn is_in_use(&self, id: SecretId, version: Version) -> bool {
        let lives = |it: &crate::Rotation| it.living().any(|(living, _)| living == version);
        self.rotations.get(&id).is_some_and(lives)
            || self.secrets.get(&id).is_some_and(|secret| secret.current == version)
            || self.pinned_versions(id).contains(&version)
    }

    /// Lists all that can get a secret, also through the result of a template.
    pub fn access(&self, id: SecretId) -> SecretAccess<'_> {
        let mut services = Vec::new();
        for carrier in self.carriers_of(id) {
            let carries = |grant: &crate::Grant| {
                let version = grant.pinned.unwrap_or(carrier.current);
                grant.secret == carrier.id
                    && carrier.ingredient(version, id) != crate::Ingredient::Absent
            };
            let users = self.users_of(carrier.id).filter(|it| it.live_grants().any(carries));
            services.extend(users.map(|service| (service, carrier)));
        }
        let may_run = |node: &Node, service: &Service| {
            let has_pods = service.spec.pods.is_empty() || !node.machine.is_empty();
            has_pods && self.refusal(service, node).is_none()
        };
        let nodes = self.nodes.values().flat_map(|node| {
            let admitted = services.iter().filter(move |(service, _)| may_run(node, service));
            admitted.map(move |(service, _)| (node, *service))
        });
        let nodes = nodes.collect();
        let way = |operator: &Operator| {
            let seen = self.scoped_to(&operator.scope);
            match operator.role {
                Role::Admin | Role::Writer => self
                    .carriers_of(id)
                    .any(|carrier| seen.secret(carrier.id).is_some())
                    .then_some("can grant it to a task"),
                Role::Rotator => (self.rotations.contains_key(&id) && seen.secret(id).is_some())
                    .then_some("makes its values"),
                Role::Backup => Some("makes backups, which its recipients can open"),
                Role::Auditor => None,
            }
        };
        let operators = self.operators.values().filter_map(|it| Some((it, way(it)?))).collect();
        SecretAccess { services, nodes, operators }
    }
}
