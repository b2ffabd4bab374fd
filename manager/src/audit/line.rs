//! The lines that are not about a command, as JSON, before the chain adds their numbers and hashes.

use std::num::NonZero;

use keyhole_audit::{
    CHANGE_START, EventActor, Facts, Read, SecretRef, SecretVersionRef, format_time, parse_time,
    truncate_chars,
};
use keyhole_domain::Timestamp;
use keyhole_wire::chain::{ChainHead, hex, unhex};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::clock;
use crate::store::StoreIdentity;

/// A checkpoint: the last line that an audit log had at a certain time, as reported to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// The last line at that time.
    pub head: ChainHead,
    /// The time, in nanoseconds since 1970.
    pub at: u64,
}

/// What has happened without a change of the replicated state.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Event<'a> {
    Refused {
        at: String,
        actor: EventActor,
        /// The manager that forwarded the request.
        #[serde(skip_serializing_if = "Option::is_none")]
        via: Option<NonZero<u64>>,
        action: &'a str,
        why: &'a str,
        /// Only if the request has named secrets that exist.
        #[serde(skip_serializing_if = "Option::is_none")]
        facts: Option<Facts>,
        /// How many refusals before this one have no line of their own.
        suppressed: u64,
    },
    Login {
        at: String,
        actor: EventActor,
        address: &'a str,
    },
    Unlocked {
        at: String,
        actor: EventActor,
        /// The program of `--unlock-with`, if no person has given the key.
        #[serde(skip_serializing_if = "Option::is_none")]
        program: Option<&'a str>,
    },
    SameValues {
        at: String,
        actor: EventActor,
        action: &'a str,
        /// Each secret with the version that has the value.
        objects: Vec<String>,
        values: &'a [SecretVersionRef],
    },
    OtherValues {
        at: String,
        actor: EventActor,
        action: &'a str,
        facts: Facts,
    },
    Backup {
        at: String,
        actor: EventActor,
        /// Empty if the backup is encrypted with a passphrase.
        recipients: &'a [String],
    },
    NodeAudit(NodeHead<'a>),
    Read(&'a Read),
    Returned {
        at: String,
        node: &'a str,
        address: &'a str,
    },
    LostReads {
        at: String,
        node: &'a str,
        count: u64,
    },
}

/// The last line of a node's audit log at a certain time.
#[derive(Serialize, Deserialize)]
struct NodeHead<'a> {
    at: &'a str,
    node: &'a str,
    line: u64,
    hash: &'a str,
}

#[derive(Serialize)]
struct LostLines {
    lost: u64,
    at: String,
}

#[derive(Serialize)]
struct SuppressedLines {
    suppressed: u64,
    at: String,
}

/// The number of the files' format. It goes up only when an older version of keyhole would misread
/// the new format.
pub(super) const FORMAT: u32 = 1;

/// The content of a file's first line. A node also writes such a line when it continues a file.
#[derive(Serialize, Deserialize)]
pub(super) struct FileStart {
    /// 0 for a node, whose files have no numbers.
    #[serde(default)]
    pub(super) number: u32,
    /// Old files have no format number. Their format is 1.
    #[serde(default = "first_format")]
    pub(super) format: u32,
    at: String,
    pub(super) cluster: String,
    #[serde(alias = "node")]
    pub(super) manager: String,
    #[serde(default)]
    pub(super) member: u64,
    /// The hash of the last line in the previous file.
    follows: String,
}

const fn first_format() -> u32 {
    1
}

impl FileStart {
    /// Whether a newer version of keyhole wrote the file.
    pub(super) fn is_newer(&self) -> bool {
        self.format > FORMAT
    }

    pub(super) fn follows(&self) -> Option<[u8; 32]> {
        unhex(self.follows.as_bytes())
    }
}

/// Says that the bytes before this line are a torn line, left by a crash and not part of the chain.
#[derive(Serialize, Deserialize, PartialEq, Eq)]
pub(super) struct UnchainedLine {
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

/// Says that the lines `from` to `to` are missing. The cluster has a checkpoint of the last of
/// them, so they existed once.
#[derive(Serialize, Deserialize)]
pub(super) struct MissingLines {
    from: u64,
    to: u64,
    at: String,
}

/// Says that the line with this number was changed, because it differs from its checkpoint in the
/// cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct RewrittenLine {
    pub(super) line: u64,
    at: String,
}

