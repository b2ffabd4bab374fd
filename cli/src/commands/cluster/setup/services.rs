//! Starts this machine's systemd units, and waits until they are ready.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use keyhole_client::connection;
use keyhole_commands::WaitTimeout;
use keyhole_proto::v1;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

/// The unit of this machine's manager.
pub(super) const MANAGER: &str = "keyhole-manager";
/// The unit of this machine's node.
pub(super) const NODE: &str = "keyhole-node";
/// How long a service may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Version 247 has `LoadCredential=`, but cannot combine it with the sandbox of the rotator's unit.
const OLDEST_SYSTEMD: u32 = 248;

/// Whether systemd runs on this machine, and has the units of Keyhole.
pub(super) fn has_units() -> bool {
    let is_installed = |unit| systemctl(&["cat", unit]).is_ok();
    Path::new("/run/systemd/system").exists() && is_installed(MANAGER) && is_installed(NODE)
}

/// Whether a unit runs, or systemd is starting or restarting it.
pub(super) fn is_started(unit: &str) -> bool {
    property(unit, "ActiveState").is_ok_and(|state| state != "inactive" && state != "failed")
}

/// Whether the node's unit, with its drop-ins, passes the same options as the packaged one.
pub(super) fn node_has_packaged_options() -> Result<bool, Failure> {
    let packaged = include_str!("../../../../../packaging/systemd/keyhole-node.service");
    Ok(option_lines(&systemctl(&["cat", NODE])?).eq(option_lines(packaged)))
}

fn option_lines(unit_file: &str) -> impl Iterator<Item = &str> {
    unit_file.lines().filter(|line| {
        let key = line.split_once('=').map(|(key, _)| key.trim());
        matches!(key, Some("ExecStart" | "Environment" | "EnvironmentFile"))
    })
}

pub(super) fn property(unit: &str, name: &str) -> Result<String, Failure> {
    Ok(systemctl(&["show", "--value", "--property", name, unit])?.trim_end().to_owned())
}

/// Starts a unit now and at each boot.
pub(super) fn enable(unit: &str) -> Result<(), Failure> {
    systemctl(&["enable", "--quiet", unit])?;
    // In an image with enabled units, the starts before the join have used up the start limit.
    let _not_loaded = systemctl(&["reset-failed", unit]);
    let Err(failure) = systemctl(&["start", unit]) else { return Ok(()) };
    let log = run("journalctl", &["-u", unit, "-o", "cat", "-n", "50"]).unwrap_or_default();
    let error = log.lines().rev().find_map(|line| line.strip_prefix("keyhole: "));
    let reason = error.map_or_else(|| failure.to_string(), str::to_owned);
    Err(Failure::new(format!("{unit} failed to start: {reason}")))
}

/// The node works with any systemd, so this is no reason to stop.
pub(super) fn warn_of_old_systemd(console: &mut Console) {
    let version = systemctl(&["show", "--value", "--property", "Version"]).unwrap_or_default();
    if let Some(warning) = old_systemd_warning(&version) {
        console.warn(&warning);
    }
}

/// `version` is a text such as `247.3-7` or `v239-78.el8`.
fn old_systemd_warning(version: &str) -> Option<String> {
    let mut numbers = version.trim_prefix('v').split(|letter: char| !letter.is_ascii_digit());
    let major: u32 = numbers.next()?.parse().ok().filter(|major| *major < OLDEST_SYSTEMD)?;
    let consequence = if major == 247 {
        "the rotator's unit cannot start here"
    } else {
        "LoadCredential= gives a unit no secrets here, not even the rotator's; start programs with 'keyhole run'"
    };
    Some(format!(
        "this machine has systemd {major}, and Keyhole needs {OLDEST_SYSTEMD}: {consequence}"
    ))
}

/// Lets programs with an AppArmor profile read their secrets. The package's script says what it does.
pub(super) fn widen_apparmor_profiles(console: &mut Console) {
    let script = "/usr/lib/keyhole/apparmor";
    if Command::new(script).arg("join").status().is_ok_and(|status| !status.success()) {
        console.warn(&format!(
            "confined programs may be refused their secrets; run '{script} enable'"
        ));
    }
}

fn systemctl(args: &[&str]) -> Result<String, Failure> {
    run("systemctl", args)
}

fn run(program: &str, args: &[&str]) -> Result<String, Failure> {
    let output = Command::new(program)
        .args(args)
        .output()
        .map_err(|error| Failure::new(format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(Failure::new(String::from_utf8_lossy(&output.stderr).trim()))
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
    WaitTimeout::new(START_TIMEOUT)
        .retry(console, "the manager", ready)
        .await
        .map_err(|failure| with_journal_hint(MANAGER, &failure))
}

/// Waits until the node at this socket is connected to a manager.
pub(super) async fn wait_for_node(console: &mut Console, socket: &Path) -> Result<(), Failure> {
    let ready = async || {
        let mut node = connection::node(socket).await?;
        let status = node.node_status(v1::NodeStatusRequest {}).await?.into_inner();
        if status.manager.is_empty() {
            Err(Failure::new(format!("it is not connected to a manager yet {}", status.trouble)))
        } else {
            Ok(())
        }
    };
    WaitTimeout::new(START_TIMEOUT)
        .retry(console, "the node", ready)
        .await
        .map_err(|failure| with_journal_hint(NODE, &failure))
}

fn with_journal_hint(unit: &str, failure: &Failure) -> Failure {
    Failure::new(format!("{failure}; for details, run 'journalctl -u {unit}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_systemd_below_the_stated_version_gets_a_warning() {
        assert!(old_systemd_warning("247.3-7+deb11u7\n").unwrap().contains("rotator's unit"));
        assert!(old_systemd_warning("v239-78.el8\n").unwrap().contains("LoadCredential="));
        for version in ["249.11-0ubuntu3.12\n", "252 (252-32.el9)\n", ""] {
            assert_eq!(old_systemd_warning(version), None);
        }
    }
}
