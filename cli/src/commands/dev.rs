//! `keyhole dev`: runs a manager, a node and one task, for a trial. The task is a command or a
//! shell that can read secrets. When the task ends, the manager and the node end too. Without a
//! task, they run until Ctrl-C.
//!
//! The module `environment` has the folder, the cgroup and the mount of `keyhole dev`. The module `parts`
//! has the child processes, and `terminal` has the hints.
//!
//! The process `keyhole dev` itself holds no secret value. It starts the same commands that an
//! operator would type.
//!
//! Invariant: nothing stays behind when `keyhole dev` ends. If it was killed with SIGKILL, the next
//! `keyhole dev` removes what is left.

mod environment;
mod parts;
mod terminal;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use clap::Args;
use keyhole_node_fs::kernel::mountinfo;
use keyhole_node_fs::serve::requirements;
use keyhole_proto::v1;

use crate::client::manager::ManagerClient;
use crate::commands::ui::UiServer;
use crate::options::global::GlobalOptions;
use crate::options::host::ManagerAddress;
use crate::terminal::child::{self, EndRequest, HandledSignals, exit_code};
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use environment::DevEnvironment;
pub(crate) use parts::DevPartArgs;
use parts::{DevDaemons, keyhole};

/// The shell or the command is a task of this service.
const SERVICE: &str = "dev";
/// Host name of the node.
const HOSTNAME: &str = "dev";

/// Examples at the end of `keyhole dev --help`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    keyhole dev                                                # a shell that is a task\n  \
    keyhole dev --secret db_password=./pw -- ./app --port 80   # a command with a secret\n  \
    keyhole dev --mount /run/secrets < /dev/null               # until Ctrl-C, for other terminals\n\n\
    The shell or command is a task of the service 'dev'. KEYHOLE_SECRETS names the folder of its files; \
    KEYHOLE_HOST and KEYHOLE_NODE_SOCKET point to its cluster. Everything is in memory and is gone at the end.\n\
    The exit code is that of the command, 125 if keyhole failed, 126 if the command cannot be executed, or \
    127 if it is not found.";

/// Arguments of `keyhole dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Where tasks find their secrets [default: a temporary folder]
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// Give the task a secret from a file, or - for standard input
    #[arg(long, value_name = "NAME=FILE", value_parser = named_file)]
    secret: Vec<(String, PathBuf)>,
    /// Also serve the page of 'keyhole ui', and print its address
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
    /// Runs until the command, the shell or a signal ends it.
    pub(crate) fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        requirements::check().map_err(Failure::new)?;
        // Use only one thread. Each child process asks the kernel for a signal when its parent
        // dies. The kernel already sends this signal when the thread that started the child ends.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Failure::new(format!("cannot start: {error}")))?;
        runtime.block_on(self.live(global, console))
    }

    async fn live(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        // Handle signals first, so that no signal can end this process before it has cleaned up.
        let mut signals = HandledSignals::take()?;
        let (place, left) = DevEnvironment::make(self.mount.as_deref())?;
        for failure in left {
            console.warn(&failure.to_string());
        }
        let global = GlobalOptions {
            host: Some(ManagerAddress::Unix(place.manager_socket())),
            ..global.clone()
        };
        let mut parts = DevDaemons::default();
        let outcome = self.work(&global, &place, &mut parts, &mut signals, console).await;
        place.end_tasks();
        parts.end().await;
        match (outcome, place.remove()) {
            (Ok(()), removed) => removed,
            (Err(failure), Ok(())) => Err(failure),
            (Err(failure), Err(left)) => {
                console.warn(&left.to_string());
                Err(failure)
            }
        }
    }

    async fn work(
        &self,
        global: &GlobalOptions,
        place: &DevEnvironment,
        parts: &mut DevDaemons,
        signals: &mut HandledSignals,
        console: &mut Console,
    ) -> Result<(), Failure> {
        tokio::select! {
            started = self.start(global, place, parts) => started?,
            asked = signals.next() => return Err(Failure::ended(asked.exit_code())),
        }
        if self.ui {
            let server = UiServer::bind(global, 0).await?;
            console.note(&format!("Open {}", server.address("/")));
            tokio::spawn(server.serve());
        }
        if !self.command.is_empty() {
            return command(&self.command, place, parts, signals).await;
        }
        if io::stdin().is_terminal() {
            console.print(&format!(
                "{}{}",
                terminal::SHELL,
                terminal::hint(place, terminal::OWN)
            ))?;
            let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
            return command(&[shell.unwrap_or_else(|| "/bin/sh".into())], place, parts, signals)
                .await;
        }
        console.print(&format!("{}{}", terminal::SERVING, terminal::hint(place, "")))?;
        tokio::select! {
            failure = parts.failed() => Err(failure),
            _ = signals.next() => Ok(()),
        }
    }

    async fn start(
        &self,
        global: &GlobalOptions,
        place: &DevEnvironment,
        parts: &mut DevDaemons,
    ) -> Result<(), Failure> {
        let kek = place.private("kek");
        let mut manager = start_manager(global, place, &kek, parts).await?;
        // Delete the file with the key that encrypts the manager's store. The manager has read this
        // file, so the key is now only in the manager's memory.
        std::fs::remove_file(&kek).map_err(|error| {
            Failure::new(format!("cannot remove the key file {}: {error}", kek.display()))
        })?;
        let request =
            v1::JoinTokenRequest { role: v1::TokenRole::Worker.into(), rotate: false, seconds: 0 };
        let join = manager.api.join_token(request).await?.into_inner();
        start_node(place, parts, &join).await?;
        let here = format!("node.hostname=={HOSTNAME}");
        let create = ["service", "create", SERVICE, "--constraint", &here];
        let mut create = create.map(str::to_owned).to_vec();
        for (name, file) in &self.secret {
            let words = ["secret", "create", name].map(OsString::from);
            let words = words.into_iter().chain([file.into()]);
            operate(place, words, Stdio::inherit()).await?;
            create.extend(["--secret".to_owned(), name.clone()]);
        }
        operate(place, create.into_iter().map(Into::into), Stdio::null()).await
    }
}

