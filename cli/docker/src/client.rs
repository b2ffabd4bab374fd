//! Runs Docker's client with a private socket.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::child::HandledSignals;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::task::JoinHandle;

use crate::args::DockerArgs;
use crate::compose::args::ComposeArgs;
use crate::compose::extension;
use crate::compose::project::ComposeProject;
use crate::compose::resolver::ComposeResolver;
use crate::compose::{down, rollouts};
use crate::dry_run::DryRun;
use crate::engine::DockerEngine;
use crate::foreground::{ForegroundRecords, is_unit_command};
use crate::program::{self, exec_docker, run_to_completion};
use crate::proxy::Proxy;
use crate::replay::ReplayedFiles;
use crate::retire;
use crate::run::{self, RunSecrets};
use crate::services;
use crate::session::DockerSession;

/// Variables that say where the engine is, or how to connect to it.
const ENGINE_VARIABLES: [&str; 4] =
    ["DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"];

const NO_EXTENSION: &str = "a stack cannot use x-keyhole, because the launcher is not on every Swarm machine: read \
     secrets from /run/secrets, and use the label keyhole.on-rotate and template_driver instead";

/// Runs a docker command with Keyhole's secrets.
pub async fn run(arguments: Vec<OsString>, global: &GlobalOptions) -> Result<(), Failure> {
    if program::is_nested() {
        // The parent `keyhole docker` already runs the proxy.
        return Err(exec_docker(arguments));
    }
    let args = DockerArgs::new(arguments);
    match args.verb() {
        "compose" => run_compose(args, global).await,
        // These commands need no engine, or must report the real one.
        "" | "context" | "completion" => Err(exec_docker(args.all())),
        _ => run_docker(args, global).await,
    }
}

/// Runs `keyhole docker serve` until it receives a signal.
pub async fn serve(socket: &Path, global: &GlobalOptions) -> Result<(), Failure> {
    let mut signals = HandledSignals::install()?;
    let engine = DockerEngine::find(&DockerArgs::default()).await?;
    let proxy = Proxy::new(DockerSession::new(engine, global));
    let server = proxy.listen(socket)?;
    signals.next().await;
    server.abort();
    let removed = std::fs::remove_file(socket);
    wait_for_cleanups(&proxy.session, &mut signals).await;
    removed.map_err(|error| {
        Failure::new(format!("cannot remove the socket {}: {error}", socket.display()))
    })
}

/// Runs `keyhole docker admit`, and returns a line for each service.
pub async fn admit(global: &GlobalOptions) -> Result<Vec<String>, Failure> {
    let engine = DockerEngine::find(&DockerArgs::default()).await?;
    services::admit_machines(&DockerSession::new(engine, global)).await
}

/// For `keyhole secret rm`: takes a secret from this machine's projects that have no container any more.
pub async fn release_secret(global: &GlobalOptions, secret: &str) -> Result<(), Failure> {
    let engine = DockerEngine::find(&DockerArgs::default()).await?;
    retire::release_secret(&DockerSession::new(engine, global), secret).await
}

