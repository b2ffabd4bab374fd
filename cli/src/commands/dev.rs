//! `keyhole dev`: runs a throwaway manager and node with one task, which is a command or a shell.
//! They stop when the task exits, or at Ctrl-C if there is no task.
//!
//! The process `keyhole dev` itself holds no secret value. It starts the same commands that an
//! operator would type.
//!
//! Invariant: `keyhole dev` leaves nothing behind when it exits. After a SIGKILL, the next
//! `keyhole dev` removes what is left.

mod environment;
mod hints;
mod processes;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::ManagerAddress;
use keyhole_commands::ui::UiServer;
use keyhole_domain::SecretName;
use keyhole_node_fs::kernel::mountinfo;
use keyhole_node_fs::serve::requirements;
use keyhole_proto::v1;
use keyhole_terminal::child::{self, HandledSignals, StopRequest, exit_code};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use tokio::time::Instant;

use environment::DevEnvironment;
pub(crate) use processes::DevPartArgs;
use processes::{DevDaemons, keyhole};

/// The shell or the command is a task of this service.
const SERVICE: &str = "dev";
/// Host name of the node.
const HOSTNAME: &str = "dev";
/// How long the task may take to exit after SIGTERM or SIGHUP.
const TERM_TIMEOUT: Duration = Duration::from_secs(10);

/// Examples at the end of `keyhole dev --help`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    keyhole dev                                                # a shell that is a task\n  \
    keyhole dev --secret db_password=./pw -- ./app --port 80   # a command with a secret\n  \
    keyhole dev --mount /run/secrets < /dev/null               # until Ctrl-C, for other terminals\n\n\
    The shell or command is a task of the service 'dev' on the node 'dev', and finds its \
    secrets in /run/secrets. \
    For other terminals, KEYHOLE_SECRETS is the node's mount, and KEYHOLE_HOST and \
    KEYHOLE_NODE_SOCKET point to the cluster. Everything is in memory and is discarded on exit.\n\
    The exit code is that of the command, 125 if keyhole failed, 126 if the command cannot be \
    executed, or 127 if it is not found.";

/// Arguments of `keyhole dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Where tasks find their secrets [default: a temporary directory, and /run/secrets for the command]
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// Grant the task a secret read from a file, or - for standard input
    #[arg(long, value_name = "NAME=FILE", value_parser = named_file)]
    secret: Vec<(String, PathBuf)>,
    /// Also serve the web UI, and print its address
    #[arg(long)]
    ui: bool,
    /// Command and its arguments; default: a shell
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn named_file(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((name, file)) if !name.is_empty() && !file.is_empty() => {
            Ok((name.to_owned(), PathBuf::from(file)))
        }
        _ => Err("write NAME=FILE, or NAME=- for standard input".to_owned()),
    }
}

