//! The first page: the problems of `keyhole status`, the managers, and the nodes.

use keyhole_manager::problems::ProblemKind;
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::natural;
use maud::{Markup, html};

use super::components::{
    MAX_ROWS, Page, PageContext, Tone, command, pluralize, state, table, text,
};
use super::lists::node_table;
use super::route::{ObjectKind, Query};
use crate::commands::cluster::status::EXIT_UNUSABLE;
use crate::commands::status;

/// The most nodes on this page. The list of nodes has all of them.
const SHOWN_NODES: usize = 12;

pub(super) async fn page(ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let v1::ProblemList { problems, cluster, .. } =
        status::fetch_problems(&mut ctx.manager).await?;
    // Without a quorum, the managers still list their problems, but no nodes.
    let has_quorum = problems.iter().all(|problem| problem.exit_code < u32::from(EXIT_UNUSABLE));
    let totals = if has_quorum { cluster.as_ref() } else { None };
    let mut sections = vec![summary(&problems, totals), problem_list(&problems)];
    if let Some(cluster) = &cluster {
        sections.push(managers(cluster, ctx));
    }
    if has_quorum {
        let mut nodes = ctx.manager.api.list_nodes(v1::ListRequest {}).await?.into_inner().nodes;
        nodes.sort_by(|a, b| {
            a.connected.cmp(&b.connected).then_with(|| natural::compare(&a.hostname, &b.hostname))
        });
        let offline = nodes.iter().filter(|node| !node.connected).count();
        sections.push(html! {
            h2 { "Nodes " span.quiet { (nodes.len() - offline) " connected, " (offline) " away" } }
            (node_table(&nodes[..nodes.len().min(SHOWN_NODES)], ctx))
            @if nodes.len() > SHOWN_NODES { p { a href="/nodes" { "All " (nodes.len()) " nodes" } } }
        });
    }
    Ok(Page { title: "Overview".to_owned(), sections })
}

fn is_hidden(problem: &v1::Problem) -> bool {
    problem.kind == ProblemKind::NotShown.as_str()
}

fn summary(problems: &[v1::Problem], cluster: Option<&v1::ClusterInfo>) -> Markup {
    let count =
        problems.iter().filter(|problem| problem.exit_code > 0 && !is_hidden(problem)).count();
    let is_limited = problems.iter().any(is_hidden);
    html! {
        h1 {
            @match count {
                0 if is_limited => "Nothing that you can see needs you",
                0 => "Nothing needs you",
                1 => "1 thing needs a person",
                _ => { (count) " things need a person" },
            }
        }
        @if is_limited { p.quiet { "There is more that your role or scope does not show." } }
        @if let Some(cluster) = cluster {
            p.quiet {
                a href="/secrets" { (pluralize(cluster.secrets as usize, "secret")) } " · "
                a href="/services" { (pluralize(cluster.services as usize, "service")) } " · "
                a href="/nodes" { (pluralize(cluster.nodes as usize, "node")) }
            }
        }
    }
}

fn problem_list(problems: &[v1::Problem]) -> Markup {
    let visible: Vec<_> = problems.iter().filter(|problem| !is_hidden(problem)).collect();
    html! {
        @if !visible.is_empty() {
            ul.problems {
                @for problem in visible.iter().take(MAX_ROWS) {
                    li {
                        (state(if problem.exit_code == 0 { Tone::Plain } else { Tone::Bad }, &problem.heading.to_lowercase()))
                        div {
                            p {
                                @match object_path(problem) {
                                    Some(path) if problem.name.is_empty() => a href=(path) { (problem.text) },
                                    Some(path) => { a href=(path) { (problem.name) } ": " (problem.text) },
                                    None if problem.name.is_empty() => (problem.text),
                                    None => { b { (problem.name) } ": " (problem.text) },
                                }
                                @if !problem.command.is_empty() { ":" }
                            }
                            (command(&problem.command))
                        }
                    }
                }
            }
            @if visible.len() > MAX_ROWS { p.quiet { "These are the worst " (MAX_ROWS) " of " (visible.len()) "." } }
        }
    }
}

/// The page of a problem's object. Managers and operators have none.
fn object_path(problem: &v1::Problem) -> Option<String> {
    use ProblemKind as Kind;
    let name = &problem.name;
    let kind = match (
        Kind::ALL.iter().find(|kind| kind.as_str() == problem.kind)?,
        problem.subject.as_str(),
    ) {
        (Kind::StillInUse | Kind::Rotation | Kind::Canary | Kind::Mismatch, _) | (_, "secret") => {
            ObjectKind::Secret
        }
        (Kind::NoFiles | Kind::TasksFailing | Kind::Restart | Kind::Rollout | Kind::NoNode, _) => {
            ObjectKind::Service
        }
        (Kind::Unknown, _) if !problem.hostname.is_empty() => ObjectKind::Service,
        (Kind::NodeOffline | Kind::Unknown, _) | (_, "node") if !name.is_empty() => {
            ObjectKind::Node
        }
        (Kind::Unused, _) => return Some(ObjectKind::Secret.path(problem.names.first()?)),
        (Kind::Sync, _) => {
            return Some(Query::default().link("/secrets", "q", name.trim_end_matches('*')));
        }
        _ => return None,
    };
    Some(kind.path(name))
}

fn managers(cluster: &v1::ClusterInfo, ctx: &PageContext<'_>) -> Markup {
    let rows = cluster.managers.iter().map(|manager| {
        let status = html! {
            @match (manager.leader, manager.reached) {
                (true, _) => (state(Tone::Good, "leader")),
                (_, true) => (state(Tone::Good, "reachable")),
                _ => (state(Tone::Bad, "away")),
            }
            @if manager.away_since != 0 { span.quiet { ", left " (ctx.ago(manager.away_since)) } }
            @if !manager.trouble.is_empty() { " " span.quiet { (manager.trouble) } }
        };
        [text(&manager.hostname), status, text(&manager.address), text(&manager.version)]
    });
    html! {
        h2 { "Managers" }
        (table(["Manager", "State", "Address", "Version"], rows, &text("This manager does not know the others now.")))
    }
}
