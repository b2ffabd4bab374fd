//! `keyhole audit`: queries, verifies and tails audit logs.
//!
//! [`keyhole_manager::audit`] defines what a valid log is. This module is only the command line.

mod options;
pub(crate) mod query;
mod tail;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use keyhole_client::options::global::GlobalOptions;
use keyhole_manager::audit::files;
use keyhole_proto::v1::AuditKind;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::help;
pub(crate) use options::AuditOptions;
use query::{AuditExposedArgs, AuditSearchArgs};
use tail::AuditTailArgs;
use verify::AuditVerifyArgs;

const DATA_DIR: &str = "/var/lib/keyhole/manager";

/// The commands below `keyhole audit`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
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
    /// Check the audit log for changed, removed, added or truncated lines
    #[command(after_help = "Examples:\n  \
        keyhole audit verify                                  # this machine's manager\n  \
        keyhole audit verify --data-dir /var/lib/keyhole/m2\n  \
        keyhole audit verify --data-dir /var/lib/keyhole/node # this machine's node\n  \
        keyhole audit verify --allow-removed                  # if the manager has --audit-keep\n  \
        keyhole audit verify --offline old/audit-*            # copies of the files")]
    Verify(AuditVerifyArgs),
    /// Print the last lines of the audit log, or follow it
    #[command(after_help = "Examples:\n  \
        keyhole audit tail -n 100\n  \
        keyhole audit tail -f | grep --line-buffered '\"outcome\":\"refused\"'")]
    Tail(AuditTailArgs),
}

/// Selects the manager whose audit is read.
#[derive(Debug, Args)]
struct AuditSource {
    /// Data directory of the manager
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
}

impl AuditCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Verify(verify) => verify.run(global, console).await,
            Self::Tail(tail) => tail.run(global, console).await,
            Self::Changes(search) => search.run(AuditKind::Changes, global, console).await,
            Self::Reads(search) => search.run(AuditKind::Reads, global, console).await,
            Self::Unused(search) => search.run(AuditKind::Unused, global, console).await,
            Self::Exposed(exposed) => exposed.run(global, console).await,
        }
    }
}

impl AuditSource {
    /// The audit log files and their numbers, oldest first. Returns an error if there are no files.
    fn files(&self) -> Result<Vec<(u32, PathBuf)>, Failure> {
        let dir = self.data_dir.join("audit");
        let files = files(&dir).map_err(|error| read_failure(&dir, &error))?;
        if files.is_empty() {
            return Err(Failure::new(format!(
                "there are no audit log files in {}; specify the manager's data directory with \
                 --data-dir",
                dir.display()
            )));
        }
        Ok(files)
    }
}

fn read_failure(path: &Path, error: &std::io::Error) -> Failure {
    let hint = match error.kind() {
        std::io::ErrorKind::PermissionDenied => "; run this as root",
        std::io::ErrorKind::NotFound => "; specify the manager's data directory with --data-dir",
        std::io::ErrorKind::IsADirectory => {
            "; specify the audit log files in it, or use --data-dir"
        }
        _ => "",
    };
    Failure::new(format!("cannot read the audit log in {}: {error}{hint}", path.display()))
}
