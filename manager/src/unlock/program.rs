//! Calls the program that wraps and unwraps the unlock key.
//!
//! Invariant: the key passes only through standard input and output, and no error has it. The program's
//! standard error may contain the key or a PIN, so errors only have a diagnosis of it.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::str::FromStr;
use std::time::Duration;

use keyhole_domain::Diagnosis;
use keyhole_secmem::{Key32, SecretBytes};
use keyhole_wire::unlock_key::{UNLOCK_KEY_LEN, parse_unlock_key, unlock_key_text};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStderr, ChildStdout, Command};
use zeroize::Zeroizing;

/// The administrator's programs, and then those of the package.
const DIRS: [&str; 2] = ["/etc/keyhole/unlock", "/usr/lib/keyhole/unlock"];
/// A program that needs longer for one verb is killed.
const VERB_TIMEOUT: Duration = Duration::from_secs(30);
/// Clevis and age print less than 3,000 bytes.
const MAX_OUTPUT_BYTES: usize = 64 << 10;
/// A program's error message is truncated to this length.
const MAX_MESSAGE_CHARS: usize = 300;
/// A word of this length in a message may be a part of the key.
const KEY_LIKE_LEN: usize = 24;

/// Why the program cannot unlock this manager.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnlockError {
    #[error("there is no auto-unlock program {program} in {} or {}", DIRS[0], DIRS[1])]
    NotFound { program: String },
    #[error("cannot run {program}: {source}")]
    Run { program: String, source: io::Error },
    #[error("'{program} {verb}' did not finish in {} s, and was killed", VERB_TIMEOUT.as_secs())]
    TimedOut { program: String, verb: &'static str },
    #[error("'{program} {verb}' failed: {message} ({status})")]
    Failed {
        program: String,
        verb: &'static str,
        status: ExitStatus,
        message: String,
        errors: ErrorOutput,
    },
    #[error("'{program} {verb}' printed {what}")]
    Answer { program: String, verb: &'static str, what: &'static str },
    #[error("{program} has not wrapped this manager's unlock key yet")]
    NotWrapped { program: String },
    #[error("cannot {doing} {}: {source}", file.display())]
    File { doing: &'static str, file: PathBuf, source: io::Error },
}

impl UnlockError {
    /// The program's standard error, for the person who sets the program up.
    #[must_use]
    pub fn raw_errors(&self) -> Vec<String> {
        let Self::Failed { errors, .. } = self else { return Vec::new() };
        String::from_utf8_lossy(&errors.0).lines().map(str::to_owned).collect()
    }
}

/// The beginning of a program's standard error. It is never printed by accident.
pub struct ErrorOutput(Zeroizing<Vec<u8>>);

impl fmt::Debug for ErrorOutput {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ErrorOutput({} bytes)", self.0.len())
    }
}

/// The value of `--unlock-with`. The file is looked for at each call, because a manager without it
/// must still start.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockProgram {
    name: String,
    /// Replaces this process's environment. May contain a PIN.
    variables: Option<BTreeMap<String, String>>,
}

impl fmt::Debug for UnlockProgram {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

impl FromStr for UnlockProgram {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // `cluster init` writes it into a file for systemd, without quotes.
        let is_plain =
            text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.".contains(&byte));
        let is_name = text.starts_with(char::is_alphanumeric) && !text.contains('/');
        if is_plain && (is_name || text.starts_with('/')) {
            Ok(Self { name: text.to_owned(), variables: None })
        } else {
            Err("expected a name such as tpm, or an absolute path; either may contain letters, \
                 digits, '-', '_' and '.'")
        }
    }
}

impl fmt::Display for UnlockProgram {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

impl UnlockProgram {
    /// Restricts the program's environment to these variables and `PATH`, as in the manager's unit.
    pub fn set_variables(&mut self, variables: BTreeMap<String, String>) {
        self.variables = Some(variables);
    }

    pub(super) fn generate_key(&self) -> Result<Key32, UnlockError> {
        Key32::generate().map_err(|error| self.run_error(io::Error::other(error)))
    }

    /// The program's path. `None` if it is in none of the search directories.
    #[must_use]
    pub fn file(&self) -> Option<PathBuf> {
        // An absolute path replaces the directory.
        let mut files = DIRS.iter().map(|dir| Path::new(dir).join(&self.name));
        files.find(|file| file.exists() || self.name.starts_with('/'))
    }

