//! The environment of a health check, which must test the values that the application runs with,
//! not newer ones.
//!
//! Otherwise one bad value would make every replica unhealthy, and a proxy would drop them all.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use crate::Environment;

impl Environment {
    /// Like [`Self::apply`], but prefers the application's own values from `/proc`. A variable that
    /// cannot be set is skipped, because the check may not need it.
    pub fn apply_to_health_check(&self, directory: &Path, command: &mut Command) {
        let is_complete = self.apply(directory, command).is_ok();
        let mut names: BTreeSet<OsString> =
            command.get_envs().map(|(name, _)| name.to_owned()).collect();
        names.extend(self.variables.iter().map(|variable| variable.name().into()));
        for entry in application_environment().unwrap_or_default().split(|byte| *byte == 0) {
            let mut parts = entry.splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
            let (Some(name), Some(value)) = (parts.next(), parts.next()) else { continue };
            // If a file was rejected, its variable names are unknown, so copy every unset variable.
            if names.contains(name) || (!is_complete && std::env::var_os(name).is_none()) {
                command.env(name, value);
            }
        }
    }
}

/// Reads the environment of the container's main process. Returns `None` if that process runs
/// as another user.
fn application_environment() -> Option<Vec<u8>> {
    let pids = match fs::read_to_string("/proc/1/comm").ok()?.trim_end() {
        "docker-init" | "podman-init" => fs::read_to_string("/proc/1/task/1/children").ok()?,
        crate::PROGRAM => return None,
        _ => "1".to_owned(),
    };
    fs::read(format!("/proc/{}/environ", pids.split_whitespace().next()?)).ok()
}
