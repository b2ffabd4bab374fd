//! Finds what was changed, removed, inserted or cut off in the files of an audit log.
//!
//! Invariant: a problem is reported at the first line that shows the problem. Correct lines after
//! it are still recognised as correct.

use std::collections::BTreeMap;
use std::io::{self, BufRead};

use keyhole_wire::chain::{ChainHead, ChainedLine};
use sha2::{Digest, Sha256};

use super::file::file_name;
use super::line::{Checkpoint, FORMAT, FileStart, MetaLine, UnchainedLine};
use super::read::next_line;

/// Something that was found in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub file: String,
    /// The line in the file, counted from 1. 0 means the whole file.
    pub line: u64,
    pub what: String,
}

/// The result of verifying an audit log.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// The id of the manager or node that wrote the audit log.
    pub writer: String,
    /// How many files were read.
    pub files: usize,
    /// How many lines of the chain the files have.
    pub lines: u64,
    /// The last line of the chain.
    pub last: ChainHead,
    /// How many checkpoints match a line in the files.
    pub matching: usize,
    /// The newest checkpoint that matches.
    pub newest: Option<Checkpoint>,
    /// What is wrong.
    pub problems: Vec<Finding>,
    /// What looks odd but is not wrong.
    pub notes: Vec<Finding>,
}

/// Verifies the files of an audit log, which must be given from the oldest to the newest.
pub struct Verifier {
    /// "manager" or "node".
    kind: &'static str,
    /// The checkpoints by the id of the manager or node. `None` if only the chain itself is checked.
    checkpoints: Option<BTreeMap<String, Vec<Checkpoint>>>,
    /// Whether the caller gives all files of the audit log. If so, it is a problem when the first
    /// or the last lines are missing.
    has_all_files: bool,
    /// The checkpoints of this manager that were not compared with a line yet, by line number.
    heads: BTreeMap<u64, Checkpoint>,
    first: Option<u64>,
    /// The lines before the first one, if they are missing.
    gap: Option<Gap>,
    /// The manager has removed the lines up to this number, because of `--audit-keep`.
    removed: u64,
    /// Whether this is expected.
    allows_removal: bool,
    previous: Option<PreviousLine>,
    /// The number of the last file, as its first line gives it.
    number: u32,
    stray: Option<Stray>,
    /// Whether a line differs from its checkpoint. Only the first such line is reported.
    rewritten: bool,
    /// Whether the current file has a newer format, so that its lines are not checked.
    is_newer_format: bool,
    location: Location,
    report: VerifyReport,
}

/// A position in the files, as in a [`Finding`].
#[derive(Clone, Default)]
struct Location {
    file: String,
    line: u64,
}

/// The previous line.
struct PreviousLine {
    seq: u64,
    /// The hash in the line, and the hash that was computed for the line. If only the line or only
    /// its hash was changed, one of the two hashes matches the next line.
    hashes: [[u8; 32]; 2],
}

/// Missing lines before the first line. Only a later line can say whether the manager has removed them.
struct Gap {
    location: Location,
    /// The number of the last missing line.
    to: u64,
    /// The number of the first file.
    file: u32,
    /// How many problems were found before this one.
    after: usize,
}

/// Bytes that are not part of the chain.
struct Stray {
    location: Location,
    bytes: u64,
    hash: Sha256,
    has_newline: bool,
}

impl Verifier {
    /// `checkpoints` has the checkpoints of each manager, by the manager's id. Without
    /// `checkpoints`, only the chain itself is checked. `has_all_files` says whether the caller
    /// gives all files of the audit log. If so, it is a problem when the first or the last lines
    /// are missing.
    #[must_use]
    pub fn new(
        checkpoints: Option<BTreeMap<String, Vec<Checkpoint>>>,
        has_all_files: bool,
    ) -> Self {
        Self {
            kind: "manager",
            checkpoints,
            has_all_files,
            heads: BTreeMap::new(),
            first: None,
            gap: None,
            removed: 0,
            allows_removal: false,
            previous: None,
            number: 0,
            stray: None,
            rewritten: false,
            is_newer_format: false,
            location: Location::default(),
            report: VerifyReport::default(),
        }
    }

    /// As [`Self::new`], for the audit log of a node. A node keeps only a few files, and says so
    /// when it removes one.
    #[must_use]
    pub fn for_node(
        checkpoints: Option<BTreeMap<String, Vec<Checkpoint>>>,
        has_all_files: bool,
    ) -> Self {
        Self { kind: "node", allows_removal: true, ..Self::new(checkpoints, has_all_files) }
    }

