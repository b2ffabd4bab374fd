//! What `keyhole docker compose` has recorded about deployments that differ from their files.

use std::collections::BTreeSet;

use keyhole_domain::{LOST_LIMITS_LABEL, PROJECT_LABEL, REFUSAL_LABEL_PREFIX, shell_quote};

use super::{Collector, Problem, ProblemKind};
use crate::Secret;

impl Collector<'_> {
    pub(super) fn check_projects(&mut self) {
        let visible = self.visible;
        let mut granted = BTreeSet::new();
        for service in visible.services() {
            let labels = &service.spec.labels;
            if labels.value(PROJECT_LABEL).is_none() {
                continue;
            }
            granted.extend(service.spec.grants.iter().map(|grant| grant.secret));
            if let Some(lost) = labels.value(LOST_LIMITS_LABEL) {
                let name = service.name.as_str();
                let text = format!(
                    "a later entry in 'secrets:' drops {lost}; repeat that there, and run 'up' again"
                );
                let command = format!("keyhole service inspect {name}");
                self.add(Problem::new(ProblemKind::Deployment, name, text, command));
            }
        }
        // A service may have only a field of the secret.
        let sources = granted.into_iter().flat_map(|id| visible.state.secret_and_inputs(id));
        for id in BTreeSet::from_iter(sources.map(|secret| secret.id)) {
            if let Some(secret) = visible.secret(id) {
                self.check_refusals(secret);
            }
        }
    }

    fn check_refusals(&mut self, secret: &Secret) {
        for (key, reason) in secret.labels.as_map() {
            let Some(hostname) = key.strip_prefix(REFUSAL_LABEL_PREFIX) else { continue };
            if self.visible.state.namesakes(hostname).next().is_none() {
                continue;
            }
            let name = secret.name.as_str();
            let text = format!(
                "on {hostname}, it keeps its value, and not that of {reason}; correct that and run \
                 'up' again, or dismiss this"
            );
            let command = format!("keyhole secret update --label-rm {} {name}", shell_quote(key));
            self.add(Problem::new(ProblemKind::Deployment, name, text, command));
        }
    }
}
