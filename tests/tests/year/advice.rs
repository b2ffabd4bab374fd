//! Reads `keyhole status`, and types what it advises.

use std::fmt;

use keyhole_tests::wait;
use regex::Regex;
use serde::Deserialize;

use super::RECOVERY_TIMEOUT;
use super::events::is_bad;
use super::site::Site;

pub(super) struct Status {
    /// Whether `--check` has exited with 0.
    pub(super) is_clear: bool,
    pub(super) problems: Vec<Problem>,
    /// What the command has printed in place of a list.
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Problem {
    kind: String,
    name: String,
    text: String,
    command: String,
    pub(super) severity: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    problems: Vec<Problem>,
}

impl Status {
    pub(super) fn fetch(site: &Site) -> Self {
        let output = site.laptop.run("keyhole status --check --format json");
        let is_clear = output.code == 0;
        match output.stdout.lines().find_map(|line| serde_json::from_str(line).ok()) {
            Some(Answer { problems }) => Self { is_clear, problems, error: None },
            None => Self { is_clear, problems: Vec::new(), error: Some(output.stdout) },
        }
    }

    fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(move |problem| problem.kind == kind)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.is_clear { "clear" } else { "not clear" };
        f.write_str(self.error.as_deref().unwrap_or(verdict).trim_end())?;
        for Problem { severity, kind, name, text, command } in &self.problems {
            write!(f, "\n{severity} {kind} {name}: {text}: {command}")?;
        }
        Ok(())
    }
}

pub(super) fn has_bad_value(site: &Site) -> bool {
    site.values.lock().unwrap().current.get("pw").is_some_and(|value| is_bad(value))
}

/// Looks up which value is current, after a command that may have changed that.
pub(super) fn look_up_pw(site: &Site) {
    let version = site.laptop.until("keyhole secret ls -f name=pw --format '{{.Version}}'");
    let mut values = site.values.lock().unwrap();
    let value = values.pw_versions[&version.parse().unwrap()].clone();
    values.has_had_bad_pw |= is_bad(&value);
    values.current.insert("pw", value);
}

/// Rolls a bad value back, and retries a good one. `advised` has the fallbacks that this has ended before.
pub(super) fn end_fallback(site: &Site, status: &Status, service: &str, advised: &mut Vec<String>) {
    let commands = Regex::new(r"keyhole secret (retry|rollback) [^';\n]+").unwrap();
    if let Some(problem) = status.of_kind("fallback").find(|problem| problem.name == service) {
        let advice = format!("{}: {}", problem.text, problem.command);
        assert!(!advised.contains(&advice), "following this advice has not helped: {advice}");
        let is_justified = problem.name == "web" && has_bad_value(site);
        // An unproven change falls back together with a bad value, and outlasts its correction (G40).
        let is_companion = service == "web"
            && !problem.text.contains(" of pw")
            && site.values.lock().unwrap().has_had_bad_pw;
        if !(is_justified || is_companion) && advised.is_empty() && !site.has_failed(service) {
            site.fault(format!("{} has fallen back from a good value: {advice}", problem.name));
        }
        let verb = if is_justified { "rollback" } else { "retry" };
        let command = commands.captures_iter(&advice).find(|command| &command[1] == verb);
        let command = command.unwrap_or_else(|| panic!("status offers no {verb}: {advice}"));

        site.values.lock().unwrap().current.remove("pw");
        let output = site.operate(&command[0], "");
        assert_eq!(output.code, 0, "the advice fails: {}", output.stdout);
        look_up_pw(site);
        advised.push(advice);
    }
}

/// Waits until `status` reports a kind of problem, and types the command for it. Returns its output.
pub(super) fn follow(site: &Site, kind: &str) -> String {
    let command = wait::until_within(RECOVERY_TIMEOUT, kind, || {
        let status = Status::fetch(site);
        let command = status.of_kind(kind).next().map(|problem| problem.command.clone());
        command.ok_or_else(|| status.to_string())
    });
    site.log(&format!("laptop# {command}"));
    site.laptop.until(&format!("{command} 2>/dev/null"))
}
