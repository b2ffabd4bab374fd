//! Problems of services that cannot start, or whose certificate does not match its key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{ServiceId, Timestamp, rollback_command, shell_quote};

use super::{
    Collector, DAY_NANOS, MINUTE_NANOS, Problem, ProblemKind, RefusedStart, Symptom, short_duration,
};
use crate::placement::list_of;
use crate::{LookupIntent, Mismatch, Service, Task, TaskAdmission};

/// The kubelet retries a waiting pod every two minutes, which keeps its problem listed.
const REFUSAL_AGE_NANOS: u64 = 10 * MINUTE_NANOS;
/// A node that has never run a service may be its standby, so the note about it ends by itself.
const PLACEMENT_NOTE_AGE_NANOS: u64 = 30 * DAY_NANOS;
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
            let mut text = format!(
                "{task_label} on {hostname} could not start {} ago: {reason}",
                short_duration(self.age_nanos(at))
            );
            let mut command = format!("keyhole service ps {}", service.name);
            if let Some(node) = state.nodes().get(&task.node)
                && let Some(advice) = state.admission_advice(service, node)
            {
                text += &format!("; {}", advice.lead);
                command = advice.command;
            }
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

    /// Lists the services to which an upgrade has given more nodes than they have used.
    pub(super) fn check_inherited_placements(&mut self) {
        let visible = self.visible;
        let mut services: Vec<_> = visible.services().collect();
        services.retain(|service| {
            service
                .placed_by_raise_at
                .is_some_and(|at| self.age_nanos(at) < PLACEMENT_NOTE_AGE_NANOS)
        });
        for service in services.into_iter().take(MAX_COMPARED_SERVICES) {
            let Service { name, spec, .. } = service;
            let nodes = visible.state.nodes_meeting(&spec.constraints).into_iter();
            let (used, unused): (Vec<_>, Vec<_>) =
                nodes.partition(|node| node.served.contains(&service.id));
            let (text, options) = match service.inherited_constraint() {
                None => (
                    "since the upgrade, it has --any-node, so every unlabelled node may read its secrets".to_owned(),
                    "--constraint-add node.labels.KEY==VALUE".to_owned(),
                ),
                Some(_) if unused.is_empty() || (used.is_empty() && unused.len() == 1) => continue,
                Some(inherited) => {
                    let names = Vec::from_iter(unused.iter().map(|node| node.hostname.as_str()));
                    let narrower = list_of(&used, &[]).map_or("node.hostname==NAME".to_owned(), |list| list.to_string());
                    (
                        format!("the upgrade has admitted nodes that have never run it: {:.300}", names.join(", ")),
                        format!(
                            "--constraint-rm {} --constraint-add {}",
                            shell_quote(&inherited.to_string()),
                            shell_quote(&narrower)
                        ),
                    )
                }
            };
            let text = format!("{text}; unless they are needed for a failover, narrow it with");
            let command = format!("keyhole service update {options} {name}");
            self.add(Problem::new(ProblemKind::SpareNodes, name.as_str(), text, command));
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
            if !service.spec.is_placed() && visible.state.requires_placements() {
                let text = "it does not say where it runs, so no node gets its secrets";
                let command = format!("keyhole service update --node-add NODE {}", service.name);
                self.add(Problem::new(ProblemKind::NoNode, service.name.as_str(), text, command));
                continue;
            }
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
