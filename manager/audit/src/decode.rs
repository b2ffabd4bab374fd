//! Decodes the lines of an audit file in order.
//!
//! Invariant: a line that reports missing lines, or that cannot be parsed, becomes a [`Gap`].

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::encode::{CHANGE_START, format_time};
use super::event::{ChangeKind, Event, EventActor, Facts, Format, Object};
use super::gap::{Gap, Missing};
use super::legacy::{self, TextFields};
use super::parts::PartNumber;
use super::undo::Undo;
use super::value::SecretVersionRef;

/// A decoded line.
#[derive(Debug)]
pub enum Entry {
    /// A command, which every manager logs.
    Change(Event),
    /// A request that only the receiving manager logs: a login, the start of a backup, a compared value, or
    /// a denied request.
    Request(Event),
    /// A read, which only the node's manager logs.
    Read(Read),
    /// Some lines may be missing.
    Gap(Gap),
}

/// The first read of a day, as a node has reported it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Read {
    /// When the manager received the report.
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub at: u64,
    /// The time of the read, by the node's clock.
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub first: u64,
    pub node: String,
    pub hostname: String,
    pub service: String,
    pub secret: String,
    pub version: u64,
    pub program: String,
    pub outcome: String,
    /// The user who has started the task with `keyhole run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_uid: Option<u32>,
    /// If `program` stands for several programs, the running total of their opens. Otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub count: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<SecretVersionRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field_of: Option<String>,
    /// The secret was removed before the report arrived, so its inputs are unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

/// The kinds of lines that a query needs besides operator commands. They make up most of the log,
/// so the decoder skips unneeded ones without parsing them.
#[derive(Debug, Clone, Copy)]
pub struct LineKinds {
    /// What nodes have read.
    pub reads: bool,
    /// The starts and ends of tasks.
    pub tasks: bool,
}

/// The line of a command or a request, with the fields of all releases.
#[derive(Deserialize)]
struct EventLine {
    #[serde(default)]
    index: u64,
    part: Option<PartNumber>,
    #[serde(deserialize_with = "read_time")]
    at: u64,
    actor: EventActor,
    #[serde(default)]
    via: u64,
    action: Option<String>,
    #[serde(default)]
    objects: Vec<String>,
    why: Option<String>,
    details: Option<Vec<String>>,
    #[serde(default)]
    secrets: Vec<String>,
    service: Option<String>,
    #[serde(default)]
    written: Vec<SecretVersionRef>,
    #[serde(default)]
    undo: Undo,
    facts: Option<Facts>,
    /// Only in `same_values`.
    values: Option<Vec<SecretVersionRef>>,
    /// Only in `refused`.
    #[serde(default)]
    suppressed: u64,
}

#[derive(Deserialize)]
struct Timestamped {
    #[serde(deserialize_with = "read_time")]
    at: u64,
}

#[derive(Deserialize)]
struct OtherLine {
    read: Option<Read>,
    backup: Option<EventLine>,
    login: Option<EventLine>,
    same_values: Option<EventLine>,
    other_values: Option<EventLine>,
    refused: Option<EventLine>,
    file: Option<Timestamped>,
    snapshot: Option<Timestamped>,
    missing: Option<Timestamped>,
    rewritten: Option<Timestamped>,
    unknown: Option<Timestamped>,
    lost_reads: Option<Timestamped>,
    lost: Option<IgnoredAny>,
    suppressed: Option<IgnoredAny>,
    at: Option<String>,
}

/// The result of decoding one line.
#[derive(Debug, Default)]
pub struct Decoded {
    /// `None` if the line was not parsed.
    pub at: Option<u64>,
    /// The line's entry, followed by a gap that ends at this line.
    pub entries: [Option<Entry>; 2],
    /// Whether the line is malformed, or an earlier part of its event is missing.
    pub is_damaged: bool,
}

impl Decoded {
    fn new(at: u64, entry: Option<Entry>) -> Self {
        Self { at: Some(at), entries: [entry, None], is_damaged: false }
    }

    fn request(event: Event) -> Self {
        Self::new(event.at, Some(Entry::Request(event)))
    }
}

