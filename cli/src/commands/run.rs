//! `keyhole run`: registers a new cgroup as a task, enters this cgroup, and executes the command.
//! In a unit that is a task already, an ordinary user only gets the variables.
//!
//! Invariant: the command replaces this process, so signals, job control and the exit code are the
//! command's own. The command inherits no descriptors, limits or signal settings of Keyhole.

mod mounts;
mod user;

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Args;
use keyhole_client::connection;
use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::Target;
use keyhole_launcher::{Environment, Variable};
use keyhole_node_fs::serve::mounter::try_unshare_mounts;
use keyhole_proto::v1;
use keyhole_proto::v1::control_client::ControlClient;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;
use rustix::fs::{Access, access};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use crate::commands::task::{DEFAULT_WAIT, millis};

/// Examples at the end of `keyhole run --help`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    keyhole run --service web -- ./app --port 80\n  \
    keyhole run --service web --env DB_PASSWORD=db_password -- ./app\n  \
    keyhole run --service web --uid 33 -- cat /run/secrets/db_password\n\n\
    The exit code is that of the command, 125 if keyhole failed, 126 if the command cannot be executed, or \
    127 if it is not found.";

/// Arguments of `keyhole run`.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Service of the task, by name or id
    #[arg(long, value_name = "SERVICE")]
    service: String,
    /// Run as this numeric user id, with its HOME and without supplementary groups
    #[arg(long, value_parser = numeric_id)]
    uid: Option<u32>,
    /// Run as this numeric group id [default: the group of the account of --uid, or else that number]
    #[arg(long, value_parser = numeric_id)]
    gid: Option<u32>,
    /// Time to wait for the task's files
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = DEFAULT_WAIT)]
    wait: Duration,
    /// Set a variable from one of the task's secret files, without trailing newlines
    #[arg(long, value_name = "NAME=FILE")]
    env: Vec<String>,
    /// Set variables from a secret file that has NAME=VALUE lines
    #[arg(long, value_name = "TARGET")]
    env_file: Vec<String>,
    /// Also show the task's files at this directory; 'keyhole dev' sets this
    #[arg(long, value_name = "DIR", hide = true)]
    bind_at: Option<PathBuf>,
    /// Command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// The largest number stands for "no change" in system calls.
fn numeric_id(text: &str) -> Result<u32, &'static str> {
    let id = text.parse().ok().filter(|id| *id != u32::MAX);
    id.ok_or("it must be a number from 0 to 4294967294; 'id USER' shows a user's numbers")
}

impl RunArgs {
    /// Executes the command. Returns only if the command cannot be executed.
    pub(crate) fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let Some((program, arguments)) = self.command.split_first() else {
            return Err(Failure::usage("no command is given"));
        };
        // Find the program first, so that a mistyped command creates no task.
        let file = find_program(Path::new(program))?;
        let mut command = Command::new(&file);
        command.arg0(program).args(arguments);
        if let Some(uid) = self.uid {
            user::set_variables(uid, &mut command);
        }

        let is_root = rustix::process::geteuid().is_root();
        if !is_root && let Some(mount) = self.mount_of_unit()? {
            self.prepare_command(&mount, &mut command)?;
            return Err(cannot_start(&file, &command.exec()));
        }

        // Use only one thread, because the user and the group are changed only for the current
        // thread.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Failure::new(format!("cannot start: {error}")))?;
        let (mut node, task) = runtime.block_on(self.register(global, console))?;
        // If this does not work, the task uses the directory that all processes share. `keyhole task
        // ls` shows that, and the node's log says why.
        let has_mount_namespace = try_unshare_mounts(Path::new(&task.mount)).unwrap_or_default();
        if has_mount_namespace {
            let request = v1::MountDirectoryRequest { id: task.id.clone() };
            let _ = runtime.block_on(node.mount_directory(request));
        }

        let mount = Path::new(&task.mount);
        if let Some(at) = &self.bind_at
            && let Err(error) = mounts::bind_privately(mount, at)
        {
            console.warn(&format!(
                "cannot mount {}: {error}; the secrets are in {}",
                at.display(),
                task.mount
            ));
        }

