//! Lists secrets and services.
//!
//! Invariant: only what the caller has asked for is described, because that is most of the work.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_proto::v1;
use keyhole_proto::v1::list_objects_request::Detail;
use keyhole_state::{Grant, LookupIntent, ScopedState, Secret, Service};
use tonic::Status;

use super::{secrets, services};
use crate::authz::{Authorized, act};
use crate::manager::{LIST_PAGE_SIZE, Manager};

fn has_prefix(request: &v1::ListObjectsRequest, name: &str) -> bool {
    let prefixes = &request.name_prefixes;
    prefixes.is_empty() || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

pub(super) async fn secrets(
    manager: &Manager,
    by: &Authorized<act::ListSecrets>,
    request: v1::ListObjectsRequest,
) -> Result<v1::SecretList, Status> {
    let describe = |scoped: ScopedState<'_>, secret: &Secret| match request.detail() {
        Detail::Full => secrets::info(scoped, secret),
        Detail::Summary => secrets::summary(scoped, secret),
        Detail::Name => v1::SecretInfo {
            id: secret.id.to_string(),
            name: secret.name.to_string(),
            current: secret.current.get(),
            ..Default::default()
        },
    };
    if !request.only.is_empty() {
        let secrets = manager.read_scoped(by, |scoped| {
            let names = request.only.iter();
            let found =
                names.filter_map(|name| scoped.find_secret(name, LookupIntent::Change).ok());
            let unique: BTreeMap<_, _> = found.map(|secret| (secret.id, secret)).collect();
            unique.into_values().map(|secret| describe(scoped, secret)).collect()
        });
        return Ok(v1::SecretList { secrets });
    }
    let pages = manager.list_paged(by, |scoped, last| {
        let page = scoped.secrets_after(last).take(LIST_PAGE_SIZE).map(|secret| {
            let is_wanted = has_prefix(&request, secret.name.as_str());
            (secret.id, is_wanted.then(|| describe(scoped, secret)))
        });
        page.collect()
    });
    Ok(v1::SecretList { secrets: pages.await.into_iter().flatten().collect() })
}

pub(super) async fn services(
    manager: &Manager,
    by: &Authorized<act::ListServices>,
    request: v1::ListObjectsRequest,
) -> Result<v1::ServiceList, Status> {
    if !request.holding.is_empty() {
        let services = manager.read_scoped(by, |scoped| holders(scoped, &request.holding));
        return Ok(v1::ServiceList { services });
    }
    let describe = |scoped: ScopedState<'_>, service: &Service| match request.detail() {
        Detail::Full => services::info(scoped, service),
        Detail::Summary => services::info_with(scoped, service, &|_| false),
        Detail::Name => v1::ServiceInfo {
            id: service.id.to_string(),
            name: service.name.to_string(),
            running: services::running_tasks(scoped.state, service),
            ..Default::default()
        },
    };
    let pages = manager.list_paged(by, |scoped, last| {
        let page = scoped.services_after(last).take(LIST_PAGE_SIZE).map(|service| {
            let is_wanted = has_prefix(&request, service.name.as_str());
            (service.id, is_wanted.then(|| describe(scoped, service)))
        });
        page.collect()
    });
    Ok(v1::ServiceList { services: pages.await.into_iter().flatten().collect() })
}

fn holders(scoped: ScopedState<'_>, secret: &str) -> Vec<v1::ServiceInfo> {
    let Ok(secret) = scoped.find_secret(secret, LookupIntent::Change) else { return Vec::new() };
    let fields = scoped.state.templates_of(secret.id).filter(|template| template.field.is_some());
    let held = BTreeSet::from_iter(fields.map(|field| field.secret).chain([secret.id]));
    let users = held.iter().flat_map(|id| scoped.state.users_of(*id));
    let ids = BTreeSet::from_iter(users.map(|service| service.id));
    let visible = ids.into_iter().filter_map(|id| scoped.service(id));
    let is_held = |grant: &Grant| held.contains(&grant.secret);
    visible.map(|service| services::info_with(scoped, service, &is_held)).collect()
}
