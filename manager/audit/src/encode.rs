//! Encodes an event as a JSON line, to which the hash chain later adds a sequence number and a
//! hash.
//!
//! Invariants: a line begins with the event's log index. Below cluster level 3, it is byte for byte
//! what 0.3 writes, so that a manager of either release recognises it after a restart.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use super::event::{Event, EventActor, Facts, Format};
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
    #[serde(flatten)]
    since_0_3: Option<FieldsSince0_3<'a>>,
}

#[derive(Serialize)]
struct FieldsSince0_3<'a> {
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
    #[serde(skip_serializing_if = "Option::is_none")]
    facts: Option<&'a Facts>,
}

impl Event {
    /// Encodes the event. Only very large events take more than one line.
    pub fn lines(&self) -> Vec<String> {
        let whole = self.line(None);
        if whole.len() <= MAX_LINE_BYTES {
            return vec![whole];
        }
        let parts = self.split();
        let of = parts.len();
        (1..).zip(parts).map(|(number, part)| part.line(Some(PartNumber { number, of }))).collect()
    }

    /// Whether `line` is the complete encoding of this event, in this or an earlier release.
    pub fn is_written_as(&self, line: &[u8]) -> bool {
        if line == self.line(None).as_bytes() {
            return true;
        }
        let mut before_0_3 = Self { format: Format::ObjectsOnly, ..self.clone() };
        if let EventActor::Operator { name, .. } = &mut before_0_3.actor {
            name.clear();
        }
        line == before_0_3.line(None).as_bytes()
    }

    fn line(&self, part: Option<PartNumber>) -> String {
        let refusal = self.facts.refusal.as_ref();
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
            since_0_3: (self.format != Format::ObjectsOnly).then(|| self.fields_since_0_3()),
        };
        // Serialisation can fail only for map keys and floats, and these types have neither.
        serde_json::to_string(&line).unwrap_or_default()
    }

    fn fields_since_0_3(&self) -> FieldsSince0_3<'_> {
        let mut names = self.facts.services().map(|service| service.name.as_str());
        let (service, services) = if self.is_service_apply() {
            (None, names.collect())
        } else {
            (names.find(|name| !name.is_empty()), Vec::new())
        };
        FieldsSince0_3 {
            details: self.details(),
            secrets: self.facts.secrets.iter().map(|secret| secret.name.as_str()).collect(),
            service,
            services,
            written: &self.written,
            undo: (!self.undo.is_empty()).then_some(&self.undo),
            facts: (self.format == Format::Typed).then_some(&self.facts),
        }
    }
}

/// Formats nanoseconds since the Unix epoch as RFC 3339.
pub fn format_time(nanos: u64) -> String {
    humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string()
}
