//! Encodes an event as a JSON line, to which the hash chain later adds a sequence number and a
//! hash.
//!
//! Invariant: a line begins with the event's log index.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use super::event::{Event, EventActor, Facts};
use super::parts::{MAX_LINE_BYTES, PartNumber};
use super::undo::Undo;
use super::value::SecretVersionRef;

/// The prefix of every command's line.
pub const CHANGE_START: &str = "{\"index\":";

#[derive(Serialize)]
struct ChangeLine<'a> {
    index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    part: Option<PartNumber>,
    at: String,
    actor: &'a EventActor,
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<NonZero<u64>>,
    action: &'a str,
    objects: Vec<String>,
    outcome: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<&'a str>,
    details: Vec<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    secrets: BTreeSet<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    services: Vec<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    written: &'a [SecretVersionRef],
    #[serde(skip_serializing_if = "Option::is_none")]
    undo: Option<&'a Undo>,
    facts: &'a Facts,
}

impl Event {
    /// Encodes the event. Only very large events take more than one line.
    pub fn lines(&self) -> Vec<String> {
        let whole = self.line(None);
        if whole.len() <= MAX_LINE_BYTES {
            return vec![whole];
        }
        self.part_lines()
    }

    pub(super) fn part_lines(&self) -> Vec<String> {
        let parts = self.split();
        let of = parts.len();
        (1..).zip(parts).map(|(number, part)| part.line(Some(PartNumber { number, of }))).collect()
    }

    pub(super) fn line(&self, part: Option<PartNumber>) -> String {
        let refusal = self.facts.refusal.as_ref();
        let mut names = self.facts.services().map(|service| service.name.as_str());
        let (service, services) = if self.is_service_apply() {
            (None, names.collect())
        } else {
            (names.find(|name| !name.is_empty()), Vec::new())
        };
        let line = ChangeLine {
            index: self.index,
            part,
            at: format_time(self.at),
            actor: &self.actor,
            via: NonZero::new(self.via),
            action: &self.action,
            objects: self.facts.objects.iter().map(ToString::to_string).collect(),
            outcome: if refusal.is_some() { "refused" } else { "done" },
            why: refusal.and_then(|refusal| refusal.text.as_deref()),
            details: self.details(),
            secrets: self.facts.secrets.iter().map(|secret| secret.name.as_str()).collect(),
            service,
            services,
            written: &self.written,
            undo: (!self.undo.is_empty()).then_some(&self.undo),
            facts: &self.facts,
        };
        // Serialisation can fail only for map keys and floats, and these types have neither.
        serde_json::to_string(&line).unwrap_or_default()
    }
}

/// Formats nanoseconds since the Unix epoch as RFC 3339.
pub fn format_time(nanos: u64) -> String {
    humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string()
}