/// Says that an earlier line does not match the store. That line has a change with this log index.
/// The store has a different change at this index, or none.
#[derive(Serialize, Deserialize)]
pub(super) struct UnknownLine {
    pub(super) index: u64,
    at: String,
}

/// Says that a snapshot has replaced the changes with these log indexes. So these changes have no
/// lines here.
#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotLine {
    pub(super) from: u64,
    pub(super) to: u64,
    at: String,
}

/// Says that the writer has removed the lines up to this number: a manager because they were older than
/// `--audit-keep`, and a node because it keeps only a few files.
#[derive(Serialize, Deserialize)]
pub(super) struct RemovedLines {
    pub(super) line: u64,
    at: String,
}

/// A line about the audit log itself, and not about a change or a refusal.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MetaLine {
    File(FileStart),
    Unchained(UnchainedLine),
    Missing(MissingLines),
    Rewritten(RewrittenLine),
    Unknown(UnknownLine),
    Snapshot(SnapshotLine),
    Removed(RemovedLines),
}

/// The largest number of characters in a text that a caller can influence. Without a limit, such a
/// text could be as long as the caller's whole request.
const MAX_REASON_CHARS: usize = 500;

fn time(at: Timestamp) -> String {
    format_time(at.0)
}

/// Encodes a value as JSON. This cannot fail for the types in this module.
fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// Whether this is a further part of the change in the line before it.
pub(super) fn continues_change(line: &str) -> bool {
    let after_index = line.strip_prefix(CHANGE_START).and_then(|rest| rest.split_once(','));
    let number = after_index.and_then(|(_, rest)| rest.strip_prefix("\"part\":{\"number\":"));
    number.is_some_and(|number| !number.starts_with("1,"))
}

pub(super) fn refusal(
    actor: EventActor,
    via: Option<NonZero<u64>>,
    action: &str,
    reason: &str,
    secrets: Vec<SecretRef>,
    suppressed: u64,
) -> String {
    let at = time(clock::now());
    let reason = &truncate_chars(reason, MAX_REASON_CHARS);
    let facts = (!secrets.is_empty()).then(|| Facts::about(secrets).denied());
    json(&Event::Refused { at, actor, via, action, why: reason, facts, suppressed })
}

pub(super) fn login(actor: EventActor, address: &str) -> String {
    json(&Event::Login { at: time(clock::now()), actor, address })
}

pub(super) fn unlocked(actor: EventActor, program: Option<&str>) -> String {
    json(&Event::Unlocked { at: time(clock::now()), actor, program })
}

pub(super) fn same_values(actor: EventActor, action: &str, values: &[SecretVersionRef]) -> String {
    let objects = values.iter().map(ToString::to_string).collect();
    json(&Event::SameValues { at: time(clock::now()), actor, action, objects, values })
}

pub(super) fn other_values(actor: EventActor, action: &str, secrets: &[SecretRef]) -> String {
    let facts = Facts::about(secrets.to_vec());
    json(&Event::OtherValues { at: time(clock::now()), actor, action, facts })
}

pub(super) fn backup(actor: EventActor, recipients: &[String]) -> String {
    json(&Event::Backup { at: time(clock::now()), actor, recipients })
}

pub(super) fn read(read: &Read) -> String {
    json(&Event::Read(read))
}

pub(super) fn returned(node: &str, address: &str) -> String {
    json(&Event::Returned { at: time(clock::now()), node, address })
}

pub(super) fn lost_reads(node: &str, count: u64) -> String {
    json(&Event::LostReads { at: time(clock::now()), node, count })
}

pub(super) fn node_audit(node: &str, head: &ChainHead) -> String {
    let at = &time(clock::now());
    let hash = &hex(&head.hash);
    json(&Event::NodeAudit(NodeHead { at, node, line: head.seq, hash }))
}