async fn start_manager(
    global: &GlobalOptions,
    place: &DevEnvironment,
    kek: &Path,
    parts: &mut DevDaemons,
) -> Result<ManagerClient, Failure> {
    let mut words: Vec<OsString> =
        ["manager", "run", "--init", "--listen", "127.0.0.1:0"].map(Into::into).to_vec();
    for (option, path) in [
        ("--data-dir", place.private("manager")),
        ("--socket", place.manager_socket()),
        ("--kek-file", kek.to_owned()),
    ] {
        words.extend([option.into(), path.into()]);
    }
    parts.start_manager(place, words)?;
    parts.until(async || ManagerClient::connect(global).await.ok()).await
}

/// Starts the node and waits until its mount exists.
async fn start_node(
    place: &DevEnvironment,
    parts: &mut DevDaemons,
    join: &v1::JoinTokenReply,
) -> Result<(), Failure> {
    let token = place.private("token");
    let written = File::options().write(true).create_new(true).mode(0o600).open(&token);
    let written = written.and_then(|mut file| file.write_all(join.token.as_bytes()));
    written.map_err(|error| Failure::new(format!("cannot write {}: {error}", token.display())))?;
    let mut words: Vec<OsString> = [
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
        ("--data-dir", place.private("node")),
        ("--control-socket", place.node_socket()),
        ("--mount", place.mount().to_owned()),
        ("--cgroup-parent", place.tasks_cgroup()),
        ("--token-file", token.clone()),
    ] {
        words.extend([option.into(), path.into()]);
    }
    let pid = parts.start_node(place, words)?;
    // Check the source of the mount too, because another node may be mounted at the same place.
    let source = format!("keyhole-{pid}-");
    let is_ours = |entry: &mountinfo::MountEntry| {
        entry.mount_point == place.mount() && entry.source.to_string_lossy().starts_with(&source)
    };
    let mounted = async || mountinfo::read().is_ok_and(|all| all.iter().any(is_ours)).then_some(());
    parts.until(mounted).await?;
    std::fs::remove_file(&token)
        .map_err(|error| Failure::new(format!("cannot remove {}: {error}", token.display())))
}

/// Runs a `keyhole` command as an operator would. The command prints its own errors.
async fn operate(
    place: &DevEnvironment,
    words: impl Iterator<Item = OsString>,
    warnings: Stdio,
) -> Result<(), Failure> {
    let mut command = keyhole(place, words);
    command.stdout(Stdio::null()).stderr(warnings);
    let status = command.status().await;
    match status.map_err(|error| Failure::new(format!("cannot start keyhole: {error}")))? {
        status if status.success() => Ok(()),
        _ => Err(Failure::reported()),
    }
}

/// Runs the command as a task, and waits until the command ends. This process then ends with the
/// same exit code.
async fn command(
    words: &[OsString],
    place: &DevEnvironment,
    parts: &mut DevDaemons,
    signals: &mut HandledSignals,
) -> Result<(), Failure> {
    let mut task = parts::task(place, SERVICE, words)?;
    let mut patience = None;
    loop {
        let asked = tokio::select! {
            status = task.wait() => return match status.map(exit_code) {
                Ok(0) => Ok(()),
                Ok(code) => Err(Failure::ended(code)),
                Err(error) => Err(Failure::new(format!("cannot wait for the command: {error}"))),
            },
            failure = parts.failed() => return Err(failure),
            asked = signals.next() => asked,
            () = terminal::expired(patience) => EndRequest::Now,
        };
        match asked {
            // The terminal has sent Ctrl-C to the command too. So the command itself decides
            // whether to end.
            EndRequest::Interrupt(_) if io::stdin().is_terminal() => {}
            EndRequest::Interrupt(signal) => child::signal(&task, signal),
            EndRequest::End(signal) if patience.is_none() => {
                child::signal(&task, signal);
                patience = Some(terminal::patience());
            }
            EndRequest::End(_) | EndRequest::Now => return Err(Failure::ended(asked.exit_code())),
        }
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
