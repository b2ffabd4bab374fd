//! Exit and restart problems where there are no rollouts: below cluster level 3, and on nodes
//! before 0.4.

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, ServiceId, Verdict, Version, rollback_command};

use super::{Collector, DAY_NANOS, Problem, ProblemKind, ProgramExit, StoppedRestart};

/// This many new tasks must fail before a version is blamed.
const MIN_FAILED_STARTS: usize = 3;
/// After this time, a version is no longer suspected when new tasks fail.
const SUSPECT_PERIOD_NANOS: u64 = 7 * DAY_NANOS;

impl Collector<'_> {
    pub(super) fn check_exits(&mut self) {
        let mut groups: BTreeMap<(ServiceId, SecretId), Vec<&ProgramExit>> = BTreeMap::new();
        for exit in self.facts.exits.iter().filter(|exit| !exit.is_restart) {
            groups.entry((exit.service, exit.secret)).or_default().push(exit);
        }
        for ((service, secret), exits) in groups {
            let (Some(service), Some(secret)) =
                (self.visible.service(service), self.visible.secret(secret))
            else {
                continue;
            };
            let failure_count = exits.iter().filter(|exit| exit.has_failed == Verdict::Yes).count();
            let is_suspected = secret.last > Version::FIRST
                && self.age_nanos(secret.current_since()) < SUSPECT_PERIOD_NANOS;
            let has_evidence =
                failure_count >= MIN_FAILED_STARTS || exits.iter().any(|exit| exit.ran_before);
            if !is_suspected || !has_evidence {
                continue;
            }
            let name = &secret.name;
            let version = secret.current;
            let text = match exits.len() {
                1 => format!("a task exited just after it got version {version} of {name}"),
                count => {
                    format!("{count} tasks exited just after they got version {version} of {name}")
                }
            };
            let command = match self.visible.state.rollback_target(secret.id) {
                Some(previous) => rollback_command(&[(name, previous)]),
                None => format!("keyhole service ps {}", service.name),
            };
            let problem =
                Problem::new(ProblemKind::TasksFailing, service.name.as_str(), text, command);
            self.add(Problem { at: secret.current_since(), ..problem });
        }
    }

    pub(super) fn check_restarts(&mut self) {
        for StoppedRestart { node, service, reason } in &self.facts.restarts {
            let Ok(service) = self.visible.find_service(service, crate::LookupIntent::Grant) else {
                continue;
            };
            let hostname = self.hostname(*node);
            let text = format!("on {hostname}, {reason}");
            let command = format!("keyhole service ps {}", service.name);
            self.add(Problem {
                hostname,
                ..Problem::new(ProblemKind::Restart, service.name.as_str(), text, command)
            });
        }
    }
}
