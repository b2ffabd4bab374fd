//! `audit tail`: prints the last lines of the audit, and follows new lines across files.
//!
//! With `--follow`, the command looks for new lines every 200 ms. It does not use inotify, because
//! inotify does not report changes on every file system.

use std::collections::VecDeque;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use keyhole_manager::audit::{LONGEST_LINE, next_line, open};

use super::{AuditSource, unreadable};
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;

/// Time between two checks for new lines.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `keyhole audit tail`.
#[derive(Debug, Args)]
pub(crate) struct AuditTailArgs {
    #[command(flatten)]
    place: AuditSource,
    /// Print new lines as they come, until interrupted
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to begin with
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 10)]
    lines: usize,
}

/// An open audit file.
struct OpenAuditFile {
    number: u32,
    path: PathBuf,
    reader: Box<dyn BufRead + Send>,
    /// The beginning of a line that is not completely written yet.
    rest: Vec<u8>,
}

impl AuditTailArgs {
    pub(super) async fn run(self, console: &mut Console) -> Result<(), Failure> {
        let mut last = VecDeque::new();
        let mut newest = None;
        for (number, path) in self.place.files()?.iter().rev() {
            let mut reading = OpenAuditFile::open(*number, path)?;
            let mut lines = VecDeque::new();
            while let Some(line) = reading.next()? {
                lines.push_back(line);
                if last.len() + lines.len() > self.lines {
                    lines.pop_front();
                }
            }
            lines.append(&mut last);
            last = lines;
            newest.get_or_insert(reading);
            if last.len() == self.lines {
                break;
            }
        }
        for line in last {
            console.print(&line)?;
        }
        match newest.filter(|_| self.follow) {
            Some(reading) => self.follow(reading, console).await,
            None => Ok(()),
        }
    }

    async fn follow(
        &self,
        mut reading: OpenAuditFile,
        console: &mut Console,
    ) -> Result<(), Failure> {
        loop {
            // List the files first, then read the current file. The manager begins a new file only
            // when the previous file is complete. So if the list has a newer file, this read gets
            // all remaining lines of the current file.
            let files = self.place.files()?;
            while let Some(line) = reading.next()? {
                console.print(&line)?;
            }
            match files.iter().find(|(number, _)| *number > reading.number) {
                Some((number, path)) => reading = OpenAuditFile::open(*number, path)?,
                None => tokio::time::sleep(CHECK_INTERVAL).await,
            }
        }
    }
}

impl OpenAuditFile {
    fn open(number: u32, path: &Path) -> Result<Self, Failure> {
        let reader = open(path).map_err(|error| unreadable(path, &error))?;
        Ok(Self { number, path: path.to_owned(), reader, rest: Vec::new() })
    }

    /// The next complete line, with its line break. `None` if there is none yet.
    fn next(&mut self) -> Result<Option<String>, Failure> {
        let mut more = Vec::new();
        while next_line(&mut self.reader, &mut more).map_err(|e| unreadable(&self.path, &e))? {
            self.rest.append(&mut more);
            if self.rest.ends_with(b"\n") || self.rest.len() >= LONGEST_LINE {
                let line = std::mem::take(&mut self.rest);
                return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
            }
        }
        Ok(None)
    }
}
