//! The lists of secrets, services and nodes, page by page, and the search over all three.

use keyhole_proto::v1;
use maud::{Markup, html};

use super::parts::{
    Page, PageRequest, command, labels, link, links, node_link, node_state, table, text,
};
use super::route::{ObjectKind, Query};
use crate::terminal::failure::Failure;
use crate::terminal::render::listing::short;

const PAGE_ROWS: u32 = 50;
const SEARCH_ROWS: u32 = 10;

pub(super) async fn page(kind: ObjectKind, ask: &mut PageRequest<'_>) -> Result<Page, Failure> {
    let query = ask.query;
    let (table, next) = rows(kind, PAGE_ROWS, ask).await?;
    let section = html! {
        h1 { (kind.title()) @if !query.get("q").is_empty() { span.quiet { " with “" (query.get("q")) "”" } } }
        (table)
        nav.pages aria-label="More rows" {
            @if !query.get("after").is_empty() { a.button href=(query.link(kind.list_path(), "after", "")) { "First page" } }
            @if !next.is_empty() { a.button rel="next" href=(query.link(kind.list_path(), "after", &next)) { "Next page" } }
        }
    };
    Ok(Page { title: kind.title().to_owned(), sections: vec![section] })
}

pub(super) async fn search(ask: &mut PageRequest<'_>) -> Result<Page, Failure> {
    let wanted = ask.query.get("q");
    let mut sections = vec![
        html! { h1 { "Search" @if !wanted.is_empty() { span.quiet { " for “" (wanted) "”" } } } },
    ];
    for kind in ObjectKind::ALL {
        let (table, next) = rows(kind, SEARCH_ROWS, ask).await?;
        sections.push(html! {
            h2 { (kind.title()) }
            (table)
            @if !next.is_empty() { p { a href=(Query::default().link(kind.list_path(), "q", wanted)) { "More " (kind.title().to_lowercase()) } } }
        });
    }
    Ok(Page { title: "Search".to_owned(), sections })
}

/// The table, and where the next page begins.
async fn rows(
    kind: ObjectKind,
    limit: u32,
    ask: &mut PageRequest<'_>,
) -> Result<(Markup, String), Failure> {
    let of = match kind {
        ObjectKind::Secret => v1::search_request::Of::Secrets,
        ObjectKind::Service => v1::search_request::Of::Services,
        ObjectKind::Node => v1::search_request::Of::Nodes,
    };
    let request = v1::SearchRequest {
        of: of.into(),
        text: ask.query.get("q").into(),
        after: ask.query.get("after").into(),
        limit,
    };
    let is_all = request.text.is_empty() && request.after.is_empty();
    let v1::SearchResults { secrets, services, nodes, next } =
        ask.manager.api.search(request).await?.into_inner();
    let first = |what: &str, how: &str| html! { "You see no " (what) " yet. " (command(how)) };
    let table = match kind {
        _ if !is_all && secrets.len() + services.len() + nodes.len() == 0 => {
            html! { p.empty { @if ask.query.get("after").is_empty() { "No name or label has this text." } @else { "The list ends before this page." } } }
        }
        ObjectKind::Secret => {
            let row = |it: &v1::SecretInfo| {
                [
                    link(kind, &it.name),
                    text(it.current),
                    links(ObjectKind::Service, &it.services),
                    ask.ago(it.updated_at),
                    labels(&it.labels),
                ]
            };
            table(
                ["Name", "Version", "Services", "Changed", "Labels"],
                secrets.iter().map(row),
                &first("secret", "keyhole secret create NAME FILE"),
            )
        }
        ObjectKind::Service => {
            let row = |service: &v1::ServiceInfo| {
                let spec = service.spec.clone().unwrap_or_default();
                let secrets: Vec<_> = spec
                    .grants
                    .into_iter()
                    .map(|it| it.secret_name)
                    .filter(|name| !name.is_empty())
                    .collect();
                [
                    link(kind, &service.name),
                    text(service.running),
                    links(ObjectKind::Secret, &secrets),
                    ask.ago(service.updated_at),
                    labels(&spec.labels),
                ]
            };
            table(
                ["Name", "Tasks", "Secrets", "Changed", "Labels"],
                services.iter().map(row),
                &first("service", "keyhole service create NAME --secret SECRET"),
            )
        }
        ObjectKind::Node => node_table(&nodes, ask),
    };
    Ok((table, next))
}

pub(super) fn node_table(nodes: &[v1::NodeInfo], ask: &PageRequest<'_>) -> Markup {
    let row = |node: &v1::NodeInfo| {
        [
            html! {
                (node_link(&node.id, &node.hostname))
                @if nodes.iter().filter(|it| it.hostname == node.hostname).count() > 1 { " " code.quiet { (short(&node.id, false)) } }
            },
            node_state(node, ask),
            text(node.tasks),
            text(&node.version),
            labels(&node.labels),
        ]
    };
    let empty = html! { "No node has joined yet. " (command("keyhole cluster join-token worker")) };
    table(["Node", "State", "Tasks", "Version", "Labels"], nodes.iter().map(row), &empty)
}
