//! The audit log's files. Lines are only appended. When a file is large enough, the next line
//! begins a new file.
//!
//! Invariant: each line of the chain is complete. A crash may leave a torn line, which stays in the
//! file. The next line records its length and hash.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keyhole_wire::chain::{ChainHead, ChainedLine};
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::line::{self, MetaLine};
use super::read;
use crate::store::{StoreIdentity, leave_room};

#[derive(Debug)]
pub(super) struct AuditFile {
    dir: PathBuf,
    /// Whether the directory is on the same disk as its parent directory, where the store is.
    shares_store_disk: bool,
    number: u32,
    file: Arc<File>,
    /// When the file has at least this many bytes, the next line begins a new file.
    limit: u64,
    /// Length of the file up to the end of the last line of the chain.
    chained_len: u64,
    /// Whether the file may have a torn line after `chained_len` bytes.
    torn: bool,
    /// The number and the hash of the last line.
    head: ChainHead,
}

/// The lines that one write has added to the chain.
#[derive(Debug)]
pub(super) struct AppendedLines {
    /// Lines about the file itself. They come first.
    pub(super) notes: Vec<String>,
    pub(super) records: Vec<String>,
}

/// A line of the chain that is about to be written.
struct NewLine {
    text: String,
    head: ChainHead,
    /// The length of the file with this line.
    end: u64,
}

impl AuditFile {
    /// Opens the newest file, or creates the first one.
    pub(super) fn open(dir: &Path, limit: u64) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let files = files(dir)?;
        let mut newest = None;
        let mut head = None;
        for (_, path) in files.iter().rev() {
            let found = FileSummary::scan(path)?;
            head = found.head;
            newest.get_or_insert((found.chained_len, found.is_closed));
            if head.is_some() {
                break;
            }
        }
        let number = files.last().map_or(1, |(number, _)| *number);
        let (number, chained_len) = match newest.unwrap_or((0, false)) {
            (_, true) => (number.saturating_add(1), 0),
            (chained_len, false) => (number, chained_len),
        };

