//! `keyhole node status` and `reload`, which talk to this machine's node through its socket.

use std::time::Duration;

use clap::Args;
use keyhole_client::connection;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::inspect::{InspectFormat, pretty_lines};
use keyhole_terminal::text::time;

use crate::wait::WaitTimeout;

/// Arguments of `keyhole node status`.
#[derive(Debug, Args)]
pub struct NodeStatusArgs {
    /// Format with fields: 'json' or any text with {{.ID}}
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Wait until the node is connected to a manager
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    timeout: WaitTimeout,
}

impl NodeStatusArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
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

pub(super) async fn reload(global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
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

pub(super) async fn report_shutdown(global: &GlobalOptions) -> Result<(), Failure> {
    connection::node(&global.node_socket)
        .await?
        .report_shutdown(v1::ReportShutdownRequest {})
        .await?;
    Ok(())
}

/// What `keyhole node status` prints.
pub(crate) async fn describe(global: &GlobalOptions, now: u64) -> Result<String, Failure> {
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

pub(super) fn datum(status: &v1::NodeStatusReply) -> Datum {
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
        ("", trouble) if status.tasks == 0 || status.is_removed => format!("none ({trouble})"),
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
