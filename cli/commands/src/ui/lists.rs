//! The lists of secrets, services and nodes, page by page, and the search over all three.
//!
//! Invariant: the nodes are polled only for the list of problems and for the rows on the page.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::OnRotate;
use keyhole_proto::v1;
use keyhole_state::problems::{ProblemKind, Severity};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::truncate_id;
use maud::{Html, html};

use super::components::{
    Badge, Page, Tone, ago, badge, checking, command, expiry, keyed, labels, link, links,
    node_link, node_state, table, text,
};
use super::context::PageContext;
use super::problems::{affected, concerning, has_kind, problem_badge};
use super::rollouts::service_health;
use super::route::{ObjectKind, Query};
use super::secret::{FallenBack, delivery_badge};
use super::tasks::secret_names;
use crate::status::severity;

const PAGE_ROWS: u32 = 50;
const SEARCH_ROWS: u32 = 10;

pub(super) async fn page(kind: ObjectKind, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let query = ctx.query;
    // The managers put offline nodes first by themselves.
    let first = if kind == ObjectKind::Node {
        Vec::new()
    } else {
        worst_names(kind, &ctx.problems().await?)
    };
    let (table, next) = rows(kind, PAGE_ROWS, first, ctx).await?;
    let filter = filter_text(query);
    let only_unused = only_unused(kind, query);
    let title = if only_unused { "Unused secrets" } else { kind.title() };
    let section = html! {
        div.title {
            h1 { (title) @if !filter.is_empty() { span.quiet { " with “" bdi { (filter) } "”" } } }
            @if kind == ObjectKind::Secret && !only_unused { a.button href=(Query::default().link(kind.list_path(), "unused", "true")) { "Show unused" } }
            @if only_unused || !filter.is_empty() { a.button href=(kind.list_path()) { "Show all" } }
        }
        (table)
        nav.pages aria-label="More rows" {
            @if !query.get("after").is_empty() { a.button href=(query.link(kind.list_path(), "after", "")) { "First page" } }
            @if !next.is_empty() { a.button rel="next" href=(query.link(kind.list_path(), "after", &next)) { "Next page" } }
        }
    };
    Ok(Page { title: title.to_owned(), sections: vec![section] })
}

pub(super) async fn search(ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let term = ctx.query.get("q");
    let mut sections =
        vec![html! { h1 { "Search" @if !term.is_empty() { span.quiet { " for “" (term) "”" } } } }];
    for kind in ObjectKind::ALL {
        let (table, next) = rows(kind, SEARCH_ROWS, Vec::new(), ctx).await?;
        sections.push(html! {
            h2 { (kind.title()) }
            (table)
            @if !next.is_empty() { p { a href=(Query::default().link(kind.list_path(), "q", term)) { "More " (kind.title().to_lowercase()) } } }
        });
    }
    Ok(Page { title: "Search".to_owned(), sections })
}

fn only_unused(kind: ObjectKind, query: &Query) -> bool {
    kind == ObjectKind::Secret && query.get("unused") == "true"
}

fn filter_text(query: &Query) -> &str {
    match query.get("label") {
        "" => query.get("q"),
        label => label,
    }
}

/// The objects with the worst problems, which belong on the first page whatever their names.
fn worst_names(kind: ObjectKind, problems: &[v1::Problem]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    problems
        .iter()
        .filter(|problem| severity(problem) != Severity::Note)
        .flat_map(|problem| affected(problem, kind))
        .filter(|name| seen.insert(*name))
        .take(PAGE_ROWS as usize)
        .cloned()
        .collect()
}

/// The table, and where the next page begins.
async fn rows(
    kind: ObjectKind,
    limit: u32,
    first: Vec<String>,
    ctx: &mut PageContext<'_>,
) -> Result<(Html, String), Failure> {
    let of = match kind {
        ObjectKind::Secret => v1::search_request::Of::Secrets,
        ObjectKind::Service => v1::search_request::Of::Services,
        ObjectKind::Node => v1::search_request::Of::Nodes,
    };
    let request = v1::SearchRequest {
        of: of.into(),
        text: filter_text(ctx.query).into(),
        is_label: !ctx.query.get("label").is_empty(),
        only_unused: only_unused(kind, ctx.query),
        first,
        after: ctx.query.get("after").into(),
        limit,
    };
    let empty_notice = if !request.after.is_empty() {
        Some("The list ends before this page.")
    } else if !request.text.is_empty() {
        Some("No name or label matches.")
    } else {
        request.only_unused.then_some("A service or a template has each secret.")
    };
    let v1::SearchResults { secrets, services, nodes, next } =
        ctx.manager.api.search(request).await?.into_inner();
    if let Some(notice) = empty_notice
        && secrets.is_empty()
        && services.is_empty()
        && nodes.is_empty()
    {
        return Ok((html! { p.empty { (notice) } }, next));
    }
    let table = match kind {
        ObjectKind::Secret => secret_table(&secrets, ctx).await?,
        ObjectKind::Service => service_table(&services, ctx).await?,
        ObjectKind::Node => node_table(&nodes, ctx),
    };
    Ok((table, next))
}

