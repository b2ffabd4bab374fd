//! The last lines of the audit, for a caller on another machine.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use keyhole_proto::v1;

use super::scan::{ScannedLine, parse};
use super::{AuditQuery, MAX_CHANGES};
use crate::audit::{files, next_line, open};

impl AuditQuery {
    /// The lines after the question's cursor, or else the last ones.
    pub(crate) fn tail(&self) -> io::Result<v1::AuditAnswer> {
        let files = files(&self.folder)?;
        let mut answer = v1::AuditAnswer { cursor: self.question.cursor, ..Default::default() };
        let mut lines = VecDeque::new();
        if let Some(cursor) = self.question.cursor {
            for (file, path) in files.iter().filter(|(file, _)| *file >= cursor.file) {
                let offset = if *file == cursor.file { cursor.offset } else { 0 };
                let offset = self.read_from(path, offset, |line| {
                    lines.push_back(line);
                    lines.len() < MAX_CHANGES
                })?;
                answer.cursor = Some(v1::AuditCursor { file: *file, offset });
                if lines.len() >= MAX_CHANGES {
                    break;
                }
            }
        } else {
            let wanted = (self.question.lines as usize).min(MAX_CHANGES);
            for (file, path) in files.iter().rev() {
                let mut older = VecDeque::new();
                let offset = self.read_from(path, 0, |line| {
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

    /// Gives `take` the visible lines for as long as it wants more. Returns where the next line begins.
    fn read_from(
        &self,
        path: &Path,
        mut offset: u64,
        mut take: impl FnMut(String) -> bool,
    ) -> io::Result<u64> {
        let mut reader = open_at(path, offset)?;
        let mut line = Vec::new();
        while next_line(&mut reader, &mut line)? && line.ends_with(b"\n") {
            offset += line.len() as u64;
            if self.sees_all(&line) && !take(String::from_utf8_lossy(&line).into_owned()) {
                break;
            }
        }
        Ok(offset)
    }

    /// A line goes out as it is, so all of its names have to be in the scope.
    fn sees_all(&self, line: &[u8]) -> bool {
        if !self.scope.is_limited() {
            return true;
        }
        let has_service = |name: &str| name.is_empty() || self.scope.has_service_named(name);
        match parse(line) {
            Ok(Some((_, Some(ScannedLine::Change(line))))) => {
                let undo = &line.undo;
                let granted = undo.grants.iter().flat_map(|it| it.came.iter().chain(&it.went));
                let values =
                    granted.chain(&undo.replaced).flat_map(|it| [it].into_iter().chain(&it.inputs));
                let words = line
                    .objects
                    .iter()
                    .filter(|it| it.contains(" from "))
                    .flat_map(|it| it.split(' '));
                let inputs = words.step_by(3);
                // The names that a part concerns may stand in another part.
                line.part.is_none()
                    && self.sees_some(&line)
                    && line.why.is_none()
                    && line.services.iter().all(|it| has_service(it))
                    && line
                        .secrets
                        .iter()
                        .chain(values.map(|it| &it.secret))
                        .all(|it| self.has_secret(it))
                    && inputs.into_iter().all(|it| self.has_secret(it))
                    && undo.grants.iter().all(|it| has_service(&it.service))
            }
            Ok(Some((_, Some(ScannedLine::Read(read))))) => {
                let inputs = read.inputs.iter().map(|input| &input.secret);
                has_service(&read.service)
                    && inputs.chain([&read.secret]).all(|it| self.has_secret(it))
            }
            _ => false,
        }
    }
}

fn open_at(path: &Path, offset: u64) -> io::Result<Box<dyn BufRead + Send>> {
    let is_plain = path.extension().is_some_and(|end| end == "jsonl");
    if let Some(mut file) = File::open(path).ok().filter(|_| is_plain) {
        file.seek(SeekFrom::Start(offset))?;
        return Ok(Box::new(BufReader::new(file)));
    }
    let mut reader = open(path)?;
    io::copy(&mut reader.by_ref().take(offset), &mut io::sink())?;
    Ok(reader)
}
