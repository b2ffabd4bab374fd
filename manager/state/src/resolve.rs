//! Resolves an operator's reference to an object: by full id first, then by name, then by id
//! prefix.
//!
//! A short word may match an id prefix by chance. Invariant: no object is changed, removed or
//! granted because of such a match.

use std::collections::BTreeMap;
use std::str::FromStr;

use keyhole_domain::{ID_LEN, NodeId, SHORT_ID_LEN, redact_secret_name};

use crate::{Node, Rejection, Secret, Service, State};

/// What the operator wants to do with the object. This decides how many characters of the id are
/// needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupIntent {
    /// Show the object. Any number of characters is enough, if only one id begins with them.
    Show,
    /// Change or remove the object. At least [`SHORT_ID_LEN`] characters of the id are needed.
    Change,
    /// Grant the object to a service. The whole id is needed.
    Grant,
}

impl LookupIntent {
    /// Whether this many characters of an id are enough.
    pub(crate) fn accepts(self, length: usize) -> bool {
        match self {
            Self::Show => true,
            Self::Change => length >= SHORT_ID_LEN,
            Self::Grant => length >= ID_LEN,
        }
    }
}

/// The entries whose ids start with `text`, found by a range scan.
pub(crate) fn with_id_prefix<'a, I: FromStr + Ord, V>(
    entries: &'a BTreeMap<I, V>,
    text: &str,
) -> impl Iterator<Item = &'a V> {
    let first = format!("{text:0<ID_LEN$}").parse().ok();
    let last = format!("{text:z<ID_LEN$}").parse().ok();
    let range = first.zip(last).map(|(first, last): (I, I)| entries.range(first..=last));
    range.into_iter().flatten().map(|(_, entry)| entry)
}

/// Returns the match if there is exactly one, and if `text` is long enough for `intent`.
pub(crate) fn unique_match<'a, V>(
    kind: &'static str,
    text: &str,
    intent: LookupIntent,
    mut matches: impl Iterator<Item = &'a V>,
) -> Result<&'a V, Rejection> {
    // An empty text would match every id. It usually comes from a shell variable that was not set.
    if text.is_empty() {
        return Err(Rejection::NotFound { kind, name: "''".to_owned() });
    }
    let Some(found) = matches.next() else {
        let text = if kind == "secret" { redact_secret_name(text) } else { text };
        return Err(Rejection::NotFound { kind, name: text.chars().take(80).collect() });
    };
    let name = text.to_owned();
    if !intent.accepts(text.len()) {
        return Err(Rejection::IdPrefixTooShort { kind, name, intent });
    }
    match matches.count() {
        0 => Ok(found),
        more => Err(Rejection::Ambiguous { kind, name, count: more + 1 }),
    }
}

impl State {
    /// Finds the secret that an operator named.
    pub fn find_secret(&self, text: &str, intent: LookupIntent) -> Result<&Secret, Rejection> {
        self.unscoped().find_secret(text, intent)
    }

    /// Finds the service that an operator named.
    pub fn find_service(&self, text: &str, intent: LookupIntent) -> Result<&Service, Rejection> {
        self.unscoped().find_service(text, intent)
    }

    /// Finds the node that an operator named by id or host name. It is an error if several machines
    /// have this host name.
    pub fn find_node(&self, text: &str, intent: LookupIntent) -> Result<&Node, Rejection> {
        find_machine(&self.nodes, |node| node, text, intent)
    }

    /// As [`Self::find_node`], but if no member matches, an expired node may.
    /// Clouds reuse host names, so a name must not become ambiguous through an expired node.
    pub fn find_member_or_expired_node(
        &self,
        text: &str,
        intent: LookupIntent,
    ) -> Result<&Node, Rejection> {
        match self.find_node(text, intent) {
            Err(Rejection::NotFound { .. }) => {
                find_machine(&self.expired_nodes, |record| &record.node, text, intent)
            }
            found => found,
        }
    }
}

fn find_machine<'a, T>(
    table: &'a BTreeMap<NodeId, T>,
    node_of: fn(&T) -> &Node,
    text: &str,
    intent: LookupIntent,
) -> Result<&'a Node, Rejection> {
    if let Some(record) = text.parse().ok().and_then(|id| table.get(&id)) {
        return Ok(node_of(record));
    }
    let mut named = table.values().map(node_of).filter(|node| node.hostname == text);
    match (named.next(), named.count()) {
        (Some(node), 0) => Ok(node),
        (Some(_), more) => {
            Err(Rejection::Ambiguous { kind: "node", name: text.to_owned(), count: more + 1 })
        }
        (None, _) => unique_match("node", text, intent, with_id_prefix(table, text)).map(node_of),
    }
}
