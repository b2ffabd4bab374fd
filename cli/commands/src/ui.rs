//! `keyhole ui`: a web UI with a live view of the cluster.
//!
//! Invariant: the UI is read-only. It makes no decisions of its own, and never sees a secret value.

mod components;
mod context;
mod history;
mod lists;
mod objects;
mod overview;
mod problems;
mod rollouts;
pub(crate) mod route;
mod secret;
mod server;
mod tasks;

use clap::Args;

pub use self::server::UiServer;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

/// Examples at the end of `keyhole ui --help`.
pub const EXAMPLES: &str = "Examples:\n  \
    keyhole ui\n  \
    keyhole ui /secrets/db_password\n  \
    keyhole ui --port 8070     # for 'ssh -L 8070:127.0.0.1:8070'";

/// Arguments of `keyhole ui`.
#[derive(Debug, Args)]
pub struct UiArgs {
    /// Page to open: a path, or a URL from a colleague
    #[arg(default_value = "/")]
    path: String,
    /// Port on 127.0.0.1 [default: any free port]
    #[arg(long)]
    port: Option<u16>,
}

impl UiArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let Some(path) = route::path_from_arg(&self.path) else {
            return Err(Failure::usage(
                "no such page: use a path such as /secrets/NAME, /services/NAME, /nodes/NAME or /history",
            ));
        };
        ManagerClient::connect(global).await?;
        let server = UiServer::bind(global, self.port).await?;
        console.line(&format!(
            "Open {}   (read-only, with your permissions; Ctrl-C stops it)",
            server.url(&path)
        ))?;
        tokio::select! {
            failure = server.serve() => Err(failure),
            Ok(()) = tokio::signal::ctrl_c() => Ok(()),
        }
    }
}
