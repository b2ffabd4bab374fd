//! `audit reads`, and the reads that `audit unused` looks for.

use std::collections::{BTreeMap, HashMap};
use std::io;

use keyhole_state::State;

use super::{Log, Query, QueryResult, matches_node};
use crate::audit::decode::{Entry, LineKinds, Read};
use crate::audit::gap::{Gap, Gaps, Missing};
use crate::audit::value::Value;

const MAX_ROWS: usize = 50_000;
const DAY: u64 = 86_400 * 1_000_000_000;
/// A placeholder for the id of a removed secret, for legacy lines without ids.
const EARLIER_SECRET: &str = "gone";

const TOO_MANY: Gap = Gap::new(
    Gap::ALWAYS,
    Missing::Reads,
    "has more reads than one answer takes; name a secret, service or node",
);
const REMOVED_BEFORE_REPORT: &str =
    "has a read of a secret that was removed before the report came, so its inputs are unknown";

/// A node reports only the first read of each day, so queries for reads start at midnight UTC.
pub fn start_of_day(at: u64) -> u64 {
    at / DAY * DAY
}

/// A lost report also hides the later reads of its day.
pub fn end_of_day(at: u64) -> u64 {
    start_of_day(at).saturating_add(DAY - 1)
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
    pub outcome: String,
    /// The result through which the secret was read.
    pub through: Option<String>,
    pub first: u64,
    pub last: u64,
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

    fn id_at(&self, name: &str, at: u64) -> &str {
        let known = self.0.get(name).filter(|(_, created_at)| *created_at <= at);
        known.map_or(EARLIER_SECRET, |(id, _)| id)
    }

    fn is_reused(&self, value: &Value) -> bool {
        self.0.get(&value.secret).is_some_and(|(id, _)| *id != value.id)
    }
}

/// The rows collected so far. The keys leave `first`, `last` and `count` at zero.
type Rows = BTreeMap<ReadRow, ReadStats>;

struct ReadStats {
    first: u64,
    last: u64,
    count: u64,
}

impl Query {
    /// The reads that match the filter. Reading a template's result also counts as reading its
    /// inputs.
    pub fn reads(
        &self,
        log: &impl Log,
        names: &SecretNames,
    ) -> io::Result<QueryResult<Vec<ReadRow>>> {
        self.collect_reads(log, names, |read, value, rows, gaps| {
            for secret in value.with_inputs() {
                if !self.filter.matches_value(secret) || !secret.is_in(&self.scope) {
                    continue;
                }
                if !self.scope.has_service_named(&read.service) {
                    // In a query for one service, the gap would reveal that the service exists.
                    if self.filter.service.is_none()
                        && self.filter.actor.as_ref() != Some(&read.service)
                    {
                        gaps.add(Gap::HIDDEN_SERVICES);
                    }
                    continue;
                }
                let is_input = secret.id != value.id && value.is_in(&self.scope);
                let row = ReadRow {
                    node: read.node.clone(),
                    hostname: read.hostname.clone(),
                    version: secret.version,
                    program: read.program.clone(),
                    outcome: read.outcome.clone(),
                    through: is_input.then(|| value.secret.clone()),
                    ..ReadRow::new(secret, read, names)
                };
                if rows.len() < MAX_ROWS || rows.contains_key(&row) {
                    merge_read(rows, row, read);
                } else {
                    gaps.add(TOO_MANY);
                }
            }
        })
    }

    /// The secrets that each service has read directly. The rows identify only the service and the
    /// secret.
    pub fn used_grants(
        &self,
        log: &impl Log,
        names: &SecretNames,
    ) -> io::Result<QueryResult<Vec<ReadRow>>> {
        let mut result = self.collect_reads(log, names, |read, value, rows, _| {
            if read.outcome == "allowed"
                && value.is_in(&self.scope)
                && self.scope.has_service_named(&read.service)
            {
                merge_read(rows, ReadRow::new(value, read, names), read);
            }
        })?;
        // A removed secret has no grants.
        result.gaps.remove(REMOVED_BEFORE_REPORT);
        Ok(result)
    }

    fn collect_reads(
        &self,
        log: &impl Log,
        names: &SecretNames,
        mut add_read: impl FnMut(&Read, &Value, &mut Rows, &mut Gaps),
    ) -> io::Result<QueryResult<Vec<ReadRow>>> {
        let filter = &self.filter;
        let since = start_of_day(filter.since);
        let mut rows = Rows::new();
        let mut gaps = Gaps::default();
        let mut is_known = false;
        log.for_each(since, LineKinds { reads: true, tasks: false }, |entry| match entry {
            Entry::Read(mut read) if read.first >= since && self.matches_read(&read) => {
                let value = take_value(&mut read, names);
                let is_hidden = read.removed && self.scope.is_limited();
                if is_hidden || read.removed && !filter.matches_value(&value) {
                    gaps.add(Gap::new(
                        end_of_day(read.first),
                        Missing::Reads,
                        REMOVED_BEFORE_REPORT,
                    ));
                } else {
                    add_read(&read, &value, &mut rows, &mut gaps);
                }
            }
            Entry::Gap(gap) if gap.may_hide(Missing::Reads) => {
                gaps.add(Gap { until: end_of_day(gap.until), ..gap });
            }
            // Operators never read values, so a change must not make an actor count as known.
            Entry::Change(event) if filter.actor.is_none() && !is_known => {
                is_known = self.reveals_subject(event.facts);
            }
            _ => {}
        })?;
        let found = rows
            .into_iter()
            .map(|(row, ReadStats { first, last, count })| ReadRow { first, last, count, ..row })
            .collect();
        Ok(QueryResult { found, gaps, is_subject_known: is_known })
    }

    fn matches_read(&self, read: &Read) -> bool {
        let filter = &self.filter;
        let is_node = |text: &String| matches_node(text, &read.node, &read.hostname);
        filter.service.as_ref().is_none_or(|service| *service == read.service)
            && filter.node.as_ref().is_none_or(is_node)
            && filter.actor.as_ref().is_none_or(|actor| {
                *actor == read.service || *actor == read.program || is_node(actor)
            })
            && filter.until.is_none_or(|until| read.first <= until)
    }
}

impl ReadRow {
    fn new(secret: &Value, read: &Read, names: &SecretNames) -> Self {
        Self {
            is_name_reused: names.is_reused(secret),
            secret: secret.secret.clone(),
            secret_id: secret.id.clone(),
            service: read.service.clone(),
            ..Self::default()
        }
    }
}

fn take_value(read: &mut Read, names: &SecretNames) -> Value {
    let id = read.secret_id.take().unwrap_or_else(|| names.id_at(&read.secret, read.at).to_owned());
    Value {
        secret: std::mem::take(&mut read.secret),
        id,
        version: read.version,
        pinned: false,
        inputs: std::mem::take(&mut read.inputs),
        field_of: read.field_of.take(),
    }
}

fn merge_read(rows: &mut Rows, row: ReadRow, read: &Read) {
    let stats = rows.entry(row).or_insert(ReadStats { first: u64::MAX, last: 0, count: 0 });
    stats.first = stats.first.min(read.first);
    stats.last = stats.last.max(read.first);
    stats.count = stats.count.max(read.count);
}
