//! Says which services a change restarts or notifies, so that a command can announce that.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{GrantId, OnRotate, SecretId, ServiceName};

use super::write::planned_versions;
use crate::{Command, RenderedResult, ScopedState, Service, ServiceChange};

/// The `--on-rotate` of each visible service that has replicas.
pub type Reactions = BTreeMap<ServiceName, OnRotate>;

/// For each secret to which a command gives a new version, the reactions to that and to its results.
pub fn to_new_versions(
    scoped: ScopedState<'_>,
    command: &Command,
) -> BTreeMap<SecretId, Reactions> {
    let state = scoped.state;
    let results =
        command.results().iter().filter(|result| matches!(result, RenderedResult::Changed(_)));
    let changed_results = BTreeSet::from_iter(results.map(RenderedResult::id));
    let mut by_secret = BTreeMap::new();
    for id in planned_versions(command).iter().map(|planned| planned.key.secret) {
        let mut reactions = Reactions::new();
        let carriers = state.secret_and_results(id).map(|carrier| carrier.id);
        for carrier in
            carriers.filter(|carrier| *carrier == id || changed_results.contains(carrier))
        {
            let users = state.users_of(carrier).filter(|service| {
                service.live_grants().any(|grant| grant.secret == carrier && grant.pinned.is_none())
            });
            reactions.extend(
                users.filter_map(|service| reaction(scoped, service, service.spec.on_rotate()?)),
            );
        }
        by_secret.insert(id, reactions);
    }
    by_secret
}

/// The reactions to new specs, which count if they give an existing file other content.
pub fn to_new_specs(scoped: ScopedState<'_>, changes: &[ServiceChange]) -> Reactions {
    let state = scoped.state;
    let reactions = changes.iter().filter_map(|ServiceChange { id, spec, .. }| {
        let service = state.services().get(id)?;
        let spec = spec.as_ref()?;
        let grants = Vec::from_iter(spec.grants.iter().map(|grant| grant.with_id(GrantId(0))));
        if state.replaced_secrets(&service.spec.grants, &grants).is_empty() {
            return None;
        }
        reaction(scoped, service, spec.labels.value(OnRotate::LABEL)?.parse().ok()?)
    });
    reactions.collect()
}

fn reaction(
    scoped: ScopedState<'_>,
    service: &Service,
    action: OnRotate,
) -> Option<(ServiceName, OnRotate)> {
    let is_affected = scoped.service(service.id).is_some() && scoped.state.has_replicas(service);
    is_affected.then(|| (service.name.clone(), action))
}
