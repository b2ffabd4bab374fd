//! Reads `keyhole status`, and types what it advises where Keyhole cannot help itself.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use keyhole_tests::wait;
use regex::Regex;
use serde::Deserialize;

use super::RECOVERY_TIMEOUT;
use super::events::is_bad;
use super::site::Site;

/// The third delay of the schedule. The fourth is longer than a month of this test.
const LONGEST_AWAITED_DELAY: Duration = Duration::from_mins(2);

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

/// What the operator has seen and done about fallbacks, since the last disturbance has ended.
#[derive(Default)]
pub(super) struct Operator {
    /// The fallbacks for which a command was typed.
    advised: Vec<String>,
    /// The services that have announced an attempt, and must therefore heal without a command.
    promised: BTreeSet<String>,
}

impl Operator {
    /// Rolls a bad value back. Retries a good one only where the schedule has no attempt in the near future.
    pub(super) fn end_fallback(&mut self, site: &Site, status: &Status, service: &str) {
        let Some(problem) = status.of_kind("fallback").find(|problem| problem.name == service)
        else {
            return;
        };
        let text = &problem.text;
        let is_justified = service == "web" && has_bad_value(site);
        if is_justified {
            // No rollback is advised while an outage makes the older version fail too.
            if problem.command.contains("rollback") {
                self.follow(site, text, &problem.command);
            }
            return;
        }
        // An unproven change falls back together with a bad value, and outlasts its correction (G40).
        let is_companion = service == "web"
            && !text.contains(" of pw")
            && site.values.lock().unwrap().has_had_bad_pw;
        let is_new = self.advised.is_empty() && !self.promised.contains(service);
        if is_new && !is_companion && !site.has_failed(service) {
            site.fault(format!("{service} has fallen back from a good value: {text}"));
        }

        let announced = Regex::new(r"again in ([^;]+)").unwrap().captures(text);
        match announced.map(|delay| humantime::parse_duration(&delay[1]).unwrap()) {
            _ if self.promised.contains(service) => {}
            Some(delay) if delay <= LONGEST_AWAITED_DELAY => {
                self.promised.insert(service.to_owned());
            }
            Some(_) => self.retry(site, text),
            None if text.contains("no attempt") => {
                // It has several replicas, so five attempts would have taken over an hour.
                assert_ne!(service, "web", "{text}");
                self.retry(site, text);
            }
            None => {}
        }
    }

    fn retry(&mut self, site: &Site, fallback: &str) {
        let secret = Regex::new(r"to version \d+ of ([\w.]+)").unwrap().captures(fallback).unwrap();
        let remedies = site.laptop.until(&format!("keyhole secret status {} 2>&1", &secret[1]));
        if let Some(command) = Regex::new(r"keyhole secret retry \S+").unwrap().find(&remedies) {
            self.follow(site, fallback, command.as_str());
        }
    }

    fn follow(&mut self, site: &Site, fallback: &str, command: &str) {
        // The rest of the text changes with each second.
        let advice = format!("{}: {command}", fallback.split(';').next().unwrap());
        assert!(!self.advised.contains(&advice), "following this advice has not helped: {advice}");
        site.values.lock().unwrap().current.remove("pw");
        let output = site.operate(command, "");
        assert_eq!(output.code, 0, "the advice fails: {}", output.stdout);
        look_up_pw(site);
        self.advised.push(advice);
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
