//! Finds the actions through which an operator may have learned a value.
//!
//! An operator knows every version that they wrote, or read with `keyhole run`. An operator who changed a [`Route`] may have
//! redirected it to their own machine, so they may know everything delivered over it until their
//! removal, or the end of their last login. This includes routes changed before the query's period.

mod notes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use keyhole_state::login::PERSON_SESSION;
use keyhole_state::{Secret, State};

use super::walk::{Cause, Finding, Findings, Subject};
use super::{Log, Query, end_of_day, matches_node, parse_uid, start_of_day};
use crate::decode::{Entry, LineKinds, Read};
use crate::event::{Event, EventActor, Object, Rights, Route, Token};
use crate::gap::{Gap, Gaps, Missing};
use crate::value::{SecretRef, SecretVersionRef};

const UNKNOWN_ROUTES: &str = "did not record which services were affected by a template or setting that this operator \
     changed before cluster level 3";
const EARLIER_ROUTES: Gap = Gap::new(
    Gap::ALWAYS,
    Missing::Changes,
    "does not show all of this operator's earlier changes, which may still redirect secrets",
);
const UNKNOWN_RIGHTS: Gap = Gap::new(
    Gap::ALWAYS,
    Missing::Changes,
    "no longer has the audit event with this operator's role and scope",
);

/// A point in the audit log. `index` is 0 for a request that is not in the Raft log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    at: u64,
    index: u64,
}

impl Moment {
    const NEVER: Self = Self { at: u64::MAX, index: u64::MAX };

    fn from_event(event: &Event) -> Self {
        Self { at: event.at, index: event.index }
    }
}

/// When the operator saw one kind of join token, and when anybody replaced it.
#[derive(Debug, Default)]
struct TokenHistory {
    seen: Vec<Moment>,
    replaced: Vec<Moment>,
}

impl TokenHistory {
    /// The periods in which the operator knew a valid token.
    fn periods(&self) -> impl Iterator<Item = (Moment, Moment)> {
        self.seen.iter().map(|seen| {
            let later = self.replaced.iter().filter(|replaced| replaced.index > seen.index);
            (*seen, later.min().copied().unwrap_or(Moment::NEVER))
        })
    }
}

/// The history of one operator, or of all operators that have had the same name.
#[derive(Debug, Default)]
pub(super) struct OperatorHistory {
    name: String,
    /// The beginning of the period.
    since: u64,
    has_events: bool,
    /// Whether the operator can still issue commands.
    is_active: bool,
    pub(super) created_at: Option<u64>,
    /// Whether they have written or read a value, or made a backup, before the period.
    has_earlier_values: bool,
    removed: Option<Moment>,
    /// Up to this time, some of their routes may be unknown.
    unknown_until: Option<u64>,
    /// The names of the operators that they have created.
    created_operators: BTreeSet<String>,
    /// By the operator's id.
    rights: BTreeMap<String, Rights>,
    /// If they are the subject of logins, the ids of the operators as which they have acted,
    /// each with the time of their last event.
    acted_as: BTreeMap<String, u64>,
    /// The commands of everybody.
    changes: Vec<Moment>,
    /// By id, for all operators.
    removals: BTreeMap<String, (Moment, Option<Rights>)>,
    /// The values that they have sent or read.
    known: Findings,
    /// The index of their first change of each route.
    routes: BTreeMap<Route, (u64, Cause)>,
    backups: Vec<Moment>,
    worker_token: TokenHistory,
    manager_token: TokenHistory,
    /// The ids of the nodes that have joined, by log index.
    joins: BTreeMap<u64, String>,
    /// When each secret was created, by its id.
    created: BTreeMap<String, u64>,
    removed_secrets: Vec<(SecretRef, u64)>,
}

