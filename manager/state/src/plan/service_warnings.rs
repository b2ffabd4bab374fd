//! Warns of constraints that let a service run on no node.

use keyhole_domain::ServiceName;

use crate::{ServiceRequest, State};

pub fn constraint_warnings(
    state: &State,
    name: &ServiceName,
    spec: &ServiceRequest,
) -> Vec<String> {
    contradictory(name, spec)
        .or_else(|| unmet(state, name, spec))
        .or_else(|| refused_by_all(state, name, spec))
        .into_iter()
        .collect()
}

fn unmet(state: &State, name: &ServiceName, spec: &ServiceRequest) -> Option<String> {
    let constraint = state.unmet_constraint(&spec.constraints)?;
    Some(format!(
        "no node meets the constraint {constraint}, so service {name} cannot start yet; see 'keyhole node ls'",
    ))
}

fn refused_by_all(state: &State, name: &ServiceName, spec: &ServiceRequest) -> Option<String> {
    let reason = state.refusal_by_all(&spec.constraints)?;
    Some(format!("service {name} cannot start: {reason}"))
}

/// Warns of two constraints that exclude each other. People write two constraints for two machines,
/// but a node has to meet all of them.
pub(super) fn contradictory(name: &ServiceName, spec: &ServiceRequest) -> Option<String> {
    let constraints = &spec.constraints;
    let (first, second) = constraints
        .iter()
        .find_map(|first| Some((first, constraints.iter().find(|other| first.excludes(other))?)))?;
    Some(format!(
        "no node meets both {first} and {second}, so service {name} cannot run; to allow either, \
         write '{}' instead of both ('keyhole service update --constraint-rm' removes one)",
        first.or(second)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, grant};

    fn warnings(constraints: &[&str]) -> String {
        let (mut cluster, _) = TestCluster::with_secrets(["db"]);
        let web = cluster.create_service("web", &[grant("db")]);
        cluster.start_task(web, 3);
        let service = &cluster.state.services()[&web];
        let mut spec = service.spec.request();
        spec.constraints = constraints.iter().map(|text| text.parse().unwrap()).collect();
        constraint_warnings(&cluster.state, &service.name, &spec).join("\n")
    }

    #[test]
    fn unmet_and_contradictory_constraints_are_reported() {
        assert_eq!(warnings(&["node.hostname==n0"]), "");
        assert!(warnings(&["node.hostname==n1"]).contains("cannot start yet"));
        assert!(warnings(&["node.hostname==n0", "node.hostname==n1"]).contains("cannot run"));
    }
}
