//! `audit changes`: who did what.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use super::{Answer, Log, Query};
use crate::audit::decode::{Entry, Needs};
use crate::audit::event::{Event, Facts, Object, Who};
use crate::audit::gap::{Gap, Gaps, Missing};

/// The most changes in one answer.
pub const MAX_CHANGES: usize = 10_000;
/// The reason of the gap before the oldest change that fits into an answer.
pub const TOO_MANY_CHANGES: &str =
    "has more changes than one answer takes; ask for them with --until";
/// The text of a change is cut at this length, unless the question names a secret or a service.
const MAX_TEXT_BYTES: usize = 1_000;
/// The most text in one answer.
const MAX_ANSWER_BYTES: usize = MAX_CHANGES * MAX_TEXT_BYTES + (1 << 20);
/// A row lists at most so many secrets beside its text.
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
    /// The newest changes that fit the question, the newest first.
    pub fn changes(&self, log: &impl Log) -> io::Result<Answer<Vec<ChangeRow>>> {
        let question = &self.question;
        let mut answer = Answer { found: Vec::new(), gaps: Gaps::default(), is_known: false };
        let mut index = 0;
        let pick = |entry| match entry {
            Entry::Change(event) => {
                index = event.index;
                self.change_row(event, &mut answer)
            }
            // The index of the change before it gives the row its place.
            Entry::Request(event) if !event.is_done() && question.actor.is_some() => {
                self.change_row(Event { index, ..event }, &mut answer)
            }
            Entry::Gap(gap) => {
                let may_hide_refusals = gap.may_hide(Missing::Refusals) && question.actor.is_some();
                if gap.may_hide(Missing::Changes) || may_hide_refusals {
                    answer.gaps.add(gap);
                }
                None
            }
            Entry::Request(_) | Entry::Read(_) => None,
        };
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut left_out = None;
        let take = |row: ChangeRow| {
            bytes += row.text.len();
            if rows.len() == MAX_CHANGES || bytes > MAX_ANSWER_BYTES {
                left_out = Some(Gap::new(row.at, Missing::All, TOO_MANY_CHANGES));
                return ControlFlow::Break(());
            }
            rows.push(row);
            ControlFlow::Continue(())
        };
        let needs =
            Needs { reads: false, tasks: question.node.is_some() || question.actor.is_some() };
        log.scan(question.since, needs, MAX_CHANGES + 1, pick, take)?;
        if let Some(gap) = left_out {
            answer.gaps.add(gap);
        }
        Ok(Answer { found: rows, ..answer })
    }

    fn change_row<T>(&self, mut event: Event, answer: &mut Answer<T>) -> Option<ChangeRow> {
        let question = &self.question;
        if !question.fits(&event.facts) || question.actor.is_some() && !self.is_actor(&event.actor)
        {
            return None;
        }
        if question.covers(event.at) && self.hides_a_service_with_a_secret(&event.facts) {
            answer.gaps.add(Gap::HIDDEN_SERVICES);
        }
        event.facts = event.facts.restricted(&self.scope).filter(|facts| question.fits(facts))?;
        answer.is_known = true;
        // Tasks come and go all day, so their lines need a question about them.
        let is_routine = matches!(event.actor, Who::Node { .. })
            && question.node.is_none()
            && question.actor.is_none();
        if is_routine || !question.covers(event.at) {
            return None;
        }
        self.narrow(&mut event)?;
        Some(self.render(event))
    }

    fn hides_a_service_with_a_secret(&self, facts: &Facts) -> bool {
        let is_hidden = |name: &str| !self.scope.has_service_named(name);
        // For a question about one service, the gap would tell that it exists.
        if self.question.service.is_some() || !facts.services().any(|one| is_hidden(&one.name)) {
            return false;
        }
        let of_hidden =
            facts.changes.iter().filter(|change| change.is_of_hidden_service(&self.scope));
        of_hidden.flat_map(|change| change.secrets()).any(|secret| {
            secret.is_in(&self.scope) && self.question.wants(&secret.name, &secret.id)
        })
    }

    /// Leaves of a command for many objects what the question is about. `None` if nothing is left.
    fn narrow(&self, event: &mut Event) -> Option<()> {
        let question = &self.question;
        let is_template = event.action == "secret.template";
        let is_service_file = event.is_service_file();
        let facts = &mut event.facts;
        if is_service_file && let Some(name) = &question.service {
            facts.objects.retain(|object| object.service().is_some_and(|one| one.name == *name));
            facts.changes.retain(|change| change.service.as_ref() == Some(name));
        }
        if question.secret.is_none() {
            return Some(());
        }
        if facts.services().next().is_none() {
            facts.objects.retain(|object| is_template || question.wants_any(&object.secrets()));
            return Some(());
        }
        facts.changes.retain(|change| question.wants_any(&change.secrets()));
        if is_service_file {
            let changed: BTreeSet<_> =
                facts.changes.iter().flat_map(|change| &change.service).collect();
            facts
                .objects
                .retain(|object| object.service().is_some_and(|one| changed.contains(&one.name)));
        }
        (!facts.objects.is_empty()).then_some(())
    }

    fn render(&self, event: Event) -> ChangeRow {
        let question = &self.question;
        let mut text = event.summary();
        if text.len() > MAX_TEXT_BYTES && question.secret.is_none() && question.service.is_none() {
            text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
            text += "… (--secret or --service shows the rest)";
        }
        let facts = &event.facts;
        let wanted = facts.secrets.iter().filter(|secret| question.wants(&secret.name, &secret.id));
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
            is_refused: !event.is_done(),
            action: event.action.into_owned(),
        }
    }
}
