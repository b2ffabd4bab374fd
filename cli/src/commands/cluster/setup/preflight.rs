//! Checks that this machine can run the daemons, before `cluster init` or `cluster join` changes anything.
//!
//! Invariant: a problem that the node may not have is only a warning. The node may get other options,
//! and does not share this command's sandbox.

use std::io::Write;
use std::path::Path;

use keyhole_node_fs::config::NodeConfig;
use keyhole_node_fs::kernel::mount::{MountError, MountPoint};
use keyhole_node_fs::kernel::security_policy::explain;
use keyhole_node_fs::serve::requirements;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

use super::NODE_DIR;
use super::services::{self, MANAGER, NODE};
use super::settings::UnitVariables;
use crate::options::unit_file::UNIT_FILE;

/// More than a node's identity or the new settings need.
const PROBE_BYTES: usize = 16 * 1024;

/// The manager checks its port and its data directory itself, before it creates a database.
pub(super) fn check_manager(settings: &UnitVariables) -> Result<(), Failure> {
    if settings.has_unsaved() {
        check_writable(UNIT_FILE)?;
    }
    check_can_enable(MANAGER)
}

/// `options_file` is that of this process.
pub(super) fn check_node(
    console: &mut Console,
    settings: &UnitVariables,
    options_file: Option<&Path>,
) -> Result<(), Failure> {
    requirements::check().map_err(|error| Failure::new(explain(&error)))?;
    check_can_enable(NODE)?;
    check_writable(NODE_DIR)?;
    let has_units = settings.variables().is_some();
    let checked = settings.node(options_file).and_then(|config| check_machine(&config, has_units));
    let Err(problem) = checked else { return Ok(()) };
    if has_units && !requirements::is_sandboxed() && services::node_has_packaged_options()? {
        return Err(Failure::new(format!(
            "a node cannot start here, so nothing was changed: {problem}"
        )));
    }
    console.warn(&format!("the node may not start: {problem}"));
    Ok(())
}

fn check_machine(config: &NodeConfig, has_units: bool) -> Result<(), Failure> {
    // A unit gets the namespaces of systemd, whichever ones this command has.
    if !has_units && !config.own_namespaces {
        requirements::check_namespaces().map_err(Failure::new)?;
    }
    requirements::check_privileges(&config.cgroup_parent)
        .map_err(|error| Failure::new(explain(&error)))?;
    match MountPoint::check_free(&config.mount) {
        Ok(()) => Ok(()),
        // An application may have started the unit before the join.
        Err(MountError::Served { .. }) if services::is_started(NODE) => Ok(()),
        Err(error) if has_units => {
            let error = explain(&error);
            Err(Failure::new(format!("{error} (KEYHOLE_NODE_RUN_MOUNT in {UNIT_FILE})")))
        }
        Err(error) => Err(Failure::new(explain(&error))),
    }
}

fn check_can_enable(unit: &str) -> Result<(), Failure> {
    if !services::has_units() {
        return Ok(());
    }
    match services::property(unit, "UnitFileState")?.as_str() {
        "masked" | "masked-runtime" => Err(Failure::new(format!(
            "{unit} is masked, so nothing was changed; run 'systemctl unmask {unit}'"
        ))),
        // systemd writes the link, outside any sandbox.
        "disabled" if !requirements::is_sandboxed() => check_writable("/etc/systemd/system"),
        _ => Ok(()),
    }
}

/// Checks that a file or directory can be created or extended, and leaves no trace.
fn check_writable(path: &str) -> Result<(), Failure> {
    let existing = Path::new(path).ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let written = if existing.is_dir() {
        tempfile::tempfile_in(existing).and_then(|mut file| file.write_all(&[0; PROBE_BYTES]))
    } else {
        std::fs::File::options().append(true).open(existing).map(drop)
    };
    written.map_err(|error| {
        let error = explain(&error);
        Failure::new(format!(
            "cannot write to {path}, so nothing was changed: {error}; make it writable, and try again"
        ))
    })
}
