//! Runs the docker command.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use keyhole_terminal::child::{EndRequest, HandledSignals, exit_code, signal};
use keyhole_terminal::failure::Failure;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;

/// This variable is set for the docker command.
const INSIDE: &str = "_KEYHOLE_DOCKER";

/// Whether a script `docker` has called this process for another `keyhole docker`.
pub(crate) fn is_nested() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// The docker command. Scripts do not see an alias, so a script `docker` in front of the real one may
/// call `keyhole docker`. Then this is the second one of `PATH`.
pub(crate) fn docker() -> Command {
    let second = std::env::var_os("PATH").filter(|_| is_nested()).and_then(|path| {
        std::env::split_paths(&path).map(|dir| dir.join("docker")).filter(|it| it.is_file()).nth(1)
    });
    let mut command = Command::new(second.unwrap_or_else(|| "docker".into()));
    command.env(INSIDE, "1");
    command
}

/// Replaces this process by the docker command. Returns only if that does not work.
pub(crate) fn exec_docker(arguments: Vec<OsString>) -> Failure {
    not_started(&docker().args(arguments).as_std_mut().exec())
}

/// Runs a docker command as a child, and passes signals on to it. It is an error if the command fails.
pub(crate) async fn run_to_end(
    command: &mut Command,
    signals: &mut HandledSignals,
) -> Result<(), Failure> {
    let mut child = command.spawn().map_err(|error| not_started(&error))?;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            asked = signals.next() => match asked {
                // The terminal has sent the signal to the docker command too.
                EndRequest::Interrupt(_) if io::stdin().is_terminal() => {}
                EndRequest::Interrupt(asked) | EndRequest::End(asked) => signal(&child, asked),
                EndRequest::Now => {}
            },
        }
    };
    match status.map(exit_code) {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::ended(code)),
        Err(error) => Err(Failure::new(format!("cannot wait for the docker command: {error}"))),
    }
}

/// Runs a docker command that prints a text, and returns this text without the last newline.
pub(crate) async fn ask(arguments: &[OsString]) -> Result<String, Failure> {
    let mut command = docker();
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    let child = command.spawn().map_err(|error| not_started(&error))?;
    let output = child.wait_with_output().await.map_err(|error| not_started(&error))?;
    match exit_code(output.status) {
        0 => Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned()),
        code => Err(Failure::ended(code)),
    }
}

pub(crate) fn not_started(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::NotFound => Failure::command_not_found(
            "docker: command not found in PATH; install Docker's client (Debian: docker.io or docker-cli)",
        ),
        _ => Failure::cannot_execute(format!("docker: cannot be executed: {error}")),
    }
}

/// A file that exists only in memory. The docker command inherits it, and can read it several times.
#[derive(Debug)]
pub(crate) struct MemoryFile(File);

impl MemoryFile {
    pub(crate) fn new(mut content: impl io::Read) -> Result<Self, Failure> {
        let made = memfd_create("compose", MemfdFlags::empty()).map_err(io::Error::from);
        let written = made
            .map(File::from)
            .and_then(|mut file| io::copy(&mut content, &mut file).map(|_| file));
        written
            .map(Self)
            .map_err(|error| Failure::new(format!("cannot keep a compose file in memory: {error}")))
    }

    /// Where this process and its children find the file.
    pub(crate) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.0.as_raw_fd())
    }
}