        let file = append_to(dir, number)?;
        let parent = match dir.parent() {
            Some(parent) if !parent.is_empty() => parent,
            _ => Path::new("."),
        };
        for dir in [dir, parent] {
            File::open(dir)?.sync_all()?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            shares_store_disk: file.metadata()?.dev() == parent.metadata()?.dev(),
            number,
            torn: file.metadata()?.len() > chained_len,
            file: Arc::new(file),
            limit,
            chained_len,
            head: head.unwrap_or_default(),
        })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The number of the file that is written now.
    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// The path of the file that is written now.
    pub(super) fn path(&self) -> PathBuf {
        path(&self.dir, self.number)
    }

    /// As [`Self::path`], for messages.
    pub(super) fn name(&self) -> String {
        self.path().display().to_string()
    }

    /// Whether the file that is written now has no line yet.
    pub(super) fn is_empty(&self) -> bool {
        self.chained_len == 0
    }

    /// Fails if the rest of the disk is reserved for the store.
    pub(super) fn check_free_space(&self) -> io::Result<()> {
        if self.shares_store_disk { leave_room(&self.file) } else { Ok(()) }
    }

    /// The last line, and the file with this line. All earlier files are already synced to disk.
    pub(super) fn head_and_file(&self) -> (ChainHead, Arc<File>) {
        (self.head, self.file.clone())
    }

    /// Looks for line number `seq` in the files. `None` if they do not have it.
    pub(super) fn find_line(&self, seq: u64) -> io::Result<Option<ChainHead>> {
        for (_, path) in files(&self.dir)?.iter().rev() {
            let mut first = None;
            let mut found = None;
            for_each_line(read::open(path)?, |ChainedLine { head, .. }, _| {
                first = first.or(Some(head));
                if found.is_none() && head.seq == seq {
                    found = Some(head);
                }
            })?;
            if found.is_some() || first.is_some_and(|first| first.seq < seq) {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The records of the changes after the log index `index`, in the order of the files. If there
    /// are more than `limit`, returns only the first `limit` of them.
    pub(super) fn changes_after(&self, index: u64, limit: usize) -> io::Result<VecDeque<Vec<u8>>> {
        let mut changes = VecDeque::new();
        for (_, path) in files(&self.dir)?.iter().rev() {
            let mut after = VecDeque::new();
            let mut reached = false;
            for_each_line(read::open(path)?, |line, _| match line::index(line.body) {
                Some(found) if found <= index => {
                    after.clear();
                    reached = true;
                }
                Some(_) if after.len() < limit => after.push_back(line.record()),
                _ => {}
            })?;
            after.append(&mut changes);
            after.truncate(limit);
            changes = after;
            if reached {
                break;
            }
        }
        Ok(changes)
    }

    /// Skips the numbers up to `seq`, because the lines with these numbers are missing.
    pub(super) fn skip_to(&mut self, seq: u64) {
        self.head.seq = self.head.seq.max(seq);
    }

    /// Appends records with a single write. It stops early where the file is full, or where the
    /// write has failed after some whole lines. The caller then passes the other records again.
    pub(super) fn append(
        &mut self,
        writer: &StoreIdentity,
        records: &[String],
    ) -> io::Result<AppendedLines> {
        self.check_free_space()?;
        if let Some(first) = records.first() {
            self.roll_over_if_needed(first)?;
        }

        let torn_tail = self.torn_tail()?;
        let mut text = torn_line_ending(&torn_tail).to_owned();
        let mut notes = Vec::new();
        if self.chained_len == 0 {
            notes.push(line::file(self.number, writer, &self.head));
        }
        if !torn_tail.is_empty() {
            notes.push(line::unchained(&[&torn_tail, text.as_bytes()].concat()));
        }
        let before = (&*self.file).seek(SeekFrom::End(0))?;
        let mut lines: Vec<NewLine> = Vec::new();
        for record in notes.iter().chain(records) {
            if lines.len() > notes.len() && self.is_full(before + text.len() as u64, record) {
                break;
            }
            let (line, head) = lines.last().map_or(self.head, |last| last.head).extend(record);
            text.push_str(&line);
            text.push('\n');
            lines.push(NewLine { text: line, head, end: before + text.len() as u64 });
        }

        if let Err(error) = (&*self.file).write_all(text.as_bytes()) {
            if self.file.set_len(before).is_ok() {
                return Err(error);
            }
            // The file may be append-only. Its whole lines then belong to the chain. A torn line
            // stays, too, and the next line records its length and hash.
            self.torn = true;
            let length = self.file.metadata()?.len();
            lines.retain(|line| line.end <= length);
            if lines.is_empty() {
                return Err(error);
            }
        } else {
            self.torn = false;
        }
        if let Some(last) = lines.last() {
            self.head = last.head;
            self.chained_len = last.end;
        }
        let mut texts = lines.into_iter().map(|line| line.text);
        let notes = texts.by_ref().take(notes.len()).collect();
        Ok(AppendedLines { notes, records: texts.collect() })
    }

    /// Whether `record` belongs in the next file, if this one has `length` bytes.
    fn is_full(&self, length: u64, record: &str) -> bool {
        // Readers go through one file at a time, so the parts of a change stay together.
        length >= self.limit && !line::continues_change(record)
    }

    /// Begins a new file before `record` if the current one was removed or is full.
    fn roll_over_if_needed(&mut self, record: &str) -> io::Result<()> {
        // Do not use `metadata`, which also reads the file's times. Since Linux 6.13, that makes
        // the next write to every file change its time, and so a flush of the log may have to write
        // its inode, too.
        if statx(&self.file, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK)?.stx_nlink == 0 {
            self.abandon_file()?;
        }
        if self.is_full(self.chained_len, record) && !self.torn && self.number < u32::MAX {
            self.next_file()?;
        }
        Ok(())
    }

    /// Continues in a new file if the current file was removed, moved away or replaced. In the old
    /// file, nobody would look for new lines.
    pub(super) fn reopen_if_moved(&mut self) -> io::Result<()> {
        if self.is_gone() { self.abandon_file() } else { Ok(()) }
    }

    fn abandon_file(&mut self) -> io::Result<()> {
        let file = self.name();
        tracing::error!(file, "the audit log file was moved or removed; continuing in a new file");
        self.next_file()
    }

    fn is_gone(&self) -> bool {
        let on_disk = fs::metadata(self.path());
        let Ok(open) = self.file.metadata() else { return false };
        !on_disk.is_ok_and(|file| (file.dev(), file.ino()) == (open.dev(), open.ino()))
    }

    /// The bytes after the last line of the chain.
    fn torn_tail(&self) -> io::Result<Vec<u8>> {
        let mut torn_tail = Vec::new();
        if self.torn {
            let length = self.file.metadata()?.len().saturating_sub(self.chained_len);
            torn_tail.resize(usize::try_from(length).unwrap_or(usize::MAX), 0);
            self.file.read_exact_at(&mut torn_tail, self.chained_len)?;
        }
        Ok(torn_tail)
    }

    fn next_file(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        let file = append_to(&self.dir, self.number + 1)?;
        File::open(&self.dir)?.sync_all()?;
        self.number += 1;
        // The new file may exist already, if an earlier write to it failed or the directory could not
        // be synced. Then it may have a torn line.
        self.torn = file.metadata()?.len() > 0;
        self.file = Arc::new(file);
        self.chained_len = 0;
        Ok(())
    }
}

/// What to write after a torn line. If only its line break is missing, a line break alone would
/// make it look like a line of the chain.
fn torn_line_ending(torn_tail: &[u8]) -> &'static str {
    if torn_tail.is_empty() {
        ""
    } else if ChainedLine::parse(torn_tail).is_some() {
        " \n"
    } else {
        "\n"
    }
}

/// The audit log's files in a directory, with their numbers, oldest first. Some may be compressed. If
/// a crash has left both forms of a file, this returns only the original.
///
/// # Errors
/// The directory cannot be read.
pub fn files(dir: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(file_number) {
            files.push((number, entry.path()));
        }
    }
    files.sort_unstable();
    files.dedup_by_key(|(number, _)| *number);
    Ok(files)
}