        let failure = match enter(&task).and_then(|()| self.prepare_command(mount, &mut command)) {
            Ok(()) => cannot_start(&file, &command.exec()),
            Err(failure) => failure,
        };

        // The command could not be started, so remove its task. The node still accepts this
        // connection, because it was opened before the user changed. If the removal fails, the task
        // is removed when this process exits.
        remove_task(&runtime, &mut node, &task);
        Err(failure)
    }

    /// Returns the node's mount if this process runs in a unit that has `LoadCredential=` for the
    /// service. Only root may ask the node, so systemd's credential is the evidence for the service.
    fn mount_of_unit(&self) -> Result<Option<PathBuf>, Failure> {
        let Some(credentials) = std::env::var_os("CREDENTIALS_DIRECTORY") else { return Ok(None) };
        let mut credentials = std::fs::read_dir(credentials).into_iter().flatten().flatten();
        if !credentials.any(|credential| credential.file_name() == *self.service) {
            return Ok(None);
        }
        mounts::find_own().map(Some).ok_or_else(|| {
            Failure::new(format!(
                "this unit has the credential {}, but cannot see its secrets; see \
                 'Limits of systemd units' in docs/apps/systemd.md",
                self.service
            ))
        })
    }

    async fn register(
        &self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(ControlClient<Channel>, v1::NodeTask), Failure> {
        let mut node = connection::node_waiting(&global.node_socket, self.wait)
            .await
            .map_err(|failure| self.add_unit_remedy(failure))?;
        let request =
            v1::RunTaskRequest { service: self.service.clone(), wait_millis: millis(self.wait) };
        let task = console
            .while_waiting("the task's files", node.run_task(request))
            .await
            .map_err(|status| add_remedy(Failure::from(status).about(&self.service)))?
            .into_inner();
        Ok((node, task))
    }

    fn add_unit_remedy(&self, failure: Failure) -> Failure {
        // systemd sets this variable in every unit.
        if rustix::process::geteuid().is_root() || std::env::var_os("INVOCATION_ID").is_none() {
            return failure;
        }
        // Only a user's service manager sets this one, and it cannot load the credential.
        if std::env::var_os("MANAGERPID").is_some() {
            let remedy = "a user's unit reads /run/secrets without 'keyhole run', once root has \
                          given the user a service; see 'Rootless Podman and user units' in \
                          docs/apps/docker.md";
            return failure.with_details([remedy.to_owned()]);
        }
        failure.with_details([format!(
            "in a unit with User=, add: LoadCredential={}:/run/keyhole/credentials.sock",
            self.service
        )])
    }

    /// Changes the user, and then reads the files as the task's own process, so that it is recorded
    /// as the reader and file permissions apply.
    fn prepare_command(&self, mount: &Path, command: &mut Command) -> Result<(), Failure> {
        let gid = self.gid.or_else(|| self.uid.map(user::default_group));
        user::switch(self.uid, gid).map_err(|error| {
            Failure::new(format!("cannot change to --uid and --gid: {error}; run this as root"))
        })?;
        let target = |arg: &str| {
            let below = Path::new(arg).strip_prefix(mount).ok().and_then(Path::to_str);
            below.unwrap_or(arg).parse::<Target>().map(|target| target.to_string())
        };
        let mut environment = Environment::default();
        for arg in &self.env_file {
            let file =
                target(arg).map_err(|error| Failure::new(format!("--env-file {arg}: {error}")))?;
            environment.files.push(file);
        }
        // The errors of clap and of `Target` would repeat the text, which may be a value.
        for arg in &self.env {
            let (name, file) = arg.split_once('=').unwrap_or((arg, ""));
            let variable = Variable::new(name, &target(file).unwrap_or_default())
                .map_err(|error| Failure::usage(format!("--env: {error}")))?;
            environment.variables.push(variable);
        }
        environment.apply(mount, command).map_err(Failure::new)
    }
}

