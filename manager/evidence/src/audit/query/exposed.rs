//! `audit exposed`: the versions that a node, a service or an operator may know.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use keyhole_state::{Scope, State};

use super::operator::Influence;
use super::walk::{Cause, Finding, Findings, Present, Walk, Watch};
use super::{Answer, Log, Query};
use crate::audit::decode::{Entry, Needs};
use crate::audit::event::{Event, Who};
use crate::audit::gap::{Gap, Gaps, Missing};
use crate::audit::undo::Undo;

/// What the lines say about a party. [`Exposure::rows`] joins it with the state.
#[derive(Debug)]
pub struct Exposure {
    findings: Findings,
    operator: Option<Influence>,
}

/// The versions of one secret that the party has got in one way.
#[derive(Debug)]
pub struct ExposedRow {
    /// The secret's name.
    pub secret: String,
    /// Its id. `None` if an old line has none, and no secret has the name today.
    pub secret_id: Option<String>,
    /// The service through which they have got it.
    pub service: Option<String>,
    /// How they have got it.
    pub cause: Cause,
    /// 0 stands for versions that are not known.
    pub versions: BTreeSet<u64>,
}

/// A change for the walk. It is much smaller than its event.
struct Step {
    index: u64,
    undo: Undo,
    actor: Option<Box<Who>>,
}

impl Query {
    /// What the node, the service or else the actor of the question may know.
    pub fn exposed(&self, log: &impl Log, present: Present) -> io::Result<Answer<Exposure>> {
        let question = &self.question;
        let mut gaps = Gaps::default();
        let (watch, operator) = match (&question.node, &question.service) {
            (Some(node), _) => (Watch::Node(node.clone()), None),
            (None, Some(service)) => (Watch::Service(service.clone()), None),
            (None, None) => {
                let influence = Influence::of(self, log, present.index, &mut gaps)?;
                (influence.watch(), Some(influence))
            }
        };
        let mut is_known = operator.as_ref().is_some_and(Influence::is_known);
        let walk = self.walk_back(
            log,
            present,
            &watch,
            &mut gaps,
            |_, _| {},
            |event| {
                if operator.is_none() && !is_known {
                    is_known = self.recognises(event.facts);
                }
            },
        )?;
        Ok(Answer { found: Exposure { findings: walk.findings, operator }, gaps, is_known })
    }

    /// Takes back all changes of the period. `see` gets each event, in no particular order. `after` is called
    /// with the actor of each change that was taken back, if the walk is for a secret.
    pub(super) fn walk_back<'a>(
        &self,
        log: &impl Log,
        present: Present,
        watch: &'a Watch,
        gaps: &mut Gaps,
        mut after: impl FnMut(&mut Walk<'a>, Option<&Who>),
        mut see: impl FnMut(Event),
    ) -> io::Result<Walk<'a>> {
        let last = present.index;
        let mut walk = Walk::new(present, watch);
        after(&mut walk, None);
        let pick = |entry| match entry {
            Entry::Change(mut event) if event.index <= last => {
                let mut undo = std::mem::take(&mut event.undo);
                watch.narrow(&mut undo);
                let actor = matches!(watch, Watch::Secret(_)).then(|| event.actor.clone().into());
                let step = Step { index: event.index, undo, actor };
                see(event);
                (!step.undo.is_empty()).then_some(ControlFlow::Continue(step))
            }
            // What lies before a gap cannot be taken back.
            Entry::Gap(gap) if gap.may_hide(Missing::Changes) => {
                gaps.add(gap);
                Some(ControlFlow::Break(()))
            }
            _ => None,
        };
        let mut is_cut_off = false;
        let take = |step: ControlFlow<(), Step>| {
            is_cut_off = step.is_break();
            let Step { index, undo, actor } = step?;
            walk.undo(index, undo);
            after(&mut walk, actor.as_deref());
            ControlFlow::Continue(())
        };
        log.scan(self.question.since, Needs { reads: false, tasks: true }, usize::MAX, pick, take)?;
        // No change between the beginning of the period and the operator's removal may have had an undo.
        if !is_cut_off {
            walk.enter_period();
        }
        Ok(walk)
    }
}

impl Exposure {
    /// For an operator, how much they could reach and what remains of their access, in sentences.
    pub fn notes(&self, state: &State, scope: &Scope) -> Vec<String> {
        self.operator.as_ref().map(|operator| operator.notes(state, scope)).unwrap_or_default()
    }

    /// The rows that the viewer may see.
    pub fn rows(self, state: &State, query: &Query, gaps: &mut Gaps) -> Vec<ExposedRow> {
        let Self { mut findings, operator } = self;
        if let Some(operator) = operator {
            operator.add_findings(state, &mut findings);
        }
        let mut rows = Vec::new();
        for (Finding { secret, service, cause }, versions) in findings.0 {
            if !secret.is_in(&query.scope) || !query.question.wants(&secret.name, &secret.id) {
                continue;
            }
            if service.as_ref().is_some_and(|name| !query.scope.has_service_named(name)) {
                // For a question about one service, the gap would tell that it exists.
                if query.question.service.is_none() {
                    gaps.add(Gap::HIDDEN_SERVICES);
                }
                continue;
            }
            let secret_id = if secret.id.is_empty() {
                let today = secret.name.parse().ok().and_then(|name| state.secret_id(&name));
                today.map(|id| id.to_string())
            } else {
                Some(secret.id)
            };
            rows.push(ExposedRow { secret: secret.name, secret_id, service, cause, versions });
        }
        rows
    }
}
