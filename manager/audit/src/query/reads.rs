//! `audit reads`, and the reads that `audit unused` looks for.

use std::collections::{BTreeMap, HashMap};
use std::io;

use keyhole_state::State;

use super::{Log, Query, QueryResult, matches_node, parse_uid};
use crate::decode::{Entry, LineKinds, Read};
use crate::event::{Event, Object};
use crate::gap::{Gap, Gaps, Missing};
use crate::value::SecretVersionRef;

/// The outcome of a row of [`Query::used_grants`] that is a grant, and not a read.
pub const NEW_GRANT: &str = "granted";

const MAX_ROWS: usize = 50_000;
const DAY_NANOS: u64 = 86_400 * 1_000_000_000;
/// Stands in for the id of a secret that has since been removed. Legacy lines have only the name,
/// which no longer leads to that id. No real id is this short.
const REMOVED_SECRET_ID: &str = "gone";

const TOO_MANY: Gap = Gap::new(
    Gap::ALWAYS,
    Missing::Reads,
    "has more reads than fit in one response; filter by secret, service or node",
);
const REMOVED_BEFORE_REPORT: &str =
    "logged a read of a secret that had been removed by then, so the secret's inputs are unknown";
const EXPIRED_NODE: &str = "has removed an offline node that may have unreported reads; see \
     node.expire in 'keyhole audit changes'";

/// A node's last expiry and return. It reports its remaining reads when it returns.
#[derive(Default)]
struct Departure {
    expired_at: Option<u64>,
    returned_at: Option<u64>,
}

/// Rounds down to midnight UTC. Queries for reads start there, because a node reports only the
/// first read of each day.
pub fn start_of_day(unix_nanos: u64) -> u64 {
    unix_nanos / DAY_NANOS * DAY_NANOS
}

/// Returns the last nanosecond of the UTC day. A gap extends to there, because a node does not
/// report a read again on the day on which its report was lost.
pub fn end_of_day(unix_nanos: u64) -> u64 {
    start_of_day(unix_nanos).saturating_add(DAY_NANOS - 1)
}

/// The reads of one version by one program on one node, on all days.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadRow {
    pub secret: String,
    pub secret_id: String,
    /// Whether another secret has the name now.
    pub is_name_reused: bool,
    pub service: String,
    pub node: String,
    pub hostname: String,
    pub version: u64,
    pub program: String,
    /// The user who has started the task with `keyhole run`.
    pub login_uid: Option<u32>,
    pub outcome: String,
    /// The secret that was opened, if a template rendered it from this one.
    pub through: Option<String>,
    /// The earliest reported read, in Unix nanoseconds.
    pub first: u64,
    /// The latest reported read, in Unix nanoseconds. Later reads on its day are not reported.
    pub last: u64,
    /// The highest [`Read::count`] among the reads.
    pub count: u64,
}

/// The id and creation time of each current secret, by name.
#[derive(Debug)]
pub struct SecretNames(HashMap<String, (String, u64)>);

impl SecretNames {
    /// Copies the names, so that the state is not locked while the files are read.
    pub fn from_state(state: &State) -> Self {
        let secrets = state.secrets().values();
        Self(
            secrets
                .map(|secret| {
                    (secret.name.to_string(), (secret.id.to_string(), secret.created_at.0))
                })
                .collect(),
        )
    }

    /// Returns the id of the secret that had this name at the time `at`.
    fn id_at(&self, name: &str, at: u64) -> &str {
        let current = self.0.get(name).filter(|(_, created_at)| *created_at <= at);
        current.map_or(REMOVED_SECRET_ID, |(id, _)| id)
    }

    fn is_reused(&self, read_version: &SecretVersionRef) -> bool {
        self.0.get(&read_version.secret).is_some_and(|(id, _)| *id != read_version.id)
    }
}

/// What identifies a [`ReadRow`]. Rows are sorted by these fields, in this order.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct ReadKey {
    secret: String,
    secret_id: String,
    is_name_reused: bool,
    service: String,
    node: String,
    hostname: String,
    version: u64,
    program: String,
    login_uid: Option<u32>,
    outcome: String,
    through: Option<String>,
}

/// The fields of a [`ReadRow`] that accumulate over its reads.
struct ReadStats {
    first: u64,
    last: u64,
    count: u64,
}

/// The rows and gaps that a scan has found so far.
#[derive(Default)]
struct ReadTable {
    rows: BTreeMap<ReadKey, ReadStats>,
    gaps: Gaps,
}

