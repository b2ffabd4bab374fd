//! Uses a database's command-line client as a persistent connection.
//!
//! Commands are written to the client's standard input, followed by one that prints [`END_MARKER`]. The
//! lines before that marker are the answer.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader, Split};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use zeroize::Zeroizing;

use super::failure::Failure;

/// The line that ends an answer.
pub(super) const END_MARKER: &str = "keyhole-end";

/// The timeout for one answer, including the login. It must expire before the rotator kills the
/// source, which would lose the message.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);

/// How to start a client program, and what it understands.
pub(super) struct ClientProgram {
    /// The names of the program. The first one that is installed is started.
    pub(super) names: &'static [&'static str],
    /// Debian's package with the program.
    pub(super) package: &'static str,
    /// The server's name in messages.
    pub(super) server: &'static str,
    /// The command that prints [`END_MARKER`].
    pub(super) end_command: &'static str,
}

impl ClientProgram {
    pub(super) fn require_installed(&self) -> Result<(), Failure> {
        self.installed_name().map(drop)
    }

    fn installed_name(&self) -> Result<&'static str, Failure> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut names = self.names.iter().copied();
        names
            .find(|name| std::env::split_paths(&path).any(|dir| dir.join(name).is_file()))
            .ok_or_else(|| self.not_installed())
    }

    fn not_installed(&self) -> Failure {
        Failure::new(format!("{} is not installed: install {}", self.names[0], self.package))
    }
}

/// Where an answer ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Until {
    FirstLine,
    /// The line [`END_MARKER`].
    EndMarker,
}

/// The lines that a client prints. They can have any bytes, such as the name that another client
/// has given itself.
struct OutputLines<R>(Split<BufReader<R>>);

impl<R: AsyncRead + Unpin> OutputLines<R> {
    fn new(pipe: R) -> Self {
        Self(BufReader::new(pipe).split(b'\n'))
    }

    /// `None` once the client has exited.
    async fn next(&mut self) -> Option<String> {
        let line = self.0.next_segment().await.ok()??;
        Some(String::from_utf8_lossy(line.trim_suffix(b"\r")).into_owned())
    }
}

/// A running client program. It is killed when this is dropped.
pub(super) struct ClientProcess {
    program: &'static ClientProgram,
    /// The one of its names that is installed.
    name: &'static str,
    /// The server's name and address, for messages.
    description: String,
    stdin: ChildStdin,
    answers: OutputLines<ChildStdout>,
    errors: OutputLines<ChildStderr>,
    child: Child,
}

impl ClientProcess {
    /// Starts a client. `host` is for messages. The environment is not inherited, because variables
    /// such as `PGUSER` could change who logs in.
    pub(super) fn start(
        program: &'static ClientProgram,
        host: &str,
        arguments: &[OsString],
        variables: &[(&str, OsString)],
    ) -> Result<Self, Failure> {
        let name = program.installed_name()?;
        let mut child = Command::new(name)
            .args(arguments)
            .env_clear()
            .env("LC_ALL", "C")
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .kill_on_drop(true)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| Failure::new(format!("cannot start {name}: {error}")))?;
        let no_pipe = || Failure::new(format!("cannot start {name}: it has no pipes"));
        Ok(Self {
            program,
            name,
            description: format!("{} at {host}", program.server),
            stdin: child.stdin.take().ok_or_else(no_pipe)?,
            answers: OutputLines::new(child.stdout.take().ok_or_else(no_pipe)?),
            errors: OutputLines::new(child.stderr.take().ok_or_else(no_pipe)?),
            child,
        })
    }

    /// Sends commands, and returns the non-empty lines of their output.
    pub(super) async fn query(&mut self, commands: &str) -> Result<Vec<String>, Failure> {
        self.query_within(commands, ANSWER_TIMEOUT).await
    }

    pub(super) async fn query_within(
        &mut self,
        commands: &str,
        limit: Duration,
    ) -> Result<Vec<String>, Failure> {
        let input = Zeroizing::new(format!("{commands}\n{}\n", self.program.end_command));
        self.exchange_with_timeout(&input, Until::EndMarker, limit).await
    }

    /// Sends a command with a one-line answer. Works even if the user may not run the command that
    /// prints [`END_MARKER`].
    pub(super) async fn query_line(&mut self, command: &str) -> Result<String, Failure> {
        let input = Zeroizing::new(format!("{command}\n"));
        Ok(self.exchange_with_timeout(&input, Until::FirstLine, ANSWER_TIMEOUT).await?.concat())
    }

    async fn exchange_with_timeout(
        &mut self,
        input: &str,
        until: Until,
        limit: Duration,
    ) -> Result<Vec<String>, Failure> {
        let Ok(answer) = tokio::time::timeout(limit, self.exchange(input, until)).await else {
            let limit = limit.as_secs();
            return Err(Failure::new(format!(
                "{} did not answer within {limit} s",
                self.description
            )));
        };
        answer
    }

    async fn exchange(&mut self, input: &str, until: Until) -> Result<Vec<String>, Failure> {
        // If the client has exited, its standard error explains why.
        let _ = self.stdin.write_all(input.as_bytes()).await;
        let mut answer = Vec::new();
        let mut errors = Vec::new();
        loop {
            tokio::select! {
                biased;
                Some(error) = self.errors.next() => {
                    // redis-cli does not exit if it cannot connect.
                    if error.starts_with("Could not ") || error.starts_with("Invalid CA") || error.starts_with("Error:") {
                        return Err(Failure::diagnose(format!("{}: the connection failed", self.description), error.as_bytes()));
                    }
                    errors.push(error);
                }
                line = self.answers.next() => match line {
                    Some(line) if line.trim_matches('"') == END_MARKER => return Ok(answer),
                    Some(line) if line.is_empty() => {}
                    Some(line) if until == Until::FirstLine => return Ok(vec![line]),
                    Some(line) => answer.push(line),
                    None => break,
                },
            }
        }
        while let Some(error) = self.errors.next().await {
            errors.push(error);
        }
        let mut context = format!("{}: {} failed", self.description, self.name);
        if let Ok(status) = self.child.wait().await {
            context += &format!(" ({status})");
        }
        Err(Failure::diagnose(context, errors.join("\n").as_bytes()))
    }
}

/// A memfd that client programs can open, but no process with fewer privileges than this one.
pub(super) struct MemoryFile(File);

impl MemoryFile {
    pub(super) fn new(content: &[u8]) -> Result<Self, Failure> {
        Self::create(content)
            .map_err(|error| Failure::new(format!("cannot create an in-memory file: {error}")))
    }

    /// The client for macOS has this crate only for `secret import`, which uses no database.
    #[cfg(not(target_os = "linux"))]
    fn create(_: &[u8]) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    #[cfg(target_os = "linux")]
    fn create(content: &[u8]) -> io::Result<Self> {
        use std::io::Write;

        use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};

        // No CLOEXEC: the client opens the file by its descriptor number.
        let mut file = File::from(memfd_create("login", MemfdFlags::empty())?);
        // MariaDB's client ignores a world-writable file.
        fchmod(&file, Mode::RUSR | Mode::WUSR)?;
        file.write_all(content)?;
        Ok(Self(file))
    }

    /// The path at which a child process can open the file.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
