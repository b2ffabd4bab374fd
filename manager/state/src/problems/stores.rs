//! The problems of secrets that are synced from an external store.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SectionName, Version, rollback_command};

use super::{Collector, Problem, ProblemKind, ROTATION_GRACE_NANOS, SectionFacts, short_duration};

impl Collector<'_> {
    pub(super) fn check_syncs(&mut self) {
        for (name, facts) in &self.facts.sections {
            if let Some(problem) = self.sync_problem(name, facts) {
                self.add(problem);
            }
            if facts.has_rotator && !facts.warnings.is_empty() {
                let text = format!("{}; on the rotator's machine, run", facts.warnings.join("; "));
                self.add(Problem::new(
                    ProblemKind::SyncNote,
                    &name.to_string(),
                    text,
                    check_command(name),
                ));
            }
        }
        for name in &self.facts.synced_leaks {
            let text = "has a value again that is marked as leaked; unless that is harmless, as for a user name, replace it in the external store; see";
            self.add(Problem::new(
                ProblemKind::SyncNote,
                name.as_str(),
                text,
                format!("keyhole secret history {name}"),
            ));
        }
        for (name, version) in &self.facts.behind_store {
            let text = "was rolled back, and differs from its external store; to return to the external \
                 store's value";
            let command = rollback_command(&[(name, *version)]);
            self.add(Problem::new(ProblemKind::SyncNote, name.as_str(), text, command));
        }
    }

    fn sync_problem(&self, name: &SectionName, facts: &SectionFacts) -> Option<Problem> {
        let age = self.age_nanos(facts.last_success);
        let find_rotator = if self.facts.kubernetes.is_some() {
            "kubectl get pods -A -l app.kubernetes.io/component=rotator"
        } else {
            "systemctl status keyhole-rotator"
        };
        let (mut text, command) = if !facts.has_rotator {
            (
                "no rotator syncs from this external store; if that is intended, detach its \
                 secrets with 'keyhole secret update --origin-rm NAME'"
                    .to_owned(),
                find_rotator.to_owned(),
            )
        } else if !facts.problem.is_empty() {
            let split = self.describe_split(name, facts).unwrap_or_default();
            (self.describe_failure(facts) + &split, check_command(name))
        } else if age > facts.interval.saturating_add(ROTATION_GRACE_NANOS) {
            ("the sync is overdue".to_owned(), check_command(name))
        } else {
            return None;
        };
        match facts.last_success.0 {
            0 => text += "; no successful sync is recorded",
            _ => text += &format!("; last successful sync {} ago", short_duration(age)),
        }
        text += "; on the rotator's machine, run";
        let problem = Problem::new(ProblemKind::Sync, &name.to_string(), text, command);
        Some(Problem { at: facts.last_success, ..problem })
    }

    /// Finds a service that has got one half of a change, such as a new user without its password.
    fn describe_split(&self, section: &SectionName, facts: &SectionFacts) -> Option<String> {
        let state = self.visible.state;
        let inputs = facts.templates.iter().flat_map(|id| state.secret_and_inputs(*id));
        let blocked: BTreeSet<_> = inputs.map(|input| input.id).collect();
        let mut kept = BTreeMap::new();
        let mut changed = Vec::new();
        for (secret, origin) in state.origins_with_prefix(section.prefix()) {
            if origin.item.section != *section || self.visible.secret(secret.id).is_none() {
                continue;
            }
            let users = state
                .secret_and_results(secret.id)
                .flat_map(|carrier| state.users_of(carrier.id))
                .map(|service| (service.id, secret));
            let is_new = origin.taken == Some(secret.current)
                && secret.current > Version::FIRST
                && secret.current_since() > facts.last_success;
            if is_new {
                changed.extend(users);
            } else if origin.taken.is_none() || blocked.contains(&secret.id) {
                kept.extend(users);
            }
        }
        changed.into_iter().find_map(|(service, new)| {
            let old = kept.get(&service).filter(|old| old.current_since() < new.current_since())?;
            let service = self.visible.service(service)?;
            Some(format!(
                "; {} has the new {} with the old {}, which may have split a login",
                service.name, new.name, old.name
            ))
        })
    }

    /// Returns the rotator's error, followed by the blocking templates. The viewer may see
    /// templates that are outside the rotator's scope.
    fn describe_failure(&self, facts: &SectionFacts) -> String {
        let mut text = facts.problem.clone();
        for template in facts.templates.iter().filter_map(|id| self.visible.secret(*id)) {
            text += &format!("; the template {} blocks a change", template.name);
        }
        text
    }
}

fn check_command(section: &SectionName) -> String {
    format!("keyhole rotator check '{section}'")
}