/// Decodes the lines of one file.
pub struct Decoder {
    line_kinds: LineKinds,
    /// The parts of a large event so far.
    partial: Option<EventLine>,
}

/// Nodes of a lower level reported no reads.
const REPORTED_READS_LEVEL: u32 = 2;
const SUPPRESSED: &str = "did not log every refused request, because there were too many";

impl Decoder {
    pub fn new(line_kinds: LineKinds) -> Self {
        Self { line_kinds, partial: None }
    }

    /// Whether more parts of a split event are expected.
    pub fn is_inside_event(&self) -> bool {
        self.partial.is_some()
    }

    /// Decodes the next line, unless it is of a kind that is not needed.
    pub fn decode(&mut self, line: &[u8]) -> Decoded {
        let LineKinds { reads, tasks } = self.line_kinds;
        if (!reads && line.starts_with(b"{\"read\":")) || (!tasks && is_task_event(line)) {
            return Decoded::default();
        }
        self.decode_any(line)
    }

    /// Decodes the next line, whatever its kind.
    pub fn decode_any(&mut self, line: &[u8]) -> Decoded {
        let decoded = if line.starts_with(CHANGE_START.as_bytes()) {
            serde_json::from_slice(line).map(|line| self.decode_change(line))
        } else {
            serde_json::from_slice(line).map(OtherLine::decoded)
        };
        decoded.unwrap_or(Decoded { is_damaged: true, ..Decoded::default() })
    }

    fn decode_change(&mut self, line: EventLine) -> Decoded {
        let mut decoded = Decoded { at: Some(line.at), ..Decoded::default() };
        let line = match self.partial.take() {
            Some(mut partial)
                if partial.index == line.index
                    && partial.part.map(PartNumber::next) == line.part =>
            {
                partial.append(line);
                partial
            }
            partial => {
                decoded.is_damaged =
                    partial.is_some() || line.part.is_some_and(|part| part.number != 1);
                line
            }
        };
        if line.part.is_some_and(|part| part.number < part.of) {
            self.partial = Some(line);
        } else {
            let event = line.into_event();
            let gap = gap_before(&event);
            decoded.entries = [Some(Entry::Change(event)), gap.map(Entry::Gap)];
        }
        decoded
    }
}

impl EventLine {
    fn append(&mut self, next: Self) {
        self.part = next.part;
        self.objects.extend(next.objects);
        self.details.get_or_insert_default().extend(next.details.into_iter().flatten());
        self.secrets.extend(next.secrets);
        self.written.extend(next.written);
        self.undo.tasks.extend(next.undo.tasks);
        self.undo.replaced.extend(next.undo.replaced);
        for change in next.undo.grants {
            self.undo.append_grants(change);
        }
        if let (Some(facts), Some(next)) = (&mut self.facts, next.facts) {
            facts.append(next);
        }
    }

    fn into_event(self) -> Event {
        // The line that marks the start of a backup has no action.
        let action = self.action.unwrap_or_else(|| "cluster.backup".to_owned());
        let mut event = Event {
            via: self.via,
            written: self.written,
            undo: self.undo,
            ..Event::new(self.index, self.at, self.actor, action)
        };
        match self.facts {
            Some(facts) => {
                event.facts = facts;
                if let Some(refusal) = &mut event.facts.refusal {
                    refusal.text = self.why;
                }
            }
            None => {
                let Self { objects, why, details, secrets, service, .. } = self;
                legacy::recover_facts(
                    &mut event,
                    TextFields { objects, why, details, secrets, service },
                );
            }
        }
        event
    }

    fn into_same_values(mut self) -> Event {
        let values = self.values.take().unwrap_or_else(|| {
            self.objects.iter().filter_map(|text| legacy::parse_version(text)).collect()
        });
        let secrets = values.iter().map(SecretVersionRef::secret_ref).collect();
        let objects = values.into_iter().map(Object::Unchanged).collect();
        Self { facts: Some(Facts { objects, secrets, ..Facts::default() }), ..self }.into_event()
    }
}

