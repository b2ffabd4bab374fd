//! Reads the files of an audit log, also compressed ones.
//!
//! Invariant: a file cannot make its reader use more memory than [`MAX_LEGACY_LINE_BYTES`] and a
//! few buffers, however much a compressed file contains.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use keyhole_audit::CHANGE_START;

/// The longest chunk of a line that is read at once, in bytes. The audit log writes no line of this
/// length.
pub const MAX_LINE_BYTES: usize = 16 << 20;
/// Release 0.3 wrote each change into one line, however long that was.
const MAX_LEGACY_LINE_BYTES: u64 = 1 << 30;
const BUFFER_BYTES: usize = 1 << 16;
/// The first bytes of each gzip file. No line begins with them.
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

/// Opens an audit file for reading. If it is compressed, the reader returns the original lines. If
/// the manager has just compressed the file, this opens the compressed one.
///
/// # Errors
/// The file cannot be read. Later, the reader returns [`io::ErrorKind::InvalidData`] if a compressed
/// file was changed or cut off.
pub fn open(path: &Path) -> io::Result<Box<dyn BufRead + Send>> {
    open_and_detect(path).map(|file| file.lines)
}

pub(super) struct OpenedFile {
    pub(super) lines: Box<dyn BufRead + Send>,
    /// Whether the content says so, whatever the name.
    pub(super) is_compressed: bool,
}

pub(super) fn open_and_detect(path: &Path) -> io::Result<OpenedFile> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            File::open(path.with_added_extension("gz")).map_err(|_| error)?
        }
        opened => opened?,
    };
    let mut file = BufReader::with_capacity(BUFFER_BYTES, file);
    if file.fill_buf()?.starts_with(GZIP_MAGIC) {
        let decoder = GzipReader(MultiGzDecoder::new(file));
        let lines = Box::new(BufReader::with_capacity(BUFFER_BYTES, decoder));
        return Ok(OpenedFile { lines, is_compressed: true });
    }
    Ok(OpenedFile { lines: Box::new(file), is_compressed: false })
}

/// Reads the next line with its line break into `line`. Returns `false` at the end of the file. An
/// extremely long line comes in several chunks.
///
/// # Errors
/// The reader failed.
pub fn next_line(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    reader.take(MAX_LINE_BYTES as u64).read_until(b'\n', line)?;
    if line.len() == MAX_LINE_BYTES
        && line.starts_with(CHANGE_START.as_bytes())
        && !line.ends_with(b"\n")
    {
        reader.take(MAX_LEGACY_LINE_BYTES - MAX_LINE_BYTES as u64).read_until(b'\n', line)?;
    }
    Ok(!line.is_empty())
}

struct GzipReader<R>(MultiGzDecoder<R>);

impl<R: BufRead> Read for GzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
        self.0.read(buffer).map_err(|error| match error.kind() {
            InvalidData | InvalidInput | UnexpectedEof => io::Error::new(InvalidData, error),
            _ => error,
        })
    }
}
