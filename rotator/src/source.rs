//! Runs a source program, custom or built in.
//!
//! Invariant: a value passes only through standard input and output, never through an argument, the
//! environment or a file. A source's standard error may contain a value, so it is never part of an [`Error`].

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::Diagnosis;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::contract::{NONE_FREE, SourceAnswer, SourceRequest, Verb};
use crate::redaction::KnownValues;

/// A source that needs longer for one verb is killed.
pub const VERB_TIMEOUT: Duration = Duration::from_secs(30);

/// Largest answer of a source, in bytes. JSON needs up to six bytes for one byte of a value, and a value
/// has at most 512,000.
const MAX_ANSWER_BYTES: u64 = 4 << 20;

/// How much of the tail of standard error is kept.
const STDERR_TAIL_BYTES: usize = 4096;

/// Locates source programs, and keeps the state needed to redact their messages.
#[derive(Debug, Clone)]
pub struct SourcePaths {
    dir: PathBuf,
    built_in: Vec<OsString>,
    known: Arc<Mutex<KnownValues>>,
    /// The tail of the sources' standard error. `None` in a daemon, which must not log it.
    stderr_tail: Option<Arc<Mutex<Vec<u8>>>>,
}

impl Default for SourcePaths {
    fn default() -> Self {
        // The link in /proc still works after an upgrade has replaced the file.
        let program = match std::env::current_exe() {
            Ok(path) if !cfg!(target_os = "linux") => path.into(),
            _ => OsString::from("/proc/self/exe"),
        };
        let built_in = vec![program, "rotator".into(), "source".into()];
        Self::new("/etc/keyhole/sources".into(), built_in)
    }
}

impl SourcePaths {
    /// A source in `dir` replaces the built-in source of the same name. `built_in` is the program with the
    /// built-in sources, and its first arguments; the source's name and the verb follow them.
    pub fn new(dir: PathBuf, built_in: Vec<OsString>) -> Self {
        Self { dir, built_in, known: Arc::default(), stderr_tail: None }
    }

    /// Runs the built-in sources through the wrapper command `prefix`.
    #[must_use]
    pub fn with_wrapper(self, prefix: Vec<OsString>) -> Self {
        Self { built_in: [prefix, self.built_in].concat(), ..self }
    }

    /// Captures the sources' standard error, so that an interactive command can show it.
    #[must_use]
    pub fn interactive(self) -> Self {
        Self { stderr_tail: Some(Arc::default()), ..self }
    }

    /// The last lines of standard error since the previous call. They may contain values.
    pub fn take_stderr_lines(&self) -> Vec<String> {
        let Some(tail) = &self.stderr_tail else { return Vec::new() };
        let text = String::from_utf8_lossy(&std::mem::take(&mut *tail.lock())).into_owned();
        text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect()
    }

    pub fn is_built_in(&self, name: &str) -> bool {
        self.custom_program(name).is_none()
    }

    pub fn custom_program(&self, name: &str) -> Option<PathBuf> {
        Some(self.dir.join(name)).filter(|path| path.exists())
    }
}

/// A failed call. A message includes the source's name only if the program itself needs fixing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("invalid source name {0:?}: use the name of a program, such as postgres")]
    Name(String),
    #[error("cannot start the source {name}: {error}")]
    Start { name: String, error: io::Error },
    #[error("the source {name} did not finish {verb} in {} s and was killed", limit.as_secs())]
    TimedOut { name: String, verb: Verb, limit: Duration },
    /// The source reported an error.
    #[error("{0}")]
    Refused(String),
    #[error("the source {name} returned an invalid response to {verb}: {reason}")]
    Answer { name: String, verb: Verb, reason: String },
}

impl Error {
    /// Whether `make` found all credentials in use. A retry can succeed without an operator's help.
    pub fn is_none_free(&self) -> bool {
        matches!(self, Self::Refused(message) if message.starts_with(NONE_FREE))
    }

    /// Whether `test` has reached the server, and the server has refused the password.
    pub(crate) fn is_wrong_password(&self) -> bool {
        matches!(self, Self::Refused(message) if message.contains(&Diagnosis::LOGIN_FAILED.to_string()))
    }
}

/// Asks a source, and waits for its answer for at most [`VERB_TIMEOUT`]. If this future is dropped, the
/// source is killed.
pub async fn call<A: SourceRequest>(
    paths: &SourcePaths,
    name: &str,
    request: &A,
) -> Result<A::Answer, Error> {
    call_with_timeout(VERB_TIMEOUT, paths, name, request).await
}