async fn run_docker(mut args: DockerArgs, global: &GlobalOptions) -> Result<(), Failure> {
    let run_secrets = RunSecrets::take_from(&mut args.rest)?.map(Arc::new);
    let is_deploy =
        args.verb() == "stack" && args.rest.iter().any(|arg| arg == "deploy" || arg == "up");
    let replayed = if is_deploy {
        ReplayedFiles::replace_pipes(&mut args.rest)?
    } else {
        ReplayedFiles::default()
    };
    if is_deploy {
        let files = replayed.compose_files(&args.rest).map_err(not_deployed)?;
        // Docker's client would silently ignore the key.
        if files.iter().any(|file| extension::is_used_in(file)) {
            return Err(not_deployed(NO_EXTENSION));
        }
    }

    // Handle signals first, so that the socket's directory is removed on exit.
    let mut signals = HandledSignals::install()?;
    let engine = DockerEngine::find(&args).await?;
    if replayed.can_repeat {
        let mut session = DockerSession::new(engine.clone(), global);
        session.dry_run = Some(DryRun::default());
        let proxy = Proxy::new(session);
        let socket = PrivateSocket::open(&proxy)?;
        let command = proxied_command(&args, &replayed, &socket, Stdio::null())?;
        dry_run(command, &proxy.session, &mut signals).await?;
    }

    let mut session = DockerSession::new(engine, global);
    session.accepts_short_ids = ["secret", "inspect"].contains(&args.verb());
    session.removes_stack = args.verb() == "stack";
    let proxy = Proxy { run_secrets, foreground: Some(Arc::default()), ..Proxy::new(session) };
    let socket = PrivateSocket::open(&proxy)?;
    let mut command = proxied_command(&args, &replayed, &socket, Stdio::inherit())?;
    let outcome = run_to_completion(&mut command, &mut signals).await;

    let may_leave_services =
        proxy.run_secrets.is_some() || ["rm", "stop", "container", "system"].contains(&args.verb());
    if may_leave_services && !is_unit_command() {
        let session = Arc::clone(&proxy.session);
        proxy.session.cleanups.add(async move { run::clean_up(&session).await });
    }
    wait_for_cleanups(&proxy.session, &mut signals).await;
    outcome
}

/// Builds the docker command, with `socket` as its engine.
fn proxied_command(
    args: &DockerArgs,
    replayed: &ReplayedFiles,
    socket: &PrivateSocket,
    default_stdin: Stdio,
) -> Result<Command, Failure> {
    let mut command = program::docker();
    for variable in ENGINE_VARIABLES {
        command.env_remove(variable);
    }
    command.args(&args.options).args(&args.rest).env("DOCKER_HOST", socket.address());
    command.stdin(replayed.stdin()?.unwrap_or(default_stdin));
    Ok(command)
}

/// Fails if Keyhole would refuse a part of the command. Docker's own errors surface in the real run.
async fn dry_run(
    mut command: Command,
    session: &DockerSession,
    signals: &mut HandledSignals,
) -> Result<(), Failure> {
    command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    tokio::select! {
        status = command.status() => status.map_err(|error| program::spawn_error(&error))?,
        signal = signals.next() => return Err(Failure::exited(signal.exit_code())),
    };
    let Some(refusal) = session.dry_run.as_ref().and_then(DryRun::refusal) else {
        return Ok(());
    };
    Err(not_deployed(refusal))
}

/// Prints the refusal, and returns a failure that only sets the exit code.
fn not_deployed(refusal: impl Display) -> Failure {
    // Docker's client would have exited with 1.
    Console::stdio().report(&Failure::new(format!("nothing was deployed: {refusal}")), 1);
    Failure::exited(1)
}

