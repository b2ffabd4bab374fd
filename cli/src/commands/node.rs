//! `keyhole node`: `run` runs this machine's node in the foreground. The other commands manage the
//! nodes of the cluster.

use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host;
use keyhole_commands::{NodeAdminCommand, OperatorRequest};
use keyhole_node_fs::config::{KubernetesPaths, NodeConfig, NodeError};
use keyhole_node_fs::kernel::security_policy;
use keyhole_node_fs::process::supervisor::{SupervisorError, upgrade};
use keyhole_node_fs::serve::caller::IdentitySource;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;

use crate::options::logs::LogOptions;
use crate::options::metrics::MetricsOptions;

/// The commands below `keyhole node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Run this machine's node in the foreground
    #[command(after_help = "Examples:\n  \
        keyhole node run --data-dir /var/lib/keyhole/node --mount /run/secrets \\\n    \
        --join 10.0.0.1:7070 --token-file /run/keyhole-token\n  \
        keyhole node run --data-dir /var/lib/keyhole/node --mount /run/secrets     # at later starts")]
    Run(Box<NodeRunArgs>),
    /// The serving process of a node; started by 'node run' only
    #[command(hide = true)]
    Worker(NodeWorkerArgs),
    /// The process that mounts the directories of tasks; started by the worker only
    #[command(hide = true)]
    Mounter(LogOptions),
    #[command(flatten)]
    Admin(NodeAdminCommand),
}

/// Arguments of `keyhole node run`.
#[derive(Debug, Args)]
pub(crate) struct NodeRunArgs {
    /// Data directory with the node's identity; created if missing
    #[arg(long, value_name = "DIR", default_value = "/var/lib/keyhole/node")]
    pub(crate) data_dir: PathBuf,
    /// Where tasks find their secrets
    #[arg(long, value_name = "DIR", default_value = "/run/secrets")]
    pub(crate) mount: PathBuf,
    /// Socket for 'run' and 'task' on this machine
    #[arg(long, value_name = "PATH", default_value = "/run/keyhole/node.sock")]
    pub(crate) control_socket: PathBuf,
    /// Manager to join; after joining, an additional manager to try
    #[arg(long, value_name = "HOST:PORT", value_parser = host::host_and_port)]
    pub(crate) join: Option<String>,
    /// File with the join token; needed once
    #[arg(long, value_name = "FILE", requires = "join")]
    pub(crate) token_file: Option<PathBuf>,
    /// Host name to join with [default: the machine's]
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Parent of the cgroups that 'run' creates, in the v2 hierarchy [default: keyhole]
    #[arg(long, value_name = "DIR")]
    pub(crate) cgroup_parent: Option<PathBuf>,
    /// Allow a --cgroup-parent that a user other than root can move processes into
    #[arg(long)]
    pub(crate) allow_delegated_parent: bool,
    /// How long after a task exits its service can still start tasks while the node is offline
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1h")]
    offline_grace: Duration,
    /// Raise the CPU weight of this node's pod or cgroup to at least this; a unit has 100
    #[arg(long, value_name = "WEIGHT", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    min_cpu_weight: Option<u32>,
    /// Assume that all tasks run in the same container as this node
    #[arg(long)]
    own_namespaces: bool,
    /// SELinux label of the files [default: system_u:object_r:etc_t:s0]
    #[arg(long, value_name = "LABEL")]
    selinux_context: Option<String>,
    /// How to identify the reading process: the fastest way, or /proc
    #[arg(long, value_enum, default_value = "auto")]
    pub(crate) identity: IdentityOption,
    /// Socket for Docker and Podman volumes; 'none' for no socket
    #[arg(long, value_name = "PATH", default_value = "/run/docker/plugins/keyhole.sock")]
    pub(crate) volume_plugin: PathBuf,
    /// Serve pods, and join using the cluster's ConfigMap mounted at this directory
    #[arg(long, value_name = "DIR", requires = "token_file")]
    kubernetes: Option<PathBuf>,
    /// Socket at which the kubelet finds this node
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/var/lib/kubelet/plugins_registry/keyhole.sock"
    )]
    csi_socket: PathBuf,
    /// Only check whether this binary can take over from the running node
    #[arg(id = "trial", long = "trial", hide = true)]
    dry_run: bool,
    #[command(flatten)]
    pub(crate) metrics: MetricsOptions,
    #[command(flatten)]
    pub(crate) logs: LogOptions,
}

