//! Where a service says that it runs, and what admits a further machine.
//!
//! Invariant: a service is *placed* by a constraint that selects machines, by its pods, or by
//! `--any-node`. From cluster level 7 on, any other service runs nowhere.

use std::fmt;

use keyhole_domain::{
    Constraint, DOCKER_RECORD_LABEL, SERVICE_FILE_LABEL, SWARM_LABEL, shell_quote,
};

use crate::{Node, Service, ServiceRequest, ServiceSpec, State, UnconstrainedPolicy, min_level};

/// The command that admits a refused machine to a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmissionAdvice {
    /// The words that lead to the command.
    pub lead: &'static str,
    pub command: String,
}

impl fmt::Display for AdmissionAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.lead, self.command)
    }
}

impl ServiceSpec {
    pub fn is_placed(&self) -> bool {
        self.any_node || !self.pods.is_empty() || selects_machines(&self.constraints)
    }
}

impl ServiceRequest {
    /// Whether it is placed without `--any-node`.
    pub(crate) fn has_own_machines(&self) -> bool {
        !self.pods.is_empty() || selects_machines(&self.constraints)
    }

    pub fn is_placed(&self) -> bool {
        self.any_node || self.has_own_machines()
    }
}

impl Service {
    /// The list of machines that a raise of the cluster level has added, while nobody has changed it.
    pub fn inherited_constraint(&self) -> Option<&Constraint> {
        self.placed_by_raise_at?;
        self.spec.constraints.iter().find(|constraint| constraint.selects_machines())
    }
}

impl Node {
    /// Whether a list of host names would not admit it to a service with these constraints.
    pub(crate) fn needs_id(&self, constraints: &[Constraint]) -> bool {
        self.is_name_withheld
            || self.hostname.contains(',')
            || (self.is_restricted && !constraints.iter().any(Constraint::requires_label_or_id))
    }
}

fn selects_machines(constraints: &[Constraint]) -> bool {
    constraints.iter().any(Constraint::selects_machines)
}

/// Admits these nodes to a service with these `other` constraints. It uses their names if it can,
/// because those outlast a reinstallation. `None` if there is no node.
pub(crate) fn list_of(nodes: &[&Node], other: &[Constraint]) -> Option<Constraint> {
    if nodes.iter().any(|node| node.needs_id(other)) {
        Constraint::for_ids(nodes.iter().map(|node| &node.id))
    } else {
        Constraint::for_hostnames(nodes.iter().map(|node| node.hostname.as_str()))
    }
}

impl State {
    /// Whether a service that is not placed runs nowhere.
    pub(crate) fn requires_placements(&self) -> bool {
        self.level >= min_level::PLACEMENTS
    }

    /// The nodes whose certificates are accepted.
    pub(crate) fn member_and_expired_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().chain(self.expired_nodes.values().map(|record| &record.node))
    }

    /// The nodes that meet these constraints, also if they are drained or have expired.
    pub(crate) fn nodes_meeting(&self, constraints: &[Constraint]) -> Vec<&Node> {
        let nodes = self.member_and_expired_nodes();
        nodes.filter(|node| node.placement_refusal(constraints, self.level).is_none()).collect()
    }

    /// The nodes that may run a service that is not placed.
    pub(crate) fn nodes_of_open_service(&self, constraints: &[Constraint]) -> Vec<&Node> {
        let is_denied = constraints.is_empty()
            && self.cluster().is_some_and(|own| own.unconstrained == UnconstrainedPolicy::Deny);
        if self.requires_placements() || is_denied {
            return Vec::new();
        }
        self.nodes_meeting(constraints)
    }

    /// `None` if the service's constraints admit the node, or if no simple change would.
    pub fn admission_advice(&self, service: &Service, node: &Node) -> Option<AdmissionAdvice> {
        let Service { name, spec, .. } = service;
        let has_names = spec.constraints.iter().any(|constraint| constraint.hostname().is_some());
        let is_unmet = |own: &&Constraint| {
            node.placement_refusal(std::slice::from_ref(*own), self.level).is_some()
        };
        let mut unmet = spec.constraints.iter().filter(is_unmet);
        let of_docker = unmet.find_map(|constraint| docker_advice(service, constraint));
        let is_named = has_names && spec.constraints.iter().all(|own| own.admits(&node.facts()));
        if node.is_name_withheld && (is_named || of_docker.is_some()) {
            return Some(self.takeover_advice(node));
        }
        if of_docker.is_some() {
            return of_docker;
        }

        let is_ambiguous = self.namesakes(&node.hostname).nth(1).is_some();
        let machine = shell_quote(if is_ambiguous { node.id.as_str() } else { &node.hostname });
        let mut commands = Vec::new();
        let mut options = Vec::new();
        let mut needs_entry = !spec.is_placed() && self.requires_placements();
        for constraint in spec.constraints.iter().filter(|own| !own.admits(&node.facts())) {
            if let Some(label) = constraint.required_label() {
                let label = shell_quote(&label);
                commands.push(format!("keyhole node update --label-add {label} {machine}"));
            } else if constraint.selects_machines() {
                needs_entry = true;
            } else {
                options.push(format!("--constraint-rm {}", shell_quote(&constraint.to_string())));
            }
        }

        needs_entry |=
            has_names && node.needs_id(&spec.constraints) && selects_machines(&spec.constraints);
        if needs_entry {
            options.push(format!("--node-add {machine}"));
        }
        if !options.is_empty() {
            commands.push(format!("keyhole service update {} {name}", options.join(" ")));
        }
        let lead = if options.is_empty() || spec.labels.value(SERVICE_FILE_LABEL).is_none() {
            "to admit this machine, an operator runs"
        } else {
            "to admit this machine, change the service's file, or until its next apply, run"
        };
        (!commands.is_empty()).then(|| AdmissionAdvice { lead, command: commands.join(" && ") })
    }

    /// How a node whose host name is withheld gets it.
    pub fn takeover_advice(&self, node: &Node) -> AdmissionAdvice {
        match self.name_owners(&node.hostname).next() {
            Some(owner) => AdmissionAdvice {
                lead: "if it replaces the other machine, stop that one, and run",
                command: format!(
                    "keyhole node replace --update-constraints {} {}",
                    owner.id, node.id
                ),
            },
            None => AdmissionAdvice {
                lead: "the other node is gone, so remove this one, and then join it again",
                command: format!("keyhole node rm --force {}", node.id),
            },
        }
    }
}

/// `keyhole docker` stops managing a list of machines that an operator has changed, so it has to extend
/// its own lists.
fn docker_advice(service: &Service, constraint: &Constraint) -> Option<AdmissionAdvice> {
    let labels = &service.spec.labels;
    let is_recorded = labels.value(DOCKER_RECORD_LABEL)?.contains(&format!("\"{constraint}\""));
    let (lead, command) = match labels.value(SWARM_LABEL) {
        Some(_) if is_recorded || service.inherited_constraint() == Some(constraint) => {
            ("to admit this machine, run this on a manager of the Swarm", "keyhole docker admit")
        }
        None if is_recorded => {
            ("to admit this machine, start the project there with", "keyhole docker compose up -d")
        }
        _ => return None,
    };
    Some(AdmissionAdvice { lead, command: command.to_owned() })
}
