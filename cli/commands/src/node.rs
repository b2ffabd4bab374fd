//! The commands below `keyhole node` that send requests to the cluster or to this machine's node.

mod admin;
mod replace;
mod status;

use clap::Subcommand;
use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::ListOptions;
pub(crate) use status::describe;

use crate::cluster::which_command::with_status_guide;

#[derive(Debug, Subcommand)]
pub enum NodeAdminCommand {
    /// Show the state of this machine's node
    #[command(after_help = keyhole_terminal::help::object(&with_status_guide("Examples:\n  \
        keyhole node status\n  \
        keyhole node status --wait     # after 'node run ... &'\n  \
        keyhole node status --format '{{.Manager}} {{.Trouble}}'"), status::datum))]
    Status(status::NodeStatusArgs),
    /// Reload this machine's node with the installed keyhole binary
    #[command(after_help = "Examples:\n  \
        install target/release/keyhole /usr/local/bin/ && keyhole node reload\n\n\
        Running tasks are not affected. The command prints the version that the node now runs.")]
    Reload,
    /// Report that this machine is shutting down; started by keyhole-shutdown.service only
    #[command(hide = true)]
    ReportShutdown,
    /// List the nodes of the cluster
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole node ls\n  \
        keyhole node ls -f status=expired     # those that have left the list, but can return\n  \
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
        keyhole node replace 6nypk45s3v3u 3tt5igle4uf3\n  \
        keyhole node replace --update-constraints old-server new-server\n\n\
        Anyone with the join token can claim any host name, so first compare the new id with what \
        'keyhole node status' prints on the machine.")]
    Replace(replace::NodeReplaceArgs),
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

impl NodeAdminCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Status(args) => args.run(global, console).await,
            Self::Reload => status::reload(global, console).await,
            Self::ReportShutdown => status::report_shutdown(global).await,
            Self::Ls(options) => admin::list(&options, global, console).await,
            Self::Inspect(inspect) => inspect.run(global, console).await,
            Self::Update(update) => update.run(global, console).await,
            Self::Ps(ps) => ps.run(global, console).await,
            Self::Replace(replace) => replace.run(global, console).await,
            Self::Rm(rm) => rm.run(global, console).await,
        }
    }
}