/// How the node identifies the process that reads a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum IdentityOption {
    // By pidfd if the kernel supports it, otherwise by /proc
    Auto,
    // By /proc
    Proc,
}

/// Arguments of the internal command `keyhole node worker`.
#[derive(Debug, Args)]
pub(crate) struct NodeWorkerArgs {
    /// Inherited file descriptor with the worker's configuration
    #[arg(long, value_name = "FD")]
    pub(crate) config_fd: RawFd,
    #[command(flatten)]
    pub(crate) logs: LogOptions,
}

impl NodeCommand {
    pub(crate) fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        match self {
            Self::Run(options) => options.logs.start().and_then(|()| start(*options)),
            Self::Worker(worker) => run_worker(worker),
            Self::Mounter(logs) => logs.start().and_then(|()| run_mounter()),
            Self::Admin(admin) => OperatorRequest::Node(admin).run(global, console),
        }
    }
}

fn start(options: NodeRunArgs) -> Result<(), Failure> {
    if options.dry_run {
        return upgrade::check_inherited_state().map_err(Failure::new);
    }
    let logs = options.logs.arguments();
    let worker = move |config_fd: RawFd| {
        let mut command = Command::new("/proc/self/exe");
        command.args(["node", "worker", "--config-fd", &config_fd.to_string()]).args(&logs);
        command
    };
    match keyhole_node_fs::config::run(options.config(), worker) {
        Ok(()) => Ok(()),
        // The worker has already printed the reason.
        Err(NodeError::Supervisor(SupervisorError::WorkerFatal)) => std::process::exit(1),
        Err(error) => Err(Failure::new(security_policy::explain(&error))),
    }
}

fn run_worker(worker: NodeWorkerArgs) -> ! {
    // Serve the files even if the log cannot be started. In that case only log lines are lost.
    if let Err(failure) = worker.logs.start() {
        eprintln!("keyhole: {failure}");
    }
    let logs = worker.logs.arguments();
    let mounter = move || {
        let mut command = Command::new("/proc/self/exe");
        command.args(["node", "mounter"]).args(&logs);
        command
    };
    std::process::exit(keyhole_node_fs::worker::run(worker.config_fd, Box::new(mounter)).into())
}

fn run_mounter() -> Result<(), Failure> {
    keyhole_node_fs::serve::mounter::process::run()
        .map_err(|error| Failure::new(format!("the mounter failed: {error}")))
}

impl NodeRunArgs {
    pub(crate) fn config(self) -> NodeConfig {
        let defaults = NodeConfig::default();
        NodeConfig {
            data_dir: self.data_dir,
            mount: self.mount,
            control_socket: self.control_socket,
            join: self.join.into_iter().collect(),
            token_file: self.token_file,
            hostname: self.hostname,
            cgroup_parent: self.cgroup_parent.unwrap_or(defaults.cgroup_parent),
            identity: match self.identity {
                IdentityOption::Auto => IdentitySource::Auto,
                IdentityOption::Proc => IdentitySource::Proc,
            },
            allow_delegated_parent: self.allow_delegated_parent,
            own_namespaces: self.own_namespaces,
            selinux_context: self.selinux_context,
            offline_grace: self.offline_grace,
            min_cpu_weight: self.min_cpu_weight,
            volume_plugin: (self.volume_plugin != Path::new("none")).then_some(self.volume_plugin),
            metrics: self.metrics.metrics,
            kubernetes: self
                .kubernetes
                .map(|config_map| KubernetesPaths { config_map, csi_socket: self.csi_socket }),
        }
    }
}
