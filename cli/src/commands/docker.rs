//! The arguments of `keyhole docker`, which [`keyhole_docker`] implements.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value;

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
    command: Option<DockerCommand>,
    /// Arguments of the docker command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    arguments: Vec<OsString>,
}

/// The commands below `keyhole docker` that Docker does not have.
#[derive(Debug, Subcommand)]
pub(crate) enum DockerCommand {
    /// Serve a Docker-compatible API socket that uses Keyhole's secrets
    #[command(after_help = "Examples:\n  \
        keyhole docker serve --socket /run/keyhole/docker.sock\n  \
        DOCKER_HOST=unix:///run/keyhole/docker.sock terraform apply")]
    Serve(DockerServeArgs),
    /// Admit the Swarm's present machines to its services, as a deployment does
    #[command(after_help = "Examples:\n  \
        keyhole docker admit\n\n\
        Run it on a manager of the Swarm after you have added or labelled a machine. It restarts nothing.")]
    Admit,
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
        match self.command {
            Some(DockerCommand::Serve(serve)) => keyhole_docker::serve(&serve.socket, global).await,
            Some(DockerCommand::Admit) => {
                let lines = keyhole_docker::admit(global).await?;
                lines.iter().try_for_each(|line| Console::stdio().line(line))
            }
            None => keyhole_docker::run(self.arguments, global).await,
        }
    }
}

/// Marks everything after `keyhole docker` as arguments of the docker command, even options that
/// Keyhole has too, such as `-H`. `command_index` finds the word `docker`.
pub(crate) fn insert_separator(
    mut argv: Vec<OsString>,
    command_index: impl Fn(&[OsString]) -> Option<usize>,
) -> Vec<OsString> {
    let command = command_index(&argv).filter(|index| argv[*index] == "docker");
    if let Some(index) = command
        && argv.get(index + 1).is_none_or(|next| next != "serve" && next != "admit")
    {
        argv.insert(index + 1, "--".into());
    }
    argv
}
