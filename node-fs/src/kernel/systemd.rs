//! Asks systemd about units, and restarts them.

use std::collections::BTreeMap;
use std::io;
use std::process::{Command, Stdio};

use keyhole_domain::Timestamp;

const PROPERTIES: &str = "--property=Id,LoadState,ActiveState,SubState,Result,Type,Transient,TriggeredBy,Restart,NRestarts,Job,MainPID,\
ExecMainPID,ExecMainCode,ExecMainStatus,ActiveExitTimestampMonotonic,ExecMainStartTimestampMonotonic,ExecMainExitTimestampMonotonic,\
NotifyAccess,CanReload,ReloadResult,ExecStartPost,ExecReload,SuccessExitStatus,RestartForceExitStatus,UpheldBy";
/// systemd counts death by one of these as a success.
const CLEAN_SIGNALS: [i32; 4] = [libc::SIGHUP, libc::SIGINT, libc::SIGTERM, libc::SIGPIPE];
/// The journal's entry for the beginning of a stop job or a restart job.
const UNIT_STOPPING: &str = "MESSAGE_ID=de5b426a63be47a7b6ac3eaac82e2f6f";
/// A unit that is stopped while it starts has only the entry for the end of that job.
const STOP_JOB: &str = "JOB_TYPE=stop";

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

    /// Whether its socket starts it on demand, so that it may exit when it is idle.
    pub fn is_socket_activated(&self) -> bool {
        self.sockets().next().is_some()
    }

    pub fn sockets(&self) -> impl Iterator<Item = &str> {
        self.text("TriggeredBy").split(' ').filter(|unit| unit.ends_with(".socket"))
    }

    /// Whether it has exited successfully, and waits for the next connection.
    pub fn is_idle(&self) -> bool {
        self.is_socket_activated()
            && self.is_down()
            && self.text("Result") == "success"
            && self.text("ActiveState") == "inactive"
    }

    /// Whether the unit stays active although its program has exited, as with `RemainAfterExit=`.
    pub fn remains_active(&self) -> bool {
        self.is_job() && self.text("SubState") == "exited"
    }

    pub fn is_reloading(&self) -> bool {
        let state = self.text("ActiveState");
        ["reloading", "refreshing"].contains(&state)
            || (state == "active" && !self.text("Job").is_empty())
    }

    pub fn has_failed_reload(&self) -> bool {
        !["", "success"].contains(&self.text("ReloadResult"))
    }

    /// Whether a command after the start can make the start fail.
    pub fn has_start_probe(&self) -> bool {
        self.last_command("ExecStartPost").is_some()
    }

    /// Whether a reload ends with the same command as a start. Any other command may be the reload itself.
    pub fn has_reload_probe(&self) -> bool {
        self.has_start_probe()
            && self.last_command("ExecReload") == self.last_command("ExecStartPost")
    }

    /// `None` if there is no command, or if its failure is ignored.
    fn last_command(&self, property: &str) -> Option<&str> {
        self.text(property).split_once(" ; ignore_errors=no").map(|(command, _)| command)
    }

    /// False if the unit is certain to stay down after this signal has killed its main process.
    pub fn may_restart_after(&self, signal: i32) -> bool {
        let by_policy = match self.text("Restart") {
            "no" | "on-watchdog" => false,
            "on-success" => {
                CLEAN_SIGNALS.contains(&signal) || !self.text("SuccessExitStatus").is_empty()
            }
            "on-failure" | "on-abnormal" | "on-abort" => !CLEAN_SIGNALS.contains(&signal),
            _ => true,
        };
        by_policy
            || self.is_socket_activated()
            || !self.text("RestartForceExitStatus").is_empty()
            || !self.text("UpheldBy").is_empty()
    }

    /// Whether the unit's state proves that somebody has asked to stop its last run.
    pub fn was_stopped(&self) -> bool {
        // The job may also be a start whose probe has failed.
        if self.text("ActiveState") == "deactivating" && !self.text("Job").is_empty() {
            return !self.has_start_probe();
        }
        let life = self.number("ExecMainStartTimestampMonotonic")
            ..self.number("ExecMainExitTimestampMonotonic");
        let left_first = life.contains(&self.number("ActiveExitTimestampMonotonic"));
        // A program can also leave the active state by itself, with `STOPPING=1`.
        left_first && self.text("NotifyAccess") == "none"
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
    Ok(parse_states(&systemctl(&[&["show", PROPERTIES, "--"], units].concat())?))
}

pub(super) fn parse_states(output: &str) -> BTreeMap<String, UnitState> {
    let mut states = Vec::new();
    let mut properties = BTreeMap::new();
    // An empty line ends a unit, unless it is part of a command. Those come before the id.
    for line in output.lines().chain([""]) {
        if let Some((name, value)) = line.split_once('=') {
            properties.insert(name.to_owned(), value.to_owned());
        } else if line.is_empty() && properties.contains_key("Id") {
            states.push(UnitState(std::mem::take(&mut properties)));
        }
    }
    let existing = states.into_iter().filter(|state| state.text("LoadState") != "not-found");
    existing.map(|state| (state.text("Id").to_owned(), state)).collect()
}

/// Whether the journal shows that a stop or a restart of the unit began between these times.
pub fn has_logged_stop(unit: &str, since: Timestamp, until: Timestamp) -> io::Result<bool> {
    let [since, until] =
        [since, until].map(|at| format!("@{}.{:06}", at.as_secs(), at.0 / 1000 % 1_000_000));
    let unit = format!("UNIT={unit}");
    let mut query = vec!["-qo", "cat", "--since", &since, "--until", &until];
    query.extend(["_PID=1", UNIT_STOPPING, &unit, "+", "_PID=1", STOP_JOB, &unit]);
    run("journalctl", &["--sync"])?;
    Ok(!run("journalctl", &query)?.is_empty())
}

pub fn is_shutting_down() -> bool {
    systemctl(&["show", "--property=SystemState", "--value"])
        .is_ok_and(|state| state.trim() == "stopping")
}

/// Runs `systemctl`, and returns its output.
pub fn systemctl(arguments: &[&str]) -> io::Result<String> {
    run("systemctl", arguments)
}

fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let done = Command::new(program).args(arguments).stdin(Stdio::null()).output()?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(match String::from_utf8_lossy(&done.stderr).lines().next() {
        Some(message) => io::Error::other(message),
        None => io::Error::other(format!("{program} failed")),
    })
}
