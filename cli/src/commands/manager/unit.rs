//! What the packaged manager needs in its sandbox.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use keyhole_manager::app::ManagerConfig;
use keyhole_manager::authz::operator_group;
use keyhole_manager::keys::USER;
use keyhole_terminal::failure::Failure;
use nix::unistd::Group;
use rustix::fs::{major, minor};

use super::sandbox::{Obstacle, UnitSandbox, io_obstacle};

const TPM: &str = "/dev/tpmrm0";
const TPM_GROUP: &str = "tss";
/// Well below the 90 seconds that systemd allows for a start.
const TPM_TIMEOUT: Duration = Duration::from_secs(30);
/// Lower ports need a capability.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Runs as root before each start of the unit.
pub(super) fn prepare(config: &ManagerConfig) -> Result<(), Failure> {
    UnitSandbox::prepare(USER, |sandbox| {
        if let Some(syslog) = &config.audit.syslog {
            sandbox.check_writable(syslog)?;
        }
        let mut ports = config
            .metrics
            .iter()
            .chain([&config.listen])
            .filter_map(|address| address.rsplit(':').next()?.parse::<u16>().ok());
        if ports.any(|port| (1..FIRST_UNPRIVILEGED_PORT).contains(&port)) {
            sandbox.set("CapabilityBoundingSet=CAP_NET_BIND_SERVICE");
            sandbox.set("AmbientCapabilities=CAP_NET_BIND_SERVICE");
        }
        allow_unlock_program(sandbox, config)?;
        sandbox.grant_dir(&config.data_dir)?;
        sandbox.grant_dir(&config.data_dir.join("audit"))?;
        sandbox.grant_parent_dir(&config.kek())?;
        prepare_socket(sandbox, config)
    })
}

fn allow_unlock_program(sandbox: &mut UnitSandbox, config: &ManagerConfig) -> Result<(), Obstacle> {
    let Some(program) = &config.unlock_with else { return Ok(()) };
    if let Some(file) = program.file() {
        sandbox.check_readable(&file)?;
    }
    // The modes of the devices still protect them. ProtectClock= would allow only the clock.
    sandbox.set("PrivateDevices=no\nProtectClock=no");
    let needs_device = program.to_string() == "tpm" && std::env::var_os("TPM2TOOLS_TCTI").is_none();
    if needs_device {
        wait_for_tpm();
    }
    match fs::metadata(TPM).map(|device| device.gid()) {
        Ok(0) if needs_device => {
            return Err(Obstacle::ChosenByRoot(format!(
                "only root may use {TPM}; assign the device to a group, such as tss"
            )));
        }
        Ok(gid @ 1..) => sandbox.set(&format!("SupplementaryGroups={gid}")),
        // The manager has to start anyway, so that the unlock key works. A device that comes even later gets this group.
        Err(_)
            if needs_device && Group::from_name(TPM_GROUP).is_ok_and(|group| group.is_some()) =>
        {
            sandbox.set(&format!("SupplementaryGroups={TPM_GROUP}"));
        }
        _ => {}
    }
    Ok(())
}

fn is_tpm_ready() -> bool {
    let Ok(device) = fs::metadata(TPM) else { return false };
    let record = format!("/run/udev/data/c{}:{}", major(device.rdev()), minor(device.rdev()));
    device.gid() != 0 || Path::new(&record).exists()
}

/// Waits until the TPM is usable. At boot, the device may be missing, or still belong to
/// root because udev has not applied its rules yet.
fn wait_for_tpm() {
    let deadline = Instant::now() + TPM_TIMEOUT;
    let mut announced = false;
    while !is_tpm_ready() && Instant::now() < deadline {
        if !announced {
            announced = true;
            eprintln!("keyhole: waiting up to {} s for {TPM}", TPM_TIMEOUT.as_secs());
        }
        sleep(Duration::from_millis(100));
    }
}

/// Gives the socket a directory of its own: write access to the directory of the node's sockets would
/// allow impersonating the node.
fn prepare_socket(sandbox: &mut UnitSandbox, config: &ManagerConfig) -> Result<(), Obstacle> {
    if config.socket != ManagerConfig::new("").socket {
        let reason = format!(
            "the sandbox does not support the custom socket {}; use the default",
            config.socket.display()
        );
        return Err(Obstacle::ChosenByRoot(reason));
    }
    sandbox.replace_with_symlink(&config.socket, Path::new("manager/manager.sock"))?;
    // The socket inherits the group.
    let dir = config.socket.with_file_name("manager");
    chown(&dir, None, operator_group())
        .and_then(|()| fs::set_permissions(&dir, fs::Permissions::from_mode(0o2755)))
        .map_err(io_obstacle(&dir))
}
