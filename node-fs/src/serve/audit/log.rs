//! The files of the audit: the current file and the four previous files. Each has at most 64 MiB.
//!
//! Invariant: a line is never split between two files. If writing fails, lines are lost, but the
//! audit's thread continues. Each line has a hash, which depends on the previous line
//! ([`keyhole_wire::chain`]). A lost line gets no number, so it leaves no gap in the chain.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use keyhole_wire::chain::{ChainHead, ChainedLine, hex};
use sha2::{Digest, Sha256};

use super::{AuditWriter, FileStart, RemovedLines, UnchainedLine, encode};

const ROTATE_AT: u64 = 64 << 20;
const KEPT: u32 = 4;
const NAME: &str = "opens.jsonl";
/// When so many bytes wait to be written, the next line is written together with them.
const BUFFER_BYTES: usize = 8 << 10;
/// The end of a file in which the last line normally is. If it is not there, all lines are read.
const TAIL_BYTES: u64 = 64 << 10;

/// The current file of the audit.
#[derive(Debug)]
pub(super) struct AuditLog {
    folder: PathBuf,
    node: AuditWriter,
    file: File,
    /// Length of the file with the lines that wait.
    length: u64,
    rotate_at: u64,
    /// Complete lines that are not in the file yet. The first may be written in part.
    waiting: Vec<u8>,
    /// The last line. `None` until the files were read.
    head: Option<ChainHead>,
    /// Whether this worker has written a line about the current file.
    begun: bool,
    /// Whether the last write failed. A repeated failure is logged only once.
    failing: bool,
}

