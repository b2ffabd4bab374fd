//! Detects Compose services that a new version cannot reach.
//!
//! Managers cannot distinguish a stopped container from one that plain `docker compose up`
//! replaced. A rotation therefore warns about it, but `status` does not list it as a problem.

use std::collections::BTreeSet;

use keyhole_domain::{DATABASE_ADMIN_LABEL, PROJECT_LABEL, SecretId};
use keyhole_state::{ScopedState, Service};

pub const NO_CONTAINER: &str = "no running container gets the new value; if one was started with plain \
    'docker compose', replace it with 'keyhole docker compose up -d'";

pub fn is_in_project(service: &Service) -> bool {
    service.spec.labels.as_map().contains_key(PROJECT_LABEL)
}

/// A warning for each visible Compose service that has the secret and no task.
pub fn idle_project_warnings(viewer: ScopedState<'_>, secret: SecretId) -> BTreeSet<String> {
    let state = viewer.state;
    state
        .secret_and_results(secret)
        .flat_map(|carrier| state.users_of(carrier.id))
        .filter(|service| is_in_project(service) && viewer.service(service.id).is_some())
        .filter(|service| !state.has_replicas(service))
        .map(|service| format!("{}: {NO_CONTAINER}", service.name))
        .collect()
}

/// A warning for each visible database that has the secret as its administrator's password.
pub fn database_admin_warnings(viewer: ScopedState<'_>, secret: SecretId) -> BTreeSet<String> {
    let state = viewer.state;
    let mut warnings = BTreeSet::new();
    for carrier in state.secret_and_results(secret) {
        for service in state.users_of(carrier.id) {
            let Some(target) = service.spec.labels.value(DATABASE_ADMIN_LABEL) else { continue };
            let mut grants = service.spec.grants.iter();
            if viewer.service(service.id).is_some()
                && grants.any(|grant| grant.secret == carrier.id && grant.target.as_str() == target)
            {
                warnings.insert(format!(
                    "{}: the database keeps its administrator's old password, even after a \
                     restart; see 'Change the admin password' in docs/rotate/compose-database.md",
                    service.name
                ));
            }
        }
    }
    warnings
}
