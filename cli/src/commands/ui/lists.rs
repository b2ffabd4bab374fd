//! The lists of secrets, services and nodes, page by page, and the search over all three.

use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::truncate_id;
use maud::{Markup, html};

use super::components::{
    Page, PageContext, command, labels, link, links, node_link, node_state, table, text,
};
use super::route::{ObjectKind, Query};

const PAGE_ROWS: u32 = 50;
const SEARCH_ROWS: u32 = 10;

pub(super) async fn page(kind: ObjectKind, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let query = ctx.query;
    let (table, next) = rows(kind, PAGE_ROWS, ctx).await?;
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

pub(super) async fn search(ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let term = ctx.query.get("q");
    let mut sections =
        vec![html! { h1 { "Search" @if !term.is_empty() { span.quiet { " for “" (term) "”" } } } }];
    for kind in ObjectKind::ALL {
        let (table, next) = rows(kind, SEARCH_ROWS, ctx).await?;
        sections.push(html! {
            h2 { (kind.title()) }
            (table)
            @if !next.is_empty() { p { a href=(Query::default().link(kind.list_path(), "q", term)) { "More " (kind.title().to_lowercase()) } } }
        });
    }
    Ok(Page { title: "Search".to_owned(), sections })
}

/// The table, and where the next page begins.
async fn rows(
    kind: ObjectKind,
    limit: u32,
    ctx: &mut PageContext<'_>,
) -> Result<(Markup, String), Failure> {
    let of = match kind {
        ObjectKind::Secret => v1::search_request::Of::Secrets,
        ObjectKind::Service => v1::search_request::Of::Services,
        ObjectKind::Node => v1::search_request::Of::Nodes,
    };
    let request = v1::SearchRequest {
        of: of.into(),
        text: ctx.query.get("q").into(),
        after: ctx.query.get("after").into(),
        limit,
    };
    let is_unfiltered = request.text.is_empty() && request.after.is_empty();
    let v1::SearchResults { secrets, services, nodes, next } =
        ctx.manager.api.search(request).await?.into_inner();
    if !is_unfiltered && secrets.is_empty() && services.is_empty() && nodes.is_empty() {
        let notice = html! { p.empty { @if ctx.query.get("after").is_empty() { "No name or label has this text." } @else { "The list ends before this page." } } };
        return Ok((notice, next));
    }
    let table = match kind {
        ObjectKind::Secret => secret_table(&secrets, ctx),
        ObjectKind::Service => service_table(&services, ctx),
        ObjectKind::Node => node_table(&nodes, ctx),
    };
    Ok((table, next))
}

fn empty_hint(noun: &str, create: &str) -> Markup {
    html! { "You see no " (noun) " yet. " (command(create)) }
}

fn secret_table(secrets: &[v1::SecretInfo], ctx: &PageContext<'_>) -> Markup {
    let rows = secrets.iter().map(|secret| {
        [
            link(ObjectKind::Secret, &secret.name),
            text(secret.current),
            links(ObjectKind::Service, &secret.services),
            ctx.ago(secret.updated_at),
            labels(&secret.labels),
        ]
    });
    table(
        ["Name", "Version", "Services", "Changed", "Labels"],
        rows,
        &empty_hint("secret", "keyhole secret create NAME FILE"),
    )
}

fn service_table(services: &[v1::ServiceInfo], ctx: &PageContext<'_>) -> Markup {
    let rows = services.iter().map(|service| {
        let spec = service.spec.clone().unwrap_or_default();
        let secrets: Vec<_> = spec
            .grants
            .into_iter()
            .map(|grant| grant.secret_name)
            .filter(|name| !name.is_empty())
            .collect();
        [
            link(ObjectKind::Service, &service.name),
            text(service.running),
            links(ObjectKind::Secret, &secrets),
            ctx.ago(service.updated_at),
            labels(&spec.labels),
        ]
    });
    table(
        ["Name", "Tasks", "Secrets", "Changed", "Labels"],
        rows,
        &empty_hint("service", "keyhole service create NAME --secret SECRET"),
    )
}

pub(super) fn node_table(nodes: &[v1::NodeInfo], ctx: &PageContext<'_>) -> Markup {
    let rows = nodes.iter().map(|node| {
        [
            html! {
                (node_link(&node.id, &node.hostname))
                @if nodes.iter().filter(|other| other.hostname == node.hostname).count() > 1 { " " code.quiet { (truncate_id(&node.id, false)) } }
            },
            node_state(node, ctx),
            text(node.tasks),
            text(&node.version),
            labels(&node.labels),
        ]
    });
    let empty = html! { "No node has joined yet. " (command("keyhole cluster join-token worker")) };
    table(["Node", "State", "Tasks", "Version", "Labels"], rows, &empty)
}
