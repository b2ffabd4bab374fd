//! Tells the node which containers this process runs in the foreground, so that it restarts them through
//! this process's unit (docs/decisions.md#docker).

use std::os::fd::OwnedFd;

use keyhole_domain::FOREGROUND_PREFIX;
use keyhole_terminal::failure::Failure;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

#[derive(Debug, Default)]
pub(crate) struct ForegroundRecords(Mutex<Vec<OwnedFd>>);

impl ForegroundRecords {
    /// `name` is the id of a container, or the name of a service in Keyhole.
    pub(crate) fn add(&self, name: &str) -> Result<(), Failure> {
        let record = memfd_create(format!("{FOREGROUND_PREFIX}{name}"), MemfdFlags::CLOEXEC)
            .map_err(|error| {
                Failure::new(format!("cannot record that this process runs {name}: {error}"))
            })?;
        self.0.lock().push(record);
        Ok(())
    }
}

/// Whether systemd has started this very process, or a script that stops a unit. The unit may be restarting
/// for a rotation, and its rollout would go unjudged if the service were removed in between.
pub(crate) fn is_unit_command() -> bool {
    // Other descendants of a unit do not count, because they include terminals and CI jobs.
    // Only `ExecStop=` and `ExecStopPost=` get this variable.
    let stops_unit = std::env::var_os("SERVICE_RESULT").is_some();
    stops_unit
        || std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string())
}