fn file_number(name: &str) -> Option<u32> {
    let name = name.trim_suffix(".gz");
    name.strip_circumfix("audit-", ".jsonl")?.parse().ok()
}

pub(super) fn file_name(number: u32) -> String {
    format!("audit-{number:06}.jsonl")
}

fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(file_name(number))
}

fn append_to(dir: &Path, number: u32) -> io::Result<File> {
    let path = path(dir, number);
    OpenOptions::new().create(true).append(true).read(true).mode(0o600).open(path)
}

/// Where the lines of a file end.
#[derive(Default)]
struct FileSummary {
    /// The last line of the chain.
    head: Option<ChainHead>,
    /// Length of the file up to the end of that line.
    chained_len: u64,
    /// Whether nothing may be appended, because the file is compressed, or because a newer version of
    /// keyhole wrote it. Readers would not understand further lines.
    is_closed: bool,
}

impl FileSummary {
    fn scan(path: &Path) -> io::Result<Self> {
        let file = read::open_and_detect(path)?;
        let has_suffix = path.extension().is_some_and(|extension| extension == "gz");
        let mut summary = Self { is_closed: file.is_compressed || has_suffix, ..Self::default() };
        let read = for_each_line(file.lines, |line, end| {
            summary.head = Some(line.head);
            summary.chained_len = end;
            if let Some(MetaLine::File(start)) = MetaLine::parse(line.body) {
                summary.is_closed |= start.is_newer();
            }
        });
        match read {
            // `audit verify` reports that the rest of this compressed file cannot be read.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(summary),
            read => read.map(|()| summary),
        }
    }
}

/// Calls `visit` with each line of the chain in a file, and with the offset of the line's end.
fn for_each_line(
    mut reader: impl BufRead,
    mut visit: impl FnMut(ChainedLine<'_>, u64),
) -> io::Result<()> {
    let mut line = Vec::new();
    let mut end = 0;
    while read::next_line(&mut reader, &mut line)? {
        end += line.len() as u64;
        if let Some(chained) = line.strip_suffix(b"\n").and_then(ChainedLine::parse) {
            visit(chained, end);
        }
    }
    Ok(())
}
