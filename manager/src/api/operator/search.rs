//! Finds secrets, services and nodes by a part of a name or label, one page at a time.
//!
//! Invariant: only the objects of the page are described, so the first page costs little however many there are.

use std::collections::BTreeSet;

use keyhole_domain::Labels;
use keyhole_proto::v1;
use keyhole_proto::v1::search_request::Of;
use keyhole_state::ScopedState;
use tonic::Status;

use super::{nodes, secrets, services};
use crate::authz::{Authorized, act};
use crate::labels;
use crate::manager::{Manager, PIECE};
use crate::other_managers::ClusterSessions;
use crate::status::invalid;

type By = Authorized<act::Search>;

const MAX_LIMIT: u32 = 1000;

pub(super) async fn search(
    manager: &Manager,
    by: &By,
    request: v1::SearchRequest,
) -> Result<v1::SearchResults, Status> {
    let wanted = request.text.to_lowercase();
    let has = |text: &str| text.to_lowercase().contains(&wanted);
    let fits = |name: &str, all: &Labels| {
        has(name) || labels::visible(all).iter().any(|(key, value)| has(&format!("{key}={value}")))
    };
    let mut found = v1::SearchResults::default();
    match request.of() {
        Of::Secrets => {
            let piece = |scoped: ScopedState<'_>, after: &str, most| {
                let all = scoped.state.secrets_by_name(after).take(PIECE);
                let all = all.map(|it| {
                    (
                        it.name.as_str(),
                        scoped.secret(it.id).filter(|it| fits(it.name.as_str(), &it.labels)),
                    )
                });
                take(all, most, |secret| {
                    // An input of a template would look as if nobody needed it.
                    let users =
                        scoped.state.carriers_of(secret.id).flat_map(|it| scoped.users_of(it.id));
                    let services = BTreeSet::from_iter(users).into_iter().collect();
                    v1::SecretInfo { services, ..secrets::info(scoped, secret) }
                })
            };
            (found.secrets, found.next) = page(manager, by, &request, piece).await;
        }
        Of::Services => {
            let piece = |scoped: ScopedState<'_>, after: &str, most| {
                let all = scoped.state.services_by_name(after).take(PIECE);
                let all = all.map(|it| {
                    (
                        it.name.as_str(),
                        scoped.service(it.id).filter(|it| fits(it.name.as_str(), &it.spec.labels)),
                    )
                });
                take(all, most, |service| services::info(scoped, service))
            };
            (found.services, found.next) = page(manager, by, &request, piece).await;
        }
        Of::Nodes => {
            let sessions = ClusterSessions::gather_with_away(manager).await;
            let piece = |scoped: ScopedState<'_>, after: &str, most| {
                // Two nodes can have the same name.
                let all = scoped
                    .state
                    .nodes()
                    .values()
                    .map(|node| (format!("{} {}", node.hostname, node.id), node));
                let mut all: Vec<_> = all
                    .filter(|(key, node)| {
                        key.as_str() > after && fits(&node.hostname, &node.labels)
                    })
                    .collect();
                all.sort_unstable_by(|a, b| a.0.cmp(&b.0));
                take(all.iter().map(|(key, node)| (key.as_str(), Some(*node))), most, |node| {
                    nodes::info(&sessions, scoped.state, node)
                })
            };
            (found.nodes, found.next) = page(manager, by, &request, piece).await;
        }
        Of::Unspecified => return Err(invalid("the kind of objects is missing")),
    }
    Ok(found)
}

/// The first hits with their keys, and the last key that was looked at.
type Piece<R> = (Vec<(String, R)>, Option<String>);

fn take<'a, T, R>(
    all: impl Iterator<Item = (&'a str, Option<T>)>,
    most: usize,
    describe: impl Fn(T) -> R,
) -> Piece<R> {
    let mut last = None;
    let hits = all
        .inspect(|(key, _)| last = Some(*key))
        .filter_map(|(key, hit)| Some((key.to_owned(), describe(hit?))));
    (hits.take(most).collect(), last.map(str::to_owned))
}

/// The hits of one page, and the key after which the next one begins. That is always the key of a hit, because any
/// other may be outside the caller's scope.
async fn page<R>(
    manager: &Manager,
    by: &By,
    request: &v1::SearchRequest,
    piece: impl Fn(ScopedState<'_>, &str, usize) -> Piece<R>,
) -> (Vec<R>, String) {
    let limit = request.limit.clamp(1, MAX_LIMIT) as usize;
    let mut hits = Vec::new();
    let mut after = Some(request.after.clone());
    while let Some(start) = after.filter(|_| hits.len() <= limit) {
        let (more, last) =
            manager.read_scoped(by, |scoped| piece(scoped, &start, limit + 1 - hits.len()));
        hits.extend(more);
        after = last;
        // No command can be applied during a piece.
        tokio::task::yield_now().await;
    }
    let has_more = hits.len() > limit;
    hits.truncate(limit);
    let next = hits.last().filter(|_| has_more).map(|(key, _)| key.clone()).unwrap_or_default();
    (hits.into_iter().map(|(_, hit)| hit).collect(), next)
}
