//! `audit exposed`: the versions that a node, a service or an operator may know.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use keyhole_state::{Scope, State};

use super::operator::OperatorHistory;
use super::walk::{Cause, DeliverySnapshot, Finding, Findings, Subject, Walk};
use super::{Log, Query, QueryResult};
use crate::decode::{Entry, LineKinds};
use crate::event::{Event, EventActor};
use crate::gap::{Gap, Gaps, Missing};
use crate::undo::Undo;

/// What the audit log records about a party. [`Exposure::rows`] joins it with the state.
#[derive(Debug)]
pub struct Exposure {
    findings: Findings,
    operator: Option<OperatorHistory>,
}

/// The versions of one secret that were exposed by one cause.
#[derive(Debug)]
pub struct ExposedRow {
    /// The secret's name.
    pub secret: String,
    /// `None` if a legacy line has no id and no secret currently has the name.
    pub secret_id: Option<String>,
    /// The service through which the secret was exposed.
    pub service: Option<String>,
    pub cause: Cause,
    /// 0 stands for unknown versions.
    pub versions: BTreeSet<u64>,
}

enum Step {
    /// The part of an event that the walk needs, which takes much less memory.
    Change { index: u64, undo: Undo, actor: Option<Box<EventActor>> },
    /// Stops the walk, because changes before a gap cannot be undone.
    Gap,
}

impl Query {
    /// What the filter's node, service or actor may know, in that order of precedence.
    pub fn exposed(
        &self,
        log: &impl Log,
        snapshot: DeliverySnapshot,
    ) -> io::Result<QueryResult<Exposure>> {
        let filter = &self.filter;
        let mut gaps = Gaps::default();
        let (subject, operator) = match (&filter.node, &filter.service) {
            (Some(node), _) => (Subject::Node(node.clone()), None),
            (None, Some(service)) => (Subject::Service(service.clone()), None),
            (None, None) => {
                let history =
                    OperatorHistory::load(&self.with_person(log)?, log, snapshot.index, &mut gaps)?;
                (history.subject(), Some(history))
            }
        };
        let mut is_known = operator.as_ref().is_some_and(OperatorHistory::is_known);
        let walk = self.walk_back(
            log,
            snapshot,
            &subject,
            &mut gaps,
            |_, _| {},
            |event| {
                if operator.is_none() && !is_known {
                    is_known = self.reveals_subject(event.facts);
                }
            },
        )?;
        Ok(QueryResult {
            found: Exposure { findings: walk.findings, operator },
            gaps,
            is_subject_known: is_known,
        })
    }

    /// Undoes all changes in the period. `on_event` receives each event, in no particular order.
    /// `on_step` runs once at the start and after each undone change; for [`Subject::Secret`], it
    /// also receives the change's actor.
    pub(super) fn walk_back<'a>(
        &self,
        log: &impl Log,
        snapshot: DeliverySnapshot,
        subject: &'a Subject,
        gaps: &mut Gaps,
        mut on_step: impl FnMut(&mut Walk<'a>, Option<&EventActor>),
        mut on_event: impl FnMut(Event),
    ) -> io::Result<Walk<'a>> {
        let last_index = snapshot.index;
        let mut walk = Walk::new(snapshot, subject);
        on_step(&mut walk, None);

        let select = |entry| match entry {
            Entry::Change(mut event) if event.index <= last_index => {
                let mut undo = std::mem::take(&mut event.undo);
                subject.narrow(&mut undo);
                let actor =
                    matches!(subject, Subject::Secret(_)).then(|| event.actor.clone().into());
                let index = event.index;
                on_event(event);
                if undo.is_empty() { None } else { Some(Step::Change { index, undo, actor }) }
            }
            Entry::Gap(gap) if gap.may_hide(Missing::Changes) => {
                gaps.add(gap);
                Some(Step::Gap)
            }
            _ => None,
        };

        let line_kinds = LineKinds { reads: false, tasks: true };
        let mut hit_gap = false;
        log.scan(self.filter.since, line_kinds, usize::MAX, select, |step| {
            let Step::Change { index, undo, actor } = step else {
                hit_gap = true;
                return ControlFlow::Break(());
            };
            walk.undo(index, undo);
            on_step(&mut walk, actor.as_deref());
            ControlFlow::Continue(())
        })?;
        // The walk is still outside the period if there was nothing to undo between the period's
        // start and the operator's removal.
        if !hit_gap {
            walk.enter_period();
        }
        Ok(walk)
    }
}

impl Exposure {
    pub fn operator_created_at(&self) -> Option<u64> {
        self.operator.as_ref()?.created_at
    }

    /// For an operator, describes how much they could reach and what access remains.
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
            if !secret.is_in(&query.scope) || !query.filter.matches_secret(&secret.name, &secret.id)
            {
                continue;
            }
            if service.as_ref().is_some_and(|name| !query.scope.has_service_named(name)) {
                // In a query for one service, reporting the gap would reveal that the service
                // exists.
                if query.filter.service.is_none() {
                    gaps.add(Gap::HIDDEN_SERVICES);
                }
                continue;
            }
            let secret_id = if secret.id.is_empty() {
                let current = secret.name.parse().ok().and_then(|name| state.secret_id(&name));
                current.map(|id| id.to_string())
            } else {
                Some(secret.id)
            };
            // It may have been restored under another name, which a rotation needs.
            let present = secret_id
                .as_ref()
                .and_then(|id| state.scoped_to(&query.scope).secret(id.parse().ok()?));
            let secret = present.map_or(secret.name, |present| present.name.to_string());
            rows.push(ExposedRow { secret, secret_id, service, cause, versions });
        }
        rows
    }
}
