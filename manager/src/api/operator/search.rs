//! Finds secrets, services and nodes by a part of a name or label, one page at a time.
//!
//! Invariant: only the objects of the page are described, so the first page costs little however many there are.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::Labels;
use keyhole_proto::v1;
use keyhole_proto::v1::search_request::Of;
use keyhole_state::{
    LookupIntent, Node, ScopedState, SearchPage, SearchText, Secret, Service, State,
};
use tonic::Status;

use super::{nodes, secrets, services};
use crate::authz::{Authorized, act};
use crate::labels;
use crate::manager::{LIST_PAGE_SIZE, Manager};
use crate::peer_reports::ClusterSessions;
use crate::status::invalid;

type By = Authorized<act::Search>;

const MAX_FIRST: usize = 1000;

pub(super) async fn search(
    manager: &Manager,
    by: &By,
    request: v1::SearchRequest,
) -> Result<v1::SearchResults, Status> {
    let needle = if request.is_label {
        SearchText::Label(request.text.clone())
    } else {
        SearchText::part(&request.text)
    };
    let first: BTreeSet<&str> = request.first.iter().take(MAX_FIRST).map(String::as_str).collect();
    let mut found = v1::SearchResults::default();
    match request.of() {
        Of::Secrets => {
            (found.secrets, found.next) =
                collect_page(manager, by, &request, |page, scoped, after| {
                    let batch = scoped
                        .state
                        .secrets_by_name(after)
                        .filter(|secret| !first.contains(secret.name.as_str()))
                        .take(LIST_PAGE_SIZE);
                    page.scan(batch.map(|secret| {
                        (
                            secret.name.as_str(),
                            secret_hit(scoped, secret, &needle, request.only_unused),
                        )
                    }));
                })
                .await;
        }
        Of::Services => {
            (found.services, found.next) =
                collect_page(manager, by, &request, |page, scoped, after| {
                    let batch = scoped
                        .state
                        .services_by_name(after)
                        .filter(|service| !first.contains(service.name.as_str()))
                        .take(LIST_PAGE_SIZE);
                    page.scan(batch.map(|service| {
                        (service.name.as_str(), service_hit(scoped, service, &needle))
                    }));
                })
                .await;
        }
        Of::Nodes => {
            let sessions = ClusterSessions::gather_detailed(manager).await;
            (found.nodes, found.next) =
                collect_page(manager, by, &request, |page, scoped, after| {
                    let hits = matching_nodes(scoped.state, &sessions, after, &needle);
                    page.scan(hits.iter().map(|(key, node)| {
                        (key.as_str(), Some(nodes::info(&sessions, scoped.state, node)))
                    }));
                })
                .await;
        }
        Of::Unspecified => return Err(invalid("the kind of objects is missing")),
    }
    if request.after.is_empty() {
        manager.read_scoped(by, |scoped| {
            for name in first {
                add_named(&mut found, scoped, &request, name, &needle);
            }
        });
    }
    Ok(found)
}

fn add_named(
    found: &mut v1::SearchResults,
    scoped: ScopedState<'_>,
    request: &v1::SearchRequest,
    name: &str,
    needle: &SearchText,
) {
    let kind = request.of();
    if kind == Of::Secrets
        && let Ok(secret) = scoped.find_secret(name, LookupIntent::Grant)
    {
        found.secrets.extend(secret_hit(scoped, secret, needle, request.only_unused));
    }
    if kind == Of::Services
        && let Ok(service) = scoped.find_service(name, LookupIntent::Grant)
    {
        found.services.extend(service_hit(scoped, service, needle));
    }
}

fn secret_hit(
    scoped: ScopedState<'_>,
    secret: &Secret,
    needle: &SearchText,
    only_unused: bool,
) -> Option<v1::SecretInfo> {
    if scoped.secret(secret.id).is_none()
        || !is_match(needle, secret.name.as_str(), &secret.labels)
        || (only_unused && scoped.is_used(secret.id))
    {
        return None;
    }
    // Include the users of results. Otherwise, an input of a template would look unused.
    let users: BTreeSet<_> = scoped
        .state
        .secret_and_results(secret.id)
        .flat_map(|carrier| scoped.users_of(carrier.id))
        .collect();
    Some(v1::SecretInfo { services: users.into_iter().collect(), ..secrets::info(scoped, secret) })
}

fn service_hit(
    scoped: ScopedState<'_>,
    service: &Service,
    needle: &SearchText,
) -> Option<v1::ServiceInfo> {
    if scoped.service(service.id).is_none()
        || !is_match(needle, service.name.as_str(), &service.spec.labels)
    {
        return None;
    }
    Some(services::info(scoped, service))
}

/// Returns the matching nodes by their cursor, which sorts offline nodes first. It includes the id,
/// because names are not unique.
fn matching_nodes<'a>(
    state: &'a State,
    sessions: &ClusterSessions,
    after: &str,
    needle: &SearchText,
) -> BTreeMap<String, &'a Node> {
    state
        .nodes()
        .values()
        .map(|node| {
            let status = if sessions.view(node.id).connected { "online" } else { "offline" };
            (format!("{status} {} {}", node.hostname, node.id), node)
        })
        .filter(|(key, node)| {
            key.as_str() > after && is_match(needle, &node.hostname, &node.labels)
        })
        .collect()
}

fn is_match(needle: &SearchText, name: &str, labels: &Labels) -> bool {
    needle.matches_name(name) || needle.matches_labels(&labels::visible(labels))
}

/// Returns the hits of one page, and the cursor field of the reply.
async fn collect_page<R>(
    manager: &Manager,
    by: &By,
    request: &v1::SearchRequest,
    scan_batch: impl Fn(&mut SearchPage<R>, ScopedState<'_>, &str),
) -> (Vec<R>, String) {
    let mut page = SearchPage::new(request.after.clone(), request.limit);
    while let Some(after) = page.resume_after() {
        manager.read_scoped(by, |scoped| scan_batch(&mut page, scoped, &after));
        // No command can be applied during a batch.
        tokio::task::yield_now().await;
    }
    let (hits, cursor) = page.finish();
    (hits, cursor.unwrap_or_default())
}
