//! The audit log's files: the current one and four rotated ones, each of at most 64 MiB.
//!
//! Invariant: a line is never split between two files. If writing fails, lines are lost, but the
//! writer thread continues. Each line has a hash, which depends on the previous line
//! ([`keyhole_wire::chain`]). A lost line gets no number, so it leaves no gap in the chain.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use keyhole_wire::chain::{ChainHead, ChainedLine, hex};
use sha2::{Digest, Sha256};

use super::{AuditedNode, FileStart, RemovedLines, UnchainedLine, encode};

const ROTATE_AT: u64 = 64 << 20;
const ROTATED_FILES: u32 = 4;
const NAME: &str = "opens.jsonl";
/// The buffer is flushed once it holds this many bytes.
const BUFFER_BYTES: usize = 8 << 10;
/// How much of a file's tail is searched for the last line, before falling back to a full scan.
const TAIL_BYTES: u64 = 64 << 10;

/// The current file of the audit log.
#[derive(Debug)]
pub(super) struct AuditLog {
    dir: PathBuf,
    node: AuditedNode,
    file: File,
    /// The file's length, including buffered lines.
    length: u64,
    rotate_at: u64,
    /// Complete lines that are not in the file yet. The first may be partly written.
    buffer: Vec<u8>,
    /// The last line. `None` until the files were read.
    head: Option<ChainHead>,
    /// Whether this worker has written its [`FileStart`] line to the current file.
    begun: bool,
    /// Whether the last write failed. A repeated failure is logged only once.
    failing: bool,
}

