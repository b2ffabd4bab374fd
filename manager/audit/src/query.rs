//! Runs queries by scanning one manager's audit log. There is no index.
//!
//! Invariant: a result contains nothing from outside the viewer's scope, and reports every gap that
//! may hide a row.

mod access;
mod changes;
mod exposed;
mod operator;
mod person;
mod reads;
mod walk;

use std::io;
use std::ops::ControlFlow;

use keyhole_domain::SHORT_ID_LEN;
use keyhole_state::{LookupIntent, Scope, State, parse_uid};

pub use access::{AccessKind, AccessRow, current_access};
pub use changes::{ChangeRow, MAX_CHANGES, TOO_MANY_CHANGES};
pub use exposed::{ExposedRow, Exposure};
pub use reads::{NEW_GRANT, ReadRow, SecretNames, end_of_day, start_of_day};
pub use walk::{Cause, DeliverySnapshot};

use self::person::Person;
use super::decode::{Decoder, Entry, LineKinds};
use super::event::{EventActor, Facts, MachineRef, Object};
use super::gap::Gaps;
use super::value::{SecretRef, SecretVersionRef};

/// One manager's audit log.
pub trait Log {
    /// Scans the log from `since` on, newest file first. For each file, `select` filters and maps
    /// the entries in log order. `consume` then receives the last `limit` selected items, newest
    /// first.
    fn scan<T>(
        &self,
        since: u64,
        line_kinds: LineKinds,
        limit: usize,
        select: impl FnMut(Entry) -> Option<T>,
        consume: impl FnMut(T) -> ControlFlow<()>,
    ) -> io::Result<()>;

    /// Visits all entries from `since` on, in no particular order.
    fn for_each(
        &self,
        since: u64,
        line_kinds: LineKinds,
        mut visit: impl FnMut(Entry),
    ) -> io::Result<()> {
        let select = |entry| {
            visit(entry);
            None
        };
        self.scan(since, line_kinds, 0, select, ControlFlow::Continue)
    }
}

/// The filter of a query. A field that is `None` matches everything.
#[derive(Debug, Clone, Default)]
pub struct QueryFilter {
    /// The beginning of the period, in nanoseconds since 1970.
    pub since: u64,
    /// The end of the period, inclusive.
    pub until: Option<u64>,
    /// A secret's id or name. A name matches every secret that has ever had it.
    pub secret: Option<String>,
    /// Selects one secret if the name has been reused.
    pub secret_id: Option<String>,
    /// The id of the secret that is called `secret` now, which may have been restored under that name.
    /// [`Query::new`] sets it.
    pub present_secret_id: Option<String>,
    /// The name of a service.
    pub service: Option<String>,
    /// A node's host name, id or id prefix.
    pub node: Option<String>,
    /// An operator, the subject of a login, a node or a uid. For reads, a service, a node, a program or a uid.
    pub actor: Option<String>,
}

/// A filter, combined with the viewer's scope.
#[derive(Debug, Clone)]
pub struct Query {
    filter: QueryFilter,
    scope: Scope,
    /// The current id of the filter's actor. Lines from before 0.3 identify operators only by id.
    actor_id: Option<String>,
    /// Empty until [`Self::with_person`] has looked in the log.
    person: Person,
}

/// The result of a query on one manager.
#[derive(Debug)]
pub struct QueryResult<T> {
    pub found: T,
    pub gaps: Gaps,
    /// Whether a visible event mentions the names in the filter.
    pub is_subject_known: bool,
}

/// Whether `text` is the node's host name, its id, or a sufficiently long id prefix.
pub fn matches_node(text: &str, id: &str, hostname: &str) -> bool {
    text == hostname || (text.len() >= SHORT_ID_LEN && id.starts_with(text))
}

impl QueryFilter {
    fn covers(&self, at: u64) -> bool {
        at >= self.since && self.until.is_none_or(|until| at <= until)
    }

    /// Whether the filter admits this secret. Legacy lines have no ids, so they match by name
    /// alone.
    fn matches_secret(&self, name: &str, id: &str) -> bool {
        let is_present = self.present_secret_id.as_deref() == Some(id);
        self.secret.as_ref().is_none_or(|wanted| wanted == name || wanted == id || is_present)
            && self.secret_id.as_ref().is_none_or(|wanted| wanted == id || id.is_empty())
    }

    fn matches_any_secret(&self, secrets: &[SecretRef]) -> bool {
        secrets.iter().any(|secret| self.matches_secret(&secret.name, &secret.id))
    }

