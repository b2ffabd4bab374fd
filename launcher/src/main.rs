//! The launcher: sets variables from a task's files, and replaces itself with a command.
//!
//! Containers keep their command lines across upgrades, so never remove an option.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use keyhole_launcher::{Environment, PROGRAM, is_missing_program};

const USAGE: &str = "usage: keyhole-launch [--env NAME=FILE]... [--env-file FILE]... [--keep NAME]... \
    [--directory DIR] [--health-check] -- COMMAND [ARG]...";

// The exit codes are those of `env` and `docker run`.
const EXIT_LAUNCHER_FAILED: u8 = 125;
const EXIT_CANNOT_EXECUTE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// The parsed command line.
struct Invocation {
    environment: Environment,
    directory: PathBuf,
    is_health_check: bool,
    command: Command,
}

fn main() -> ExitCode {
    let mut command = match parse_args(std::env::args_os().skip(1)).and_then(apply_environment) {
        Ok(command) => command,
        Err(reason) => return report_failure(EXIT_LAUNCHER_FAILED, &reason),
    };

    // `exec` returns only if it fails.
    let error = command.exec();
    // Without a shell, `PGPASSWORD=secret psql` makes the assignment the program's name. Cut the
    // name at `=`, so that the message does not reveal the value.
    let program = command.get_program().to_string_lossy();
    let name = program.split('=').next().unwrap_or_default();
    if is_missing_program(command.get_program(), search_path(&command).as_deref(), &error) {
        report_failure(EXIT_NOT_FOUND, &format!("cannot execute {name}: command not found"))
    } else {
        report_failure(EXIT_CANNOT_EXECUTE, &format!("cannot execute {name}: {error}"))
    }
}

/// The `PATH` of the command, which a task's file may have set.
fn search_path(command: &Command) -> Option<OsString> {
    match command.get_envs().find(|(name, _)| *name == "PATH") {
        Some((_, path)) => path.map(OsString::from),
        None => std::env::var_os("PATH"),
    }
}

fn report_failure(code: u8, reason: &str) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "{PROGRAM}: {reason}");
    ExitCode::from(code)
}

fn parse_args(mut args: impl Iterator<Item = OsString>) -> Result<Invocation, String> {
    let mut environment = Environment::default();
    let mut directory = PathBuf::from("/run/secrets");
    let mut is_health_check = false;
    let mut next_arg = || args.next().and_then(|arg| arg.into_string().ok()).ok_or(USAGE);
    loop {
        let arg = next_arg()?;
        let (option, value) = match arg.split_once('=') {
            Some((option, value)) => (option, value.to_owned()),
            None if arg == "--" => break,
            None if arg == "--health-check" => {
                is_health_check = true;
                continue;
            }
            None => (arg.as_str(), next_arg()?),
        };
        match option {
            "--env" => environment
                .variables
                .push(value.parse().map_err(|error| format!("--env: {error}"))?),
            "--env-file" => environment.files.push(value),
            "--keep" => environment.kept.push(value),
            "--directory" => directory = value.into(),
            _ => return Err(USAGE.to_owned()),
        }
    }

    let mut command = Command::new(args.next().ok_or("no command follows --")?);
    command.args(args);
    Ok(Invocation { environment, directory, is_health_check, command })
}

/// Reads the task's files, and returns the command with its variables set.
fn apply_environment(invocation: Invocation) -> Result<Command, String> {
    let Invocation { environment, directory, is_health_check, mut command } = invocation;
    if is_health_check {
        environment.apply_to_health_check(&directory, &mut command);
    } else {
        environment.apply(&directory, &mut command).map_err(|error| error.to_string())?;
    }
    Ok(command)
}