    fn is_node(&self) -> bool {
        self.kind == "node"
    }

    /// Accepts that `--audit-keep` has removed old files. Otherwise this is a problem, because an
    /// attacker who controls the manager can write the same line and remove the files.
    pub fn allow_removal(&mut self) {
        self.allows_removal = true;
    }

    /// Reads and verifies the next file.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn verify_file(&mut self, name: &str, mut reader: impl BufRead) -> io::Result<()> {
        if !self.may_precede_chain() {
            self.report_stray();
        }
        self.location = Location { file: name.to_owned(), line: 0 };
        self.is_newer_format = false;
        self.report.files += 1;
        let mut line = Vec::new();
        loop {
            match next_line(&mut reader, &mut line) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    self.report_stray();
                    self.report_problem(format!(
                        "the compressed file cannot be read after this line, because it was \
                         changed or truncated: {error}"
                    ));
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
            self.location.line += 1;
            match line.strip_suffix(b"\n").and_then(ChainedLine::parse) {
                Some(chained) => self.check_line(&chained),
                None if self.is_newer_format => {}
                None => self.add_stray(&line),
            }
        }
    }

    /// Compares the end of the files with the checkpoints, and returns the result.
    #[must_use]
    pub fn finish(mut self) -> VerifyReport {
        match &self.stray {
            Some(stray) if !stray.has_newline => {
                let stray = self.stray.take();
                self.note_stray(
                    stray,
                    &format!(
                        "an incomplete line: the {} is still writing it, or was interrupted",
                        self.kind
                    ),
                );
            }
            _ => self.report_stray(),
        }
        if self.first.is_none() {
            self.report_problem("it contains no audit log lines");
        }
        self.check_truncation();
        if self.is_node() && self.checkpoints.is_some() && self.report.matching == 0 {
            self.location.line = 0;
            self.report_problem(
                "no checkpoint covers these lines; the checkpoints are on the \
                 managers that the node was connected to",
            );
        }
        self.report_gap();
        self.report
    }

    fn report_gap(&mut self) {
        let Some(Gap { location: Location { file, line }, to, file: number, after }) =
            self.gap.take()
        else {
            return;
        };
        if to <= self.removed {
            let reason =
                if self.is_node() { "to make room for new ones" } else { "(--audit-keep)" };
            let what = format!(
                "the log states that the {} removed lines 1 to {to} of the chain {reason}",
                self.kind
            );
            if self.allows_removal {
                self.report.notes.insert(0, Finding { file, line, what });
            } else {
                let what = what + "; if that is expected, verify with --allow-removed";
                self.report.problems.insert(after, Finding { file, line, what });
            }
        } else {
            // Without a line about removed files, the first file must be there.
            let expected = if self.removed == 0 { 1 } else { number };
            let what = describe_missing(self.removed + 1, to, expected, number);
            self.report.problems.insert(after, Finding { file, line, what });
        }
    }

    fn report_problem(&mut self, what: impl Into<String>) {
        let Location { file, line } = self.location.clone();
        self.report.problems.push(Finding { file, line, what: what.into() });
    }

    fn add_stray(&mut self, bytes: &[u8]) {
        let stray = self.stray.get_or_insert_with(|| Stray {
            location: self.location.clone(),
            bytes: 0,
            hash: Sha256::new(),
            has_newline: true,
        });
        stray.bytes += bytes.len() as u64;
        stray.hash.update(bytes);
        stray.has_newline = bytes.ends_with(b"\n");
    }

    fn report_stray(&mut self) {
        if let Some(stray) = self.stray.take() {
            let Location { file, line } = stray.location;
            let or =
                if self.is_node() { ", or an earlier version of Keyhole wrote it" } else { "" };
            let what = format!("not a line of the chain: it was changed or inserted{or}");
            self.report.problems.push(Finding { file, line, what });
        }
    }

    fn note_stray(&mut self, stray: Option<Stray>, what: &str) {
        if let Some(Stray { location: Location { file, line }, .. }) = stray {
            self.report.notes.push(Finding { file, line, what: what.to_owned() });
        }
    }

    fn check_line(&mut self, line: &ChainedLine<'_>) {
        self.report.lines += 1;
        let meta = MetaLine::parse(line.body);
        if !self.is_newer_format
            && let Some(MetaLine::File(start)) = &meta
            && start.is_newer()
        {
            self.is_newer_format = true;
            self.report_problem(format!(
                "the file has format {}, but keyhole {} reads only formats up to {FORMAT}: its \
                 lines were not checked; verify them with the version that wrote them",
                start.format,
                env!("CARGO_PKG_VERSION")
            ));
        }
        if self.is_newer_format {
            // This version may know the format of the next file. Keep this line for that case,
            // because the first line of the next file is checked against it.
            self.previous = Some(PreviousLine { seq: line.head.seq, hashes: [line.head.hash; 2] });
            self.first.get_or_insert(line.head.seq);
            self.report.last = line.head;
            return;
        }
        self.check_meta(line, meta.as_ref());
        if let Some(MetaLine::File(start)) = &meta {
            self.check_file_start(start);
            self.check_link(line, Some(start));
            self.number = start.number;
        } else {
            self.check_link(line, None);
        }
    }

    /// Reports what a line says about the log itself, and any stray bytes that it does not explain.
    fn check_meta(&mut self, line: &ChainedLine<'_>, meta: Option<&MetaLine>) {
        match meta {
            Some(MetaLine::Unchained(recorded)) => match self.stray.take() {
                Some(stray) if UnchainedLine::new(stray.bytes, stray.hash.clone()) == *recorded => {
                    self.note_stray(
                        Some(stray),
                        &format!(
                            "an incomplete line left by an interrupted {}, as a later line \
                             confirms",
                            self.kind
                        ),
                    );
                }
                other => {
                    self.stray = other;
                    self.report_stray();
                    self.report_problem(
                        "this line refers to an incomplete line before it, which is missing or was \
                         changed",
                    );
                }
            },
            Some(MetaLine::Rewritten(rewritten)) => {
                self.report_stray();
                self.report_problem(format!(
                    "the manager found here that the files had been rewritten: line {} of the chain was different",
                    rewritten.line
                ));
            }
            Some(MetaLine::Unknown(unknown)) => {
                self.report_stray();
                self.report_problem(format!(
                    "the manager found here that the change of index {} is in the audit log, but \
                     not in its database: either that line was inserted, or an older database was \
                     restored",
                    unknown.index
                ));
            }
            Some(MetaLine::Snapshot(skipped)) => {
                self.report_stray();
                let Location { file, line } = self.location.clone();
                let what = format!(
                    "the changes of index {} to {} came in a snapshot: see the other managers' \
                     audit logs",
                    skipped.from, skipped.to
                );
                self.report.notes.push(Finding { file, line, what });
            }
            Some(MetaLine::Removed(removed)) => {
                self.report_stray();
                self.removed = self.removed.max(removed.line);
            }
            Some(MetaLine::File(_)) if line.head.seq == 1 && self.may_precede_chain() => {
                let stray = self.stray.take();
                self.note_stray(stray, "lines without hashes, from an earlier version of Keyhole");
            }
            // The file may begin with a torn line. Do not report it yet, because the
            // line that explains it comes only after this line.
            Some(MetaLine::File(_)) => {}
            _ => self.report_stray(),
        }
    }

    /// Whether lines without hashes may be from the time before the chain. Only nodes had such a time.
    fn may_precede_chain(&self) -> bool {
        self.is_node() && self.previous.is_none()
    }

    fn check_file_start(&mut self, start: &FileStart) {
        if self.is_node() {
            // A node that joined another cluster continues the chain under its new id.
            let checkpoints = self
                .checkpoints
                .as_mut()
                .and_then(|checkpoints| checkpoints.remove(&start.manager));
            let heads = checkpoints
                .into_iter()
                .flatten()
                .map(|checkpoint| (checkpoint.head.seq, checkpoint));
            self.heads.extend(heads);
            self.report.writer.clone_from(&start.manager);
        } else if self.report.writer.is_empty() {
            self.report.writer.clone_from(&start.manager);
            let checkpoints =
                self.checkpoints.as_ref().map(|checkpoints| checkpoints.get(&start.manager));
            match checkpoints {
                Some(Some(heads)) => {
                    self.heads =
                        heads.iter().map(|checkpoint| (checkpoint.head.seq, *checkpoint)).collect();
                }
                Some(None) => self.report_problem(format!(
                    "the cluster that you queried has no manager {} of cluster {}; use --offline \
                     to check only the files",
                    start.manager, start.cluster
                )),
                None => {}
            }
        } else if self.report.writer != start.manager {
            self.report_problem(format!(
                "the lines from here on belong to the audit log of another manager, {}",
                start.manager
            ));
        }
    }

    /// Checks a line against the previous line.
    fn check_link(&mut self, line: &ChainedLine<'_>, start: Option<&FileStart>) {
        let ChainHead { seq, hash } = line.head;
        let mut computed = hash;
        match self.previous.take() {
            None => {
                let previous = start.and_then(FileStart::follows);
                if seq > 1 && self.has_all_files {
                    self.gap = Some(Gap {
                        location: self.location.clone(),
                        to: seq - 1,
                        file: start.map_or(1, |start| start.number),
                        after: self.report.problems.len(),
                    });
                }
                match previous {
                    Some(previous) => computed = line.hash_after(&previous),
                    None => self.report_problem(
                        "the first line cannot be verified, because it does not include the \
                         previous line's hash",
                    ),
                }
                if computed != hash {
                    self.report_problem("it was changed: its hash does not match");
                }
            }
            Some(previous) if seq <= previous.seq => {
                self.report_problem(format!(
                    "line {seq} of the chain comes after line {}: it was inserted or moved",
                    previous.seq
                ));
                self.previous = Some(previous);
                return;
            }
            Some(previous) if seq > previous.seq + 1 => {
                let next = self.number.saturating_add(1);
                let file = start.map_or(next, |start| start.number);
                self.report_problem(describe_missing(previous.seq + 1, seq - 1, next, file));
            }
            Some(previous) => {
                let is_linked =
                    previous.hashes.iter().any(|previous| line.hash_after(previous) == hash);
                if !is_linked {
                    computed =
                        previous.hashes.first().map_or(hash, |previous| line.hash_after(previous));
                    self.report_problem(
                        "it was changed, or the line before it was: its hash does not match",
                    );
                }
            }
        }
        self.previous = Some(PreviousLine { seq, hashes: [hash, computed] });
        self.first.get_or_insert(seq);
        self.report.last = line.head;
        self.check_checkpoint(line.head);
    }

    /// Compares a line with its checkpoint, if it has one.
    fn check_checkpoint(&mut self, head: ChainHead) {
        match self.heads.remove(&head.seq) {
            Some(checkpoint) if checkpoint.head == head => {
                self.report.matching += 1;
                self.report.newest = Some(checkpoint);
            }
            Some(checkpoint) if !self.rewritten => {
                self.rewritten = true;
                let since = match &self.report.newest {
                    Some(good) => format!("after line {} of the chain", good.head.seq),
                    None => "at or before this line".to_owned(),
                };
                self.report_problem(format!(
                    "line {} of the chain does not match the checkpoint from {}: the files were \
                     rewritten {since}",
                    checkpoint.head.seq,
                    format_time(checkpoint.at)
                ));
            }
            _ => {}
        }
    }

    /// Reports that lines were cut off at the end of the files. A checkpoint shows this if its line
    /// number is higher than that of the last line.
    fn check_truncation(&mut self) {
        let last = self.report.last.seq;
        let Some((seq, checkpoint)) = self.heads.last_key_value().filter(|(seq, _)| **seq > last)
        else {
            return;
        };
        let at = format_time(checkpoint.at);
        if self.has_all_files {
            let what = "truncated: the files end";
            self.report_problem(format!(
                "{what} at line {last} of the chain, but line {seq} existed at {at}"
            ));
        } else {
            // This is only a note, because the operator may have left out later files on purpose.
            let what = format!(
                "these files end at line {last} of the chain, but line {seq} existed at {at}: \
                 unless you omitted a later file, the log was truncated"
            );
            let Location { file, line } = self.location.clone();
            self.report.notes.push(Finding { file, line, what });
        }
    }
}

/// Says that lines are missing before a line in the file with the number `file`, where the file
/// `expected` should be.
fn describe_missing(from: u64, to: u64, expected: u32, file: u32) -> String {
    let lines = if from == to {
        format!("line {from} of the chain is")
    } else {
        format!("lines {from} to {to} of the chain are")
    };
    let last = file.saturating_sub(1);
    let files = match expected {
        first if first > last => String::new(),
        first if first == last => format!("; {} was not found", file_name(first)),
        first => format!("; {} to {} were not found", file_name(first), file_name(last)),
    };
    format!("{lines} missing before it{files}")
}

fn format_time(nanos: u64) -> String {
    use std::time::{Duration, UNIX_EPOCH};
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string()
}
