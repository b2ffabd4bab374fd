//! Builds `keyhole` commands, and runs commands to completion.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::binary::keyhole_binary;
use crate::daemon::exit_code;

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    /// The exit code, or 128 + N if signal N killed the command.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// A command that runs `keyhole` without the `KEYHOLE_*` variables of the test's environment.
pub fn plain_command() -> Command {
    command_on(&[])
}

/// As [`plain_command`], but runs `keyhole` on the host of this command prefix
/// ([`Network::command_prefix`]). With an empty prefix, `keyhole` runs on this machine.
pub fn command_on(command_prefix: &[String]) -> Command {
    let mut command = match command_prefix {
        [] => Command::new(keyhole_binary()),
        [first, rest @ ..] => {
            let mut command = Command::new(first);
            command.args(rest).arg(keyhole_binary());
            command
        }
    };
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KEYHOLE_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command to completion, with these bytes on standard input.
pub fn run(mut command: Command, stdin: &[u8]) -> CommandOutput {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the keyhole binary runs");
    let mut input = child.stdin.take().expect("it is piped");
    let bytes = stdin.to_vec();
    // Write in another thread, and read the output at the same time. Otherwise the command could
    // wait until its output is read, while the test still writes the input. Ignore errors, because
    // the command may exit before it has read its input.
    let feeder = std::thread::spawn(move || drop(input.write_all(&bytes)));
    let output = child.wait_with_output().expect("our own child");
    feeder.join().expect("it does not panic");
    CommandOutput {
        code: exit_code(output.status),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
