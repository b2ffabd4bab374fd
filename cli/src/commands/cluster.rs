//! `keyhole cluster`. Its commands `init`, `join` and `restore` set this machine up.

mod restore;
mod setup;

use clap::Subcommand;
use keyhole_client::options::global::GlobalOptions;
use keyhole_commands::{ClusterAdminCommand, OperatorRequest, block_on};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use restore::ClusterRestoreArgs;
use setup::{ClusterInitArgs, ClusterJoinArgs};

use crate::options::unit_file::CommandLine;

/// The commands below `keyhole cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster with a manager and a node on this machine
    #[command(after_help = "Examples:\n  \
        keyhole cluster init\n  \
        keyhole cluster init --advertise 10.0.0.1:7070     # if the machine has several addresses\n  \
        keyhole cluster init --unlock-with tpm             # auto-unlock, with no key file on disk")]
    Init(ClusterInitArgs),
    /// Add this machine to a cluster
    #[command(after_help = "Examples:\n  \
        keyhole cluster join 10.0.0.1:7070                # asks for the token\n  \
        keyhole cluster join --manager 10.0.0.1:7070\n  \
        keyhole cluster join-token -q node | ssh root@node-2 keyhole cluster join 10.0.0.1:7070")]
    Join(ClusterJoinArgs),
    #[command(flatten)]
    Admin(ClusterAdminCommand),
    /// Create a cluster with one manager from a backup
    #[command(after_help = "Examples:\n  \
        keyhole cluster restore --from /backup/keyhole.age --data-dir /var/lib/keyhole/manager\n  \
        keyhole cluster restore --from keyhole.age --data-dir ./m --identity-file ./key.txt \\\n    \
        --kek-file /etc/keyhole/kek\n  \
        keyhole cluster restore --check --from /backup/keyhole.age     # writes nothing\n\n\
        Then start the manager with 'keyhole manager run --data-dir DIR' at the address of a \
        previous manager, so that the nodes find it. A restore replaces the join tokens, the root \
        CA and the keys.")]
    Restore(ClusterRestoreArgs),
}

impl ClusterCommand {
    pub(crate) fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
        command_line: CommandLine,
    ) -> Result<(), Failure> {
        match self {
            Self::Init(init) => block_on(init.run(global, console, command_line)),
            Self::Join(join) => block_on(join.run(global, console, command_line)),
            Self::Admin(admin) => OperatorRequest::Cluster(admin).run(global, console),
            Self::Restore(restore) => block_on(restore.run(global, console, command_line)),
        }
    }
}
