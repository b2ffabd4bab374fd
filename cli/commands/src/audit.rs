//! The commands below `keyhole audit` that query the cluster's audit log.

pub(crate) mod query;
pub(crate) mod time_arg;

use clap::Subcommand;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1::AuditKind;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::help;
use query::{AuditExposedArgs, AuditSearchArgs};

#[derive(Debug, Subcommand)]
pub enum AuditQueryCommand {
    /// List who changed what
    #[command(after_help = help::list("Examples:\n  \
        keyhole audit changes --secret db_password\n  \
        keyhole audit changes --actor ann --since 7d", &query::CHANGES))]
    Changes(AuditSearchArgs),
    /// List which programs have read which versions
    #[command(after_help = help::list("Examples:\n  \
        keyhole audit reads --secret db_password --since 7d\n  \
        keyhole audit reads --node alpha --format json", &query::READS))]
    Reads(AuditSearchArgs),
    /// List the secret versions that were exposed to a node, a service or an operator
    #[command(after_help = help::list("Examples:\n  \
        keyhole audit exposed --node alpha --since 30d\n  \
        keyhole audit exposed --operator ann", &query::EXPOSED))]
    Exposed(AuditExposedArgs),
    /// List grants that are not in use and have not been read for 30 days
    #[command(after_help = help::list("Examples:\n  \
        keyhole audit unused\n  \
        keyhole audit unused --service web --since 90d", &query::UNUSED))]
    Unused(AuditSearchArgs),
}

impl AuditQueryCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Changes(search) => search.run(AuditKind::Changes, global, console).await,
            Self::Reads(search) => search.run(AuditKind::Reads, global, console).await,
            Self::Unused(search) => search.run(AuditKind::Unused, global, console).await,
            Self::Exposed(exposed) => exposed.run(global, console).await,
        }
    }
}