impl ReadTable {
    fn has_room_for(&self, key: &ReadKey) -> bool {
        self.rows.len() < MAX_ROWS || self.rows.contains_key(key)
    }

    fn add(&mut self, key: ReadKey, read: &Read) {
        // A line has only the first read of its day, so that time feeds both ends of the range.
        let read_at = read.first;
        let stats =
            self.rows.entry(key).or_insert(ReadStats { first: read_at, last: read_at, count: 0 });
        stats.first = stats.first.min(read_at);
        stats.last = stats.last.max(read_at);
        // Nodes report running totals, so a sum would count the same opens again.
        stats.count = stats.count.max(read.count);
    }
}

impl Query {
    /// The reads that match the filter. Reading a template's result also counts as reading its
    /// inputs.
    pub fn reads(
        &self,
        log: &impl Log,
        names: &SecretNames,
    ) -> io::Result<QueryResult<Vec<ReadRow>>> {
        let add_read = |table: &mut _, read: &_, read_version: &_| {
            self.add_visible_rows(table, read, read_version, names);
        };
        self.collect_reads(log, names, add_read, |_, _| {})
    }

    /// Adds a row for the version that was read and for each of its inputs, as far as the filter
    /// and the scope allow.
    fn add_visible_rows(
        &self,
        table: &mut ReadTable,
        read: &Read,
        read_version: &SecretVersionRef,
        names: &SecretNames,
    ) {
        for contained in read_version.with_inputs() {
            if !self.filter.matches_value(contained) || !contained.is_in(&self.scope) {
                continue;
            }
            if !self.scope.has_service_named(&read.service) {
                // In a query for one service, the gap would reveal that the service exists.
                if self.filter.service.is_none()
                    && self.filter.actor.as_ref() != Some(&read.service)
                {
                    table.gaps.add(Gap::HIDDEN_SERVICES);
                }
                continue;
            }
            let is_input = contained.id != read_version.id && read_version.is_in(&self.scope);

            let key = ReadKey {
                node: read.node.clone(),
                hostname: read.hostname.clone(),
                version: contained.version,
                program: read.program.clone(),
                login_uid: read.login_uid,
                outcome: read.outcome.clone(),
                through: is_input.then(|| read_version.secret.clone()),
                ..ReadKey::new(contained, &read.service, names)
            };
            if table.has_room_for(&key) {
                table.add(key, read);
            } else {
                table.gaps.add(TOO_MANY);
            }
        }
    }

    /// The secrets that each service has read directly, and with the outcome [`NEW_GRANT`] those that it
    /// was granted within the period. The rows identify only the service and the secret.
    pub fn used_grants(
        &self,
        log: &impl Log,
        names: &SecretNames,
    ) -> io::Result<QueryResult<Vec<ReadRow>>> {
        let add_read = |table: &mut ReadTable, read: &Read, read_version: &SecretVersionRef| {
            if read.outcome == "allowed"
                && read_version.is_in(&self.scope)
                && self.scope.has_service_named(&read.service)
            {
                table.add(ReadKey::new(read_version, &read.service, names), read);
            }
        };
        let add_change = |table: &mut ReadTable, event: &Event| {
            for (service, secret) in event.new_grants() {
                if event.at >= self.filter.since
                    && secret.is_in(&self.scope)
                    && self.scope.has_service_named(service)
                {
                    let key =
                        ReadKey::new(&SecretVersionRef::new(secret.clone(), 0), service, names);
                    table.add(ReadKey { outcome: NEW_GRANT.to_owned(), ..key }, &Read::default());
                }
            }
        };
        let mut result = self.collect_reads(log, names, add_read, add_change)?;
        // A removed secret has no grants.
        result.gaps.remove(REMOVED_BEFORE_REPORT);
        Ok(result)
    }