impl DevArgs {
    /// Runs until the task exits or a signal arrives.
    pub(crate) fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        requirements::check().map_err(Failure::new)?;
        requirements::check_privileges(Path::new("")).map_err(Failure::new)?;
        // Single-threaded, because the children's parent-death signal fires as soon as the thread
        // that spawned them exits.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Failure::new(format!("cannot start: {error}")))?;
        runtime.block_on(self.run_and_clean_up(global, console))
    }

    async fn run_and_clean_up(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        // Install the handlers first, so that no signal kills this process before it has cleaned up.
        let mut signals = HandledSignals::install()?;
        let (env, warnings) = DevEnvironment::create(self.mount.as_deref())?;
        for warning in warnings {
            console.warn(&warning.to_string());
        }
        let global = GlobalOptions {
            host: Some(ManagerAddress::Unix(env.manager_socket())),
            ..global.clone()
        };
        let mut daemons = DevDaemons::default();
        let outcome = self.serve(&global, &env, &mut daemons, &mut signals, console).await;
        env.kill_tasks();
        daemons.stop().await;
        match (outcome, env.remove()) {
            (Ok(()), removed) => removed,
            (Err(failure), Ok(())) => Err(failure),
            (Err(failure), Err(cleanup_failure)) => {
                console.warn(&cleanup_failure.to_string());
                Err(failure)
            }
        }
    }

    async fn serve(
        &self,
        global: &GlobalOptions,
        env: &DevEnvironment,
        daemons: &mut DevDaemons,
        signals: &mut HandledSignals,
        console: &mut Console,
    ) -> Result<(), Failure> {
        tokio::select! {
            started = self.start(global, env, daemons) => started?,
            request = signals.next() => return Err(Failure::exited(request.exit_code())),
        }
        if self.ui {
            let server = UiServer::bind(global, None).await?;
            console.note(&format!("Open {}", server.url("/")));
            tokio::spawn(server.serve());
        }
        if !self.command.is_empty() {
            return run_task(&self.command, env, daemons, signals).await;
        }
        if io::stdin().is_terminal() {
            console.print(&format!(
                "{}{}",
                hints::shell_banner(env),
                hints::hint(env, hints::SHELL_HINT)
            ))?;
            let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
            return run_task(&[shell.unwrap_or_else(|| "/bin/sh".into())], env, daemons, signals)
                .await;
        }
        console.print(&format!("{}{}", hints::SERVING_BANNER, hints::hint(env, "")))?;
        tokio::select! {
            failure = daemons.wait_for_exit() => Err(failure),
            _ = signals.next() => Ok(()),
        }
    }

    async fn start(
        &self,
        global: &GlobalOptions,
        env: &DevEnvironment,
        daemons: &mut DevDaemons,
    ) -> Result<(), Failure> {
        let kek = env.private_path("kek");
        let mut manager = start_manager(global, env, &kek, daemons).await?;
        // Delete the file with the key that encrypts the manager's store. The manager has read this
        // file, so the key is now only in the manager's memory.
        std::fs::remove_file(&kek).map_err(|error| {
            Failure::new(format!("cannot remove the key file {}: {error}", kek.display()))
        })?;

        let request = v1::JoinTokenRequest {
            role: v1::TokenRole::Worker.into(),
            rotate: false,
            ..Default::default()
        };
        let join = manager.api.join_token(request).await?.into_inner();
        start_node(env, daemons, &join).await?;

        let constraint = format!("node.hostname=={HOSTNAME}");
        let create = ["service", "create", SERVICE, "--constraint", &constraint];
        let mut create = create.map(str::to_owned).to_vec();
        for (name, file) in &self.secret {
            // The advice of `secret create` would lead to a real cluster.
            if file.as_os_str() != "-"
                && let Err(error) = std::fs::metadata(file)
            {
                let name: SecretName = name.parse().map_err(Failure::new)?;
                return Err(Failure::new(format!(
                    "secret {name}: cannot open the file with its value: {error}; write --secret \
                     {name}=FILE, or {name}=- for standard input"
                )));
            }
            let args =
                ["secret", "create", name].map(OsString::from).into_iter().chain([file.into()]);
            run_keyhole(env, args, Stdio::inherit()).await?;
            create.extend(["--secret".to_owned(), name.clone()]);
        }
        run_keyhole(env, create.into_iter().map(Into::into), Stdio::null()).await
    }
}

async fn start_manager(
    global: &GlobalOptions,
    env: &DevEnvironment,
    kek: &Path,
    daemons: &mut DevDaemons,
) -> Result<ManagerClient, Failure> {
    let mut args: Vec<OsString> =
        ["manager", "run", "--init", "--temporary", "--listen", "127.0.0.1:0"]
            .map(Into::into)
            .to_vec();
    for (option, path) in [
        ("--data-dir", env.private_path("manager")),
        ("--socket", env.manager_socket()),
        ("--kek-file", kek.to_owned()),
    ] {
        args.extend([option.into(), path.into()]);
    }
    daemons.start_manager(env, args)?;
    daemons.wait_until(async || ManagerClient::connect(global).await.ok()).await
}

