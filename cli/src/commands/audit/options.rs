//! The destination and retention of a manager's audit log.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use keyhole_manager::audit::{AuditConfig, MIN_FILE_BYTES};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::size;
use keyhole_terminal::text::time::parse_duration;

/// The options of `keyhole manager run` for the audit.
#[derive(Debug, Args)]
pub(crate) struct AuditOptions {
    /// Size at which a new audit log file is started, at least 4KiB [default: 64MiB]
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    audit_file_size: Option<u64>,
    /// Retention period of audit log files: 365d, 2years [default: forever]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    audit_keep: Option<Duration>,
    /// Syslog socket that receives a copy of the audit log, such as /dev/log
    #[arg(long, value_name = "PATH")]
    audit_syslog: Option<PathBuf>,
}

impl AuditOptions {
    pub(crate) fn config(self) -> Result<AuditConfig, Failure> {
        let defaults = AuditConfig::default();
        let file_bytes = self.audit_file_size.unwrap_or(defaults.file_bytes);
        if file_bytes < MIN_FILE_BYTES {
            return Err(Failure::usage("--audit-file-size must be at least 4KiB"));
        }
        Ok(AuditConfig { file_bytes, retention: self.audit_keep, syslog: self.audit_syslog })
    }
}
