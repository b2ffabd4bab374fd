//! Reads the lines of a period, the newest file first, and finds where lines are missing.
//!
//! Invariant: whatever could hide a line of the period becomes a [`ScannedLine::Gap`].

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use keyhole_wire::chain::ChainedLine;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::audit::line::{ReadLine, Who, nanos};
use crate::audit::parts::{PartNumber, append_grants};
use crate::audit::{files, next_line, open};
use keyhole_state::{AuditValue, Undo};

/// Which lines a gap may hide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingLines {
    /// Changes, which the other managers have, too.
    Changes,
    Reads,
    All,
}

/// Something may be missing up to a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) until: u64,
    pub(super) hidden: MissingLines,
    pub(super) why: &'static str,
}

/// A change, or a line of one manager about an operator.
#[derive(Debug, Deserialize)]
pub(super) struct ActionLine {
    #[serde(default)]
    pub(super) index: u64,
    /// `None` if the line has the whole change.
    pub(super) part: Option<PartNumber>,
    #[serde(deserialize_with = "nanos")]
    pub(super) at: u64,
    pub(super) actor: Who,
    #[serde(default)]
    pub(super) action: String,
    #[serde(default)]
    pub(super) objects: Vec<String>,
    pub(super) why: Option<String>,
    /// `None` in the lines of releases before 0.3.
    pub(super) details: Option<Vec<String>>,
    #[serde(default)]
    pub(super) secrets: Vec<String>,
    #[serde(default)]
    pub(super) service: String,
    /// In the place of `service`, if one command was for several.
    #[serde(default)]
    pub(super) services: Vec<String>,
    #[serde(default)]
    pub(super) written: Vec<AuditValue>,
    #[serde(default)]
    pub(super) undo: Undo,
}

impl ActionLine {
    fn is_followed_by(&self, next: &Self) -> bool {
        let expected =
            self.part.map(|part| PartNumber { number: part.number.saturating_add(1), ..part });
        self.index == next.index && expected == next.part
    }

    fn append(&mut self, next: Self) {
        let Self { part, objects, details, secrets, services, written, undo, .. } = next;
        self.part = part;
        self.objects.extend(objects);
        self.details.get_or_insert_default().extend(details.into_iter().flatten());
        self.secrets.extend(secrets);
        self.services.extend(services);
        self.written.extend(written);
        self.undo.tasks.extend(undo.tasks);
        self.undo.replaced.extend(undo.replaced);
        undo.grants.into_iter().for_each(|change| append_grants(&mut self.undo.grants, change));
    }
}

/// Puts the parts of a change together again.
#[derive(Default)]
struct PartJoiner(Option<ActionLine>);

impl PartJoiner {
    /// Returns the change when it is complete. Sets `is_damaged` if a part is missing.
    fn join(&mut self, line: ActionLine, is_damaged: &mut bool) -> Option<ActionLine> {
        let change = match self.0.take() {
            Some(mut begun) if begun.is_followed_by(&line) => {
                begun.append(line);
                begun
            }
            begun => {
                *is_damaged |= begun.is_some() || line.part.is_some_and(|part| part.number != 1);
                line
            }
        };
        if change.part.is_some_and(|part| part.number < part.of) {
            self.0 = Some(change);
            return None;
        }
        Some(change)
    }
}

/// A line that a question may need.
#[derive(Debug)]
pub(super) enum ScannedLine {
    Change(ActionLine),
    Backup(ActionLine),
    SameValues(ActionLine),
    /// A request without the right.
    Refused(ActionLine),
    Read(ReadLine),
    Gap(Gap),
}

#[derive(Deserialize)]
struct Dated {
    #[serde(deserialize_with = "nanos")]
    at: u64,
}

#[derive(Deserialize)]
struct OtherLine {
    read: Option<ReadLine>,
    backup: Option<ActionLine>,
    same_values: Option<ActionLine>,
    refused: Option<ActionLine>,
    file: Option<Dated>,
    snapshot: Option<Dated>,
    missing: Option<Dated>,
    rewritten: Option<Dated>,
    unknown: Option<Dated>,
    lost_reads: Option<Dated>,
    lost: Option<IgnoredAny>,
    at: Option<String>,
}

