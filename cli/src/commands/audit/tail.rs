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
use keyhole_proto::v1;

use super::{AuditSource, DATA_DIR, unreadable};
use crate::client::manager::ManagerClient;
use crate::options::global::GlobalOptions;
use crate::options::host::ManagerAddress;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;

/// Time between two checks for new lines.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The most lines in one answer of a manager.
const MAX_REMOTE_LINES: usize = 10_000;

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
    /// Reads the files of this machine's manager if it can, because that works while the manager does not run.
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let names_another =
            global.context.is_some() || matches!(global.host, Some(ManagerAddress::Tcp(_)));
        match self.place.files() {
            _ if self.place.data_dir != Path::new(DATA_DIR) => self.read_files(console).await,
            Ok(_) if !names_another => self.read_files(console).await,
            found => match ManagerClient::connect(global).await {
                Ok(manager) => self.ask(manager, console).await,
                Err(failure) if names_another => Err(failure),
                Err(failure) => Err(found.err().unwrap_or(failure)),
            },
        }
    }

    async fn ask(&self, mut manager: ManagerClient, console: &mut Console) -> Result<(), Failure> {
        if self.lines > MAX_REMOTE_LINES {
            return Err(Failure::usage(format!(
                "a manager sends at most {MAX_REMOTE_LINES} lines; for more, run this on its machine"
            )));
        }
        let lines = self.lines as u32;
        let mut question =
            v1::AuditQuestion { kind: v1::AuditKind::Tail.into(), lines, ..Default::default() };
        loop {
            let answer = manager.api.ask_audit(question.clone()).await?.into_inner();
            answer.rows.iter().try_for_each(|row| console.print(&row.text))?;
            if !self.follow {
                return Ok(());
            }
            question.cursor = answer.cursor;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn read_files(&self, console: &mut Console) -> Result<(), Failure> {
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
