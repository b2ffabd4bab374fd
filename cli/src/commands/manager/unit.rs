//! What the packaged manager needs in its sandbox.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use keyhole_manager::app::ManagerConfig;
use keyhole_manager::authz::operator_group;
use keyhole_manager::keys::USER;

use super::sandbox::{NeedsRoot, UnitSandbox};
use crate::terminal::failure::Failure;

const TPM: &str = "/dev/tpmrm0";
/// Lower ports need a capability.
const FIRST_FREE_PORT: u16 = 1024;

/// Runs as root before each start of the unit.
pub(super) fn prepare(config: &ManagerConfig) -> Result<(), Failure> {
    UnitSandbox::prepare(USER, |sandbox| {
        if let Some(syslog) = &config.audit.syslog {
            sandbox.send_to(syslog)?;
        }
        let port = |address: &String| address.rsplit(':').next()?.parse::<u16>().ok();
        let mut ports = config.metrics.iter().chain([&config.listen]).filter_map(port);
        if ports.any(|port| (1..FIRST_FREE_PORT).contains(&port)) {
            sandbox.set("CapabilityBoundingSet=CAP_NET_BIND_SERVICE");
            sandbox.set("AmbientCapabilities=CAP_NET_BIND_SERVICE");
        }
        fit_unlock_program(sandbox, config)?;
        sandbox.take(&config.data_dir)?;
        sandbox.take(&config.data_dir.join("audit"))?;
        sandbox.take_folder_of(&config.kek())?;
        fit_socket(sandbox, config)
    })
}

fn fit_unlock_program(sandbox: &mut UnitSandbox, config: &ManagerConfig) -> Result<(), NeedsRoot> {
    let Some(program) = &config.unlock_with else { return Ok(()) };
    if let Some(file) = program.file() {
        sandbox.read(&file)?;
    }
    // The modes of the devices still protect them. ProtectClock= would allow only the clock.
    sandbox.set("PrivateDevices=no\nProtectClock=no");
    match fs::metadata(TPM).map(|device| device.gid()) {
        Ok(0) if program.to_string() == "tpm" => {
            return Err(NeedsRoot(format!(
                "only root may use {TPM}; give it a group, such as tss"
            )));
        }
        Ok(gid @ 1..) => sandbox.set(&format!("SupplementaryGroups={gid}")),
        _ => {}
    }
    Ok(())
}

/// Whoever could write beside the node's sockets could answer in the node's place.
fn fit_socket(sandbox: &mut UnitSandbox, config: &ManagerConfig) -> Result<(), NeedsRoot> {
    if config.socket != ManagerConfig::new("").socket {
        let why = format!("its socket is {}; use the default", config.socket.display());
        return Err(NeedsRoot(why));
    }
    sandbox.divert(&config.socket, Path::new("manager/manager.sock"))?;
    // The socket inherits the group.
    let folder = config.socket.with_file_name("manager");
    chown(&folder, None, operator_group())
        .and_then(|()| fs::set_permissions(&folder, fs::Permissions::from_mode(0o2755)))
        .map_err(|error| NeedsRoot(format!("cannot give it {}: {error}", folder.display())))
}