/// The time and the meaning of a line. `Ok(None)` for a line that no question needs.
pub(super) fn parse(bytes: &[u8]) -> serde_json::Result<Option<(u64, Option<ScannedLine>)>> {
    if bytes.starts_with(b"{\"index\":") {
        let line: ActionLine = serde_json::from_slice(bytes)?;
        return Ok(Some((line.at, Some(ScannedLine::Change(line)))));
    }
    let line: OtherLine = serde_json::from_slice(bytes)?;
    let gap = |dated: Option<Dated>, hidden, why| {
        dated.map(|Dated { at }| (at, Some(ScannedLine::Gap(Gap { until: at, hidden, why }))))
    };
    let lost = line.lost.and(line.at.as_deref()).and_then(crate::audit::line::parse_time);
    let found = [
        line.read.map(|read| (read.at, Some(ScannedLine::Read(read)))),
        line.backup.map(|backup| (backup.at, Some(ScannedLine::Backup(backup)))),
        line.same_values.map(|same| (same.at, Some(ScannedLine::SameValues(same)))),
        line.refused.map(|refused| (refused.at, Some(ScannedLine::Refused(refused)))),
        line.file.map(|file| (file.at, None)),
        gap(line.snapshot, MissingLines::Changes, "got the earlier changes as a snapshot"),
        gap(line.missing, MissingLines::All, "has lost lines of its audit"),
        gap(line.rewritten, MissingLines::All, "has lines that were rewritten"),
        gap(line.unknown, MissingLines::Changes, "has lines of changes that its store lacks"),
        gap(line.lost_reads, MissingLines::Reads, "has a node that could not report all reads"),
        gap(lost.map(|at| Dated { at }), MissingLines::All, "could not write some lines"),
    ];
    Ok(found.into_iter().flatten().next())
}

/// The gap that ends with a change.
fn gap_before(line: &ActionLine) -> Option<Gap> {
    let (hidden, why) = match (&line.details, line.action.as_str()) {
        (None, _) => (MissingLines::All, "ran a release before 0.3"),
        (_, "cluster.restore") => (MissingLines::All, "was restored from a backup"),
        (_, "cluster.force-new") => {
            (MissingLines::All, "began a new cluster without the other managers")
        }
        (Some(details), "node.level") if !details.is_empty() => {
            (MissingLines::Reads, "had a node before 0.3, which reported no reads")
        }
        _ => return None,
    };
    Some(Gap { until: line.at, hidden, why })
}

/// Goes through the lines from `since` on. `pick` sees the lines of each file in their order, and keeps what it needs
/// of them. Then `take` gets the last `most` of these, the newest first.
pub(super) fn scan<T>(
    folder: &Path,
    since: u64,
    most: usize,
    mut pick: impl FnMut(ScannedLine) -> Option<T>,
    mut take: impl FnMut(T) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut files = files(folder)?;
    // Until then, a line that cannot be read may be from any time.
    let mut began = crate::clock::now().0;
    let mut expected = files.last().map_or(1, |(number, _)| *number);
    while let Some((_, path)) = files.pop_if(|(number, _)| *number == expected) {
        let mut picked = VecDeque::new();
        let mut keep = |line| {
            picked.extend(pick(line));
            picked.drain(..picked.len().saturating_sub(most));
        };
        began = scan_file(&path, since, began, &mut keep)?;
        if picked.into_iter().rev().try_for_each(&mut take).is_break() || began < since {
            return Ok(());
        }
        expected -= 1;
    }
    if expected > 0 {
        let gap =
            Gap { until: began, hidden: MissingLines::All, why: "no longer has its older files" };
        pick(ScannedLine::Gap(gap)).map(take);
    }
    Ok(())
}

/// Returns when the file began. `ended` is when the next one did.
fn scan_file(
    path: &Path,
    since: u64,
    ended: u64,
    keep: &mut impl FnMut(ScannedLine),
) -> io::Result<u64> {
    let damaged = |until| {
        ScannedLine::Gap(Gap { until, hidden: MissingLines::All, why: "has damaged lines" })
    };
    let mut reader = open(path)?;
    let mut bytes = Vec::new();
    let mut began = None;
    // The clocks of the managers differ. So all lines count that follow one of the period.
    let mut is_inside = false;
    let mut is_damaged = false;
    let mut previous = None;
    let mut parts = PartJoiner::default();
    loop {
        match next_line(&mut reader, &mut bytes) {
            Ok(true) if bytes.ends_with(b"\n") => {}
            // The manager is just writing this line.
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                is_damaged = true;
                break;
            }
            Err(error) => return Err(error),
        }
        // A crash has left half a line, and the change has got a whole one afterwards.
        is_damaged &= !bytes.starts_with(b"{\"unchained\":");
        if let Some(ChainedLine { head, .. }) = ChainedLine::parse(bytes.trim_ascii_end()) {
            is_damaged |=
                previous.replace(head.seq).is_some_and(|seq: u64| head.seq.wrapping_sub(seq) != 1);
        }
        let parsed = parse(&bytes);
        is_damaged |= parsed.is_err();
        let Ok(Some((at, line))) = parsed else { continue };
        let line = match line {
            Some(ScannedLine::Change(part)) => {
                parts.join(part, &mut is_damaged).map(ScannedLine::Change)
            }
            other => other,
        };
        began.get_or_insert(at);
        is_inside |= at >= since;
        if std::mem::take(&mut is_damaged) && is_inside {
            keep(damaged(at));
        }
        let Some(line) = line.filter(|_| is_inside) else { continue };
        let gap = if let ScannedLine::Change(change) = &line { gap_before(change) } else { None };
        keep(line);
        gap.into_iter().for_each(|gap| keep(ScannedLine::Gap(gap)));
    }
    if is_damaged || parts.0.is_some() {
        keep(damaged(ended));
    }
    Ok(began.unwrap_or(ended))
}
