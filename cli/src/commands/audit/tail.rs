//! `audit tail`: prints the last lines of the audit log, and follows new lines across files.
//!
//! `--follow` polls, because inotify does not work on every file system.

use std::collections::VecDeque;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::ManagerAddress;
use keyhole_manager::audit::{MAX_LINE_BYTES, next_line, open};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

use super::{AuditSource, DATA_DIR, read_failure};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The most lines in one answer of a manager.
const MAX_REMOTE_LINES: usize = 10_000;

/// Arguments of `keyhole audit tail`.
#[derive(Debug, Args)]
pub(crate) struct AuditTailArgs {
    #[command(flatten)]
    source: AuditSource,
    /// Keep printing new lines until interrupted
    #[arg(short, long)]
    follow: bool,
    /// Number of recent lines to print
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 10)]
    lines: usize,
}

struct OpenAuditFile {
    number: u32,
    path: PathBuf,
    reader: Box<dyn BufRead + Send>,
    /// The beginning of a line that is not completely written yet.
    partial_line: Vec<u8>,
}

impl AuditTailArgs {
    /// Prefers the local manager's files, which are readable even while the manager is down.
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let is_remote =
            global.context.is_some() || matches!(global.host, Some(ManagerAddress::Tcp(_)));
        let local_files = self.source.files();
        let has_custom_dir = self.source.data_dir != Path::new(DATA_DIR);
        if has_custom_dir || (local_files.is_ok() && !is_remote) {
            return self.read_files(console).await;
        }
        match ManagerClient::connect(global).await {
            Ok(manager) => self.read_remote(manager, console).await,
            Err(failure) if is_remote => Err(failure),
            Err(failure) => Err(local_files.err().unwrap_or(failure)),
        }
    }

    async fn read_remote(
        &self,
        mut manager: ManagerClient,
        console: &mut Console,
    ) -> Result<(), Failure> {
        if self.lines > MAX_REMOTE_LINES {
            return Err(Failure::usage(format!(
                "a manager sends at most {MAX_REMOTE_LINES} lines; for more, run this on its machine"
            )));
        }
        let lines = self.lines as u32;
        let mut query =
            v1::AuditQuestion { kind: v1::AuditKind::Tail.into(), lines, ..Default::default() };
        loop {
            let answer = manager.api.ask_audit(query.clone()).await?.into_inner();
            answer.rows.iter().try_for_each(|row| console.print(&row.text))?;
            if !self.follow {
                return Ok(());
            }
            query.cursor = answer.cursor;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_files(&self, console: &mut Console) -> Result<(), Failure> {
        let mut last = VecDeque::new();
        let mut newest = None;
        for (number, path) in self.source.files()?.iter().rev() {
            let mut file = OpenAuditFile::open(*number, path)?;
            let mut lines = VecDeque::new();
            while let Some(line) = file.read_line()? {
                lines.push_back(line);
                if last.len() + lines.len() > self.lines {
                    lines.pop_front();
                }
            }
            lines.append(&mut last);
            last = lines;
            newest.get_or_insert(file);
            if last.len() == self.lines {
                break;
            }
        }

        for line in last {
            console.print(&line)?;
        }
        match newest {
            Some(file) if self.follow => self.follow(file, console).await,
            _ => Ok(()),
        }
    }

    async fn follow(&self, mut file: OpenAuditFile, console: &mut Console) -> Result<(), Failure> {
        loop {
            // List the files first, then read the current file. The manager begins a new file only
            // when the previous file is complete. So if the list has a newer file, this read gets
            // all remaining lines of the current file.
            let files = self.source.files()?;
            while let Some(line) = file.read_line()? {
                console.print(&line)?;
            }
            match files.iter().find(|(number, _)| *number > file.number) {
                Some((number, path)) => file = OpenAuditFile::open(*number, path)?,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl OpenAuditFile {
    fn open(number: u32, path: &Path) -> Result<Self, Failure> {
        let reader = open(path).map_err(|error| read_failure(path, &error))?;
        Ok(Self { number, path: path.to_owned(), reader, partial_line: Vec::new() })
    }

    /// The next complete line, with its line break. `None` if there is none yet.
    fn read_line(&mut self) -> Result<Option<String>, Failure> {
        let mut more = Vec::new();
        while next_line(&mut self.reader, &mut more).map_err(|e| read_failure(&self.path, &e))? {
            self.partial_line.append(&mut more);
            if self.partial_line.ends_with(b"\n") || self.partial_line.len() >= MAX_LINE_BYTES {
                let line = std::mem::take(&mut self.partial_line);
                return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
            }
        }
        Ok(None)
    }
}
