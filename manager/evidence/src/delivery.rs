//! The nodes for which `--wait` waits.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId, ServiceName};
use keyhole_state::{Grant, Revocation, ScopedState, Service, State, Task, TaskAdmission};

use crate::routes::contents_of;
use crate::{HolderCheck, Reason};

/// What a command has changed.
#[derive(Debug, Clone)]
pub enum Change {
    /// The current versions of these secrets changed.
    Secrets(BTreeSet<SecretId>),
    /// These secrets were rotated or revoked: `secret status --wait` does not know which wait it
    /// continues.
    SecretsOrGrants(BTreeSet<SecretId>),
    /// These services were changed or removed. An offline node may still serve an earlier one with
    /// such a name.
    Services(BTreeSet<ServiceName>),
    /// The request does not say, so every node is awaited.
    Unknown,
}

impl Change {
    fn secrets(&self) -> impl Iterator<Item = SecretId> {
        let secrets = match self {
            Self::Secrets(secrets) | Self::SecretsOrGrants(secrets) => Some(secrets),
            Self::Services(_) | Self::Unknown => None,
        };
        secrets.into_iter().flatten().copied()
    }

    /// Describes the services whose fallbacks keep this change from them.
    pub fn describe_fallbacks(&self, scoped: ScopedState<'_>) -> Vec<String> {
        let state = scoped.state;
        let fallbacks = state.fallbacks().filter(|(service, _)| {
            let mut secrets = self.secrets().filter_map(|id| state.secrets().get(&id));
            secrets.any(|secret| state.withholds(service, secret))
        });
        let texts = fallbacks.map(|(service, fallback)| match scoped.service(service.id) {
            Some(_) => format!("{}: {}", service.name, scoped.describe_fallback(fallback)),
            None => "a service outside your scope has fallen back".to_owned(),
        });
        texts.collect()
    }

    /// The services for whose fallbacks this change may have to be rendered separately.
    pub fn services_with_fallback_results<'a>(&self, state: &'a State) -> Vec<&'a Service> {
        let services = state.fallbacks().map(|(service, _)| service).filter(|service| {
            let mut results = self
                .secrets()
                .flat_map(|id| state.secret_and_results(id))
                .filter(|carrier| state.template(carrier.id).is_some());
            matches!(self, Self::Services(names) if names.contains(&service.name))
                || results
                    .any(|result| service.live_grants().any(|grant| grant.secret == result.id))
        });
        services.collect()
    }

    fn affects(&self, state: &State, revocation: &Revocation) -> bool {
        match self {
            Self::Secrets(secrets) | Self::SecretsOrGrants(secrets) => revocation
                .secrets
                .iter()
                .flat_map(|revoked| contents_of(state, revoked))
                .any(|secret| secrets.contains(&secret)),
            Self::Services(services) => services.contains(&revocation.name),
            Self::Unknown => true,
        }
    }
}

/// The nodes whose files a change affects, or that have not confirmed an earlier revocation.
///
/// These are the blocking [`holders`](crate::holders) of the change, found by service instead of by
/// secret: one command may change thousands of secrets on thousands of nodes.
pub fn awaited_nodes(state: &State, change: &Change) -> BTreeSet<NodeId> {
    let (caller, tasks): (_, Vec<&Task>) = match change {
        Change::Secrets(secrets) => (HolderCheck::RotationWait, unpinned_tasks(state, secrets)),
        Change::SecretsOrGrants(secrets) => {
            (HolderCheck::ServiceWait, unpinned_tasks(state, secrets))
        }
        Change::Services(services) => {
            let service_ids = services.iter().filter_map(|name| state.service_id(name));
            let tasks =
                service_ids.flat_map(|service| state.tasks_of_service(service).with_ended());
            (HolderCheck::ServiceWait, tasks.collect())
        }
        Change::Unknown => (HolderCheck::ServiceWait, state.tasks().with_ended().collect()),
    };
    let mut nodes = BTreeSet::new();
    for task in tasks {
        if state.admission(task) == TaskAdmission::Admitted && caller.is_blocked_by(&Reason::File) {
            nodes.insert(task.node);
        }
    }
    for (node, revocation) in state.revocations() {
        let reason = Reason::Revocation { has_tasks: !revocation.tasks.is_empty() };
        if revocation.unconfirmed.is_some()
            && change.affects(state, revocation)
            && caller.is_blocked_by(&reason)
        {
            nodes.insert(node);
        }
    }
    nodes
}

/// The tasks with an unpinned grant of one of these secrets, or of a result rendered from one.
fn unpinned_tasks<'a>(state: &'a State, secrets: &BTreeSet<SecretId>) -> Vec<&'a Task> {
    let results =
        secrets.iter().flat_map(|id| state.templates_of(*id)).map(|template| template.secret);
    let changed: BTreeSet<SecretId> = results.chain(secrets.iter().copied()).collect();
    let users: BTreeMap<_, _> = changed
        .iter()
        .flat_map(|secret| state.users_of(*secret))
        .map(|service| (service.id, service))
        .collect();
    let has_changed_grant = |grants: &[Grant]| {
        grants.iter().any(|grant| grant.pinned.is_none() && changed.contains(&grant.secret))
    };
    let mut tasks = Vec::new();
    for service in users.into_values() {
        let is_spec_affected = has_changed_grant(&service.spec.grants);
        tasks.extend(state.tasks_of_service(service.id).with_ended().filter(|task| {
            if service.retained.is_empty() {
                is_spec_affected
            } else {
                has_changed_grant(service.grants_of(task.id))
            }
        }));
    }
    tasks
}
