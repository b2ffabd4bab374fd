//! The constraint that lists the machines on which a project or a Swarm's service runs.
//!
//! It has host names, until one of the machines has joined with a labelled token. Such a node gets
//! nothing through its name, so the list then has ids.

use std::fmt;

use keyhole_domain::Constraint;
use keyhole_proto::v1;

use super::types::{ClusterFacts, EngineMachine, PlanRefusal};
use crate::record::ServiceRecord;

#[derive(Debug, Default)]
pub(super) struct MachineList {
    has_ids: bool,
    entries: Vec<String>,
}

impl MachineList {
    /// `None` if the service has no such list, or an operator has removed it.
    pub(super) fn from_service(record: &ServiceRecord, spec: &v1::SpecInfo) -> Option<Self> {
        let list =
            record.constraints.iter().find(|constraint| spec.constraints.contains(constraint))?;
        let (attribute, entries) = list.split_once(" in ")?;
        Some(Self {
            has_ids: attribute == "node.id",
            entries: entries.split(',').map(str::to_owned).collect(),
        })
    }

    pub(super) fn hostnames(self, machine: &EngineMachine) -> Vec<String> {
        if !self.has_ids {
            return self.entries;
        }
        let listed = machine.all_nodes.iter().filter(|node| self.entries.contains(&node.id));
        listed.map(|node| node.hostname.to_ascii_lowercase()).collect()
    }

    pub(super) fn with(mut self, machine: &EngineMachine) -> Result<Self, PlanRefusal> {
        let Some(hostname) = &machine.node else { return Ok(self) };
        let candidates = own_nodes(machine, hostname);
        if !self.has_ids && candidates.iter().any(|node| node.is_restricted) {
            let listed = self.entries.iter().flat_map(|name| named(machine, name));
            let admitted = listed.filter(|node| !node.is_restricted && !node.is_name_withheld);
            self = Self { has_ids: true, entries: admitted.map(|node| node.id.clone()).collect() };
        }
        let entry = match candidates[..] {
            _ if !self.has_ids => hostname,
            [node] => &node.id,
            [] => {
                return Err(PlanRefusal(format!(
                    "this machine's node has joined under the name of another, {hostname}; see 'keyhole status'"
                )));
            }
            _ => {
                return Err(PlanRefusal(format!(
                    "several nodes are named {hostname}, so it is unknown which one runs this \
                     project; remove the wrong one with 'keyhole node rm'"
                )));
            }
        };
        if !self.entries.contains(entry) {
            self.entries.push(entry.clone());
        }
        Ok(self)
    }

    /// Drops the names of removed nodes, which anybody with the join token could claim. Ids stay,
    /// because an expired node may return.
    pub(super) fn forget_removed(&mut self, machine: &EngineMachine) {
        if !self.has_ids && machine.node.is_some() {
            self.entries.retain(|name| named(machine, name).next().is_some());
        }
    }

    /// `None` if no other machine is known to remain.
    pub(super) fn without(mut self, machine: &EngineMachine) -> Option<Self> {
        let hostname = machine.node.as_ref()?;
        self.entries.retain(|entry| {
            entry != hostname && named(machine, hostname).all(|node| node.id != *entry)
        });
        (!self.entries.is_empty()).then_some(self)
    }
}

/// Adds the Swarm's machines to what a service wants, unless its placement or an operator names some.
/// `spec` is the stored one, of which Docker has set the constraints in `before`.
pub(super) fn add_swarm_machines(
    wanted: &mut ServiceRecord,
    before: &ServiceRecord,
    spec: &v1::SpecInfo,
    facts: &ClusterFacts,
) {
    let operators = spec.constraints.iter().filter(|text| !before.constraints.contains(text));
    let mut constraints =
        operators.chain(&wanted.constraints).flat_map(|text| text.parse::<Constraint>());
    if spec.any_node || !spec.pods.is_empty() || constraints.any(|own| own.selects_machines()) {
        return;
    }
    let names = facts.swarm_machines.iter().map(String::as_str);
    let nodes = names.clone().flat_map(|name| named(&facts.machine, name));
    let nodes = Vec::from_iter(nodes.filter(|node| !node.is_name_withheld));
    let list = if nodes.iter().any(|node| node.is_restricted) {
        Constraint::for_ids(&Vec::from_iter(nodes.iter().flat_map(|node| node.id.parse())))
    } else {
        Constraint::for_hostnames(names)
    };
    // Swarm accepts a placement that no machine meets yet.
    wanted.constraints.push(list.map_or("node.id==none".to_owned(), |list| list.to_string()));
}

impl fmt::Display for MachineList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attribute = if self.has_ids { "node.id" } else { "node.hostname" };
        write!(f, "{attribute} in {}", self.entries.join(","))
    }
}

fn named<'a>(machine: &'a EngineMachine, hostname: &str) -> impl Iterator<Item = &'a v1::NodeInfo> {
    machine.all_nodes.iter().filter(move |node| node.hostname.eq_ignore_ascii_case(hostname))
}

/// The nodes that may be the engine's. An offline one is a previous installation, if another is connected.
fn own_nodes<'a>(machine: &'a EngineMachine, hostname: &str) -> Vec<&'a v1::NodeInfo> {
    let mut nodes: Vec<_> =
        named(machine, hostname).filter(|node| !node.is_name_withheld).collect();
    if nodes.iter().any(|node| node.connected) {
        nodes.retain(|node| node.connected);
    }
    nodes
}
