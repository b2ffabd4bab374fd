//! The ways in which a secret may have reached a node, derived from the state alone.
//!
//! A *carrier* of a secret is the secret itself, or one that a template renders from it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use keyhole_domain::{NodeId, ReadPattern, Revision, SecretId, ServiceId, TaskId};
use keyhole_state::{Revocation, RevokedSecret, Service, State, TaskAdmission};

/// One service on one node, which may have the secret in one carrier.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) carrier: SecretId,
    pub(crate) service: ServiceId,
    pub(crate) service_name: Rc<str>,
    pub(crate) node: NodeId,
    pub(crate) reads: ReadPattern,
    pub(crate) link: Link,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Link {
    /// A running task. It may have lost the secret, or still be waiting for it.
    Task { id: TaskId, is_entitled: bool },
    /// The secret was revoked at this revision, and the node has not confirmed that.
    Revoked { at: Revision, has_tasks: bool },
    /// The node has run the service, and may still have its files.
    Served { is_entitled: bool },
    /// The node has run the service, and has since reported that it has none of its files.
    Uncached,
    /// The node may have run the service before the state recorded that.
    MayHaveServed,
}

/// The nodes to poll, for each carrier of `secret`.
pub fn nodes_to_poll(state: &State, secret: SecretId) -> BTreeMap<SecretId, BTreeSet<NodeId>> {
    let mut nodes: BTreeMap<SecretId, BTreeSet<NodeId>> = BTreeMap::new();
    for route in routes(state, secret) {
        nodes.entry(route.carrier).or_default().insert(route.node);
    }
    nodes
}

/// The secrets revoked from running tasks. A poll for all secrets must list them explicitly.
pub fn revoked_secrets(state: &State) -> BTreeSet<SecretId> {
    state
        .nodes()
        .values()
        .flat_map(|node| &node.revocations)
        .filter(|revocation| !revocation.tasks.is_empty())
        .flat_map(|revocation| &revocation.secrets)
        .map(|secret| secret.id)
        .collect()
}

/// Each carrier of a secret with each service that has a grant of it.
pub(crate) fn grantees(
    state: &State,
    secret: SecretId,
) -> impl Iterator<Item = (SecretId, &Service, ReadPattern)> {
    state.secret_and_results(secret).flat_map(move |carrier| {
        state.users_of(carrier.id).filter_map(|service| {
            let grants = service.live_grants().filter(|grant| grant.secret == carrier.id);
            Some((carrier.id, service, grants.map(|grant| grant.reads).min()?))
        })
    })
}

/// All routes of a secret. A task has at most one for each carrier.
pub(crate) fn routes(state: &State, secret: SecretId) -> Vec<Route> {
    let grantees: Vec<_> = grantees(state, secret).collect();
    let served =
        state.nodes_that_served(&grantees.iter().map(|(_, service, _)| service.id).collect());
    let mut routes = Vec::new();

    for (carrier, service, reads) in grantees {
        let name: Rc<str> = service.name.as_str().into();
        let mut add = |node, link| {
            let service_name = name.clone();
            routes.push(Route { carrier, service: service.id, service_name, node, reads, link });
        };
        for task in state.tasks_of_service(service.id).running() {
            let is_entitled = state.admission(task) == TaskAdmission::Admitted
                && service.grants_of(task.id).iter().any(|grant| grant.secret == carrier);
            add(task.node, Link::Task { id: task.id, is_entitled });
        }
        let served = served.get(&service.id);
        for node in served.into_iter().flatten() {
            if state.may_have_files(*node, service.id) {
                add(*node, Link::Served { is_entitled: state.may_serve(*node, service) });
            } else {
                add(*node, Link::Uncached);
            }
        }
        for node in state.past_nodes(service) {
            if served.is_none_or(|served| !served.contains(&node)) {
                add(
                    node,
                    if state.has_departed(node) { Link::Uncached } else { Link::MayHaveServed },
                );
            }
        }
    }
    add_revoked_routes(state, secret, &mut routes);
    routes
}

fn add_revoked_routes(state: &State, secret: SecretId, routes: &mut Vec<Route>) {
    // Built lazily, because most secrets have no revocation.
    let mut listed = None;
    for (node, revocation) in state.revocations() {
        let Revocation { service, name, secrets, tasks: revoked_tasks, unconfirmed } = revocation;
        for revoked in
            secrets.iter().filter(|revoked| contents_of(state, revoked).any(|id| id == secret))
        {
            let tasks = listed.get_or_insert_with(|| routed_tasks(routes));
            let mut links = Vec::new();
            for &id in revoked_tasks {
                let is_new = tasks.insert((node, revoked.id, id));
                if is_new {
                    links.push(Link::Task { id, is_entitled: false });
                }
            }
            if let Some(at) = *unconfirmed {
                links.push(Link::Revoked { at, has_tasks: !revoked_tasks.is_empty() });
            }
            routes.extend(links.into_iter().map(|link| Route {
                carrier: revoked.id,
                service: *service,
                service_name: name.as_str().into(),
                node,
                reads: revoked.reads,
                link,
            }));
        }
    }
}

/// The node, carrier and task of each route that leads to a task.
pub(crate) fn routed_tasks(routes: &[Route]) -> BTreeSet<(NodeId, SecretId, TaskId)> {
    let tasks = routes.iter().filter_map(|route| match route.link {
        Link::Task { id, .. } => Some((route.node, route.carrier, id)),
        _ => None,
    });
    tasks.collect()
}

/// A revoked secret and all its possible inputs.
pub(crate) fn contents_of(
    state: &State,
    revoked: &RevokedSecret,
) -> impl Iterator<Item = SecretId> {
    let current = state.secret_and_inputs(revoked.id).map(|secret| secret.id);
    current.chain(revoked.inputs.iter().copied())
}
