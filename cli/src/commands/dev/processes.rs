//! The child processes of `keyhole dev`: the manager, the node and the task.
//!
//! Invariant: they exit with `keyhole dev`, even if it is killed.
//!
//! Each child starts as `keyhole dev-part`. This command asks the kernel for a signal when its
//! parent dies. For the manager and the node, it also enters their cgroup. Then it executes the
//! real command.
//!
//! The manager and the node each have a log and a process group of their own, so Ctrl-C in the
//! terminal does not reach them.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use keyhole_terminal::child::{self, exit_code, signal};
use keyhole_terminal::failure::Failure;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::environment::DevEnvironment;

const SELF_EXE: &str = "/proc/self/exe";
/// How long the manager or the node may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the manager or the node may take to stop, before their whole cgroup is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of the internal command `keyhole dev-part`.
#[derive(Debug, Args)]
pub(crate) struct DevPartArgs {
    /// Process id of 'keyhole dev'
    #[arg(long)]
    parent: u32,
    /// The cgroup to enter
    #[arg(long)]
    cgroup: Option<PathBuf>,
    /// Receive SIGKILL instead of SIGTERM when the parent exits
    #[arg(long)]
    kill: bool,
    /// Arguments of the keyhole command to execute
    #[arg(required = true, last = true)]
    words: Vec<OsString>,
}

impl DevPartArgs {
    /// Executes the real command. Returns only if the command cannot be executed.
    pub(crate) fn run(self) -> Result<(), Failure> {
        let signal = if self.kill { Signal::KILL } else { Signal::TERM };
        set_parent_process_death_signal(Some(signal))
            .map_err(|error| Failure::new(format!("cannot set a parent-death signal: {error}")))?;
        let parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get());
        if parent != i32::try_from(self.parent).ok() {
            return Err(Failure::new("'keyhole dev' exited"));
        }
        if let Some(cgroup) = &self.cgroup {
            let procs = OpenOptions::new().write(true).open(cgroup.join("cgroup.procs"));
            procs.and_then(|mut procs| procs.write_all(b"0")).map_err(|error| {
                Failure::new(format!("cannot enter the cgroup {}: {error}", cgroup.display()))
            })?;
        }
        let error = std::process::Command::new(SELF_EXE).arg0("keyhole").args(self.words).exec();
        Err(Failure::new(format!("cannot execute keyhole: {error}")))
    }
}

/// A `keyhole` command that uses the manager and the node of `env`. It does not inherit the
/// `KEYHOLE_*` variables of this process.
pub(super) fn keyhole(env: &DevEnvironment, args: impl IntoIterator<Item = OsString>) -> Command {
    let mut command = Command::new(SELF_EXE);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"KEYHOLE_") {
            command.env_remove(name);
        }
    }
    command.args(args).envs(env.variables()).kill_on_drop(true);
    command
}

fn dev_part(env: &DevEnvironment, options: &[&str]) -> Command {
    let mut command = keyhole(env, ["dev-part".into()]);
    command.args(["--parent", &std::process::id().to_string()]).args(options);
    command
}

/// Starts the command as a task of the service.
pub(super) fn spawn_task(
    env: &DevEnvironment,
    service: &str,
    args: &[OsString],
) -> Result<Child, Failure> {
    let mut command = dev_part(env, &["--kill", "--", "run", "--service", service, "--"]);
    command.args(args).env("PATH", search_path());
    if let Some(at) = env.bind_at() {
        // As a variable, it also applies to each `keyhole run` in the shell.
        command.env("KEYHOLE_RUN_BIND_AT", at);
    }
    command.spawn().map_err(|error| Failure::new(format!("cannot start the command: {error}")))
}

/// The caller's PATH. If no directory in PATH has a `keyhole`, the directory of this program is added.
fn search_path() -> OsString {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let exe = std::env::current_exe().ok();
    let mut dirs: Vec<PathBuf> = std::env::split_paths(&path).collect();
    if !dirs.iter().any(|dir| dir.join("keyhole").exists()) {
        dirs.extend(exe.as_deref().and_then(Path::parent).map(Path::to_owned));
    }
    std::env::join_paths(dirs).unwrap_or(path)
}

