//! The top level of the command line: the global options and all commands.

use clap::{Args, Parser, Subcommand};
use keyhole_client::options::global::GlobalOptions;
use keyhole_commands::{
    ContextCommand, LoginArgs, OperatorCommand, SecretCommand, ServiceCommand, status, ui,
};

use crate::commands::audit::AuditCommand;
use crate::commands::cluster::ClusterCommand;
use crate::commands::{dev, docker, launcher, manager, node, rotator, run, task};
use crate::parse::{complete, man};

/// Deliver secrets to applications as plain files
#[derive(Debug, Parser)]
#[command(
    name = "keyhole",
    version,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Examples:\n  \
        keyhole secret create --generate db_password\n  \
        keyhole service create web --secret source=db_password,uid=33,mode=0400\n  \
        keyhole run --service web -- ./app            # reads /run/secrets/db_password\n\n\
        Options can also be set in the environment (KEYHOLE_MANAGER_RUN_LISTEN) or in --config FILE.\n\
        Exit codes: 0 success, 1 failure, 2 usage error; 'run' returns its command's code, or 125 to 127.\n\
        The packages install the manual, which messages cite as docs/, in /usr/share/doc/keyhole."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// The command line with only one of the commands that scripts call most. To build all commands
    /// takes longer than the rest of a rotation. clap's `defer` is no help, because it hides the options
    /// that get defaults from the environment. `next` is the word after `name`.
    pub(crate) fn only(name: &str, next: Option<&str>) -> Option<clap::Command> {
        let command = clap::Command::new(name.to_owned());
        let command = match name {
            "secret" => SecretCommand::augment_for(command, next),
            "service" => ServiceCommand::augment_subcommands(command),
            "task" => task::TaskCommand::augment_subcommands(command),
            "run" => run::RunArgs::augment_args(command),
            _ => return None,
        };
        Some(GlobalOptions::augment_args(clap::Command::new("keyhole")).subcommand(command))
    }
}

/// The commands below `keyhole`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show what needs attention, most serious first
    ///
    /// Start here: this command lists the problems of the whole cluster. For details, use 'keyhole
    /// cluster status' for the cluster's state and settings, 'keyhole node status' for this
    /// machine's node, or 'keyhole secret status NAME' for the version that each task uses.
    #[command(after_help = status::help())]
    Status(status::StatusArgs),
    /// Browse secrets, services and nodes in a read-only web UI
    #[command(after_help = ui::EXAMPLES)]
    Ui(ui::UiArgs),
    /// Create, rotate and remove secrets
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Grant secrets to services
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Run this machine's node, and manage the cluster's nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Create, join, configure, back up and restore a cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage operators, their roles (RBAC) and their certificates
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Log in through an identity provider (single sign-on)
    Login(LoginArgs),
    /// Switch between clusters
    #[command(subcommand)]
    Context(ContextCommand),
    /// Run this machine's manager, and manage the cluster's managers
    #[command(subcommand)]
    Manager(manager::ManagerCommand),
    /// Query and verify the audit log
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Run a command with the secrets of a service
    #[command(after_help = run::EXAMPLES)]
    Run(run::RunArgs),
    /// Register running processes as tasks of a service
    #[command(subcommand)]
    Task(task::TaskCommand),
    /// Rotate credentials at their source, and sync external stores
    #[command(subcommand)]
    Rotator(rotator::RotatorCommand),
    /// Run the Docker CLI with Keyhole's secrets
    #[command(after_help = docker::EXAMPLES)]
    Docker(docker::DockerArgs),
    /// Write the program that sets environment variables in containers
    #[command(after_help = launcher::EXAMPLES)]
    Launcher(launcher::LauncherArgs),
    /// Try Keyhole: run a shell or a command in a temporary cluster
    #[command(after_help = dev::EXAMPLES)]
    Dev(dev::DevArgs),
    /// Run an internal process of 'keyhole dev'
    #[command(hide = true)]
    DevPart(dev::DevPartArgs),
    /// Print a shell completion script
    #[command(after_help = complete::EXAMPLES)]
    Completion(complete::CompletionArgs),
    /// Write the manual pages of all commands
    #[command(after_help = man::EXAMPLES)]
    Man(man::ManArgs),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_a_manager_needs_a_port() {
        let at = "10.0.0.1";
        let file = ["--data-dir", "d", "--token-file", "t"];
        for args in [
            &[&["node", "run", "--join", at][..], &file].concat()[..],
            &[&["manager", "run", "--listen", "a:1", "--join", at][..], &file].concat(),
            &["manager", "run", "--data-dir", "d", "--listen", "a:1", "--advertise", at],
            &["context", "create", "x", "--from", "f", "--managers", "10.0.0.2:7070,10.0.0.1"],
            &["secret", "ls", "--host", "tcp://10.0.0.1"],
        ] {
            let args = [&["keyhole"], args].concat();
            let error = Cli::try_parse_from(&args).unwrap_err().to_string();
            assert!(error.contains("a host and a port"), "{args:?}: {error}");
        }
    }
}
