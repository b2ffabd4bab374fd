//! `keyhole audit`: queries, verifies and tails audit logs.
//!
//! [`keyhole_manager::audit`] defines what a valid log is. This module is only the command line.

mod options;
mod tail;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use keyhole_client::options::global::GlobalOptions;
use keyhole_commands::{AuditQueryCommand, OperatorRequest, block_on};
use keyhole_manager::audit::files;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
pub(crate) use options::AuditOptions;
use tail::AuditTailArgs;
use verify::AuditVerifyArgs;

const DATA_DIR: &str = "/var/lib/keyhole/manager";

/// The commands below `keyhole audit`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    #[command(flatten)]
    Query(AuditQueryCommand),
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
    pub(crate) fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        match self {
            Self::Verify(verify) => block_on(verify.run(global, console)),
            Self::Tail(tail) => block_on(tail.run(global, console)),
            Self::Query(query) => OperatorRequest::Audit(query).run(global, console),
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
