//! `keyhole node`: `run` runs this machine's node in the foreground. The other commands manage the
//! nodes of the cluster.

mod admin;

use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use keyhole_client::connection;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host;
use keyhole_node_fs::config::{KubernetesPaths, NodeConfig, NodeError};
use keyhole_node_fs::process::supervisor::{SupervisorError, upgrade};
use keyhole_node_fs::serve::caller::IdentitySource;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::inspect::{InspectFormat, pretty_lines};
use keyhole_terminal::render::listing::ListOptions;
use keyhole_terminal::text::time;

use crate::commands::cluster::which_command::with_status_guide;
use crate::options::logs::LogOptions;
use crate::options::metrics::MetricsOptions;
use crate::options::wait::WaitTimeout;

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
    /// Show the state of this machine's node
    #[command(after_help = keyhole_terminal::help::object(&with_status_guide("Examples:\n  \
        keyhole node status\n  \
        keyhole node status --wait     # after 'node run ... &'\n  \
        keyhole node status --format '{{.Manager}} {{.Trouble}}'"), datum))]
    Status(NodeStatusArgs),
    /// Reload this machine's node with the installed keyhole binary
    #[command(after_help = "Examples:\n  \
        install target/release/keyhole /usr/local/bin/ && keyhole node reload\n\n\
        Running tasks are not affected. The command prints the version that the node now runs.")]
    Reload,
    /// List the nodes of the cluster
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole node ls\n  \
        keyhole node ls -f label=zone=eu -f status=down --format '{{.Hostname}} {{.Address}}'", &admin::COLUMNS)
    )]
    Ls(ListOptions),
    /// Show details of nodes
    #[command(after_help = keyhole_terminal::help::object("Examples:\n  \
        keyhole node inspect --pretty alpha\n  \
        keyhole node inspect --format '{{json .Spec.Labels}}' alpha", admin::datum))]
    Inspect(admin::NodeInspectArgs),
    /// Change the labels or the availability of a node
    #[command(after_help = "Examples:\n  \
        keyhole node update --label-add zone=eu alpha\n  \
        keyhole node update --availability pause alpha")]
    Update(admin::NodeUpdateArgs),
    /// Copy a node's labels to its replacement, and remove the old node
    #[command(after_help = "Examples:\n  \
        keyhole node replace 6nypk45s3v3u 3tt5igle4uf3\n\n\
        Anyone with the join token can claim any host name, so first compare the new id with what \
        'keyhole node status' prints on the machine.")]
    Replace(admin::NodeReplaceArgs),
    /// List the tasks of nodes
    #[command(after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole node ps alpha\n  \
        keyhole node ps -f service=web --format '{{.ID}} {{.CurrentState}}' alpha beta", &keyhole_terminal::task_table::COLUMNS))]
    Ps(admin::NodePsArgs),
    /// Remove nodes from the cluster
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  \
        keyhole node rm alpha\n  \
        keyhole node rm --force alpha     # even if it is connected"
    )]
    Rm(admin::NodeRmArgs),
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
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "1h")]
    offline_grace: Duration,
    /// Raise the CPU weight of this node's pod or cgroup to at least this; a unit has 100
    #[arg(long, value_name = "WEIGHT", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    min_cpu_weight: Option<u32>,
    /// Assume that all tasks run in the same container as this node
    #[arg(long)]
    own_namespaces: bool,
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

/// Arguments of `keyhole node status`.
#[derive(Debug, Args)]
pub(crate) struct NodeStatusArgs {
    /// Format with fields: 'json' or any text with {{.ID}}
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Wait until the node is connected to a manager
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    timeout: WaitTimeout,
}

impl NodeCommand {
    /// Runs `run`, `worker` or `mounter` until it stops. Returns any other command as `Err`.
    pub(crate) fn try_run_daemon(self) -> Result<Result<(), Failure>, Self> {
        match self {
            Self::Run(options) => Ok(options.logs.start().and_then(|()| start(*options))),
            Self::Worker(worker) => run_worker(worker),
            Self::Mounter(logs) => Ok(logs.start().and_then(|()| run_mounter())),
            other => Err(other),
        }
    }

    /// Runs the commands that send requests to the node or to the cluster.
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Run(_) | Self::Worker(_) | Self::Mounter(_) => Ok(()),
            Self::Status(status) => status.run(global, console).await,
            Self::Reload => reload(global, console).await,
            Self::Ls(options) => admin::list(&options, global, console).await,
            Self::Inspect(inspect) => inspect.run(global, console).await,
            Self::Update(update) => update.run(global, console).await,
            Self::Ps(ps) => ps.run(global, console).await,
            Self::Replace(replace) => replace.run(global, console).await,
            Self::Rm(rm) => rm.run(global, console).await,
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
        Err(error) => Err(Failure::new(error.to_string())),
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
    fn config(self) -> NodeConfig {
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

impl NodeStatusArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let inspection = InspectFormat::for_single_object(self.format.as_deref(), console.output)?;
        let status = if self.wait {
            let connected = async || require_connected(fetch_status(global).await?);
            self.timeout.retry(console, "the node to reach a manager", connected).await?
        } else {
            fetch_status(global).await?
        };
        if !status.warning.is_empty() {
            console.warn(&status.warning);
        }
        let now = console.now();
        console.print(&inspection.show(&[status], datum, |status| pretty(status, now))?)
    }
}

