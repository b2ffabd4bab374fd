//! `keyhole docker`: Docker's own client, with Keyhole's secrets.
//!
//! The client gets a private socket. Behind this socket, secrets are Keyhole's, and everything else is
//! the engine's. So each option and each format is Docker's own, and the engine never gets a value.
//!
//! Reading order of the modules. Each uses only those above it:
//!
//! - `words`, `program`, `http` and `engine`: Docker's command line, its program and its engine
//! - `layout`: names, and the volumes that put each secret at its path
//! - `record`: what Docker has asked of a service the last time
//! - `plan`: the rules, as one function without I/O
//! - `rehearsal` and `replay`: a first run of `stack deploy`, which changes nothing
//! - `stack_templates` and `session`: what the requests of one command share
//! - `reconcile`: makes the changes of a plan
//! - `retire`: removes what no container uses any more
//! - `spec`, `templates`, `secrets` and `services`: the requests about a Swarm
//! - `launcher`: gives containers their variables
//! - `run`: single containers with `--secret`
//! - `database`: sets up the rotator for a project's database
//! - `compose`: projects, and the requests about their containers
//! - `proxy`: the socket, and the module that answers each request
//! - `client`: runs the client with a private socket

mod client;
mod compose;
mod database;
mod engine;
mod http;
mod launcher;
mod layout;
mod plan;
mod program;
mod proxy;
mod reconcile;
mod record;
mod rehearsal;
mod replay;
mod retire;
mod run;
mod secrets;
mod services;
mod session;
mod spec;
mod stack_templates;
mod templates;
mod words;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::options::global::GlobalOptions;
use crate::terminal::failure::Failure;
use crate::terminal::value;

/// Examples at the end of `keyhole help docker`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    alias docker='keyhole docker'\n  \
    keyhole docker secret create db_password ./password\n  \
    keyhole docker service create --name web --secret db_password nginx\n  \
    keyhole docker run --secret db_password,type=env,target=POSTGRES_PASSWORD postgres\n  \
    keyhole docker stack deploy -c stack.yaml shop\n  \
    keyhole docker compose up -d\n\n\
    The exit code is that of the docker command, or 125 to 127 if keyhole could not run it.";

/// Arguments of `keyhole docker`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_flag = true)]
pub(crate) struct DockerArgs {
    #[command(subcommand)]
    serve: Option<DockerCommand>,
    /// Arguments of the docker command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    arguments: Vec<OsString>,
}

/// The command below `keyhole docker` that Docker does not have.
#[derive(Debug, Subcommand)]
pub(crate) enum DockerCommand {
    /// Offer a socket like Docker's, with Keyhole's secrets, to other programs
    #[command(after_help = "Examples:\n  \
        keyhole docker serve --socket /run/keyhole/docker.sock\n  \
        DOCKER_HOST=unix:///run/keyhole/docker.sock terraform apply")]
    Serve(DockerServeArgs),
}

/// Arguments of `keyhole docker serve`.
#[derive(Debug, Args)]
pub(crate) struct DockerServeArgs {
    /// Path of the socket, which only its owner can use
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
}

impl DockerArgs {
    pub(crate) async fn run(self, global: &GlobalOptions) -> Result<(), Failure> {
        value::protect_process()?;
        match self.serve {
            Some(DockerCommand::Serve(serve)) => client::serve(&serve.socket, global).await,
            None => client::run(self.arguments, global).await,
        }
    }
}

/// Marks everything after `keyhole docker` as arguments of the docker command, even options that
/// Keyhole has too, such as `-H`. `command_at` finds the word `docker`.
pub(crate) fn apart(
    mut argv: Vec<OsString>,
    command_at: impl Fn(&[OsString]) -> Option<usize>,
) -> Vec<OsString> {
    let command = command_at(&argv).filter(|at| argv[*at] == "docker");
    if let Some(at) = command
        && argv.get(at + 1).is_none_or(|next| next != "serve")
    {
        argv.insert(at + 1, "--".into());
    }
    argv
}
