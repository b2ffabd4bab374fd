//! Starts the services of this machine: with systemd, or by telling the operator the commands.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::operator_client::OperatorClient;

use crate::client::connection;
use crate::options::wait::WaitTimeout;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;

/// The unit of this machine's manager.
pub(super) const MANAGER: &str = "keyhole-manager";
/// The unit of this machine's node.
pub(super) const NODE: &str = "keyhole-node";
/// How long a service may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether systemd runs on this machine, and has the units of Keyhole.
pub(super) fn has_units() -> bool {
    let knows = |unit| systemctl(&["cat", unit]).is_ok();
    Path::new("/run/systemd/system").exists() && knows(MANAGER) && knows(NODE)
}

/// Starts a unit now and at each boot.
pub(super) fn enable(unit: &str) -> Result<(), Failure> {
    systemctl(&["enable", "--quiet", unit])?;
    let Err(failure) = systemctl(&["start", unit]) else { return Ok(()) };
    let log = output("journalctl", &["-u", unit, "-o", "cat", "-n", "50"]).unwrap_or_default();
    let error = log.lines().rev().find_map(|line| line.strip_prefix("keyhole: "));
    let why = error.map_or_else(|| failure.to_string(), str::to_owned);
    Err(Failure::new(format!("{unit} does not start: {why}")))
}

fn systemctl(words: &[&str]) -> Result<String, Failure> {
    output("systemctl", words)
}

fn output(program: &str, words: &[&str]) -> Result<String, Failure> {
    let ran = Command::new(program).args(words).output();
    let ran = ran.map_err(|error| Failure::new(format!("cannot run {program}: {error}")))?;
    if ran.status.success() {
        Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
    } else {
        Err(Failure::new(String::from_utf8_lossy(&ran.stderr).trim()))
    }
}

/// Waits until the manager at this socket answers, and knows a leader.
pub(super) async fn wait_for_manager(console: &mut Console, socket: &Path) -> Result<(), Failure> {
    let ready = async || {
        let mut manager = OperatorClient::new(connection::manager_over_unix(socket).await?);
        let cluster = manager.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner();
        if cluster.managers.iter().any(|manager| manager.leader) {
            Ok(())
        } else {
            Err(Failure::new(cluster.health))
        }
    };
    let waited = WaitTimeout::new(START_TIMEOUT).retry(console, "the manager", ready).await;
    waited.map_err(|failure| with_log(MANAGER, &failure))
}

/// Waits until the node at this socket is connected to a manager.
pub(super) async fn wait_for_node(console: &mut Console, socket: &Path) -> Result<(), Failure> {
    let ready = async || {
        let mut node = connection::node(socket).await?;
        let status = node.node_status(v1::NodeStatusRequest {}).await?.into_inner();
        if status.manager.is_empty() {
            Err(Failure::new(format!("it has no manager yet {}", status.trouble)))
        } else {
            Ok(())
        }
    };
    let waited = WaitTimeout::new(START_TIMEOUT).retry(console, "the node", ready).await;
    waited.map_err(|failure| with_log(NODE, &failure))
}

fn with_log(unit: &str, failure: &Failure) -> Failure {
    Failure::new(format!("{failure}; 'journalctl -u {unit}' says more"))
}
