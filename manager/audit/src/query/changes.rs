//! `audit changes`: who did what.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use super::{Log, Query, QueryResult};
use crate::decode::{Entry, LineKinds};
use crate::event::{Event, EventActor, Facts, Object};
use crate::gap::{Gap, Gaps, Missing};

/// The maximum number of rows in one result.
pub const MAX_CHANGES: usize = 10_000;
/// The reason of the gap that marks a truncated result.
pub const TOO_MANY_CHANGES: &str =
    "has more changes than fit in one response; list the earlier changes with --until";
/// A row's text is truncated to this length, unless the query filters by secret or service.
const MAX_TEXT_BYTES: usize = 1_000;
/// The limit for the text of all rows together.
const MAX_RESULT_BYTES: usize = MAX_CHANGES * MAX_TEXT_BYTES + (1 << 20);
/// The limit for [`ChangeRow::secrets`].
const MAX_LISTED_SECRETS: usize = 16;

/// One command, as the viewer may see it.
#[derive(Debug)]
pub struct ChangeRow {
    pub index: u64,
    pub at: u64,
    pub actor: String,
    pub action: String,
    pub text: String,
    pub secrets: Vec<String>,
    pub service: Option<String>,
    pub node: Option<String>,
    pub is_refused: bool,
}

impl Query {
    /// The most recent changes that match the filter, newest first.
    pub fn changes(&self, log: &impl Log) -> io::Result<QueryResult<Vec<ChangeRow>>> {
        let filter = &self.filter;
        let mut result =
            QueryResult { found: Vec::new(), gaps: Gaps::default(), is_subject_known: false };
        let query = self.with_person(log)?;
        let mut index = 0;
        let select = |entry| match entry {
            Entry::Change(event) => {
                index = event.index;
                query.change_row(event, &mut result)
            }
            // A request has no log index, so it is sorted with the preceding change.
            Entry::Request(event) if self.lists_request(&event) => {
                query.change_row(Event { index, ..event }, &mut result)
            }
            Entry::Gap(gap) => {
                let may_hide_refusals = gap.may_hide(Missing::Refusals) && filter.actor.is_some();
                if gap.may_hide(Missing::Changes) || may_hide_refusals {
                    result.gaps.add(gap);
                }
                None
            }
            Entry::Request(_) | Entry::Read(_) => None,
        };

        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut truncation = None;
        let line_kinds =
            LineKinds { reads: false, tasks: filter.node.is_some() || filter.actor.is_some() };
        log.scan(filter.since, line_kinds, MAX_CHANGES + 1, select, |row| {
            bytes += row.text.len();
            if rows.len() == MAX_CHANGES || bytes > MAX_RESULT_BYTES {
                truncation = Some(Gap::new(row.at, Missing::All, TOO_MANY_CHANGES));
                return ControlFlow::Break(());
            }
            rows.push(row);
            ControlFlow::Continue(())
        })?;
        if let Some(gap) = truncation {
            result.gaps.add(gap);
        }
        Ok(QueryResult { found: rows, ..result })
    }

    /// Whoever asks about a secret sees who has tried. Other refusals, as of unknown machines, would crowd
    /// out the changes, so they appear only for an actor.
    fn lists_request(&self, event: &Event) -> bool {
        if event.succeeded() {
            return event.is_comparison();
        }
        self.filter.actor.is_some() || !event.facts.secrets.is_empty()
    }

    /// Returns an event's row if it matches and is visible. Also records in `result` any gap that
    /// the scope causes, and whether the subject is known.
    fn change_row<T>(&self, mut event: Event, result: &mut QueryResult<T>) -> Option<ChangeRow> {
        let filter = &self.filter;
        let matches_actor = filter.actor.is_none() || self.is_actor(&event.actor);
        if !filter.matches_facts(&event.facts) || !matches_actor {
            return None;
        }
        if filter.covers(event.at) && self.hides_grantee(&event.facts) {
            result.gaps.add(Gap::HIDDEN_SERVICES);
        }
        event.facts =
            event.facts.restricted(&self.scope).filter(|facts| filter.matches_facts(facts))?;
        result.is_subject_known = true;

        // Task events are frequent, so they appear only when filtering by node or actor. The return of
        // an expired node gives a machine access, like a join.
        let is_routine = matches!(event.actor, EventActor::Node { .. })
            && event.action != "node.return"
            && filter.node.is_none()
            && filter.actor.is_none();
        if is_routine || !filter.covers(event.at) {
            return None;
        }
        let is_relevant = self.narrow(&mut event);
        is_relevant.then(|| self.render(event))
    }

    /// Whether the scope hides a change to a service that concerns a visible, matching secret.
    fn hides_grantee(&self, facts: &Facts) -> bool {
        // In a query for one service, reporting the gap would reveal that the service exists.
        if self.filter.service.is_some()
            || facts.services().all(|service| self.scope.has_service_named(&service.name))
        {
            return false;
        }
        facts
            .changes
            .iter()
            .filter(|change| change.concerns_hidden_service(&self.scope))
            .flat_map(|change| change.secrets())
            .any(|secret| {
                secret.is_in(&self.scope) && self.filter.matches_secret(&secret.name, &secret.id)
            })
    }

    /// Drops the objects and changes that the filter excludes. Returns whether to keep the event.
    fn narrow(&self, event: &mut Event) -> bool {
        let filter = &self.filter;
        let is_template = event.action == "secret.template";
        let is_service_apply = event.is_service_apply();
        let facts = &mut event.facts;
        if is_service_apply && let Some(name) = &filter.service {
            facts
                .objects
                .retain(|object| object.service().is_some_and(|service| service.name == *name));
            facts.changes.retain(|change| change.service.as_ref() == Some(name));
        }
        if filter.secret.is_none() {
            return true;
        }
        if facts.services().next().is_none() {
            facts
                .objects
                .retain(|object| is_template || filter.matches_any_secret(&object.secrets()));
            return true;
        }
        facts.changes.retain(|change| filter.matches_any_secret(&change.secrets()));
        if is_service_apply {
            let changed: BTreeSet<_> =
                facts.changes.iter().flat_map(|change| &change.service).collect();
            facts.objects.retain(|object| {
                object.service().is_some_and(|service| changed.contains(&service.name))
            });
        }
        !facts.objects.is_empty()
    }

    fn render(&self, event: Event) -> ChangeRow {
        let filter = &self.filter;
        let mut text = event.summary();
        if text.len() > MAX_TEXT_BYTES && filter.secret.is_none() && filter.service.is_none() {
            text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
            text += "… (--secret or --service shows the rest)";
        }
        let facts = &event.facts;
        let wanted =
            facts.secrets.iter().filter(|secret| filter.matches_secret(&secret.name, &secret.id));
        let names: BTreeSet<&String> = wanted.map(|secret| &secret.name).collect();
        ChangeRow {
            index: event.index,
            at: event.at,
            actor: event.actor.to_string(),
            text,
            secrets: names.into_iter().take(MAX_LISTED_SECRETS).cloned().collect(),
            service: facts.services().next().map(|service| service.name.clone()),
            node: match facts.objects.first() {
                Some(Object::Node(node)) if event.action.starts_with("node.") => {
                    node.hostname.clone()
                }
                _ => None,
            },
            is_refused: !event.succeeded(),
            action: event.action.into_owned(),
        }
    }
}
