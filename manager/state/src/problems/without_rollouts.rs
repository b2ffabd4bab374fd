//! The lines about exits and restarts below cluster level 3, and for nodes before 0.4. These have no rollouts.

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, ServiceId, Verdict, Version, rollback_command};

use super::{DAY, List, Problem, ProblemKind, ProgramEnd, StoppedRestart};

/// So many new tasks have to fail before a version is suspected of it.
const FAILED_STARTS: usize = 3;
/// After this time, a version is no longer suspected when new tasks fail.
const SUSPICION: u64 = 7 * DAY;

impl List<'_> {
    pub(super) fn ends(&mut self) {
        let mut groups: BTreeMap<(ServiceId, SecretId), Vec<&ProgramEnd>> = BTreeMap::new();
        for end in self.facts.ends.iter().filter(|end| !end.is_restart) {
            groups.entry((end.service, end.secret)).or_default().push(end);
        }
        for ((service, secret), ends) in groups {
            let (Some(service), Some(secret)) =
                (self.seen.service(service), self.seen.secret(secret))
            else {
                continue;
            };
            let failed = ends.iter().filter(|end| end.has_failed == Verdict::Yes).count();
            let is_suspected =
                secret.last > Version::FIRST && self.age(secret.current_since()) < SUSPICION;
            if !is_suspected || failed < FAILED_STARTS && !ends.iter().any(|end| end.ran_before) {
                continue;
            }
            let name = &secret.name;
            let version = secret.current;
            let text = match ends.len() {
                1 => format!("a task ended just after it got version {version} of {name}"),
                count => {
                    format!("{count} tasks ended just after they got version {version} of {name}")
                }
            };
            let command = match self.seen.state.rollback_target(secret.id) {
                Some(previous) => rollback_command(&[(name, previous)]),
                None => format!("keyhole service ps {}", service.name),
            };
            let ending = Problem::new(ProblemKind::TasksEnd, service.name.as_str(), text, command);
            self.add(Problem { at: secret.current_since(), ..ending });
        }
    }

    pub(super) fn restarts(&mut self) {
        for StoppedRestart { node, service, why } in &self.facts.restarts {
            let Ok(service) = self.seen.find_service(service, crate::LookupIntent::Grant) else {
                continue;
            };
            let hostname = self.hostname(*node);
            let text = format!("on {hostname}, {why}");
            let command = format!("keyhole service ps {}", service.name);
            self.add(Problem {
                hostname,
                ..Problem::new(ProblemKind::Restart, service.name.as_str(), text, command)
            });
        }
    }
}