/// Reads a line that [`node_audit`] has written: the node's id, and the last line of its audit log.
pub(super) fn node_head(body: &[u8]) -> Option<(String, Checkpoint)> {
    #[derive(Deserialize)]
    struct Line<'a> {
        #[serde(borrow)]
        node_audit: NodeHead<'a>,
    }
    if !body.starts_with(b"{\"node_audit\":") {
        return None;
    }
    let line = [body, b"}"].concat();
    let NodeHead { at, node, line: seq, hash } =
        serde_json::from_slice::<Line>(&line).ok()?.node_audit;
    let at = parse_time(at)?;
    Some((
        node.to_owned(),
        Checkpoint { head: ChainHead { seq, hash: unhex(hash.as_bytes())? }, at },
    ))
}

pub(super) fn lost(lines: u64) -> String {
    json(&LostLines { lost: lines, at: time(clock::now()) })
}

pub(super) fn suppressed(refusals: u64) -> String {
    json(&SuppressedLines { suppressed: refusals, at: time(clock::now()) })
}

pub(super) fn file(number: u32, writer: &StoreIdentity, before: &ChainHead) -> String {
    json(&MetaLine::File(FileStart {
        number,
        format: FORMAT,
        at: time(clock::now()),
        cluster: writer.cluster.clone(),
        manager: writer.manager.clone(),
        member: writer.member,
        follows: hex(&before.hash),
    }))
}

pub(super) fn unchained(bytes: &[u8]) -> String {
    json(&MetaLine::Unchained(UnchainedLine::new(
        bytes.len() as u64,
        Sha256::new_with_prefix(bytes),
    )))
}

pub(super) fn missing(from: u64, to: u64) -> String {
    json(&MetaLine::Missing(MissingLines { from, to, at: time(clock::now()) }))
}

pub(super) fn snapshot(from: u64, to: u64) -> String {
    json(&MetaLine::Snapshot(SnapshotLine { from, to, at: time(clock::now()) }))
}

pub(super) fn rewritten(line: u64) -> String {
    json(&MetaLine::Rewritten(RewrittenLine { line, at: time(clock::now()) }))
}

pub(super) fn unknown(index: u64) -> String {
    json(&MetaLine::Unknown(UnknownLine { index, at: time(clock::now()) }))
}

pub(super) fn removed(line: u64) -> String {
    json(&MetaLine::Removed(RemovedLines { line, at: time(clock::now()) }))
}

impl UnchainedLine {
    pub(super) fn new(bytes: u64, hash: Sha256) -> Self {
        Self { bytes, sha256: hex(&hash.finalize().into()) }
    }
}

impl MetaLine {
    fn parse_node_line(event: &str, line: &[u8]) -> Option<Self> {
        match event {
            "file" => serde_json::from_slice(line).ok().map(Self::File),
            "unchained" => serde_json::from_slice(line).ok().map(Self::Unchained),
            "removed" => serde_json::from_slice(line).ok().map(Self::Removed),
            _ => None,
        }
    }

    /// Parses a line without its hash. Returns `None` if the line is not about the audit log
    /// itself.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        /// A line of this kind, which may also have other fields.
        #[derive(Deserialize)]
        struct Line {
            #[serde(flatten)]
            of: MetaLine,
        }
        if let Some(event) = event(body) {
            return Self::parse_node_line(event, &[body, b"}"].concat());
        }
        let known = ["file", "unchained", "missing", "rewritten", "unknown", "snapshot", "removed"];
        let first = body.strip_prefix(b"{\"")?.split(|byte| *byte == b'"').next()?;
        if !known.iter().any(|key| key.as_bytes() == first) {
            return None;
        }
        serde_json::from_slice::<Line>(&[body, b"}"].concat()).ok().map(|line| line.of)
    }
}

/// The `event` in a node's line. `None` for the lines of managers.
fn event(body: &[u8]) -> Option<&str> {
    let mut strings = body.strip_prefix(b"{\"at\":\"")?.splitn(6, |byte| *byte == b'"');
    if strings.nth(2)? != b"event" {
        return None;
    }
    std::str::from_utf8(strings.nth(1)?).ok()
}

/// The log index in the line of a change; `None` for other lines.
pub(super) fn index(line: &[u8]) -> Option<u64> {
    let rest = line.strip_prefix(CHANGE_START.as_bytes())?;
    let end = rest.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(rest.len());
    std::str::from_utf8(rest.get(..end)?).ok()?.parse().ok()
}
