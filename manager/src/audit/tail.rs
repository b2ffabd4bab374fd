//! The last lines of the audit log, for a caller on another machine.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use keyhole_audit::is_line_visible;
use keyhole_proto::v1;
use keyhole_state::Scope;

use super::{files, next_line, open};

/// The most lines in one answer.
const MAX_LINES: usize = 10_000;

/// The visible lines after the query's cursor, or else the last ones.
pub(crate) fn tail(
    directory: &Path,
    query: &v1::AuditQuestion,
    scope: &Scope,
) -> io::Result<v1::AuditAnswer> {
    let files = files(directory)?;
    let mut answer = v1::AuditAnswer { cursor: query.cursor, ..Default::default() };
    let mut lines = VecDeque::new();
    if let Some(cursor) = query.cursor {
        for (file, path) in files.iter().filter(|(file, _)| *file >= cursor.file) {
            let offset = if *file == cursor.file { cursor.offset } else { 0 };
            let offset = read_from(path, offset, scope, |line| {
                lines.push_back(line);
                lines.len() < MAX_LINES
            })?;
            answer.cursor = Some(v1::AuditCursor { file: *file, offset });
            if lines.len() >= MAX_LINES {
                break;
            }
        }
    } else {
        let wanted = (query.lines as usize).min(MAX_LINES);
        for (file, path) in files.iter().rev() {
            let mut older = VecDeque::new();
            let offset = read_from(path, 0, scope, |line| {
                older.push_back(line);
                older.drain(..(older.len() + lines.len()).saturating_sub(wanted));
                true
            })?;
            answer.cursor.get_or_insert(v1::AuditCursor { file: *file, offset });
            older.append(&mut lines);
            lines = older;
            if lines.len() == wanted {
                break;
            }
        }
    }
    answer.rows =
        lines.into_iter().map(|text| v1::AuditRow { text, ..Default::default() }).collect();
    Ok(answer)
}

/// Gives `visit` the visible lines for as long as it wants more. Returns where the next line begins.
fn read_from(
    path: &Path,
    mut offset: u64,
    scope: &Scope,
    mut visit: impl FnMut(String) -> bool,
) -> io::Result<u64> {
    let mut reader = open_at(path, offset)?;
    let mut line = Vec::new();
    while next_line(&mut reader, &mut line)? && line.ends_with(b"\n") {
        offset += line.len() as u64;
        if is_line_visible(&line, scope) && !visit(String::from_utf8_lossy(&line).into_owned()) {
            break;
        }
    }
    Ok(offset)
}

fn open_at(path: &Path, offset: u64) -> io::Result<Box<dyn BufRead + Send>> {
    let is_plain = path.extension().is_some_and(|extension| extension == "jsonl");
    if is_plain && let Ok(mut file) = File::open(path) {
        file.seek(SeekFrom::Start(offset))?;
        return Ok(Box::new(BufReader::new(file)));
    }
    let mut reader = open(path)?;
    io::copy(&mut reader.by_ref().take(offset), &mut io::sink())?;
    Ok(reader)
}