impl OperatorHistory {
    /// Scans the audit log up to the Raft log index `last_index`.
    pub(super) fn load(
        query: &Query,
        log: &impl Log,
        last_index: u64,
        gaps: &mut Gaps,
    ) -> io::Result<Self> {
        let name = query.filter.actor.clone().unwrap_or_default();
        let is_active = query.actor_id.is_some();
        let since = query.filter.since;
        let mut history = Self { name, since, is_active, ..Self::default() };

        let uid = parse_uid(&history.name);
        let line_kinds = LineKinds { reads: uid.is_some(), tasks: false };
        let mut snapshot_at = 0;
        log.for_each(0, line_kinds, |entry| match entry {
            Entry::Change(event) | Entry::Request(event)
                if event.succeeded() && event.index <= last_index =>
            {
                history.record_event(&event);
                if query.is_actor(&event.actor) {
                    if let EventActor::Operator { id, subject: Some(subject), .. } = &event.actor
                        && query.person.is(id, subject)
                    {
                        let last = history.acted_as.entry(id.clone()).or_default();
                        *last = event.at.max(*last);
                    }
                    history.record_own_event(event, gaps);
                }
            }
            Entry::Gap(gap) if gap.may_hide(Missing::Changes) => {
                if gap.missing == Missing::Changes {
                    snapshot_at = gap.until.max(snapshot_at);
                }
                history.add_gap(gap, gaps);
            }
            Entry::Read(read) if read.login_uid == uid && read.outcome == "allowed" => {
                history.record_read(read);
            }
            Entry::Gap(gap) if uid.is_some() && gap.may_hide(Missing::Reads) => {
                let until = end_of_day(gap.until);
                if until >= since {
                    gaps.add(Gap { until, ..gap });
                }
            }
            _ => {}
        })?;

        // A number may also be a subject, as on GitLab.
        history.is_active |= uid.is_some() && history.acted_as.is_empty();
        history.add_shared_operators();
        if snapshot_at > 0 {
            history.discard_unconfirmed(snapshot_at);
        }
        if !history.is_active
            && history.has_events
            && history.rights.is_empty()
            && history.acted_as.is_empty()
        {
            gaps.add(UNKNOWN_RIGHTS);
        }
        if history.may_have_hidden_routes() {
            gaps.add(EARLIER_ROUTES);
        }
        Ok(history)
    }

    /// The access of a login's subject ends with its last session. Only one manager logs a login, so
    /// the session is counted from the last event of any kind.
    fn add_shared_operators(&mut self) {
        for (id, last_at) in &self.acted_as {
            let at = last_at.saturating_add(PERSON_SESSION.as_secs() * 1_000_000_000);
            let later = self.changes.iter().filter(|change| change.at > at);
            let expired =
                Moment { at, index: later.map(|change| change.index).min().unwrap_or(u64::MAX) };
            let (removed, rights) = self.removals.remove(id).unwrap_or((Moment::NEVER, None));
            self.removed = self.removed.max(Some(removed.min(expired)));
            self.rights.extend(rights.map(|rights| (id.clone(), rights)));
        }
    }

    /// Drops what may be obsolete. The operator's removal or a token rotation may be among the
    /// changes that this manager received only as a snapshot.
    fn discard_unconfirmed(&mut self, snapshot_at: u64) {
        self.worker_token.seen.retain(|seen| seen.at > snapshot_at);
        self.manager_token.seen.retain(|seen| seen.at > snapshot_at);
        if !self.is_active && self.removed.is_none() {
            self.routes.clear();
        }
    }

    pub(super) fn is_known(&self) -> bool {
        self.has_events
    }

    fn add_gap(&mut self, gap: Gap, gaps: &mut Gaps) {
        if gap.until >= self.since {
            gaps.add(gap);
        }
        self.unknown_until = self.unknown_until.max(Some(gap.until));
    }

    /// Whether a gap may hide something that the operator did. `--since` does not matter, because the
    /// operator still knows what they have learned before.
    fn may_have_hidden_routes(&self) -> bool {
        self.unknown_until.is_some_and(|until| self.created_at.is_none_or(|at| at <= until))
    }