/// Starts the node and waits until its mount exists.
async fn start_node(
    env: &DevEnvironment,
    daemons: &mut DevDaemons,
    join: &v1::JoinTokenReply,
) -> Result<(), Failure> {
    let token = env.private_path("token");
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&token)
        .and_then(|mut file| file.write_all(join.token.as_bytes()))
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", token.display())))?;

    let mut args: Vec<OsString> = [
        "node",
        "run",
        "--hostname",
        HOSTNAME,
        "--join",
        &join.address,
        "--volume-plugin",
        "none",
        "--own-namespaces",
    ]
    .map(Into::into)
    .to_vec();
    for (option, path) in [
        ("--data-dir", env.private_path("node")),
        ("--control-socket", env.node_socket()),
        ("--mount", env.mount().to_owned()),
        ("--cgroup-parent", env.tasks_cgroup()),
        ("--token-file", token.clone()),
    ] {
        args.extend([option.into(), path.into()]);
    }
    let pid = daemons.start_node(env, args)?;

    // Check the source of the mount too, because another node may be mounted at the same place.
    let source = format!("keyhole-{pid}-");
    daemons
        .wait_until(async || {
            mountinfo::read().ok()?.into_iter().find(|entry| {
                entry.mount_point == env.mount()
                    && entry.source.to_string_lossy().starts_with(&source)
            })
        })
        .await?;
    std::fs::remove_file(&token)
        .map_err(|error| Failure::new(format!("cannot remove {}: {error}", token.display())))
}

/// Runs a `keyhole` command as an operator would. The command prints its own errors.
async fn run_keyhole(
    env: &DevEnvironment,
    args: impl Iterator<Item = OsString>,
    warnings: Stdio,
) -> Result<(), Failure> {
    let mut command = keyhole(env, args);
    command.stdout(Stdio::null()).stderr(warnings);
    let status = command
        .status()
        .await
        .map_err(|error| Failure::new(format!("cannot start keyhole: {error}")))?;
    if status.success() { Ok(()) } else { Err(Failure::reported()) }
}

/// Runs the command as a task, and propagates its exit code.
async fn run_task(
    args: &[OsString],
    env: &DevEnvironment,
    daemons: &mut DevDaemons,
    signals: &mut HandledSignals,
) -> Result<(), Failure> {
    let mut task = processes::spawn_task(env, SERVICE, args)?;
    let mut deadline = None;
    loop {
        let request = tokio::select! {
            status = task.wait() => return match status.map(exit_code) {
                Ok(0) => Ok(()),
                Ok(code) => Err(Failure::exited(code)),
                Err(error) => Err(Failure::new(format!("cannot wait for the command: {error}"))),
            },
            failure = daemons.wait_for_exit() => return Err(failure),
            request = signals.next() => request,
            () = sleep_until(deadline) => StopRequest::Kill,
        };
        match request {
            // The terminal sends Ctrl-C to the command too, which decides whether to exit.
            StopRequest::Interrupt(_) if io::stdin().is_terminal() => {}
            StopRequest::Interrupt(signal) => child::signal(&task, signal),
            StopRequest::Terminate(signal) if deadline.is_none() => {
                child::signal(&task, signal);
                deadline = Some(Instant::now() + TERM_TIMEOUT);
            }
            StopRequest::Terminate(_) | StopRequest::Kill => {
                return Err(Failure::exited(request.exit_code()));
            }
        }
    }
}

/// Sleeps until the deadline, or forever if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_a_name_and_a_file() {
        assert_eq!(named_file("a=b=c").unwrap(), ("a".to_owned(), PathBuf::from("b=c")));
        assert_eq!(named_file("a=-").unwrap(), ("a".to_owned(), PathBuf::from("-")));
        for text in ["", "a", "=b", "a="] {
            assert!(named_file(text).is_err(), "{text:?}");
        }
    }
}