/// How long the node may take to hand over to the newly installed binary.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);

async fn reload(global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
    let before = fetch_status(global).await?.worker_starts;
    connection::node(&global.node_socket).await?.reload(v1::ReloadRequest {}).await?;
    let reloaded = async || {
        let status = fetch_status(global).await?;
        if status.worker_starts > before {
            Ok(status.version)
        } else {
            Err(Failure::new("the old binary is still running; check the node's log"))
        }
    };
    let wait = WaitTimeout::new(RELOAD_TIMEOUT);
    let goal = "the node to switch to the new binary";
    let version = wait.retry(console, goal, reloaded).await?;
    console.print(&format!("{version}\n"))
}

/// What `keyhole node status` prints.
pub(super) async fn describe(global: &GlobalOptions, now: u64) -> Result<String, Failure> {
    Ok(pretty(&fetch_status(global).await?, now))
}

async fn fetch_status(global: &GlobalOptions) -> Result<v1::NodeStatusReply, Failure> {
    let mut node = connection::node(&global.node_socket).await?;
    Ok(node.node_status(v1::NodeStatusRequest {}).await?.into_inner())
}

fn require_connected(status: v1::NodeStatusReply) -> Result<v1::NodeStatusReply, Failure> {
    match (status.manager.as_str(), status.trouble.as_str()) {
        ("", "") => Err(Failure::new("the node is still connecting")),
        ("", trouble) => Err(Failure::new(trouble)),
        _ => Ok(status),
    }
}

/// Whether a manager has sent secrets since the node started. All revisions of a cluster have an
/// incarnation.
fn has_secrets(status: &v1::NodeStatusReply) -> bool {
    status.revision.is_some_and(|revision| revision.incarnation > 0)
}

fn revision(status: &v1::NodeStatusReply) -> String {
    match status.revision {
        Some(revision) => format!("{}.{}", revision.incarnation, revision.index),
        None => "-".to_owned(),
    }
}

fn datum(status: &v1::NodeStatusReply) -> Datum {
    Datum::Record(vec![
        ("ID", (&status.id).into()),
        ("Cluster", (&status.cluster).into()),
        ("Manager", (&status.manager).into()),
        ("Trouble", (&status.trouble).into()),
        ("Revision", revision(status).into()),
        ("Mount", (&status.mount).into()),
        ("Tasks", status.tasks.into()),
        ("WorkerStarts", status.worker_starts.into()),
        ("CertificateExpiresAt", Datum::time(status.certificate_expires_at)),
        ("Version", (&status.version).into()),
    ])
}

fn pretty(status: &v1::NodeStatusReply, now: u64) -> String {
    let manager = match (status.manager.as_str(), status.trouble.as_str()) {
        ("", "") => "none yet".to_owned(),
        ("", trouble) if status.tasks == 0 => format!("none ({trouble})"),
        ("", trouble) if !has_secrets(status) => {
            format!("none; tasks get their secrets when a manager is reachable ({trouble})")
        }
        ("", trouble) => format!("none; tasks keep their secrets ({trouble})"),
        (manager, _) => manager.to_owned(),
    };
    pretty_lines(&[
        ("ID", status.id.clone()),
        ("Cluster", status.cluster.clone()),
        ("Manager", manager),
        ("Revision", revision(status)),
        ("Mount", status.mount.clone()),
        ("Tasks", status.tasks.to_string()),
        ("Worker starts", status.worker_starts.to_string()),
        ("Certificate", time::expiry(status.certificate_expires_at, now)),
        ("Version", status.version.clone()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_manager_is_waited_for() {
        let status = |manager: &str, trouble: &str| v1::NodeStatusReply {
            manager: manager.to_owned(),
            trouble: trouble.to_owned(),
            ..Default::default()
        };
        let error = |status| require_connected(status).unwrap_err().to_string();
        assert_eq!(error(status("", "")), "the node is still connecting");
        assert_eq!(error(status("", "connection refused")), "connection refused");
        assert!(require_connected(status("127.0.0.1:7070", "")).is_ok());
    }

    #[test]
    fn tasks_keep_only_secrets_that_they_have() {
        let shown = |incarnation| {
            let revision = Some(v1::RevisionRef { incarnation, index: 0 });
            let trouble = "refused".to_owned();
            pretty(&v1::NodeStatusReply { tasks: 1, trouble, revision, ..Default::default() }, 0)
        };
        assert!(
            shown(0)
                .contains("none; tasks get their secrets when a manager is reachable (refused)")
        );
        assert!(shown(1).contains("none; tasks keep their secrets (refused)"));
    }
}