async fn call_with_timeout<A: SourceRequest>(
    limit: Duration,
    paths: &SourcePaths,
    name: &str,
    request: &A,
) -> Result<A::Answer, Error> {
    let command_line = command_line(paths, name)?;
    let invalid_answer =
        |reason: String| Error::Answer { name: name.to_owned(), verb: A::VERB, reason };
    let input = serde_json::to_vec(request)
        .map_err(|_| invalid_answer("cannot encode the request as JSON".to_owned()))?;
    let output = tokio::time::timeout(limit, run(command_line, A::VERB, &input))
        .await
        .map_err(|_| Error::TimedOut { name: name.to_owned(), verb: A::VERB, limit })?
        .map_err(|error| Error::Start { name: name.to_owned(), error })?;
    if let Some(tail) = &paths.stderr_tail {
        append_to_tail(&mut tail.lock(), &output.errors);
    }

    if output.answer.len() as u64 > MAX_ANSWER_BYTES {
        return Err(invalid_answer(format!("it is longer than {MAX_ANSWER_BYTES} bytes")));
    }
    if !output.status.success() {
        return Err(Error::Refused(output.error_message(paths, name)));
    }
    // serde's message may quote the value.
    let mut answer: A::Answer = serde_json::from_slice(&output.answer).map_err(|error| {
        let kind = if error.is_data() { "a field is missing or wrong" } else { "it is not JSON" };
        invalid_answer(format!("{kind}, line {}, column {}", error.line(), error.column()))
    })?;

    // A built-in source's messages are fixed. Redacting them would reveal that a value equals one
    // of their words.
    if !paths.is_built_in(name) {
        let mut known = paths.known.lock();
        for value in answer.values() {
            known.learn(value);
        }
        for message in answer.messages() {
            *message = known.redact(message);
        }
    }
    Ok(answer)
}

/// The command line of a source, without the verb.
fn command_line(paths: &SourcePaths, name: &str) -> Result<Vec<OsString>, Error> {
    check_name(name)?;
    if paths.is_built_in(name) {
        Ok(paths.built_in.iter().cloned().chain([name.into()]).collect())
    } else {
        Ok(vec![paths.dir.join(name).into()])
    }
}

/// Rejects names that could escape the sources directory.
pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_valid { Ok(()) } else { Err(Error::Name(name.chars().take(80).collect())) }
}

struct Output {
    status: ExitStatus,
    answer: Vec<u8>,
    errors: Vec<u8>,
}

impl Output {
    /// Why the source failed: the `error` of its answer, or else a diagnosis of its standard error.
    fn error_message(&self, paths: &SourcePaths, name: &str) -> String {
        #[derive(Deserialize)]
        struct ErrorAnswer {
            error: String,
        }
        let errors = self.errors.trim_ascii();
        let last_line = errors.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        let mut message = match serde_json::from_slice::<ErrorAnswer>(&self.answer) {
            Ok(answer) if paths.is_built_in(name) => KnownValues::default().redact(&answer.error),
            Ok(answer) => paths.known.lock().redact(&answer.error),
            Err(_) if last_line.starts_with(NONE_FREE.as_bytes()) => return NONE_FREE.to_owned(),
            Err(_) => match Diagnosis::from_output(errors) {
                Some(diagnosis) => {
                    format!("the source {name} failed ({}): {diagnosis}", self.status)
                }
                None => format!("the source {name} failed ({})", self.status),
            },
        };
        if !errors.is_empty() && paths.stderr_tail.is_none() {
            message += " (details: 'keyhole rotator check')";
        }
        message
    }
}

/// A source and the programs that it has started. They are killed when this is dropped.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // An error means that the whole group has already exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn run(command_line: Vec<OsString>, verb: Verb, input: &[u8]) -> io::Result<Output> {
    let (executable, args) = command_line.split_first().ok_or(io::ErrorKind::NotFound)?;
    let mut command = Command::new(executable);
    command.args(args).arg(verb.as_str()).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let id = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    let mut group = ProcessGroupGuard(id);

    let missing = || io::Error::from(io::ErrorKind::BrokenPipe);
    let mut stdin = child.stdin.take().ok_or_else(missing)?;
    let stdout = child.stdout.take().ok_or_else(missing)?;
    let stderr = child.stderr.take().ok_or_else(missing)?;

    let write_input = async {
        // A source that fails early does not read its input. Its exit code is more useful than this
        // error.
        let _ = stdin.write_all(input).await;
        drop(stdin);
    };
    let answer = async {
        let mut answer = Vec::new();
        stdout.take(MAX_ANSWER_BYTES + 1).read_to_end(&mut answer).await?;
        Ok::<_, io::Error>(answer)
    };
    // An oversized answer closes the pipe, so the source cannot block on writing.
    let (_, answer, errors) = tokio::join!(write_input, answer, read_tail(stderr));
    let status = child.wait().await?;
    group.0 = None;
    Ok(Output { status, answer: answer?, errors: errors? })
}

