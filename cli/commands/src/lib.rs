//! The commands of operators, with one module for each top-level command. They only send requests, so
//! this crate uses neither the manager nor the node.
//!
//! Authorization is up to the managers, so these modules check no permissions.

mod audit;
pub mod cluster;
mod consent;
mod context;
pub mod decoders;
mod expiry;
mod login;
mod manager;
mod node;
mod operator;
mod reactions;
mod secret;
mod service;
pub mod status;
pub mod ui;
mod wait;

use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use tokio::runtime::Builder;

pub use audit::AuditQueryCommand;
pub use cluster::ClusterAdminCommand;
pub use context::ContextCommand;
pub use login::LoginArgs;
pub use manager::ManagerAdminCommand;
pub use node::NodeAdminCommand;
pub use operator::OperatorCommand;
pub use secret::SecretCommand;
pub use service::ServiceCommand;
pub use wait::WaitTimeout;

/// A parsed command of this crate.
#[derive(Debug, clap::Subcommand)]
pub enum OperatorRequest {
    /// Query the audit log
    #[command(subcommand)]
    Audit(AuditQueryCommand),
    /// Configure and back up the cluster
    #[command(subcommand)]
    Cluster(ClusterAdminCommand),
    /// Switch between clusters
    #[command(subcommand)]
    Context(ContextCommand),
    /// Log in through an identity provider (single sign-on)
    Login(LoginArgs),
    /// Manage the cluster's managers
    #[command(subcommand)]
    Manager(ManagerAdminCommand),
    /// Manage the cluster's nodes
    #[command(subcommand)]
    Node(NodeAdminCommand),
    /// Manage operators and their roles
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Create, rotate and remove secrets
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Grant secrets to services
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Show what needs attention
    Status(status::StatusArgs),
    /// Browse the cluster in a read-only web UI
    Ui(ui::UiArgs),
}

impl OperatorRequest {
    /// This is not `async`, because the body of an `async` function is compiled in the calling crate.
    pub fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let is_one_shot = matches!(&self, Self::Secret(secret) if secret.is_one_shot())
            && !console.is_interactive();
        let command = async {
            match self {
                Self::Audit(audit) => audit.run(global, console).await,
                Self::Cluster(cluster) => cluster.run(global, console).await,
                Self::Context(context) => context.run(global, console).await,
                Self::Login(login) => login.run(global, console).await,
                Self::Manager(manager) => manager.run(global, console).await,
                Self::Node(node) => node.run(global, console).await,
                Self::Operator(operator) => operator.run(global, console).await,
                Self::Secret(secret) => secret.run(global, console).await,
                Self::Service(service) => service.run(global, console).await,
                Self::Status(status) => status.run(global, console).await,
                Self::Ui(ui) => ui.run(global, console).await,
            }
        };
        // One-shot commands block only before and after their requests, and save the second thread.
        if is_one_shot { run_on(Builder::new_current_thread(), command) } else { block_on(command) }
    }
}

/// Runs a command, and serves its connections on a second thread. A prompt, or a slow reader of the
/// output, can block the main thread for a long time. Without the second thread, the manager would get no
/// answer to a keepalive, and would close the connection.
pub fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    run_on(Builder::new_multi_thread(), command)
}

fn run_on(
    mut builder: Builder,
    command: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let runtime = builder
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| Failure::new(format!("cannot start the async runtime: {error}")))?;
    runtime.block_on(command)
}