impl OtherLine {
    fn decoded(self) -> Decoded {
        if let Some(mut read) = self.read {
            if read.secret_id.is_none() {
                read.field_of = legacy::source_of_field(&read.secret, &read.inputs);
            }
            return Decoded::new(read.at, Some(Entry::Read(read)));
        }
        if let Some(refused) = self.refused {
            let follows_gap = refused.suppressed > 0;
            let gap = Gap::new(refused.at, Missing::Refusals, SUPPRESSED);
            let mut decoded = Decoded::request(refused.into_event());
            if follows_gap {
                decoded.entries[1] = Some(Entry::Gap(gap));
            }
            return decoded;
        }
        if let Some(backup) = self.backup {
            return Decoded::request(backup.into_event());
        }
        if let Some(login) = self.login {
            return Decoded::request(Event::new(
                0,
                login.at,
                login.actor,
                "operator.log-in".to_owned(),
            ));
        }
        if let Some(same) = self.same_values {
            return Decoded::request(same.into_same_values());
        }
        if let Some(other) = self.other_values {
            return Decoded::request(other.into_event());
        }
        if let Some(file) = self.file {
            return Decoded::new(file.at, None);
        }
        match self.into_gap() {
            Some(gap) => Decoded::new(gap.until, Some(Entry::Gap(gap))),
            None => Decoded::default(),
        }
    }

    fn into_gap(self) -> Option<Gap> {
        let at = self.at.as_deref().and_then(parse_time);
        let time = |timestamped: Option<Timestamped>| timestamped.map(|timestamped| timestamped.at);
        let gaps = [
            (time(self.snapshot), Missing::Changes, "received the earlier changes as a snapshot"),
            (time(self.missing), Missing::All, "has lost lines of its audit log"),
            (time(self.rewritten), Missing::All, "has audit log lines that were rewritten"),
            (
                time(self.unknown),
                Missing::Changes,
                "has logged changes that are missing from its database",
            ),
            (time(self.lost_reads), Missing::Reads, "has a node that could not report all reads"),
            (self.lost.and(at), Missing::All, "could not write some lines of its audit log"),
            (self.suppressed.and(at), Missing::Refusals, SUPPRESSED),
        ];
        gaps.into_iter().find_map(|(at, missing, reason)| Some(Gap::new(at?, missing, reason)))
    }
}

/// The gap that an event implies for the time before it.
fn gap_before(event: &Event) -> Option<Gap> {
    let had_old_node = event.facts.changes.iter().any(|change| {
        matches!(change.what, ChangeKind::NodeUpgraded { from_level } if from_level < REPORTED_READS_LEVEL)
    });
    if event.format == Format::ObjectsOnly {
        return Some(Gap::new(event.at, Missing::All, "ran a release before 0.3"));
    }
    if had_old_node {
        let reason = "had a node before 0.3, which reported no reads";
        return Some(Gap::new(event.at, Missing::Reads, reason));
    }
    let (missing, reason) = match &*event.action {
        "cluster.restore" => (Missing::All, "was restored from a backup"),
        "cluster.force-new" => (Missing::All, "started a new cluster without the other managers"),
        "node.join" if !event.undo.tasks.is_empty() => {
            (Missing::Reads, "had a node that was replaced before it could report all reads")
        }
        _ => return None,
    };
    Some(Gap::new(event.at, missing, reason))
}

/// Whether a line has a `task.*` action, judged without parsing it. JSON escapes quotes inside
/// strings, so only the `action` field itself can match.
fn is_task_event(line: &[u8]) -> bool {
    /// In a node's command, `action` lies within this prefix.
    const HEAD_BYTES: usize = 200;
    let head = line.get(..HEAD_BYTES).unwrap_or(line);
    line.starts_with(CHANGE_START.as_bytes())
        && str::from_utf8(head).is_ok_and(|head| head.contains(",\"action\":\"task."))
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn write_time<S: serde::Serializer>(nanos: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_time(*nanos))
}

fn read_time<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    parse_time(<&str>::deserialize(deserializer)?)
        .ok_or_else(|| serde::de::Error::custom("invalid timestamp"))
}

/// The inverse of [`format_time`].
pub fn parse_time(text: &str) -> Option<u64> {
    let at = humantime::parse_rfc3339(text).ok()?.duration_since(std::time::UNIX_EPOCH).ok()?;
    u64::try_from(at.as_nanos()).ok()
}