/// Reads to the end, and keeps the last [`STDERR_TAIL_BYTES`] bytes.
pub(crate) async fn read_tail(mut reader: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut tail = Vec::new();
    let mut chunk = [0; STDERR_TAIL_BYTES];
    loop {
        let read = reader.read(&mut chunk).await?;
        if read == 0 {
            return Ok(tail);
        }
        append_to_tail(&mut tail, &chunk[..read]);
    }
}

fn append_to_tail(tail: &mut Vec<u8>, more: &[u8]) {
    tail.extend_from_slice(more);
    tail.drain(..tail.len().saturating_sub(STDERR_TAIL_BYTES));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use keyhole_secmem::SecretBytes;
    use tempfile::TempDir;

    use super::*;
    use crate::contract::{EmptyAnswer, MakeRequest, Settings, TestRequest};

    /// A source that is a shell script.
    struct Script {
        dir: TempDir,
    }

    impl Script {
        fn new(text: &str) -> Self {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("script"), text).unwrap();
            Self { dir }
        }

        fn paths(&self) -> SourcePaths {
            let script = self.dir.path().join("script");
            SourcePaths::new(self.dir.path().join("none"), vec!["/bin/sh".into(), script.into()])
        }

        async fn make(&self) -> Result<crate::contract::NewCredential, Error> {
            let request = MakeRequest {
                check: false,
                run: "1-1".parse().unwrap(),
                keep: vec![],
                known: vec![],
                now: false,
                settings: Settings::new(),
            };
            call_with_timeout(Duration::from_secs(20), &self.paths(), "mine", &request).await
        }
    }

    fn test_request() -> TestRequest {
        let value = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        TestRequest { id: "shop_a".into(), value, now: false, settings: Settings::new() }
    }

    #[tokio::test]
    async fn a_source_gets_its_name_the_verb_and_json() {
        let script = Script::new(
            r#"read -r ask || :; test "$1 $2" = "mine test" && test "$ask" = '{"id":"shop_a","value":"hunter2","settings":{}}' && echo '{}'"#,
        );
        assert_eq!(call(&script.paths(), "mine", &test_request()).await.unwrap(), EmptyAnswer {});
    }

    #[tokio::test]
    async fn a_program_in_the_directory_replaces_a_built_in_source() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/bin/false", dir.path().join("postgres")).unwrap();
        let paths = SourcePaths::new(dir.path().into(), vec!["/bin/true".into()]);
        let error = call(&paths, "postgres", &test_request()).await.unwrap_err().to_string();
        assert!(error.contains("the source postgres failed (exit status: 1)"), "{error}");
        let error = call(&paths, "redis", &test_request()).await.unwrap_err().to_string();
        assert!(error.contains("the source redis returned an invalid response to test"), "{error}");
        let error = call(&paths, "../x", &test_request()).await.unwrap_err().to_string();
        assert!(error.contains("invalid source name"), "{error}");
    }

    #[tokio::test]
    async fn only_the_deliberate_error_of_a_source_is_quoted() {
        for (script, expected) in [
            (r#"echo '{"error": "no credential is free: b"}'; exit 1"#, "no credential is free: b"),
            ("echo hunter2 >&2; echo no credential is free: hunter2 >&2; exit 1", NONE_FREE),
            (
                "echo hunter2 >&2; exit 3",
                "the source mine failed (exit status: 3) (details: 'keyhole rotator check')",
            ),
            (
                "echo hunter2: Connection refused >&2; exit 1",
                "the source mine failed (exit status: 1): connection refused (details: 'keyhole rotator check')",
            ),
        ] {
            let error = Script::new(script).make().await.unwrap_err();
            assert_eq!(error.to_string(), expected);
            assert_eq!(error.is_none_free(), expected.starts_with("no"));
        }
    }

    #[tokio::test]
    async fn a_wrong_answer_is_refused_and_not_quoted() {
        for (script, expected) in [
            (r#"echo '{"id": 7, "value": "hunter2"}'"#, "a field is missing or wrong"),
            (r#"echo '{"id": "a", "value": hunter2'"#, "it is not JSON"),
            ("yes hunter2", "longer than"),
        ] {
            let error = Script::new(script).make().await.unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_source_that_hangs_is_killed_with_its_children() {
        // The reader gets EOF once the source's last process has exited.
        let script = Script::new("exec 3>\"$0.fifo\"; echo started >&3; sleep 1000 & wait");
        let fifo = script.dir.path().join("script.fifo");
        let made = std::process::Command::new("mkfifo").arg(&fifo).status().unwrap();
        assert!(made.success());
        let reader = tokio::task::spawn_blocking(move || fs::read_to_string(fifo).unwrap());
        let limit = Duration::from_secs(1);
        let error =
            call_with_timeout(limit, &script.paths(), "mine", &test_request()).await.unwrap_err();
        assert_eq!(error.to_string(), "the source mine did not finish test in 1 s and was killed");
        assert_eq!(reader.await.unwrap(), "started\n");
    }
}
