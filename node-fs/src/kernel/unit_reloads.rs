//! Asks systemd when it has last reloaded units.
//!
//! Invariant: only a job or a run of `ExecReload=` counts. A program can enter the state `reloading`
//! by itself, with `RELOADING=1`.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};
use tokio::process::Command;
use tokio::time::timeout;

use super::systemd::{UnitState, parse_states};

const PROPERTIES: &str =
    "--property=Id,ActiveState,Job,MainPID,ExecReload,StateChangeTimestampMonotonic";
/// systemd answers nothing during a `daemon-reload`.
const TIMEOUT: Duration = Duration::from_secs(10);
/// `systemctl` rounds the start of a command down to this.
const RESOLUTION: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct UnitReload {
    pub age: Duration,
    pub main_pid: u64,
}

/// By the unit's name. Units without a reload are omitted.
pub async fn last_reloads(units: &[&str]) -> io::Result<BTreeMap<String, UnitReload>> {
    if units.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut command = Command::new("systemctl");
    command.args(["show", PROPERTIES, "--"]).args(units).env("TZ", "UTC");
    let output =
        timeout(TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await??;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(output.stderr.trim_ascii())));
    }
    let monotonic = clock_gettime(ClockId::Monotonic).try_into().map_err(io::Error::other)?;
    Ok(parse(&String::from_utf8_lossy(&output.stdout), monotonic, SystemTime::now()))
}

pub(super) fn parse(
    output: &str,
    monotonic: Duration,
    now: SystemTime,
) -> BTreeMap<String, UnitReload> {
    // A unit's state keeps only the last command, which has not run if an earlier one has failed.
    let lines = Vec::from_iter(output.lines().filter(|line| !line.contains("start_time=[n/a]")));
    let reloads = parse_states(&lines.join("\n")).into_iter().filter_map(|(name, unit)| {
        let age = reload_age(&unit, monotonic, now)?;
        Some((name, UnitReload { age, main_pid: unit.number("MainPID") }))
    });
    reloads.collect()
}

fn reload_age(unit: &UnitState, monotonic: Duration, now: SystemTime) -> Option<Duration> {
    let changed = Duration::from_micros(unit.number("StateChangeTimestampMonotonic"));
    let since_change = monotonic.saturating_sub(changed);
    if unit.text("ActiveState") == "reloading" && !unit.text("Job").is_empty() {
        return Some(since_change);
    }
    let (_, start) = unit.text("ExecReload").rsplit_once(" ; start_time=[")?;
    let (_weekday, start) = start.split_once(" UTC]")?.0.split_once(' ')?;
    let since_command = now.duration_since(humantime::parse_rfc3339_weak(start).ok()?).ok()?;
    // Each reload changes the state, so a clock that is set back does not revive an old one.
    Some(since_command.saturating_sub(RESOLUTION).max(since_change))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_systemds_own_records_count() {
        let age = |state: &str, job: &str, starts: &[&str]| {
            let commands =
                starts.iter().map(|at| format!("ExecReload={{ ; start_time=[{at}] }}\n"));
            let output = String::from_iter(commands)
                + &format!("Id=a\nActiveState={state}\nJob={job}\nStateChangeTimestampMonotonic=0");
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
            parse(&output, Duration::from_secs(5), now).get("a").map(|reload| reload.age.as_secs())
        };
        assert_eq!(age("reloading", "7", &[]), Some(5));
        assert_eq!(age("reloading", "", &["n/a"]), None);
        assert_eq!(age("reloading", "", &["Thu 1970-01-01 00:00:09 UTC", "n/a"]), Some(50));
        assert_eq!(age("active", "", &["Thu 1970-01-01 00:01:00 UTC"]), Some(5));
        assert_eq!(age("active", "", &["Thu 1970-01-01 00:02:00 UTC"]), None);
    }
}