    fn matches_value(&self, value: &SecretVersionRef) -> bool {
        self.matches_secret(&value.secret, &value.id)
    }

    fn matches_facts(&self, facts: &Facts) -> bool {
        if let Some(name) = &self.service
            && !facts.services().any(|service| service.name == *name)
        {
            return false;
        }
        if let Some(node) = &self.node
            && !facts.mentions_machine(node)
        {
            return false;
        }
        self.secret.is_none()
            || self.matches_any_secret(&facts.secrets)
            || facts.objects.iter().any(|object| match object {
                Object::Secret(secret) => self.matches_secret(&secret.name, &secret.id),
                Object::Version(value) => self.matches_value(value),
                _ => false,
            })
    }
}

impl Facts {
    fn mentions_machine(&self, text: &str) -> bool {
        self.objects.iter().any(|object| match object {
            Object::Node(machine) | Object::Manager(machine) => machine.matches_name(text),
            _ => false,
        })
    }
}

impl MachineRef {
    fn matches_name(&self, text: &str) -> bool {
        self.hostname.as_ref().is_some_and(|hostname| matches_node(text, &self.id, hostname))
    }
}

impl Query {
    /// Resolves the actor up front, so that the state need not stay locked during the scan.
    pub fn new(state: &State, filter: QueryFilter, scope: Scope) -> Self {
        let actor_id = filter.actor.as_deref().and_then(|actor| match state.find_operator(actor) {
            Ok(operator) => Some(operator.id),
            Err(_) => state.find_node(actor, LookupIntent::Change).ok().map(|node| node.id),
        });
        let name = filter
            .secret
            .as_ref()
            .and_then(|name| name.parse().ok())
            .filter(|name| scope.has_secret(name));
        let present_secret_id =
            name.and_then(|name| state.secret_id(&name)).map(|id| id.to_string());
        Self {
            filter: QueryFilter { present_secret_id, ..filter },
            scope,
            actor_id: actor_id.map(|id| id.to_string()),
            person: Person::default(),
        }
    }

    /// Finds the logins that the filter's actor stands for, under any name.
    fn with_person(&self, log: &impl Log) -> io::Result<Self> {
        let person = self.filter.actor.as_ref().map(|name| Person::find(log, name)).transpose()?;
        Ok(Self { person: person.unwrap_or_default(), ..self.clone() })
    }

    fn is_actor(&self, event_actor: &EventActor) -> bool {
        let Some(actor) = &self.filter.actor else { return false };
        let has_id = |id: &String| self.actor_id.as_ref() == Some(id);
        match event_actor {
            EventActor::Operator { id, name, subject } => {
                has_id(id)
                    || matches_node(actor, id, name)
                    || subject.as_ref().is_some_and(|subject| self.person.is(id, subject))
            }
            EventActor::Local { uid, login_uid, .. } => {
                parse_uid(actor).is_some_and(|wanted| wanted == *uid || Some(wanted) == *login_uid)
            }
            EventActor::Node { id } => has_id(id) || matches_node(actor, id, id),
            EventActor::Joiner { .. } | EventActor::Manager { .. } => {
                event_actor.to_string() == *actor
            }
        }
    }

    /// Whether the visible part of `facts` proves that the names in the filter have existed.
    fn reveals_subject(&self, facts: Facts) -> bool {
        let QueryFilter { secret, service, .. } = &self.filter;
        if !self.filter.matches_facts(&facts) {
            return false;
        }
        // Scopes never hide nodes.
        (secret.is_none() && service.is_none())
            || facts
                .restricted(&self.scope)
                .is_some_and(|visible| self.filter.matches_facts(&visible))
    }
}

/// Whether a viewer may see a raw line, which requires every name in it to be in scope.
pub fn is_line_visible(line: &[u8], scope: &Scope) -> bool {
    if !scope.is_limited() {
        return true;
    }
    let decoded = Decoder::new(LineKinds { reads: true, tasks: true }).decode(line);
    // This includes a later part of a split event, whose names may be in another part.
    if decoded.is_damaged {
        return false;
    }
    match decoded.entries {
        [Some(Entry::Change(event)), _] => event.is_fully_visible(scope),
        [Some(Entry::Read(read)), _] => {
            !read.removed
                && scope.has_service_named(&read.service)
                && scope.has_secret_named(&read.secret, read.field_of.as_deref())
                && read.inputs.iter().all(|input| input.is_in(scope))
        }
        _ => false,
    }
}