    /// Records what is relevant regardless of the event's actor.
    fn record_event(&mut self, event: &Event) {
        let moment = Moment::from_event(event);
        for first in event.written.iter().filter(|value| value.version == 1) {
            self.created.insert(first.id.clone(), event.at);
        }
        if event.index > 0 {
            self.changes.push(moment);
        }
        if matches!(&*event.action, "operator.rm" | "operator.update")
            && let Some(Object::Operator { id, name, rights }) = event.facts.objects.last()
        {
            self.removals.insert(id.clone(), (moment, rights.clone()));
            if name.as_ref().is_some_and(|name| matches_node(&self.name, id, name)) {
                self.removed = self.removed.max(Some(moment));
            }
        }
        match (&*event.action, event.facts.objects.first()) {
            (action, Some(Object::Operator { id, name: Some(name), rights }))
                if matches_node(&self.name, id, name) =>
            {
                self.has_events = true;
                if let Some(rights) = rights {
                    self.rights.insert(id.clone(), rights.clone());
                }
                if action == "operator.create" && self.created_at.is_none_or(|at| event.at < at) {
                    self.created_at = Some(event.at);
                }
            }
            ("node.join", Some(Object::Node(node))) => {
                self.joins.insert(event.index, node.id.clone());
            }
            ("secret.rm", Some(Object::Secret(secret))) => {
                self.removed_secrets.push((secret.clone(), event.at));
            }
            ("cluster.join-token.rotate", Some(Object::Token(token))) => {
                self.token(*token).replaced.push(moment);
            }
            ("cluster.rotate-keys", _) => {
                self.worker_token.replaced.push(moment);
                self.manager_token.replaced.push(moment);
            }
            _ => {}
        }
    }

    fn record_own_event(&mut self, event: Event, gaps: &mut Gaps) {
        self.has_events = true;
        let moment = Moment::from_event(&event);
        self.is_active |= matches!(event.actor, EventActor::Local { .. });
        if event.at >= self.since {
            self.record_values(&event);
        } else {
            self.has_earlier_values |=
                !event.written.is_empty() || event.action == "cluster.backup";
        }
        match event.facts.objects.first() {
            Some(Object::Token(token)) => self.token(*token).seen.push(moment),
            Some(Object::Operator { name: Some(name), .. })
                if matches!(&*event.action, "operator.create" | "operator.update") =>
            {
                self.created_operators.insert(name.clone());
            }
            _ => {}
        }

        if event.action == "secret.rollback" {
            for secret in &event.facts.secrets {
                add_route(
                    &mut self.routes,
                    Route::Result(secret.id.clone()),
                    event.index,
                    Cause::RolledBack,
                );
            }
        }
        let routes = &event.facts.routes;
        let named: BTreeSet<&String> =
            event.facts.services().map(|service| &service.name).collect();
        let has_template = routes.iter().any(|route| matches!(route, Route::Result(_)));
        for route in routes {
            let cause = match route {
                Route::Service(name) if named.contains(name) => Cause::ChangedService,
                Route::Service(_) if has_template => Cause::ChangedTemplate,
                Route::Service(_) => Cause::ChangedAdmission,
                Route::Result(_) => Cause::ChangedTemplate,
                Route::Node(_) => Cause::ChangedNode,
                Route::Unknown => {
                    self.add_gap(Gap::new(event.at, Missing::Changes, UNKNOWN_ROUTES), gaps);
                    continue;
                }
            };
            add_route(&mut self.routes, route.clone(), event.index, cause);
        }
    }

    fn record_read(&mut self, mut read: Read) {
        self.has_events = true;
        if read.first >= start_of_day(self.since) {
            self.known.add(&read.take_version(), Some(&read.service), Cause::Read);
        } else {
            self.has_earlier_values = true;
        }
    }

