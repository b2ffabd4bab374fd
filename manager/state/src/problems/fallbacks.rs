//! Describes the services that have fallen back, without the names of secrets outside a scope.

use std::collections::BTreeMap;

use keyhole_domain::{SecretName, Version, rollback_command};

use super::{Collector, Problem, ProblemKind, Symptom};
use crate::{Fallback, Finding, FindingKind, ScopedState, Secret, State, changed_values};

/// A line lists this many secrets, and counts the others.
const MAX_LISTED: usize = 5;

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

    /// The ways to end a fallback. Each has a purpose and a command.
    pub fn fallback_remedies(&self, fallback: &Fallback) -> Vec<(&'static str, String)> {
        let mut remedies = Vec::new();
        let mut targets: Vec<(&SecretName, Version)> = Vec::new();
        let mut purpose = "rotate to a correct value, or roll back";
        let mut retries = BTreeMap::new();
        for old in changed_values(&fallback.versions) {
            let Some(Secret { id, name, .. }) = self.secret(old.secret) else { continue };
            if self.state.template(*id).is_some() {
                let command = format!("keyhole secret apply --template {name} FILE");
                remedies.push(("to correct the template", command));
                // A retry of any input is also one of its results.
                let mut inputs = self.state.secret_and_inputs(*id).skip(1);
                if let Some(input) = inputs.find_map(|input| self.secret(input.id)) {
                    let command = format!("keyhole secret retry {}", input.name);
                    remedies.push(("if the template is correct", command));
                }
                continue;
            }
            // A rotator may have no third credential.
            if self.state.rotations.contains_key(id) {
                purpose = "to roll back";
            }
            targets.push((name, old.version));
            retries.entry(fallback.versions[id].change).or_insert(name);
        }
        if !targets.is_empty() {
            remedies.push((purpose, rollback_command(&targets)));
        }
        for name in retries.values().rev().take(MAX_LISTED) {
            remedies.push(("if the value is correct", format!("keyhole secret retry {name}")));
        }
        remedies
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
            let mut remedies = visible.fallback_remedies(fallback).into_iter();
            let (purpose, command) = remedies
                .next()
                .unwrap_or(("to list the tasks", format!("keyhole service ps {name}")));
            let others: String = remedies
                .map(|(purpose, command)| format!("{purpose}, run '{command}'; or else "))
                .collect();
            let purpose = &format!("{others}{purpose}");
            let secrets =
                changed_values(&fallback.versions).filter_map(|old| visible.secret(old.secret));
            let symptoms = fallback
                .versions
                .keys()
                .flat_map(|id| [Symptom::Outdated(service.id, *id), Symptom::Unrevoked(*id)]);
            let effect = visible.describe_fallback(fallback);
            self.add(Problem {
                at: fallback.at,
                names: secrets.map(|secret| secret.name.to_string()).collect(),
                explains: symptoms.chain([Symptom::Unsettled(service.id)]).collect(),
                ..Problem::with_purpose(ProblemKind::Fallback, name, &effect, purpose, command)
            });
        }
    }
}