impl AuditLog {
    /// Opens the current file, or creates it.
    pub(super) fn open(folder: &Path, node: &AuditWriter) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
        Self::open_rotating_at(folder, node, ROTATE_AT)
    }

    pub(super) fn open_rotating_at(
        folder: &Path,
        node: &AuditWriter,
        rotate_at: u64,
    ) -> io::Result<Self> {
        let file = open(&path(folder, 0))?;
        let length = file.metadata()?.len();
        Ok(Self {
            folder: folder.to_owned(),
            node: node.clone(),
            file,
            length,
            rotate_at,
            waiting: Vec::new(),
            head: None,
            begun: false,
            failing: false,
        })
    }

    /// Continues the chain with a line about this node, if this was not done yet. To find the last
    /// line may take long after an upgrade, so call this only on the audit's thread.
    pub(super) fn begin(&mut self) -> bool {
        let begun = self.try_begin();
        self.judge(begun)
    }

    /// Writes a line. Returns whether that worked.
    pub(super) fn write(&mut self, record: &str) -> bool {
        let written = self.try_write(record);
        self.judge(written)
    }

    /// Writes the buffered lines to the file, so that other processes can read them.
    pub(super) fn flush(&mut self) {
        let flushed = self.try_flush();
        self.judge(flushed);
    }

    /// Saves all lines to the disk, and returns the last one.
    pub(super) fn sync(&mut self) -> Option<ChainHead> {
        let synced = self.try_flush().and_then(|()| self.file.sync_data());
        self.head.filter(|_| self.judge(synced))
    }

    fn judge(&mut self, result: io::Result<()>) -> bool {
        let failed = result.is_err();
        if let Err(error) = result
            && !self.failing
        {
            tracing::error!(%error, folder = %self.folder.display(), "cannot write the audit of opens");
        }
        self.failing = failed;
        !failed
    }

    fn try_write(&mut self, record: &str) -> io::Result<()> {
        if self.waiting.len() >= BUFFER_BYTES {
            self.try_flush()?;
        }
        if self.waiting.is_empty() {
            self.stay()?;
        }
        self.try_begin()?;
        if self.length >= self.rotate_at {
            self.rotate()?;
            self.try_begin()?;
        }
        self.chain(record);
        Ok(())
    }

    fn try_begin(&mut self) -> io::Result<()> {
        if self.begun {
            return Ok(());
        }
        let mut piece = None;
        let head = match self.head {
            Some(head) => head,
            None => {
                piece = self.end_cut_line()?;
                self.last_line()?
            }
        };
        self.head = Some(head);
        self.chain(&encode(&FileStart::new(&self.node, &head)));
        // Before the first line of the chain, no line has to explain anything.
        if let Some(piece) = piece.filter(|_| head != ChainHead::default()) {
            let sha256 = hex(&Sha256::digest(&piece).into());
            self.chain(&encode(&UnchainedLine::new(piece.len(), sha256)));
        }
        self.begun = true;
        Ok(())
    }

    /// Ends an incomplete last line, which a killed worker may have left. Returns this line, unless only
    /// its line break was missing.
    fn end_cut_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut end = Vec::new();
        let mut file = File::open(path(&self.folder, 0))?;
        file.seek(SeekFrom::Start(self.length.saturating_sub(TAIL_BYTES)))?;
        file.read_to_end(&mut end)?;
        let mut piece = end.rsplit(|byte| *byte == b'\n').next().unwrap_or_default().to_vec();
        if piece.is_empty() {
            return Ok(None);
        }
        self.file.write_all(b"\n")?;
        self.length += 1;
        let is_whole = ChainedLine::parse(&piece).is_some();
        piece.push(b'\n');
        Ok(Some(piece).filter(|_| !is_whole))
    }

    /// The last line of the chain, in the newest file that has one.
    fn last_line(&self) -> io::Result<ChainHead> {
        for path in files(&self.folder)?.iter().rev() {
            if let Some(head) = last_line(path)? {
                return Ok(head);
            }
        }
        Ok(ChainHead::default())
    }

    fn chain(&mut self, record: &str) {
        let (line, head) = self.head.unwrap_or_default().extend(record);
        self.waiting.extend_from_slice(line.as_bytes());
        self.waiting.push(b'\n');
        self.length += line.len() as u64 + 1;
        self.head = Some(head);
    }

    fn try_flush(&mut self) -> io::Result<()> {
        while !self.waiting.is_empty() {
            match self.file.write(&self.waiting) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => drop(self.waiting.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Continues in a new file. Before the oldest file is removed, a line says so. Otherwise it would
    /// look as if somebody else had removed it.
    fn rotate(&mut self) -> io::Result<()> {
        self.try_flush()?;
        let oldest = path(&self.folder, KEPT);
        if let Some(last) = oldest.exists().then(|| last_line(&oldest)).transpose()?.flatten() {
            self.chain(&encode(&RemovedLines::new(last.seq)));
        }
        self.try_flush()?;
        for n in (0..KEPT).rev() {
            match fs::rename(path(&self.folder, n), path(&self.folder, n + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.next_file()
    }

    fn next_file(&mut self) -> io::Result<()> {
        self.file = open(&path(&self.folder, 0))?;
        self.length = 0;
        self.begun = false;
        Ok(())
    }

    /// Continues in a new file if somebody has removed or replaced the current file. In the old one,
    /// nobody would look for new lines.
    fn stay(&mut self) -> io::Result<()> {
        let place = |file: fs::Metadata| (file.dev(), file.ino());
        let there = fs::metadata(path(&self.folder, 0)).map(place).ok();
        if there != Some(place(self.file.metadata()?)) {
            let folder = self.folder.display();
            tracing::error!(%folder, "the audit's file was moved or removed; the audit continues in a new file");
            self.next_file()?;
        }
        Ok(())
    }
}

/// The files of a node's audit in its folder, oldest first.
///
/// # Errors
/// The folder cannot be read.
pub fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for n in (0..=KEPT).rev() {
        let path = path(folder, n);
        if path.try_exists()? {
            files.push(path);
        }
    }
    Ok(files)
}

fn path(folder: &Path, n: u32) -> PathBuf {
    match n {
        0 => folder.join(NAME),
        n => folder.join(format!("{NAME}.{n}")),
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
