//! Answers questions from the lines of one manager. There is no index.
//!
//! Invariant: an answer has nothing from outside the viewer's scope, and names each gap that may hide a row.

mod access;
mod changes;
mod exposed;
mod operator;
mod reads;
mod walk;

use std::io;
use std::ops::ControlFlow;

use keyhole_domain::SHORT_ID_LEN;
use keyhole_state::{LookupIntent, Scope, State};

pub use access::{AccessKind, AccessRow, access_today};
pub use changes::{ChangeRow, MAX_CHANGES, TOO_MANY_CHANGES};
pub use exposed::{ExposedRow, Exposure};
pub use reads::{ReadRow, SecretNames, day_start, end_of_day};
pub use walk::{Cause, Present};

use super::decode::{Decoder, Entry, Needs};
use super::event::{Facts, MachineRef, Object, SecretRef, Who};
use super::gap::Gaps;
use super::undo::Value;

/// The lines of one manager.
pub trait Log {
    /// Goes through the lines from `since` on, the newest file first. `select` sees the entries of each file in
    /// their order, and keeps what it needs. Then `consume` gets the last `limit` of these, the newest first.
    fn scan<T>(
        &self,
        since: u64,
        needs: Needs,
        limit: usize,
        select: impl FnMut(Entry) -> Option<T>,
        consume: impl FnMut(T) -> ControlFlow<()>,
    ) -> io::Result<()>;

    /// Visits all entries from `since` on, in no particular order.
    fn for_each(&self, since: u64, needs: Needs, mut visit: impl FnMut(Entry)) -> io::Result<()> {
        let select = |entry| {
            visit(entry);
            None
        };
        self.scan(since, needs, 0, select, ControlFlow::Continue)
    }
}

/// What a viewer asks for. `None` limits nothing.
#[derive(Debug, Clone, Default)]
pub struct Question {
    /// The beginning of the period, in nanoseconds since 1970.
    pub since: u64,
    /// Its end.
    pub until: Option<u64>,
    /// The name of all secrets that have had it, or the id of one.
    pub secret: Option<String>,
    /// Chooses one of the secrets with that name.
    pub secret_id: Option<String>,
    /// The name of a service.
    pub service: Option<String>,
    /// The host name of a node, its id, or the beginning of the id.
    pub node: Option<String>,
    /// An operator, a node or a uid. For reads, a service, a node or a program.
    pub actor: Option<String>,
}

/// A question from a viewer with a scope.
#[derive(Debug)]
pub struct Query {
    filter: Question,
    scope: Scope,
    /// The id that the question's actor has now. Lines before 0.3 have no names of operators.
    actor_id: Option<String>,
}

/// What one manager knows about a question.
#[derive(Debug)]
pub struct Answer<T> {
    /// What it has found.
    pub found: T,
    /// What may be missing.
    pub gaps: Gaps,
    /// Whether a visible line has the names of the question.
    pub is_known: bool,
}

/// Whether `text` is the host name of a node, its id, or enough of the id's beginning.
pub fn names_node(text: &str, id: &str, hostname: &str) -> bool {
    text == hostname || text.len() >= SHORT_ID_LEN && id.starts_with(text)
}

/// Parses `root`, `1000` and `uid 1000`.
pub fn parse_uid(text: &str) -> Option<u32> {
    match text {
        "root" => Some(0),
        _ => text.trim_start_matches("uid").trim_start_matches([' ', ':']).parse().ok(),
    }
}

impl Question {
    fn covers(&self, at: u64) -> bool {
        at >= self.since && self.until.is_none_or(|until| at <= until)
    }

    /// Old lines have no ids, so there the name has to do.
    fn matches_secret(&self, name: &str, id: &str) -> bool {
        self.secret.as_ref().is_none_or(|wanted| wanted == name || wanted == id)
            && self.secret_id.as_ref().is_none_or(|wanted| wanted == id || id.is_empty())
    }

    fn matches_any_secret(&self, secrets: &[SecretRef]) -> bool {
        secrets.iter().any(|secret| self.matches_secret(&secret.name, &secret.id))
    }

    fn matches_value(&self, value: &Value) -> bool {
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
        self.hostname.as_ref().is_some_and(|hostname| names_node(text, &self.id, hostname))
    }
}

impl Query {
    /// Prepares a question. The answers need no state, so that it is not locked while the files are read.
    pub fn new(state: &State, filter: Question, scope: Scope) -> Self {
        let actor_id = filter.actor.as_deref().and_then(|actor| match state.find_operator(actor) {
            Ok(operator) => Some(operator.id),
            Err(_) => state.find_node(actor, LookupIntent::Change).ok().map(|node| node.id),
        });
        Self { filter, scope, actor_id: actor_id.map(|id| id.to_string()) }
    }

    /// Whether `who` is the question's actor.
    fn is_actor(&self, who: &Who) -> bool {
        let Some(actor) = &self.filter.actor else { return false };
        let has_id = |id: &String| self.actor_id.as_ref() == Some(id);
        match who {
            Who::Operator { id, name } => has_id(id) || names_node(actor, id, name),
            Who::Local { uid, login_uid, .. } => {
                parse_uid(actor).is_some_and(|asked| asked == *uid || Some(asked) == *login_uid)
            }
            Who::Node { id } => has_id(id) || names_node(actor, id, id),
            Who::Joiner { .. } | Who::Manager { .. } => who.to_string() == *actor,
        }
    }

    /// Whether the viewer may learn from these facts that the names of the question have existed.
    fn reveals_subject(&self, facts: Facts) -> bool {
        let Question { secret, service, .. } = &self.filter;
        if !self.filter.matches_facts(&facts) {
            return false;
        }
        // No scope hides nodes.
        (secret.is_none() && service.is_none())
            || facts
                .restricted(&self.scope)
                .is_some_and(|visible| self.filter.matches_facts(&visible))
    }
}

/// Whether a viewer may see a line as it is, which requires all of its names to be in the scope.
pub fn is_line_visible(line: &[u8], scope: &Scope) -> bool {
    if !scope.is_limited() {
        return true;
    }
    let decoded = Decoder::new(Needs { reads: true, tasks: true }).decode(line);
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