/// Enters the task's cgroup, which only root can do.
fn enter(task: &v1::NodeTask) -> Result<(), Failure> {
    let procs = Path::new(&task.cgroup).join("cgroup.procs");
    let entered =
        OpenOptions::new().write(true).open(&procs).and_then(|mut file| file.write_all(b"0"));
    entered.map_err(|error| {
        Failure::new(format!(
            "cannot enter the task's cgroup {}: {error}; run this as root",
            task.cgroup
        ))
    })
}

/// A node reports an unknown service and an unmet constraint with the same code, so the remedy
/// covers both.
fn add_remedy(failure: Failure) -> Failure {
    if failure.grpc_code() != Some(tonic::Code::FailedPrecondition) {
        return failure;
    }
    failure.with_details(["to list services and their constraints: keyhole service ls".to_owned()])
}

fn remove_task(runtime: &Runtime, node: &mut ControlClient<Channel>, task: &v1::NodeTask) {
    let request = v1::RemoveTaskRequest { id: task.id.clone() };
    let removal = async {
        let _ = tokio::time::timeout(Duration::from_secs(5), node.remove_task(request)).await;
    };
    runtime.block_on(removal);
}

/// Finds the file that execvp would execute.
fn find_program(program: &Path) -> Result<PathBuf, Failure> {
    if program.is_empty() {
        return Err(Failure::command_not_found("the command is empty"));
    }
    if program.components().count() > 1 || program.as_os_str().as_encoded_bytes().contains(&b'/') {
        return match check_executable(program) {
            Ok(()) => Ok(program.to_owned()),
            Err(error) => Err(cannot_start(program, &error)),
        };
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let mut first_error = None;
    for dir in std::env::split_paths(&path) {
        let file = dir.join(program);
        match check_executable(&file) {
            Ok(()) => return Ok(file),
            // As in a shell, this also skips a directory that the user may not search.
            Err(_) if !file.exists() => {}
            Err(error) => first_error = first_error.or(Some((file, error))),
        }
    }
    match first_error {
        Some((file, error)) => Err(cannot_start(&file, &error)),
        None => Err(Failure::command_not_found(format!(
            "{}: command not found in PATH",
            redacted(program)
        ))),
    }
}

/// Checks that this is an executable file. The kernel may still refuse to execute it.
fn check_executable(file: &Path) -> io::Result<()> {
    let metadata = std::fs::metadata(file)?;
    if metadata.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(access(file, Access::EXEC_OK)?)
}

/// The command for an error message. In `PGPASSWORD=… psql`, which only a shell understands, the text
/// after `=` may be a secret.
fn redacted(program: &Path) -> String {
    let text = program.display().to_string();
    match text.split_once('=') {
        Some((name, _)) => format!("{name}=..."),
        None => text,
    }
}

/// The failure for a command that cannot be started. The exit code is 127 if the command does not
/// exist, and else 126.
fn cannot_start(file: &Path, error: &io::Error) -> Failure {
    let file = redacted(file);
    match error.kind() {
        io::ErrorKind::NotFound => Failure::command_not_found(format!(
            "{file}: not found (or, if it is a script, its interpreter is not)"
        )),
        _ => Failure::cannot_execute(format!("{file}: cannot be executed: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_as_a_shell_finds_them() {
        assert!(find_program(Path::new("sh")).unwrap().ends_with("sh"));
        assert_eq!(find_program(Path::new("/bin/sh")).unwrap(), Path::new("/bin/sh"));
    }

    #[test]
    fn a_missing_command_exits_with_127_and_an_unexecutable_one_with_126() {
        for (program, code) in [
            ("keyhole-no-such-command", 127),
            ("/nonexistent/x", 127),
            ("", 127),
            ("/", 126),
            ("/etc/passwd", 126),
        ] {
            let failure = find_program(Path::new(program)).unwrap_err();
            assert_eq!(failure.wrapper_exit_code(), code, "{program}: {failure}");
        }
    }
}
