//! `keyhole manager`: `run` runs this machine's manager in the foreground. The other commands
//! manage the managers of the cluster.

mod next_start;
pub(crate) mod sandbox;
mod unit;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::{UNIT_DATA_DIR, host_and_port};
use keyhole_commands::{ManagerAdminCommand, OperatorRequest, block_on};
use keyhole_manager::app::{self, JoinManager, ManagerConfig};
use keyhole_manager::kubernetes::{KubernetesConfig, grant_restarts};
use keyhole_manager::unlock::UnlockProgram;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;

use crate::commands::audit::AuditOptions;
use crate::options::config::{LayeredCommand, UnitEnvironment};
use crate::options::logs::LogOptions;
use crate::options::metrics::MetricsOptions;
use crate::options::unit_file::CommandLine;
use next_start::PackagedUnit;

const POD_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The commands below `keyhole manager`.
#[derive(Debug, Subcommand)]
pub(crate) enum ManagerCommand {
    /// Run this machine's manager in the foreground
    #[command(after_help = "Examples:\n  \
        keyhole manager run --init --data-dir /var/lib/keyhole/manager --listen 10.0.0.1:7070\n  \
        keyhole manager run --join 10.0.0.1:7070 --token-file /run/keyhole-token \\\n    \
        --data-dir /var/lib/keyhole/manager --listen 10.0.0.2:7070     # on the next machine\n  \
        keyhole manager run --data-dir /var/lib/keyhole/manager --listen 10.0.0.1:7070  # at later starts")]
    Run(Box<ManagerRunArgs>),
    /// Let the managers roll Deployments, once the Helm chart's admission policy is enforced
    #[command(hide = true)]
    GrantRestarts {
        /// Name prefix of the Helm chart's objects
        name: String,
    },
    #[command(flatten)]
    Admin(ManagerAdminCommand),
}

/// Arguments of `keyhole manager run`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("membership").args(["join", "force_new_cluster"]).multiple(true))]
pub(crate) struct ManagerRunArgs {
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR", default_value = "/var/lib/keyhole/manager")]
    pub(crate) data_dir: PathBuf,
    /// Address for nodes, managers and remote operators
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:7070")]
    pub(crate) listen: String,
    /// Address that others use, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    pub(crate) advertise: Option<String>,
    /// Socket for operators on this machine
    #[arg(long, value_name = "PATH", default_value = "/run/keyhole/manager.sock")]
    pub(crate) socket: PathBuf,
    /// Create a cluster if the data directory is empty
    #[arg(long, conflicts_with = "join")]
    pub(crate) init: bool,
    /// Join the cluster of this manager if the data directory is empty
    #[arg(long, value_name = "HOST:PORT", requires = "token_file", value_parser = host_and_port)]
    pub(crate) join: Option<String>,
    /// File with the join token; needed once
    #[arg(long, value_name = "FILE", requires = "join")]
    pub(crate) token_file: Option<PathBuf>,
    /// Run in Kubernetes; NAME is the name prefix of the Helm chart's objects
    #[arg(long, value_name = "NAME", requires = "membership")]
    kubernetes: Option<String>,
    /// Directory with the token and the CA for the Kubernetes API
    #[arg(
        long,
        value_name = "DIR",
        hide = true,
        default_value = POD_ACCOUNT_DIR
    )]
    kubernetes_account: PathBuf,
    /// Never create or join a cluster, regardless of other settings
    #[arg(long, conflicts_with_all = ["init", "join", "token_file"])]
    pub(crate) existing: bool,
    /// Do not check that a restart would succeed; for 'keyhole dev'
    #[arg(long, hide = true)]
    temporary: bool,
    /// Continue as the only manager; use only if the quorum is permanently lost
    #[arg(long, conflicts_with_all = ["init", "join"])]
    pub(crate) force_new_cluster: bool,
    /// Key file that protects the database key, mode 0600 [default: in the data directory]
    #[arg(long, value_name = "FILE")]
    pub(crate) kek_file: Option<PathBuf>,
    /// Auto-unlock program to use if autolock is on: tpm, tang, or your own
    #[arg(long, value_name = "NAME")]
    unlock_with: Option<UnlockProgram>,
    /// Lifetime of certificates with --init, at least 10s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) cert_expiry: Option<Duration>,
    /// Only prepare the start of the packaged unit
    #[arg(long, hide = true)]
    prepare_unit: bool,
    #[command(flatten)]
    pub(crate) audit: AuditOptions,
    #[command(flatten)]
    pub(crate) metrics: MetricsOptions,
    #[command(flatten)]
    pub(crate) logs: LogOptions,
}

impl ManagerCommand {
    pub(crate) fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
        command_line: CommandLine,
    ) -> Result<(), Failure> {
        match self {
            Self::Run(options) => options.run(command_line),
            Self::GrantRestarts { name } => {
                let config = KubernetesConfig { name, account_dir: POD_ACCOUNT_DIR.into() };
                block_on(async { grant_restarts(&config).await.map_err(Failure::new) })
            }
            Self::Admin(admin) => OperatorRequest::Manager(admin).run(global, console),
        }
    }
}

impl ManagerRunArgs {
    fn run(self, command_line: CommandLine) -> Result<(), Failure> {
        if self.prepare_unit {
            return unit::prepare(&self.config()?);
        }
        let logs = self.logs.clone();
        let mut config = self.config()?;
        logs.start()?;
        if let Some(unit) = PackagedUnit::detect(command_line) {
            config.unit = Some(Arc::new(unit));
        }
        app::run(config).map_err(Failure::new)
    }

    /// The options with which the packaged unit starts a manager, if it has these variables.
    pub(crate) fn unit_config(variables: &UnitEnvironment) -> Result<ManagerConfig, Failure> {
        let args = ["--existing", "--data-dir", UNIT_DATA_DIR];
        let file = variables.get("KEYHOLE_CONFIG").map(Path::new);
        LayeredCommand::predict::<Self>(&["manager", "run"], &args, file, Some(variables))?.config()
    }

    pub(crate) fn config(self) -> Result<ManagerConfig, Failure> {
        self.logs.filter()?;
        if self.cert_expiry.is_some_and(|time| time < Duration::from_secs(10)) {
            return Err(Failure::usage("--cert-expiry must be at least 10s"));
        }
        let defaults = ManagerConfig::new(self.data_dir);
        Ok(ManagerConfig {
            listen: self.listen,
            advertise: self.advertise,
            socket: self.socket,
            init: self.init,
            join: self
                .join
                .zip(self.token_file)
                .map(|(address, token_file)| JoinManager { address, token_file }),
            kubernetes: self
                .kubernetes
                .map(|name| KubernetesConfig { name, account_dir: self.kubernetes_account }),
            force_new_cluster: self.force_new_cluster,
            is_temporary: self.temporary,
            kek_file: self.kek_file,
            unlock_with: self.unlock_with,
            cert_expiry: self.cert_expiry.unwrap_or(defaults.cert_expiry),
            audit: self.audit.config()?,
            metrics: self.metrics.metrics,
            ..defaults
        })
    }
}