/// The manager and the node. Each is `None` until it is started.
#[derive(Default)]
pub(super) struct DevDaemons {
    manager: Option<Daemon>,
    node: Option<Daemon>,
}

impl DevDaemons {
    pub(super) fn start_manager(
        &mut self,
        env: &DevEnvironment,
        args: Vec<OsString>,
    ) -> Result<(), Failure> {
        self.manager = Some(Daemon::start("manager", env, args)?);
        Ok(())
    }

    /// Starts the node and returns its process id.
    pub(super) fn start_node(
        &mut self,
        env: &DevEnvironment,
        args: Vec<OsString>,
    ) -> Result<u32, Failure> {
        let node = self.node.insert(Daemon::start("node", env, args)?);
        Ok(node.child.id().unwrap_or(0))
    }

    /// Calls `poll` until it returns a value. Fails if the manager or the node exits first, or after
    /// [`START_TIMEOUT`].
    pub(super) async fn wait_until<T>(
        &mut self,
        mut poll: impl AsyncFnMut() -> Option<T>,
    ) -> Result<T, Failure> {
        let polling = async {
            loop {
                if let Some(answer) = poll().await {
                    return answer;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            failure = self.wait_for_exit() => Err(failure),
            answer = timeout(START_TIMEOUT, polling) => answer.map_err(|_| {
                Failure::new(format!(
                    "the manager or the node did not start within {} s: is this machine overloaded?",
                    START_TIMEOUT.as_secs()
                ))
            }),
        }
    }

    /// Waits until the manager or the node exits unexpectedly, and returns the reason.
    pub(super) async fn wait_for_exit(&mut self) -> Failure {
        tokio::select! {
            failure = wait_if_started(self.manager.as_mut()) => failure,
            failure = wait_if_started(self.node.as_mut()) => failure,
        }
    }

    /// Stops the node, which removes its mount, and then the manager.
    pub(super) async fn stop(&mut self) {
        for daemon in [self.node.as_mut(), self.manager.as_mut()].into_iter().flatten() {
            signal(&daemon.child, Signal::TERM);
            let _ = timeout(STOP_TIMEOUT, daemon.child.wait()).await;
        }
    }
}

async fn wait_if_started(daemon: Option<&mut Daemon>) -> Failure {
    match daemon {
        Some(daemon) => daemon.wait().await,
        None => std::future::pending().await,
    }
}

/// The manager or the node, with the path of its log.
struct Daemon {
    name: &'static str,
    child: Child,
    log: PathBuf,
}

impl Daemon {
    fn start(
        name: &'static str,
        env: &DevEnvironment,
        args: Vec<OsString>,
    ) -> Result<Self, Failure> {
        let to_failure =
            |error: io::Error| Failure::new(format!("cannot start the {name}: {error}"));
        let log = env.private_path(&format!("{name}.log"));
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&log);
        let mut command = dev_part(env, &["--cgroup"]);
        command.arg(env.daemons_cgroup()).arg("--").args(args);
        command.current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file.map_err(to_failure)?);
        Ok(Self { name, child: command.spawn().map_err(to_failure)?, log })
    }

    async fn wait(&mut self) -> Failure {
        let Self { name, child, log } = self;
        let status = match child.wait().await {
            // Such a signal was probably sent to the whole process group of `keyhole dev`. A daemon
            // that has just started may still be in this group, so the daemon itself did not fail.
            Ok(status) if status.signal().is_some_and(child::is_group_signal) => {
                return Failure::exited(exit_code(status));
            }
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let log = std::fs::read_to_string(log).unwrap_or_default();
        let error = log.lines().rev().find_map(|line| line.strip_prefix("keyhole: "));
        Failure::new(match error {
            Some(error) => format!("the {name} of 'keyhole dev' exited: {error}"),
            None => format!("'keyhole dev' stopped because its {name} exited ({status})"),
        })
    }
}