    /// Wraps a key, and unwraps it again as a test.
    pub(super) async fn wrap_key(&self, key: &Key32) -> Result<Vec<u8>, UnlockError> {
        let text = unlock_key_text(key).map_err(|error| self.run_error(io::Error::other(error)))?;
        let wrapped = self.call("wrap", text.as_slice()).await?;
        if wrapped.as_slice().windows(UNLOCK_KEY_LEN).any(|part| part == text.as_slice()) {
            return Err(self.output_error("wrap", "the key in plain text"));
        }
        if self.unwrap_key(wrapped.as_slice()).await? == *key {
            Ok(wrapped.as_slice().to_vec())
        } else {
            Err(self.output_error("unwrap", "a key that differs from the key it wrapped"))
        }
    }

    pub(super) async fn unwrap_key(&self, wrapped: &[u8]) -> Result<Key32, UnlockError> {
        let text = self.call("unwrap", wrapped).await?;
        parse_unlock_key(text.as_slice()).map_err(|_| self.output_error("unwrap", "no unlock key"))
    }

    async fn call(&self, verb: &'static str, input: &[u8]) -> Result<SecretBytes, UnlockError> {
        let program = self.to_string();
        let Some(file) = self.file() else {
            return Err(UnlockError::NotFound { program });
        };
        let mut command = Command::new(file);
        if let Some(variables) = &self.variables {
            command
                .env_clear()
                .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
                .envs(variables);
        }
        let Ok(result) = tokio::time::timeout(VERB_TIMEOUT, run(command, verb, input)).await else {
            return Err(UnlockError::TimedOut { program, verb });
        };
        match result.map_err(|source| self.run_error(source))? {
            (_, output, _) if output.len() > MAX_OUTPUT_BYTES => {
                Err(self.output_error(verb, "more than 64 KiB"))
            }
            (status, output, _) if status.success() => Ok(output),
            (status, output, errors) => {
                let message = reported_error(output.as_slice())
                    .or_else(|| Diagnosis::from_output(&errors.0).map(|cause| cause.to_string()))
                    .unwrap_or_else(|| "run it manually to see why".to_owned());
                Err(UnlockError::Failed { program, verb, status, message, errors })
            }
        }
    }

    fn run_error(&self, source: io::Error) -> UnlockError {
        UnlockError::Run { program: self.to_string(), source }
    }

    fn output_error(&self, verb: &'static str, what: &'static str) -> UnlockError {
        UnlockError::Answer { program: self.to_string(), verb, what }
    }
}

/// Kills a program and its children on drop, unless it has exited. `clevis` blocks in a `curl` child.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _already_gone = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

/// The program's exit status, standard output and standard error.
async fn run(
    mut command: Command,
    verb: &str,
    input: &[u8],
) -> io::Result<(ExitStatus, SecretBytes, ErrorOutput)> {
    command.arg(verb).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.process_group(0).spawn()?;
    let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((mut stdin, stdout), stderr) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    // If the program fails before it reads, its exit status says more than the broken pipe.
    let written = async move { drop(stdin.write_all(input).await) };
    let ((), output, errors) = tokio::join!(written, read_stdout(stdout), read_stderr(stderr));
    let status = child.wait().await?;
    group.0 = None;
    Ok((status, output?, errors?))
}

/// Reads at most one byte more than [`MAX_OUTPUT_BYTES`], straight into locked memory.
async fn read_stdout(mut stdout: ChildStdout) -> io::Result<SecretBytes> {
    let mut output = SecretBytes::zeroed(MAX_OUTPUT_BYTES + 1).map_err(io::Error::other)?;
    let mut len = 0;
    while len < output.len()
        && let read @ 1.. = stdout.read(&mut output.as_mut_slice()[len..]).await?
    {
        len += read;
    }
    output.truncate(len);
    Ok(output)
}

async fn read_stderr(stderr: ChildStderr) -> io::Result<ErrorOutput> {
    let mut start = stderr.take(MAX_OUTPUT_BYTES as u64);
    let mut bytes = Zeroizing::new(Vec::new());
    start.read_to_end(&mut bytes).await?;
    tokio::io::copy(&mut start.into_inner(), &mut tokio::io::sink()).await?;
    Ok(ErrorOutput(bytes))
}

/// The message in an output of the form `{"error": "…"}`, with anything key-like redacted.
fn reported_error(output: &[u8]) -> Option<String> {
    let output: serde_json::Value = serde_json::from_slice(output).ok()?;
    let is_like_key = |word: &str| {
        word.split(|c: char| !c.is_ascii_alphanumeric()).any(|part| part.len() >= KEY_LIKE_LEN)
    };
    let words: Vec<_> = output["error"]
        .as_str()?
        .split_whitespace()
        .map(|word| if is_like_key(word) { "..." } else { word })
        .collect();
    Some(words.join(" ").chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect())
}