impl AuditLog {
    /// Opens the current file, or creates it.
    pub(super) fn open(dir: &Path, node: &AuditedNode) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        Self::open_rotating_at(dir, node, ROTATE_AT)
    }

    pub(super) fn open_rotating_at(
        dir: &Path,
        node: &AuditedNode,
        rotate_at: u64,
    ) -> io::Result<Self> {
        let file = open(&path(dir, 0))?;
        let length = file.metadata()?.len();
        Ok(Self {
            dir: dir.to_owned(),
            node: node.clone(),
            file,
            length,
            rotate_at,
            buffer: Vec::new(),
            head: None,
            begun: false,
            failing: false,
        })
    }

    /// Appends this worker's [`FileStart`] line, once. Finding the chain's head may be slow after
    /// an upgrade, so call this only on the writer thread.
    pub(super) fn begin(&mut self) -> bool {
        let begun = self.try_begin();
        self.track_result(begun)
    }

    /// Writes a line. Returns whether that worked.
    pub(super) fn write(&mut self, record: &str) -> bool {
        let written = self.try_write(record);
        self.track_result(written)
    }

    /// Writes the buffered lines to the file, so that other processes can read them.
    pub(super) fn flush(&mut self) {
        let flushed = self.try_flush();
        self.track_result(flushed);
    }

    /// Saves all lines to the disk, and returns the last one.
    pub(super) fn sync(&mut self) -> Option<ChainHead> {
        let synced = self.try_flush().and_then(|()| self.file.sync_data());
        let head = self.head?;
        self.track_result(synced).then_some(head)
    }

    /// Logs the first of a series of failures. Returns whether `result` is a success.
    fn track_result(&mut self, result: io::Result<()>) -> bool {
        let has_failed = result.is_err();
        if let Err(error) = result
            && !self.failing
        {
            tracing::error!(%error, folder = %self.dir.display(), "cannot write the audit log");
        }
        self.failing = has_failed;
        !has_failed
    }

    fn try_write(&mut self, record: &str) -> io::Result<()> {
        if self.buffer.len() >= BUFFER_BYTES {
            self.try_flush()?;
        }
        if self.buffer.is_empty() {
            self.reopen_if_moved()?;
        }
        self.try_begin()?;
        if self.length >= self.rotate_at {
            self.rotate()?;
            self.try_begin()?;
        }
        self.append(record);
        Ok(())
    }

    fn try_begin(&mut self) -> io::Result<()> {
        if self.begun {
            return Ok(());
        }
        let mut partial = None;
        let head = match self.head {
            Some(head) => head,
            None => {
                partial = self.terminate_partial_line()?;
                self.last_line()?
            }
        };
        self.head = Some(head);
        self.append(&encode(&FileStart::new(&self.node, &head)));
        // Bytes before the start of the chain need no explanation.
        if let Some(partial) = partial
            && head != ChainHead::default()
        {
            let sha256 = hex(&Sha256::digest(&partial).into());
            self.append(&encode(&UnchainedLine::new(partial.len(), sha256)));
        }
        self.begun = true;
        Ok(())
    }

    /// Terminates a partial last line, which a killed worker may have left. Returns that line,
    /// unless only its newline was missing.
    fn terminate_partial_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut tail = Vec::new();
        let mut file = File::open(path(&self.dir, 0))?;
        file.seek(SeekFrom::Start(self.length.saturating_sub(TAIL_BYTES)))?;
        file.read_to_end(&mut tail)?;
        let mut partial = tail.rsplit(|byte| *byte == b'\n').next().unwrap_or_default().to_vec();
        if partial.is_empty() {
            return Ok(None);
        }
        self.file.write_all(b"\n")?;
        self.length += 1;
        if ChainedLine::parse(&partial).is_some() {
            return Ok(None);
        }
        partial.push(b'\n');
        Ok(Some(partial))
    }

    /// The last line of the chain, in the newest file that has one.
    fn last_line(&self) -> io::Result<ChainHead> {
        for path in files(&self.dir)?.iter().rev() {
            if let Some(head) = last_line(path)? {
                return Ok(head);
            }
        }
        Ok(ChainHead::default())
    }

    fn append(&mut self, record: &str) {
        let (line, head) = self.head.unwrap_or_default().extend(record);
        self.buffer.extend_from_slice(line.as_bytes());
        self.buffer.push(b'\n');
        self.length += line.len() as u64 + 1;
        self.head = Some(head);
    }

    fn try_flush(&mut self) -> io::Result<()> {
        while !self.buffer.is_empty() {
            match self.file.write(&self.buffer) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.buffer.drain(..written);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Continues in a new file. Before the oldest file is removed, a line says so. Otherwise it
    /// would look as if somebody else had removed it.
    fn rotate(&mut self) -> io::Result<()> {
        self.try_flush()?;
        let oldest = path(&self.dir, ROTATED_FILES);
        if oldest.exists()
            && let Some(last) = last_line(&oldest)?
        {
            self.append(&encode(&RemovedLines::new(last.seq)));
        }
        self.try_flush()?;
        for n in (0..ROTATED_FILES).rev() {
            match fs::rename(path(&self.dir, n), path(&self.dir, n + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.next_file()
    }

    fn next_file(&mut self) -> io::Result<()> {
        self.file = open(&path(&self.dir, 0))?;
        self.length = 0;
        self.begun = false;
        Ok(())
    }

    /// Switches to a new file if the current one was removed or replaced, because nobody would look
    /// for new lines in the old one.
    fn reopen_if_moved(&mut self) -> io::Result<()> {
        let file_id = |file: fs::Metadata| (file.dev(), file.ino());
        let at_path = fs::metadata(path(&self.dir, 0)).map(file_id).ok();
        if at_path != Some(file_id(self.file.metadata()?)) {
            let dir = self.dir.display();
            tracing::error!(
                folder = %dir,
                "the audit log was moved or removed; continuing in a new file"
            );
            self.next_file()?;
        }
        Ok(())
    }
}

/// The files of a node's audit log in its directory, oldest first.
///
/// # Errors
/// The directory cannot be read.
pub fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for n in (0..=ROTATED_FILES).rev() {
        let path = path(dir, n);
        if path.try_exists()? {
            files.push(path);
        }
    }
    Ok(files)
}

fn path(dir: &Path, n: u32) -> PathBuf {
    match n {
        0 => dir.join(NAME),
        n => dir.join(format!("{NAME}.{n}")),
    }
}

/// The last line of the chain in a file.
fn last_line(path: &Path) -> io::Result<Option<ChainHead>> {
    let mut file = File::open(path)?;
    let tail = file.metadata()?.len().saturating_sub(TAIL_BYTES);
    for start in [tail, 0] {
        file.seek(SeekFrom::Start(start))?;
        let mut reader = BufReader::new(&file);
        let mut line = Vec::new();
        let mut last = None;
        while reader.by_ref().take(TAIL_BYTES).read_until(b'\n', &mut line)? > 0 {
            let chained = line.strip_suffix(b"\n").and_then(ChainedLine::parse);
            last = chained.map(|line| line.head).or(last);
            line.clear();
        }
        if last.is_some() {
            return Ok(last);
        }
    }
    Ok(None)
}

fn open(path: &Path) -> io::Result<File> {
    let file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    Ok(file)
}
