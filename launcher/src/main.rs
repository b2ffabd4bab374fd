//! The launcher: sets variables from a task's files, and replaces itself with a command.
//!
//! Containers keep their command lines across upgrades, so never remove an option.

use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use keyhole_launcher::{Environment, PROGRAM};

const USAGE: &str = "usage: keyhole-launch [--env NAME=FILE]... [--env-file FILE]... [--keep NAME]... \
    [--directory DIR] [--health-check] -- COMMAND [ARG]...";

fn main() -> ExitCode {
    let (code, reason) = match build_command(std::env::args_os().skip(1)) {
        Err(reason) => (125, reason),
        Ok(mut command) => {
            let error = command.exec();
            let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
            // In `PGPASSWORD=… psql`, which only a shell understands, a value follows the `=`.
            let program = command.get_program().to_string_lossy();
            let name = program.split('=').next().unwrap_or_default();
            (code, format!("cannot execute {name}: {error}"))
        }
    };
    let _ = writeln!(std::io::stderr(), "{PROGRAM}: {reason}");
    ExitCode::from(code)
}

fn build_command(mut args: impl Iterator<Item = OsString>) -> Result<Command, String> {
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
    if is_health_check {
        environment.apply_to_health_check(&directory, &mut command);
    } else {
        environment.apply(&directory, &mut command).map_err(|error| error.to_string())?;
    }
    Ok(command)
}
