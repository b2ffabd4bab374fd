//! Finds out where a command may have redirected secrets.
//!
//! Invariant: routes are derived from the rows that the command wrote, not from its kind. The
//! database persists only these rows, so no command can have an effect without them.

use std::collections::BTreeSet;

use keyhole_state::{CommandEffects, RowKey, State, UnconstrainedPolicy};

use crate::event::{Event, Route};

/// Returns the routes that a command has changed. `state` has applied the command. `policy` is from
/// before it.
pub(super) fn changed_routes(
    state: &State,
    effects: &CommandEffects,
    event: &Event,
    policy: Option<UnconstrainedPolicy>,
) -> Vec<Route> {
    let mut services: BTreeSet<&str> = BTreeSet::new();
    let mut routes = Vec::new();
    let mut has_removed_service = false;
    for row in &effects.rows {
        match row {
            RowKey::Service(id) => match state.services().get(id) {
                // A command about a secret has ended its fallback, which only selects a version.
                Some(_) if event.action.starts_with("secret.") => {}
                Some(service) => {
                    services.insert(service.name.as_str());
                }
                None => has_removed_service = true,
            },
            // A node's row also has its revocations, which do not change its index.
            RowKey::Node(id) => {
                if state.nodes().get(id).is_some_and(|node| node.index == event.index) {
                    routes.push(Route::Node(id.to_string()));
                }
            }
            // The text of a field is fixed. A template's row also changes when a former input is
            // removed.
            RowKey::Template(id) => {
                if state.source_of_field(*id).is_none()
                    && effects.rows.contains(&RowKey::Secret(*id))
                    && state.template(*id).is_some()
                {
                    routes.push(Route::Result(id.to_string()));
                    services.extend(state.users_of(*id).map(|user| user.name.as_str()));
                }
            }
            RowKey::Cluster => {
                if policy != state.cluster().map(|cluster| cluster.unconstrained) {
                    let all = state.services().values();
                    let unconstrained = all.filter(|service| service.spec.is_unconstrained());
                    services.extend(unconstrained.map(|service| service.name.as_str()));
                }
            }
            // These only select a version or authorise callers. Tasks that gain files through them
            // are handled below.
            RowKey::Secret(_)
            | RowKey::Version(..)
            | RowKey::Rotation(_)
            | RowKey::Rollout(_)
            | RowKey::ExpiredNode(_)
            | RowKey::RemovedSecret(_)
            | RowKey::ArchivedVersion(_)
            | RowKey::Task(_)
            | RowKey::Operator(_)
            | RowKey::Member(_)
            | RowKey::Level => {}
        }
    }
    if has_removed_service {
        services.extend(event.facts.services().map(|service| service.name.as_str()));
    }
    for admitted in event.undo.tasks.iter().filter(|count| count.more > 0) {
        if !routes.contains(&Route::Node(admitted.node.clone())) {
            services.insert(&admitted.service);
        }
    }
    routes.extend(services.into_iter().map(|name| Route::Service(name.to_owned())));
    routes
}