fn empty_hint(noun: &str, create: &str) -> Html {
    html! { "No " (noun) " in your scope yet. " (command(create)) }
}

/// A row's own state, and above it the worst problem of its object.
fn state_cell(own: &Badge, problems: &[&v1::Problem]) -> (Tone, Html) {
    let Some(problem) = problems.first() else { return (own.tone, html! { (own) }) };
    let worst = problem_badge(problem);
    (worst.tone.min(own.tone), html! { div title=(problem.text) { (worst) } (own) })
}

fn worst_first<const N: usize>(
    mut rows: Vec<(Tone, [Html; N])>,
) -> impl ExactSizeIterator<Item = [Html; N]> {
    rows.sort_by_key(|(tone, _)| tone.rank());
    rows.into_iter().map(|(_, cells)| cells)
}

async fn secret_table(
    secrets: &[v1::SecretInfo],
    ctx: &mut PageContext<'_>,
) -> Result<Html, Failure> {
    let problems = ctx.problems().await?;
    // Services outside the viewer's scope may have a grant.
    let is_limited = problems.iter().any(|problem| has_kind(problem, ProblemKind::NotShown));
    let may_be_granted = |secret: &v1::SecretInfo| is_limited || !secret.services.is_empty();
    let granted = secrets.iter().filter(|secret| may_be_granted(secret));
    let deliveries = ctx.deliveries(granted.map(|secret| secret.id.clone()).collect()).await?;
    let fallbacks = problems.iter().filter(|problem| has_kind(problem, ProblemKind::Fallback));
    let fallen_back: FallenBack = fallbacks.map(|problem| problem.name.as_str()).collect();
    let mut states: BTreeMap<_, _> = deliveries
        .into_iter()
        .map(|delivery| (delivery.id.clone(), delivery_badge(delivery, &fallen_back)))
        .collect();

    let mut rows = Vec::new();
    for secret in secrets {
        let delivery = match states.remove(&secret.id) {
            Some(state) => state,
            None if ctx.is_preview() => checking(),
            None if may_be_granted(secret) => badge(Tone::Plain, "not checked"),
            None if secret.is_unused => badge(Tone::Plain, "unused"),
            None => badge(Tone::Plain, "only in templates"),
        };
        let (tone, state) =
            state_cell(&delivery, &concerning(&problems, ObjectKind::Secret, &secret.name));
        let current = secret.versions.iter().find(|version| version.current);
        let cells = [
            keyed(&secret.id, link(ObjectKind::Secret, &secret.name)),
            state,
            text(secret.current),
            html! { @if let Some(version) = current { (expiry(version, ctx.now)) } },
            links(ObjectKind::Service, &secret.services),
            ago(secret.updated_at, ctx.now),
            labels(ObjectKind::Secret, &secret.labels),
        ];
        rows.push((tone, cells));
    }
    Ok(table(
        ["Name", "State", "Version", "Expires", "Services", "Changed", "Labels"],
        worst_first(rows),
        &empty_hint("secrets", "keyhole secret create NAME FILE"),
    ))
}

async fn service_table(
    services: &[v1::ServiceInfo],
    ctx: &mut PageContext<'_>,
) -> Result<Html, Failure> {
    let problems = ctx.problems().await?;
    let reports =
        ctx.health_of_services(services.iter().map(|service| service.id.clone()).collect()).await?;

    let mut rows = Vec::new();
    for service in services {
        let report = reports.iter().find(|report| report.service == service.name);
        let health = match report {
            Some(report) => service_health(report),
            None if ctx.is_preview() => checking(),
            None => badge(Tone::Plain, "not checked"),
        };
        let (tone, state) =
            state_cell(&health, &concerning(&problems, ObjectKind::Service, &service.name));
        let mut own_labels =
            service.spec.as_ref().map(|spec| spec.labels.clone()).unwrap_or_default();
        own_labels.remove(OnRotate::LABEL);
        let cells = [
            keyed(&service.id, link(ObjectKind::Service, &service.name)),
            state,
            text(service.running),
            links(ObjectKind::Secret, &Vec::from_iter(secret_names(service))),
            ago(service.updated_at, ctx.now),
            labels(ObjectKind::Service, &own_labels),
        ];
        rows.push((tone, cells));
    }
    Ok(table(
        ["Name", "Health", "Tasks", "Secrets", "Changed", "Labels"],
        worst_first(rows),
        &empty_hint("services", "keyhole service create NAME --secret SECRET"),
    ))
}

pub(super) fn node_table(nodes: &[v1::NodeInfo], ctx: &PageContext<'_>) -> Html {
    let rows = nodes.iter().map(|node| {
        [
            html! {
                (keyed(&node.id, node_link(&node.id, &node.hostname)))
                @if nodes.iter().filter(|other| other.hostname == node.hostname).count() > 1 { " " code.quiet { (truncate_id(&node.id, false)) } }
            },
            node_state(node, ctx.now),
            text(node.tasks),
            text(&node.version),
            labels(ObjectKind::Node, &node.labels),
        ]
    });
    let empty = html! { "No node has joined yet. " (command("keyhole cluster join-token node")) };
    table(["Node", "State", "Tasks", "Version", "Labels"], rows, &empty)
}
