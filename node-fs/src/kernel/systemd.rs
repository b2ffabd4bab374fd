//! Asks systemd about units, and restarts them.

use std::collections::BTreeMap;
use std::io;
use std::process::{Command, Stdio};

const PROPERTIES: &str = "--property=Id,LoadState,ActiveState,SubState,Result,Type,Transient,TriggeredBy,Restart,NRestarts,Job,MainPID,\
ExecMainPID,ExecMainCode,ExecMainStatus,ActiveExitTimestampMonotonic,ExecMainStartTimestampMonotonic,ExecMainExitTimestampMonotonic";

/// Some properties of a unit.
#[derive(Debug, Clone)]
pub struct UnitState(BTreeMap<String, String>);

impl UnitState {
    /// A property. It is empty if the unit does not have it.
    pub fn text(&self, property: &str) -> &str {
        self.0.get(property).map_or("", String::as_str)
    }

    /// A numeric property. As in systemd, 0 stands for none.
    pub fn number(&self, property: &str) -> u64 {
        self.text(property).parse().unwrap_or(0)
    }

    /// Whether the unit does its work and exits.
    pub fn is_job(&self) -> bool {
        let has_timer = self.text("TriggeredBy").split(' ').any(|unit| unit.ends_with(".timer"));
        self.text("Type") == "oneshot" || (has_timer && self.text("Restart") == "no")
    }

    /// Whether the unit has stopped, even if it waits for an automatic restart.
    pub fn is_down(&self) -> bool {
        let has_stopped = ["inactive", "failed"].contains(&self.text("ActiveState"));
        has_stopped && self.text("Job").is_empty() || self.text("SubState") == "auto-restart"
    }

    /// Whether the unit is being stopped, or left the active state before its last main process
    /// exited, as with `systemctl stop`.
    pub fn was_stopped(&self) -> bool {
        if self.text("ActiveState") == "deactivating" && !self.text("Job").is_empty() {
            return true;
        }
        let life = self.number("ExecMainStartTimestampMonotonic")
            ..self.number("ExecMainExitTimestampMonotonic");
        life.contains(&self.number("ActiveExitTimestampMonotonic"))
            && self.text("Result") != "watchdog"
    }

    /// The state as `systemctl status` shows it, with the exit code if the main process has failed.
    pub fn describe(&self) -> String {
        let state = self.text("ActiveState");
        if !self.is_down() {
            return format!("{state}, {}", self.text("SubState"));
        }
        let has_exited = self.number("ExecMainCode") == libc::CLD_EXITED as u64;
        match (self.text("Result"), self.number("ExecMainStatus")) {
            ("exit-code", code @ 1..) if has_exited => format!("{state}, exit code {code}"),
            (result, _) => format!("{state}, {result}"),
        }
    }
}

/// The states of these units by name. Units that do not exist are omitted.
pub fn show(units: &[&str]) -> io::Result<BTreeMap<String, UnitState>> {
    if units.is_empty() {
        return Ok(BTreeMap::new());
    }
    let output = systemctl(&[&["show", PROPERTIES, "--"], units].concat())?;
    let states = output.split("\n\n").map(|block| {
        let pairs = block.lines().filter_map(|line| line.split_once('='));
        UnitState(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    });
    let existing = states.filter(|state| state.text("LoadState") != "not-found");
    Ok(existing.map(|state| (state.text("Id").to_owned(), state)).collect())
}

/// Runs `systemctl`, and returns its output.
pub fn systemctl(arguments: &[&str]) -> io::Result<String> {
    let done = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output()?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&done.stderr).lines().next().unwrap_or("systemctl failed"),
    ))
}
