//! Compresses the audit log's old files, and removes them when they expire.
//!
//! Invariant: the lines of a file are always in at least one complete file. After a crash, there may
//! be two, and the next start compresses the original again.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;
use keyhole_wire::chain::ChainedLine;

use super::file::{AuditFile, files};
use super::read;
use crate::clock::{CLOCK_SETTLE_DELAY, DueDate};

/// Smaller files stay as they are, because compressing them saves hardly any disk space.
const MIN_COMPRESS_BYTES: u64 = 64 << 10;
/// How many bytes are compressed in one step. New lines wait for the end of a step, which takes one or
/// two milliseconds.
const STEP_BYTES: u64 = 64 << 10;
/// How often to check for expired files.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The work on old files that is left to do.
#[derive(Debug)]
pub(super) struct Retention {
    /// How long a file is kept after its last line. `None`: forever.
    keep: Option<Duration>,
    /// When the directory was last read, and the number of the current file at that time.
    last_sweep: Option<(Instant, u32)>,
    /// Whether there are files that are too old.
    expired: DueDate,
    to_compress: VecDeque<PathBuf>,
    compressing: Option<FileCompression>,
}

/// Files that are older than `--audit-keep`.
#[derive(Debug)]
pub(super) struct ExpiredFiles {
    pub(super) files: Vec<PathBuf>,
    /// The number of the last line in these files.
    pub(super) last_line: u64,
}

impl Retention {
    pub(super) fn new(keep: Option<Duration>) -> Self {
        Self {
            keep,
            last_sweep: None,
            expired: Default::default(),
            to_compress: Default::default(),
            compressing: None,
        }
    }

    /// Whether [`Self::step`] has something to do.
    pub(super) fn has_work(&self, current: u32) -> bool {
        let interval = CHECK_INTERVAL.min(self.removal_delay());
        let is_sweep_due = self
            .last_sweep
            .is_none_or(|(at, number)| number != current || at.elapsed() >= interval);
        self.compressing.is_some() || !self.to_compress.is_empty() || is_sweep_due
    }

    /// How long files must stay expired before they are removed, in case the clock is wrong.
    fn removal_delay(&self) -> Duration {
        self.keep.map_or(CLOCK_SETTLE_DELAY, |keep| CLOCK_SETTLE_DELAY.min(keep / 24))
    }

    /// Does a small part of the work. Returns the files that the caller has to remove. After an error,
    /// the work begins again with the next sweep.
    pub(super) fn step(&mut self, current: &AuditFile) -> io::Result<Option<ExpiredFiles>> {
        self.try_step(current).inspect_err(|_| self.to_compress.clear())
    }

    fn try_step(&mut self, current: &AuditFile) -> io::Result<Option<ExpiredFiles>> {
        if let Some(compression) = self.compressing.take() {
            current.check_free_space()?;
            self.compressing = compression.step()?;
            Ok(None)
        } else if let Some(path) = self.to_compress.pop_front() {
            self.compressing = Some(FileCompression::begin(path)?);
            Ok(None)
        } else {
            self.sweep(current)
        }
    }

    fn sweep(&mut self, current: &AuditFile) -> io::Result<Option<ExpiredFiles>> {
        self.last_sweep = Some((Instant::now(), current.number()));
        // While the current file is empty, a start needs the last line of an older file. Earlier
        // versions find this line only if the file is not compressed.
        if current.is_empty() {
            return Ok(None);
        }
        let mut files = files(current.dir())?;
        files.retain(|(number, _)| *number < current.number());
        let mut expired = self.count_expired(&files)?;
        let removal_delay = self.removal_delay();
        if !self.expired.debounce(expired > 0, removal_delay) {
            expired = 0;
        }
        let kept = files.split_off(expired);
        for (_, path) in &kept {
            let is_plain = path.extension().is_some_and(|extension| extension == "jsonl");
            if is_plain && fs::metadata(path)?.len() >= MIN_COMPRESS_BYTES {
                self.to_compress.push_back(path.clone());
            }
        }

        if files.is_empty() {
            return Ok(None);
        }
        let next = kept.first().map_or_else(|| current.path(), |(_, path)| path.clone());
        let files = files.into_iter().map(|(_, path)| path).collect();
        // Do not remove files if the next one does not continue them: somebody has changed the
        // audit log.
        Ok(first_line(&next)?.map(|first| ExpiredFiles { files, last_line: first - 1 }))
    }

    /// Counts the files at the start of `files` that are older than `--audit-keep`.
    fn count_expired(&self, files: &[(u32, PathBuf)]) -> io::Result<usize> {
        let Some(keep) = self.keep else { return Ok(0) };
        for (position, (_, path)) in files.iter().enumerate() {
            // The time of the last write is that of the last line. Compressing keeps it.
            let age = SystemTime::now().duration_since(fs::metadata(path)?.modified()?);
            if age.unwrap_or_default() < keep {
                return Ok(position);
            }
        }
        Ok(files.len())
    }
}

/// The number of the first line in a file. `None` if it is not a line of the chain.
fn first_line(path: &Path) -> io::Result<Option<u64>> {
    let mut line = Vec::new();
    read::next_line(&mut read::open(path)?, &mut line)?;
    let first = line.strip_suffix(b"\n").and_then(ChainedLine::parse).map(|line| line.head.seq);
    Ok(first.filter(|seq| *seq > 0))
}

/// A file that is being compressed.
#[derive(Debug)]
struct FileCompression {
    path: PathBuf,
    from: File,
    /// The compressed file, which does not have its name yet.
    new: TempFile,
    to: GzEncoder<File>,
}

impl FileCompression {
    fn begin(path: PathBuf) -> io::Result<Self> {
        let from = File::open(&path)?;
        let new = TempFile(path.with_added_extension("gz.new"));
        let mut options = OpenOptions::new();
        let to = options.write(true).create(true).truncate(true).mode(0o600).open(&new.0)?;
        Ok(Self { path, from, new, to: GzEncoder::new(to, Compression::default()) })
    }

    /// Compresses the next chunk. Returns `None` when the compressed file has replaced the original.
    fn step(mut self) -> io::Result<Option<Self>> {
        if io::copy(&mut (&self.from).take(STEP_BYTES), &mut self.to)? > 0 {
            return Ok(Some(self));
        }
        let to = self.to.finish()?;
        let from = self.from.metadata()?;
        to.set_modified(from.modified()?)?;
        to.sync_all()?;
        // If an operator has moved the file away, it must not appear again.
        if !fs::metadata(&self.path).is_ok_and(|current| current.ino() == from.ino()) {
            return Ok(None);
        }
        fs::rename(&self.new.0, self.path.with_added_extension("gz"))?;
        sync_parent_dir(&self.path)?;
        fs::remove_file(&self.path)?;
        Ok(None)
    }
}

/// Removes the file when it is dropped. This does nothing after the file was renamed.
#[derive(Debug)]
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn sync_parent_dir(file: &Path) -> io::Result<()> {
    let Some(dir) = file.parent() else { return Ok(()) };
    File::open(dir)?.sync_all()
}
