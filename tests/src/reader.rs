//! A reader is a process that opens, reads and checks secrets until it is told to stop.
//!
//! Its program is the binary `reader`. This module has the input of the program ([`ReaderSpec`]),
//! its result ([`Report`]) and the test's handle to the process ([`Reader`]). A reader stops with
//! an error at the first violation.
//!
//! Invariant: the test decides what is correct, not the reader. At the start, the reader gets the
//! names that it must see. Before each read, it gets the lowest allowed version from the
//! [`SharedCounters`](crate::counters::SharedCounters).

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use serde::{Deserialize, Serialize};

use crate::binary::reader_binary;
use crate::daemon::die_with_parent;

/// What one caller has to see below the mount.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ExpectedView {
    /// The files of the caller: the path below the mount, and the number of the secret.
    pub files: Vec<(String, u32)>,
    /// The names in the caller's listing of the mount, sorted.
    pub listing: Vec<String>,
    /// Names that exist for other callers, but not for this caller.
    pub foreign: Vec<String>,
}

/// The input of a reader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReaderSpec {
    /// The file of the [`SharedCounters`](crate::counters::SharedCounters).
    pub counters: PathBuf,
    /// The cgroup that the reader joins first.
    pub cgroup: Option<PathBuf>,
    /// The mount point with the secrets.
    pub mount: PathBuf,
    /// The number of threads that read.
    pub threads: u32,
    /// The slot in which the reader counts its cycles, if the test needs the count.
    pub cycles_slot: Option<usize>,
    /// The slot of this reader's stop flag.
    pub stop_slot: usize,
    /// What the reader must see in each task that it may belong to. If there are several, the
    /// shared counters identify the current task.
    pub views: Vec<ExpectedView>,
    /// Whether to drop the cached pages of each file before reading it, so that each read reaches
    /// the node.
    pub cold: bool,
}

/// The result of a reader.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    /// The number of opens. Attempts to open other callers' names count too.
    pub opens: u64,
    /// The number of values that were read and checked.
    pub reads: u64,
    /// The number of checked listings. With each listing, the reader also checks access(2) and the
    /// names of other callers.
    pub listings: u64,
    /// The number of reads that showed another value than the thread's previous read of the same
    /// secret.
    pub changed: u64,
    /// The number of cycles in which the reader was moved to another task. In such a cycle, any
    /// complete value of its tasks is right, and so is a refusal.
    pub while_moving: u64,
    /// The number of opens that failed with ESTALE and were repeated.
    pub stale: u64,
    /// The longest cycle, in microseconds.
    pub longest_micros: u64,
    /// The first violation.
    pub violation: Option<String>,
}

impl Report {
    /// Adds up two reports.
    pub fn merge(self, other: &Self) -> Self {
        Self {
            opens: self.opens + other.opens,
            reads: self.reads + other.reads,
            listings: self.listings + other.listings,
            changed: self.changed + other.changed,
            while_moving: self.while_moving + other.while_moving,
            stale: self.stale + other.stale,
            longest_micros: self.longest_micros.max(other.longest_micros),
            violation: self.violation.or_else(|| other.violation.clone()),
        }
    }
}

/// A running reader. When this value is dropped, the reader is killed.
#[derive(Debug)]
pub struct Reader {
    name: String,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Reader {
    /// Starts a reader, and waits until it is in its cgroup and reads.
    pub fn start(name: &str, spec: &ReaderSpec) -> Self {
        let mut command = Command::new(reader_binary());
        command.arg(serde_json::to_string(spec).expect("plain data"));
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        die_with_parent(&mut command, libc::SIGKILL);
        let mut child = command.spawn().expect("the reader can be started");
        let mut output = BufReader::new(child.stdout.take().expect("it is piped"));
        let mut line = String::new();
        output.read_line(&mut line).expect("a pipe");
        assert_eq!(line.trim(), "ready", "reader {name} did not come to read");
        Self { name: name.to_owned(), child, output }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn has_exited(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Sends SIGKILL, whatever the reader is doing.
    pub fn kill(mut self) {
        self.child.kill().expect("our own child");
        self.child.wait().expect("our own child");
    }

    /// Moves the reader into another cgroup.
    pub fn move_to(&self, cgroup: &Path) {
        let procs = cgroup.join("cgroup.procs");
        std::fs::write(procs, self.pid().to_string()).expect("root moves processes");
    }

    /// Waits for the reader to exit, and returns its report. Panics if it found a violation.
    #[track_caller]
    pub fn finish(mut self) -> Report {
        let mut text = String::new();
        self.output.read_to_string(&mut text).expect("a pipe");
        let status = self.child.wait().expect("our own child");
        let name = &self.name;
        let report: Report = serde_json::from_str(text.trim())
            .unwrap_or_else(|error| panic!("reader {name} ({status}) said {text:?}: {error}"));
        if let Some(violation) = &report.violation {
            panic!("reader {name}: {violation}\n{report:?}");
        }
        report
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let start = std::time::Instant::now();
        // Do not wait forever. If the process hangs in a mount, it exits only when that mount's
        // node is stopped.
        while !self.has_exited() && start.elapsed().as_secs() < 5 {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    }
}
