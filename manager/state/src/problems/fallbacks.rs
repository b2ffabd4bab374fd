//! Describes the services that have fallen back, without the names of secrets outside a scope.

use std::collections::BTreeMap;

use keyhole_domain::{Timestamp, ValueKey, rollback_command};

use super::{Collector, Problem, ProblemKind, Symptom};
use crate::{Fallback, Finding, FindingKind, ScopedState, Secret, State, changed_values};

/// A line lists this many secrets, and counts the others.
const MAX_LISTED: usize = 5;
const IF_CORRECT: &str = "if the current version is correct";

/// What the health of its replicas says about a fallback.
#[derive(Debug, Clone, Default)]
pub struct FallbackOutlook {
    /// When the current versions are tried again, for people. `None` until the service has recovered.
    pub next_attempt: Option<String>,
    pub are_older_versions_failing: bool,
}

impl State {
    /// Says how a replica has failed, for a reader who comes later.
    pub fn describe_cause(&self, Finding { replica, kind, detail, .. }: &Finding) -> String {
        let predicate = match kind {
            FindingKind::Crashed => "exited",
            FindingKind::KeepsExiting => "kept exiting",
            FindingKind::RestartFailed => "failed to start or reload",
            FindingKind::Monitored => "stayed healthy",
            _ => "was not healthy",
        };
        let hostname =
            self.nodes.get(&replica.node).map_or("a removed node", |node| &node.hostname);
        let detail = detail.as_ref().map(|text| format!(" ({text})")).unwrap_or_default();
        format!("{} on {hostname} {predicate}{detail}", replica.name)
    }
}

impl ScopedState<'_> {
    /// Which older versions a service has, and why.
    pub fn describe_fallback(&self, fallback: &Fallback) -> String {
        let mut values = changed_values(&fallback.versions);
        let mut listed = Vec::new();
        for old in values.by_ref().take(MAX_LISTED) {
            listed.push(match self.secret(old.secret) {
                Some(secret) => format!(
                    "from version {} to version {} of {}",
                    secret.current, old.version, secret.name
                ),
                None => "for a secret outside your scope".to_owned(),
            });
        }
        if let more @ 1.. = values.count() {
            listed.push(format!("for {more} more secrets"));
        }
        let cause = self.state.describe_cause(&fallback.cause);
        format!("fell back {}, because {cause}", listed.join(" and "))
    }

    /// The ways to end a fallback, the most promising one first. Each has a purpose and a command.
    pub fn fallback_remedies(
        &self,
        fallback: &Fallback,
        outlook: &FallbackOutlook,
        now: Timestamp,
    ) -> Vec<(&'static str, String)> {
        let mut corrections = Vec::new();
        let mut retries = BTreeMap::new();
        let mut values = Vec::new();
        for old in changed_values(&fallback.versions) {
            let Some(secret) = self.secret(old.secret) else { continue };
            let mut retried = Some(secret);
            if self.state.template(secret.id).is_some() {
                let command = format!("keyhole secret apply --template {} FILE", secret.name);
                corrections.push(("to correct the template", command));
                // A retry of any input is also one of its results.
                let mut inputs = self.state.secret_and_inputs(secret.id).skip(1);
                retried = inputs.find_map(|input| self.secret(input.id));
            } else {
                values.push((secret, old));
            }
            if let Some(retried) = retried {
                retries.entry(fallback.versions[&secret.id].change).or_insert(&retried.name);
            }
        }
        let retries = retries
            .values()
            .rev()
            .take(MAX_LISTED)
            .map(|name| (IF_CORRECT, format!("keyhole secret retry {name}")));
        if outlook.are_older_versions_failing {
            return retries.chain(corrections).collect();
        }
        self.replacement(&values, now).into_iter().chain(corrections).chain(retries).collect()
    }

    /// How to get rid of failed values: by a rollback to these older ones, unless one has expired.
    fn replacement(
        &self,
        older: &[(&Secret, ValueKey)],
        now: Timestamp,
    ) -> Option<(&'static str, String)> {
        let state = self.state;
        let (first, _) = older.first()?;
        let has_rotator = older.iter().any(|(secret, _)| state.rotations.contains_key(&secret.id));
        if older.iter().any(|(_, old)| state.has_expired(*old, now)) {
            let arguments = match older {
                _ if has_rotator => first.name.to_string(),
                [_] => format!("{} FILE", first.name),
                _ => {
                    Vec::from_iter(older.iter().map(|(secret, _)| format!("{}=FILE", secret.name)))
                        .join(" ")
                }
            };
            let purpose = "the older version has expired, so rotate to a correct value";
            return Some((purpose, format!("keyhole secret rotate {arguments}")));
        }
        // A rotator may have no third credential.
        let purpose =
            if has_rotator { "to roll back" } else { "rotate to a correct value, or roll back" };
        let targets = Vec::from_iter(older.iter().map(|(secret, old)| (&secret.name, old.version)));
        Some((purpose, rollback_command(&targets)))
    }
}

impl Collector<'_> {
    pub(super) fn check_fallbacks(&mut self) {
        let visible = self.visible;
        for (service, fallback) in visible.state.fallbacks() {
            if visible.service(service.id).is_none() {
                continue;
            }
            let name = service.name.as_str();
            let outlook = self.facts.fallbacks.get(&service.id).cloned().unwrap_or_default();
            let remedies = visible.fallback_remedies(fallback, &outlook, self.facts.now);
            let mut remedies = remedies.into_iter();
            let (purpose, command) = remedies
                .next()
                .unwrap_or(("to list the tasks", format!("keyhole service ps {name}")));
            // Only the operator knows whether the value is correct, so the entry has both commands.
            let purpose = match remedies.find(|(purpose, _)| *purpose == IF_CORRECT) {
                Some((_, retry)) if purpose != IF_CORRECT => {
                    format!("{IF_CORRECT}, run '{retry}'; otherwise, {purpose}")
                }
                _ => purpose.to_owned(),
            };
            let secrets =
                changed_values(&fallback.versions).filter_map(|old| visible.secret(old.secret));
            let mut explains =
                vec![Symptom::Unsettled(service.id), Symptom::FailedValue(service.id)];
            for id in fallback.versions.keys() {
                explains.extend([Symptom::Outdated(service.id, *id), Symptom::Unrevoked(*id)]);
            }
            let mut effect = visible.describe_fallback(fallback);
            if let Some(attempt) = outlook.next_attempt {
                effect = format!("{effect}; {attempt}");
            }
            self.add(Problem {
                at: fallback.at,
                names: secrets.map(|secret| secret.name.to_string()).collect(),
                explains,
                ..Problem::with_purpose(ProblemKind::Fallback, name, &effect, &purpose, command)
            });
        }
    }
}
