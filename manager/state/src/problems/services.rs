//! Problems of services that cannot start, or whose certificate does not match its key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{ServiceId, Timestamp, rollback_command};

use super::{Collector, MINUTE_NANOS, Problem, ProblemKind, RefusedStart, Symptom, short_duration};
use crate::{LookupIntent, Mismatch, Task, TaskAdmission};

/// The kubelet retries a waiting pod every two minutes, which keeps its problem listed.
const REFUSAL_AGE_NANOS: u64 = 10 * MINUTE_NANOS;
/// Checking a service scans all nodes, so only the most recently changed services are checked.
const MAX_COMPARED_SERVICES: usize = 100;

impl Collector<'_> {
    pub(super) fn services_with(&self, mismatch: &Mismatch) -> BTreeSet<ServiceId> {
        let state = self.visible.state;
        state
            .secret_and_results(mismatch.certificate.secret)
            .flat_map(|carrier| state.users_of(carrier.id))
            .filter(|service| state.has_mismatch(service, mismatch))
            .map(|service| service.id)
            .collect()
    }

    pub(super) fn check_mismatches(&mut self) {
        let visible = self.visible;
        for mismatch in visible.state.mismatches() {
            let Some(secret) =
                visible.secret(mismatch.certificate.secret).or(visible.secret(mismatch.key.secret))
            else {
                continue;
            };
            let services = self.services_with(mismatch);
            if services.is_empty() {
                continue;
            }
            let targets: Option<BTreeSet<_>> = mismatch
                .last_match()
                .into_iter()
                .map(|value| {
                    let version =
                        visible.state.check_rollback(value.secret, Some(value.version)).ok()?;
                    Some((&visible.secret(value.secret)?.name, version))
                })
                .collect();
            let command = match targets {
                Some(targets) => rollback_command(&Vec::from_iter(targets)),
                None => format!("keyhole secret history {}", secret.name),
            };
            let consequence =
                if mismatch.is_forced { "" } else { ", so programs are not notified" };
            let text = format!(
                "{}{consequence}; rotate the other secret too, or roll back",
                visible.describe_mismatch(mismatch)
            );
            let mut problem =
                Problem::new(ProblemKind::Mismatch, secret.name.as_str(), text, command);
            for half in [mismatch.certificate.secret, mismatch.key.secret] {
                problem.explains.extend(services.iter().map(|id| Symptom::Outdated(*id, half)));
            }
            self.add(problem);
        }
    }

    /// Lists the tasks that could not start. A refusal counts only while the same start would be
    /// refused again.
    pub(super) fn check_refused_starts(&mut self) {
        self.check_rejected_tasks();
        self.check_unknown_services();
        self.check_late_opens();
    }

    fn check_rejected_tasks(&mut self) {
        let state = self.visible.state;
        let mut newest: BTreeMap<_, (Timestamp, &Task, String)> = BTreeMap::new();
        for task in state.tasks().with_ended() {
            let Some(end) = &task.end else { continue };
            if !end.rejected || self.age_nanos(end.at) >= REFUSAL_AGE_NANOS {
                continue;
            }
            let waits_for_node = state
                .nodes()
                .get(&task.node)
                .is_some_and(|node| node.availability == crate::Availability::Pause);
            if let TaskAdmission::Rejected(reason) =
                state.admission(&Task { end: None, waits_for_node, ..task.clone() })
                && newest.get(&(task.service, task.node)).is_none_or(|(at, ..)| *at < end.at)
            {
                newest.insert((task.service, task.node), (end.at, task, reason));
            }
        }
        for (at, task, reason) in newest.into_values() {
            let Some(service) = self.visible.service(task.service) else { continue };
            let hostname = self.hostname(task.node);
            let task_label =
                task.pod.as_ref().map_or_else(|| "a task".to_owned(), |pod| format!("pod {pod}"));
            let text = format!(
                "{task_label} on {hostname} could not start {} ago: {reason}",
                short_duration(self.age_nanos(at))
            );
            let command = format!("keyhole service ps {}", service.name);
            self.add(Problem {
                at,
                hostname,
                ..Problem::new(ProblemKind::Refused, service.name.as_str(), text, command)
            });
        }
    }

    fn check_unknown_services(&mut self) {
        for RefusedStart { node, service } in &self.facts.unknown_services {
            let name = service.as_str();
            if self.visible.has_service_named(name)
                && self.visible.find_service(name, LookupIntent::Grant).is_err()
            {
                let hostname = self.hostname(*node);
                let reason = match self.visible.find_secret(name, LookupIntent::Grant) {
                    Ok(_) => "that is the name of a secret, and a task needs that of a service",
                    Err(_) => "there is no such service",
                };
                let text = format!("a task on {hostname} could not start, because {reason}");
                self.add(Problem {
                    hostname,
                    ..Problem::new(ProblemKind::Refused, name, text, "keyhole service ls")
                });
            }
        }
    }

    pub(super) fn check_constraints(&mut self) {
        let visible = self.visible;
        let mut idle: Vec<_> = visible.services().collect();
        idle.retain(|service| {
            visible.state.tasks_of_service(service.id).running().next().is_none()
        });
        idle.sort_by_key(|service| Reverse(service.index));
        for service in idle.into_iter().take(MAX_COMPARED_SERVICES) {
            let constraints = &service.spec.constraints;
            let obstacle = match visible.state.unmet_constraint(constraints) {
                Some(constraint) => Some(format!("no node meets its constraint {constraint}")),
                None => visible.state.refusal_by_all(constraints),
            };
            if let Some(text) = obstacle {
                self.add(Problem::new(
                    ProblemKind::NoNode,
                    service.name.as_str(),
                    text,
                    "keyhole node ls",
                ));
            }
        }
    }
}
