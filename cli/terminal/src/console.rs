//! The output streams and the clock of a command. Tests replace them.
//!
//! `println!` is never used. It panics if the reader of the output has closed the pipe. Progress
//! and colours are only for terminals. `NO_COLOR` and `TERM=dumb` turn colours off.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tokio::time::Instant;

use crate::failure::Failure;
use crate::text::time;

/// The format of error messages and of lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum OutputFormat {
    // For people: `keyhole: what went wrong`
    #[default]
    Text,
    // One JSON object on each line, also for warnings: `{"code":"NOT_FOUND","error":"what went
    // wrong","exit":1,"name":"db"}`
    Json,
}

const FIRST_WAIT_REPORT: Duration = Duration::from_secs(10);
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// A command's standard output, standard error and clock.
pub struct Console {
    out: Box<dyn Write>,
    err: Box<dyn Write>,
    is_terminal: bool,
    use_colour: bool,
    now: fn() -> u64,
    next_wait_report: Duration,
    /// The format of error messages and of lists.
    pub output: OutputFormat,
}

impl Console {
    /// The streams and the clock of this process.
    pub fn stdio() -> Self {
        Self {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            is_terminal: io::stderr().is_terminal(),
            use_colour: use_colour(&io::stderr()),
            now: time::now,
            next_wait_report: FIRST_WAIT_REPORT,
            output: OutputFormat::Text,
        }
    }

    /// Streams and a clock for a test.
    pub fn with_streams(out: Box<dyn Write>, err: Box<dyn Write>, now: fn() -> u64) -> Self {
        Self {
            out,
            err,
            is_terminal: false,
            use_colour: false,
            now,
            next_wait_report: FIRST_WAIT_REPORT,
            output: OutputFormat::Text,
        }
    }

    /// The current time in nanoseconds since 1970-01-01 UTC.
    pub fn now(&self) -> u64 {
        (self.now)()
    }

    /// Writes text to standard output, without adding a newline.
    pub fn print(&mut self, text: &str) -> Result<(), Failure> {
        self.out.write_all(text.as_bytes())?;
        Ok(self.out.flush()?)
    }

    /// Writes a line to standard output.
    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.print(&format!("{text}\n"))
    }

    /// Writes a warning to standard error.
    pub fn warn(&mut self, text: &str) {
        let text = crate::text::printable(text);
        let line = match self.output {
            OutputFormat::Text => {
                format!("{}: {}: {text}", self.bold("keyhole"), self.styled(YELLOW, "warning"))
            }
            OutputFormat::Json => serde_json::json!({ "warning": text }).to_string(),
        };
        // Ignore an error: if standard error is closed, nobody can read the warning.
        let _ = writeln!(self.err, "{line}");
    }

    /// Shows on a terminal what the command is waiting for. The next call overwrites the text.
    pub fn progress(&mut self, text: &str) {
        if self.is_terminal {
            let text = crate::text::printable(text);
            let _ = write!(self.err, "\r\x1b[K{text}");
            let _ = self.err.flush();
        }
    }

    /// As [`Self::progress`], for a wait that has lasted for `waited`. Without a terminal, this writes a line
    /// from time to time, so that the log of a script shows what it waits for.
    pub fn waiting(&mut self, text: &str, waited: Duration) {
        self.progress(text);
        if !self.is_terminal && waited >= self.next_wait_report {
            self.next_wait_report = waited + WAIT_REPORT_INTERVAL;
            self.note(&format!("still waiting after {} s: {text}", waited.as_secs()));
        }
    }

    /// Writes a question to standard error without a newline, so that the answer is typed on the
    /// same line.
    pub fn prompt(&mut self, text: &str) {
        let _ = self.err.write_all(text.as_bytes());
        let _ = self.err.flush();
    }

    /// Whether a person can answer a question: standard input and standard error are terminals, and
    /// the output is not meant for a program.
    pub fn is_interactive(&self) -> bool {
        self.is_terminal && self.output == OutputFormat::Text && io::stdin().is_terminal()
    }

    /// Writes a remark to standard error, where it stays out of piped output. With JSON output, it is
    /// omitted.
    pub fn note(&mut self, text: &str) {
        if self.output == OutputFormat::Text {
            let _ = writeln!(self.err, "{}", crate::text::printable(text));
        }
    }

    /// Shows the error output of another program beside a failure, as a [note](Self::note).
    pub fn quote(&mut self, lines: &[String]) {
        for line in lines {
            self.note(&format!("  | {line}"));
        }
    }

    /// Writes a hint to standard error, if it is a terminal.
    pub fn hint(&mut self, text: &str) {
        if self.is_terminal {
            let _ = writeln!(self.err, "{text}");
        }
    }

    /// Awaits `work`. If `work` takes longer than 500 ms, a terminal shows what the command waits
    /// for. It also shows for how many seconds the command has waited.
    pub async fn while_waiting<T>(&mut self, subject: &str, work: impl Future<Output = T>) -> T {
        if !self.is_terminal {
            return work.await;
        }
        let mut work = std::pin::pin!(work);
        let started = Instant::now();
        let mut ticks = tokio::time::interval_at(started + MESSAGE_INTERVAL, MESSAGE_INTERVAL);
        let mut showed_progress = false;
        let output = loop {
            tokio::select! {
                output = &mut work => break output,
                _ = ticks.tick() => {
                    showed_progress = true;
                    self.progress(&format!("waiting for {subject} ({} s)", started.elapsed().as_secs()));
                }
            }
        };
        if showed_progress {
            self.progress("");
        }
        output
    }

    /// Writes a failure to standard error. `exit` is the exit code for this failure.
    pub fn report(&mut self, failure: &Failure, exit: u8) {
        if !failure.has_message() {
            return;
        }
        let line = match self.output {
            OutputFormat::Text => format!("{}: {failure}", self.styled(RED, "keyhole")),
            OutputFormat::Json => failure.json(exit).to_string(),
        };
        let _ = writeln!(self.err, "{line}");
        for line in failure.details() {
            self.note(&format!("  {line}"));
        }
    }

    fn bold(&self, text: &str) -> String {
        self.styled(BOLD, text)
    }

    fn styled(&self, code: &str, text: &str) -> String {
        if self.use_colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

const BOLD: &str = "1";
const RED: &str = "1;31";
const YELLOW: &str = "33";

/// Time until the first message about waiting, and between two messages.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(500);

/// Whether to write colours: the stream is a terminal, and neither `NO_COLOR` nor `TERM=dumb` is
/// set.
pub fn use_colour(stream: &impl IsTerminal) -> bool {
    let variable = |name: &str| std::env::var_os(name).unwrap_or_default();
    stream.is_terminal() && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb"
}

/// Calls `work` for each name, and returns the results. If a call fails, its error is printed, and
/// the next call follows. After such an error, the second returned value is an error too.
pub async fn for_each<T>(
    console: &mut Console,
    names: &[String],
    mut work: impl AsyncFnMut(&mut Console, &str) -> Result<T, Failure>,
) -> (Vec<T>, Result<(), Failure>) {
    let mut results = Vec::new();
    let mut outcome = Ok(());
    for name in names {
        match work(console, name).await {
            Ok(result) => results.push(result),
            Err(failure) => {
                console.report(&failure.about(name), 1);
                outcome = Err(Failure::reported());
            }
        }
    }
    (results, outcome)
}
