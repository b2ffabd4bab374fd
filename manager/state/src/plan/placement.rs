//! Makes sure that a new or changed service says where it runs.

use keyhole_domain::{Constraint, ServiceName, shell_quote};

use super::PlanError;
use crate::placement::list_of;
use crate::{LookupIntent, Node, Service, ServiceRequest, ServiceSpec, State};

/// Completes a whole spec that names no machines, if only one answer is possible. Returns the
/// constraint that it has added.
pub fn place_new(
    state: &State,
    name: &ServiceName,
    spec: &mut ServiceRequest,
) -> Result<Option<Constraint>, PlanError> {
    if spec.is_placed() {
        return Ok(None);
    }
    let constraint = only_server(state)
        .filter(|node| spec.constraints.iter().all(|own| own.admits(&node.facts())))
        .and_then(|node| list_of(&[node], &[]))
        .ok_or_else(|| unplaced(name, spec, "--constraint", "--pods"))?;
    spec.constraints.push(constraint.clone());
    Ok(Some(constraint))
}

/// The cluster's only node, unless that is one of a group, whose machines come and go.
fn only_server(state: &State) -> Option<&Node> {
    let mut nodes = state.member_and_expired_nodes();
    let node = nodes.next()?;
    let is_in_group =
        node.is_in_kubernetes() || node.is_restricted || node.remove_after_seconds.is_some();
    (!is_in_group && nodes.next().is_none()).then_some(node)
}

fn unplaced(name: &ServiceName, spec: &ServiceRequest, constraint: &str, pods: &str) -> PlanError {
    let reason = match spec.constraints.first() {
        Some(first) => format!(", because {first} also admits every machine that joins later"),
        None => String::new(),
    };
    PlanError::FailedPrecondition(format!(
        "service {name} does not say where it runs{reason}; choose its machines with {constraint} \
         node.hostname==NAME or node.labels.KEY==VALUE, or its pods with {pods} NAMESPACE/ACCOUNT, \
         or let every unlabelled node read its secrets with --any-node"
    ))
}

/// Gives a spec from a file that names no machines those of the stored service.
pub fn keep_machines(spec: &mut ServiceRequest, stored: &ServiceSpec) {
    let has_exclusions = !spec.constraints.is_empty();
    let kept = stored.constraints.iter().filter(|own| own.selects_machines() || !has_exclusions);
    spec.constraints.extend(kept.cloned());
    spec.pods.clone_from(&stored.pods);
    spec.any_node = stored.any_node;
}

/// Checks the machines of an updated spec, and sets its `any_node`.
pub(super) fn check_update(
    service: &Service,
    spec: &mut ServiceRequest,
    wants_any_node: bool,
) -> Result<(), PlanError> {
    let name = &service.name;
    if wants_any_node && spec.has_own_machines() {
        let constraints = spec.constraints.iter().filter(|own| own.selects_machines());
        let options = constraints
            .map(|own| format!("--constraint-rm {}", shell_quote(&own.to_string())))
            .chain(
                spec.pods.iter().map(|own| format!("--pods-rm {}", shell_quote(&own.to_string()))),
            );
        return Err(PlanError::FailedPrecondition(format!(
            "service {name} would still run only on the machines that it names; to allow any node, \
             add {:.1000}",
            Vec::from_iter(options).join(" ")
        )));
    }
    // A removal of the new constraint must not open the service again.
    spec.any_node = (wants_any_node || service.spec.any_node) && !spec.has_own_machines();
    // Nothing may hold up `--pods-rm` or `--secret-rm`. Such a service just runs nowhere.
    if !spec.is_placed() && spec.constraints != service.spec.constraints {
        return Err(unplaced(name, spec, "--constraint-add", "--pods-add"));
    }
    Ok(())
}

/// Adds a node to the lists of machines in `spec`, or begins such a list.
pub(super) fn add_node(
    state: &State,
    spec: &mut ServiceRequest,
    text: &str,
) -> Result<(), PlanError> {
    let node = state.find_member_or_expired_node(text, LookupIntent::Change)?;
    let needs_id = node.needs_id(&spec.constraints);
    for constraint in &mut spec.constraints {
        if needs_id && constraint.selects_machines() && constraint.hostname().is_some() {
            let listed = state.nodes_meeting(std::slice::from_ref(constraint));
            let ids = listed.into_iter().chain([node]).map(|node| &node.id);
            *constraint = Constraint::for_ids(ids).unwrap_or_else(|| constraint.clone());
        } else if !constraint.admits(&node.facts())
            && let Some(wider) = constraint.admitting(&node.facts())
        {
            *constraint = wider;
        }
    }
    if !spec.is_placed() {
        // Until the raise to level 7, the service is still open, and must not lose its other nodes.
        let mut nodes = state.nodes_of_open_service(&spec.constraints);
        nodes.push(node);
        spec.constraints.extend(list_of(&nodes, &spec.constraints));
    }
    match node.placement_refusal(&spec.constraints, state.level()) {
        Some(reason) => Err(PlanError::FailedPrecondition(format!(
            "--node-add extends only lists of host names or ids, and node {} {reason}",
            node.hostname
        ))),
        None => Ok(()),
    }
}
