//! The commands below `keyhole manager` that manage the managers of the cluster.

pub(crate) mod admin;

use admin::{ManagerSelection, ManagerTransferLeaderArgs};
use clap::Subcommand;
use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

#[derive(Debug, Subcommand)]
pub enum ManagerAdminCommand {
    /// List the managers of the cluster
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole manager ls\n  \
        keyhole manager ls -f status=unreachable --format '{{.Hostname}} {{.Trouble}}'\n  \
        keyhole manager ls --wait 3     # after a join or a restart", &admin::COLUMNS)
    )]
    Ls(admin::ManagerLsArgs),
    /// Promote non-voting managers to voters
    #[command(after_help = "Examples:\n  keyhole manager promote manager-3")]
    Promote(ManagerSelection),
    /// Demote managers to non-voters, which still replicate the data
    #[command(after_help = "Examples:\n  \
        keyhole manager demote manager-3\n\n\
        All managers then re-encrypt their databases with new keys, as with 'keyhole cluster \
        rotate-store-keys'.")]
    Demote(ManagerSelection),
    /// Remove managers from the cluster; each stops once it is notified
    #[command(visible_alias = "remove", after_help = "Examples:\n  keyhole manager rm manager-3")]
    Rm(ManagerSelection),
    /// Transfer leadership to another manager
    #[command(after_help = "Examples:\n  \
        keyhole manager transfer-leader\n  \
        keyhole manager transfer-leader manager-2")]
    TransferLeader(ManagerTransferLeaderArgs),
}

impl ManagerAdminCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Ls(options) => admin::list(&options, global, console).await,
            Self::Promote(managers) => managers.promote(global, console).await,
            Self::Demote(managers) => managers.demote(global, console).await,
            Self::Rm(managers) => managers.remove(global, console).await,
            Self::TransferLeader(transfer) => transfer.run(global, console).await,
        }
    }
}