    /// Scans the log, and calls `add_read` with each matching read and the version that was read.
    fn collect_reads(
        &self,
        log: &impl Log,
        names: &SecretNames,
        mut add_read: impl FnMut(&mut ReadTable, &Read, &SecretVersionRef),
        mut add_change: impl FnMut(&mut ReadTable, &Event),
    ) -> io::Result<QueryResult<Vec<ReadRow>>> {
        let filter = &self.filter;
        let since = start_of_day(filter.since);
        let mut table = ReadTable::default();
        let mut is_subject_known = false;
        let mut departures = BTreeMap::new();
        log.for_each(since, LineKinds { reads: true, tasks: false }, |entry| match entry {
            Entry::Read(mut read) if read.first >= since && self.matches_read(&read) => {
                read.secret_id.get_or_insert_with(|| names.id_at(&read.secret, read.at).to_owned());
                let read_version = read.take_version();
                // The inputs of a removed secret are unknown. One of them may match the filter, or
                // decide whether the read is in the scope.
                let needs_inputs = self.scope.is_limited() || !filter.matches_value(&read_version);
                if read.removed && needs_inputs {
                    table.gaps.add(Gap::new(
                        end_of_day(read.first),
                        Missing::Reads,
                        REMOVED_BEFORE_REPORT,
                    ));
                } else {
                    add_read(&mut table, &read, &read_version);
                }
            }
            Entry::Gap(gap) if gap.may_hide(Missing::Reads) => {
                table.gaps.add(Gap { until: end_of_day(gap.until), ..gap });
            }
            Entry::Change(event) => {
                add_change(&mut table, &event);
                self.track_departure(&event, &mut departures);
                // Operators never read values, so a change must not make an actor count as known.
                if filter.actor.is_none() && !is_subject_known {
                    is_subject_known = self.reveals_subject(event.facts);
                }
            }
            _ => {}
        })?;
        for Departure { expired_at, returned_at } in departures.into_values() {
            if let Some(at) = expired_at
                && expired_at > returned_at
            {
                table.gaps.add(Gap::new(end_of_day(at), Missing::Reads, EXPIRED_NODE));
            }
        }

        let found = table.rows.into_iter().map(|(key, stats)| key.into_row(stats)).collect();
        Ok(QueryResult { found, gaps: table.gaps, is_subject_known })
    }

    fn track_departure(&self, event: &Event, departures: &mut BTreeMap<String, Departure>) {
        let Some(Object::Node(node)) = event.facts.objects.first() else { return };
        let filter = &self.filter;
        let had_matching_tasks = event.undo.tasks.iter().any(|tasks| {
            self.scope.has_service_named(&tasks.service)
                && filter.service.as_ref().is_none_or(|service| *service == tasks.service)
                && filter
                    .node
                    .as_ref()
                    .is_none_or(|text| matches_node(text, &tasks.node, &tasks.hostname))
        });
        let last = match &*event.action {
            "node.expire" if had_matching_tasks => {
                &mut departures.entry(node.id.clone()).or_default().expired_at
            }
            "node.return" => &mut departures.entry(node.id.clone()).or_default().returned_at,
            _ => return,
        };
        *last = Some(event.at).max(*last);
    }

    fn matches_read(&self, read: &Read) -> bool {
        let filter = &self.filter;
        let is_node = |text: &String| matches_node(text, &read.node, &read.hostname);
        filter.service.as_ref().is_none_or(|service| *service == read.service)
            && filter.node.as_ref().is_none_or(is_node)
            && filter.actor.as_ref().is_none_or(|actor| {
                let is_person = read.login_uid.is_some() && read.login_uid == parse_uid(actor);
                *actor == read.service || *actor == read.program || is_node(actor) || is_person
            })
            && filter.until.is_none_or(|until| read.first <= until)
    }
}

impl ReadKey {
    /// A key that identifies only the secret and the service.
    fn new(read_version: &SecretVersionRef, service: &str, names: &SecretNames) -> Self {
        Self {
            is_name_reused: names.is_reused(read_version),
            secret: read_version.secret.clone(),
            secret_id: read_version.id.clone(),
            service: service.to_owned(),
            ..Self::default()
        }
    }

    fn into_row(self, stats: ReadStats) -> ReadRow {
        ReadRow {
            secret: self.secret,
            secret_id: self.secret_id,
            is_name_reused: self.is_name_reused,
            service: self.service,
            node: self.node,
            hostname: self.hostname,
            version: self.version,
            program: self.program,
            login_uid: self.login_uid,
            outcome: self.outcome,
            through: self.through,
            first: stats.first,
            last: stats.last,
            count: stats.count,
        }
    }
}

impl Read {
    /// Moves out the fields that identify the secret and its version.
    pub(super) fn take_version(&mut self) -> SecretVersionRef {
        SecretVersionRef {
            secret: std::mem::take(&mut self.secret),
            id: self.secret_id.take().unwrap_or_default(),
            version: self.version,
            pinned: false,
            inputs: std::mem::take(&mut self.inputs),
            field_of: self.field_of.take(),
        }
    }
}