    fn record_values(&mut self, event: &Event) {
        if event.action == "cluster.backup" {
            self.backups.push(Moment::from_event(event));
        }
        for value in &event.written {
            self.known.add(value, None, Cause::Wrote);
        }
        for object in &event.facts.objects {
            if let Object::Unchanged(value) = object {
                self.known.add(value, None, Cause::SentSame);
            }
        }
    }

    fn token(&mut self, token: Token) -> &mut TokenHistory {
        match token {
            Token::Worker => &mut self.worker_token,
            Token::Manager => &mut self.manager_token,
        }
    }

    /// The routes that the walk must follow for this operator.
    pub(super) fn subject(&self) -> Subject {
        let end = match self.removed {
            Some(removed) if !self.is_active => removed,
            _ => Moment::NEVER,
        };
        let until = end.index;
        if end.at < self.since {
            return Subject::Routes { routes: BTreeMap::new(), until };
        }
        let mut routes = self.routes.clone();
        // A node that joined with a token known to the operator may be under their control.
        for (seen, replaced) in self.worker_token.periods() {
            let joins = self.joins.range(seen.index..);
            for (index, node) in joins.take_while(|(index, _)| **index < replaced.index.min(until))
            {
                add_route(&mut routes, Route::Node(node.clone()), *index, Cause::WorkerToken);
            }
        }
        Subject::Routes { routes, until }
    }

    /// Adds the values that the operator sent or read, and those exposed by a backup or the manager token.
    pub(super) fn add_findings(mut self, state: &State, findings: &mut Findings) {
        findings.0.append(&mut self.known.0);
        let backups: Vec<_> = self.backups.iter().map(|backup| (*backup, *backup)).collect();
        self.expose_all_secrets(state, &backups, Cause::Backup, findings);
        let tokens: Vec<_> =
            self.manager_token.periods().filter(|(_, end)| end.at >= self.since).collect();
        self.expose_all_secrets(state, &tokens, Cause::ManagerToken, findings);
    }

    /// Adds every version that may have existed between the first and the last of `periods`.
    fn expose_all_secrets(
        &self,
        state: &State,
        periods: &[(Moment, Moment)],
        cause: Cause,
        findings: &mut Findings,
    ) {
        let first = periods.iter().map(|(from, _)| from.at.max(self.since)).min();
        let last = periods.iter().map(|(_, until)| *until).max();
        let (Some(first), Some(last)) = (first, last) else { return };
        let mut add = |secret, versions: BTreeSet<u64>| {
            if !versions.is_empty() {
                findings.0.insert(Finding { secret, service: None, cause }, versions);
            }
        };
        for secret in state.secrets().values() {
            if let Some(secret_ref) = SecretRef::lookup(state, secret.id) {
                add(secret_ref, (1..=newest_at(secret, last)).collect());
            }
        }
        for (secret, removed_at) in &self.removed_secrets {
            let created_at = self.created.get(&secret.id).copied().unwrap_or(0);
            if *removed_at >= first && created_at <= last.at {
                add(secret.clone(), [SecretVersionRef::UNKNOWN_VERSION].into());
            }
        }
    }
}

fn add_route(routes: &mut BTreeMap<Route, (u64, Cause)>, route: Route, index: u64, cause: Cause) {
    let first = routes.entry(route).or_insert((index, cause));
    *first = (index, cause).min(*first);
}

/// The newest version that may have existed at `moment`, or 0. A canary version is timestamped when
/// it passes, so the log index is compared too.
fn newest_at(secret: &Secret, moment: Moment) -> u64 {
    if secret.created_at.0 > moment.at {
        return 0;
    }
    let first_later = secret
        .versions
        .iter()
        .find(|(_, stored)| stored.created_at.0 > moment.at && stored.index > moment.index);
    match first_later {
        Some((later, _)) => later.get() - 1,
        None => secret.last.get(),
    }
}
