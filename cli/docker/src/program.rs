//! Runs the docker command.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;

use keyhole_launcher::is_missing_program;
use keyhole_terminal::child::{HandledSignals, StopRequest, exit_code, signal};
use keyhole_terminal::failure::Failure;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;

/// Set in the docker command's environment, to detect recursion.
const NESTED_VARIABLE: &str = "_KEYHOLE_DOCKER";

/// Whether another `keyhole docker` started this process through a wrapper script named `docker`.
pub(crate) fn is_nested() -> bool {
    std::env::var_os(NESTED_VARIABLE).is_some()
}

/// The docker command. Scripts do not see aliases, so users may put a wrapper script named `docker`
/// first in `PATH`. A nested call skips that wrapper.
pub(crate) fn docker() -> Command {
    let behind_wrapper = if is_nested() { second_docker_in_path() } else { None };
    let mut command = Command::new(behind_wrapper.unwrap_or_else(|| "docker".into()));
    command.env(NESTED_VARIABLE, "1");
    command
}

fn second_docker_in_path() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join("docker")).filter(|file| file.is_file()).nth(1)
}

/// Replaces this process with the docker command. Returns only on failure.
pub(crate) fn exec_docker(arguments: Vec<OsString>) -> Failure {
    spawn_error(&docker().args(arguments).as_std_mut().exec())
}

/// Runs a docker command as a child, and forwards signals to it. A non-zero exit code is an error.
pub(crate) async fn run_to_completion(
    command: &mut Command,
    signals: &mut HandledSignals,
) -> Result<(), Failure> {
    let mut child = command.spawn().map_err(|error| spawn_error(&error))?;
    let status = loop {
        tokio::select! {
                    status = child.wait() => break status,
                    request = signals.next() => match request {
                        // The terminal has sent the signal to the docker command too.
                        StopRequest::Interrupt(_) if io::stdin().is_terminal() => {}
        StopRequest::Interrupt(received) | StopRequest::Terminate(received) => signal(&child, received),
                        StopRequest::Kill => {}
                    },
                }
    };
    match status.map(exit_code) {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::exited(code)),
        Err(error) => Err(Failure::new(format!("cannot wait for the docker command: {error}"))),
    }
}

/// Runs a docker command, and returns its standard output without trailing whitespace.
pub(crate) async fn output(arguments: &[OsString]) -> Result<String, Failure> {
    let mut command = docker();
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    let child = command.spawn().map_err(|error| spawn_error(&error))?;
    let output = child.wait_with_output().await.map_err(|error| spawn_error(&error))?;
    match exit_code(output.status) {
        0 => Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned()),
        code => Err(Failure::exited(code)),
    }
}

pub(crate) fn spawn_error(error: &io::Error) -> Failure {
    if is_missing_program("docker".as_ref(), std::env::var_os("PATH").as_deref(), error) {
        Failure::command_not_found(
            "docker: command not found in PATH; install Docker's client (Debian: docker.io or docker-cli)",
        )
    } else {
        Failure::cannot_execute(format!("docker: cannot be executed: {error}"))
    }
}

/// A file that exists only in memory. The docker command inherits it, and can read it several times.
#[derive(Debug)]
pub(crate) struct MemoryFile(File);

impl MemoryFile {
    pub(crate) fn new(content: impl io::Read) -> Result<Self, Failure> {
        Self::copy_from(content)
            .map_err(|error| Failure::new(format!("cannot keep a compose file in memory: {error}")))
    }

    fn copy_from(mut content: impl io::Read) -> io::Result<Self> {
        let mut file = File::from(memfd_create("compose", MemfdFlags::empty())?);
        io::copy(&mut content, &mut file)?;
        Ok(Self(file))
    }

    /// Where this process and its children find the file.
    pub(crate) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.0.as_raw_fd())
    }
}