async fn run_compose(args: DockerArgs, global: &GlobalOptions) -> Result<(), Failure> {
    let command_line = ComposeArgs::parse(args.rest.get(1..).unwrap_or_default());
    let uses_existing = ["start", "restart", "exec"].contains(&command_line.verb.as_str());
    let involves_keyhole =
        command_line.creates_containers() || uses_existing || command_line.verb == "down";
    if command_line.asks_for_help() || command_line.has_invalid_boolean() || !involves_keyhole {
        return Err(exec_docker(args.all()));
    }

    let mut proxy = Proxy::new(DockerSession::new(DockerEngine::find(&args).await?, global));
    let resolver = ComposeResolver::new(args.global_options(), command_line)?;
    if !resolver.command_line.creates_containers() {
        let outcome = if uses_existing {
            run_compose_proxied(&proxy, &args, |command| resolver.add_arguments(command, None))
                .await
        } else {
            run_to_completion(&mut resolver.original_command(), &mut HandledSignals::install()?)
                .await
        };
        if let Err(failure) = outcome {
            return Err(resolver.missing_compose().await.unwrap_or(failure));
        }
        if !uses_existing {
            // The containers are gone, so a failed cleanup does not fail the command.
            proxy.session.warn_if_failed(down::after_down(&proxy.session, resolver).await);
        }
        return Ok(());
    }

    let project = Arc::new(ComposeProject::open(&proxy.session, resolver).await?);
    let needs_keyhole = project.needs_keyhole(&proxy.session).await;
    if needs_keyhole {
        project.prepare_selected(&proxy.session).await?;
    }
    project.stop_undeclared_rotations(&proxy.session).await?;
    if !needs_keyhole {
        return Err(program::spawn_error(&project.resolver.original_command().as_std_mut().exec()));
    }
    let records = ForegroundRecords::default();
    project.foreground_services.iter().try_for_each(|service| records.add(service))?;
    proxy.project = Some(Arc::clone(&project));
    let outcome =
        run_compose_proxied(&proxy, &args, |command| project.add_arguments(command)).await;
    proxy.session.warn_if_failed(project.restore_all(&proxy.session).await);
    outcome?;
    let command_line = &project.resolver.command_line;
    if command_line.waits() {
        rollouts::wait(&proxy.session, &project).await?;
    }
    project.check_kept_containers().await?;
    let refused = Vec::from_iter(proxy.session.refused_secrets.lock().clone()).join(", ");
    if refused.is_empty() || !command_line.is_detached_up() {
        return Ok(());
    }
    Err(Failure::declined(format!(
        "the project is up, but without the new value of {refused}; correct it and repeat this \
     command, or, if you mean it, store it with 'keyhole secret apply NAME FILE' first"
    )))
}

/// Runs Docker Compose with the proxy as its engine.
async fn run_compose_proxied(
    proxy: &Proxy,
    args: &DockerArgs,
    add_arguments: impl FnOnce(&mut Command),
) -> Result<(), Failure> {
    let mut signals = HandledSignals::install()?;
    let socket = PrivateSocket::open(proxy)?;
    let mut command = program::docker();
    // A compose file may pass DOCKER_HOST on to a container, so this variable stays as it is.
    command.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_TLS_VERIFY").env_remove("DOCKER_TLS");
    add_arguments(command.args(&args.options).arg("--host").arg(socket.address()));
    let outcome = run_to_completion(&mut command, &mut signals).await;
    wait_for_cleanups(&proxy.session, &mut signals).await;
    outcome
}

/// Waits until the last containers of removed services have stopped, because they may still need their
/// files. A signal cancels the wait.
async fn wait_for_cleanups(session: &DockerSession, signals: &mut HandledSignals) {
    tokio::select! {
        () = session.cleanups.finished() => {}
        _ = signals.next() => session.warn(
            "Keyhole's services were not removed, because their containers are still running; \
             remove them with 'keyhole service rm'",
        ),
    }
}

/// A socket in a directory that only this user can enter. Both are removed on drop.
struct PrivateSocket {
    dir: TempDir,
    server: JoinHandle<()>,
}

impl PrivateSocket {
    const NAME: &str = "docker.sock";

    fn open(proxy: &Proxy) -> Result<Self, Failure> {
        let runtime_dir =
            std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|dir| dir.is_dir());
        let parent = runtime_dir.unwrap_or_else(std::env::temp_dir);
        let mut builder = tempfile::Builder::new();
        builder.prefix("keyhole-docker-").permissions(Permissions::from_mode(0o700));
        let dir = builder.tempdir_in(&parent).map_err(|error| {
            Failure::new(format!(
                "cannot create a socket directory in {}: {error}",
                parent.display()
            ))
        })?;
        Ok(Self { server: proxy.listen(&dir.path().join(Self::NAME))?, dir })
    }

    fn address(&self) -> OsString {
        let mut address = OsString::from("unix://");
        address.push(self.dir.path().join(Self::NAME));
        address
    }
}

impl Drop for PrivateSocket {
    fn drop(&mut self) {
        self.server.abort();
    }
}
