//! Where a daemon serves its metrics and health checks.

use clap::Args;
use keyhole_client::options::host::host_and_port;

/// The option of both daemons for their metrics.
#[derive(Debug, Args)]
pub(crate) struct MetricsOptions {
    /// Internal address for metrics and health checks, without authentication
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    pub(crate) metrics: Option<String>,
}
