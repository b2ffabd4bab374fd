//! The first page: the problems of `keyhole status`, the managers, and the nodes.

use keyhole_proto::v1;
use keyhole_state::problems::{ProblemKind, Severity};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::pluralize;
use keyhole_terminal::text::natural;
use maud::{Html, html};

use super::components::{Page, Tone, badge, keyed, last_seen, table, text};
use super::context::PageContext;
use super::lists::node_table;
use super::problems::{has_kind, incident_list};
use crate::cluster::status::EXIT_UNUSABLE;
use crate::status::{self, Incident};

/// The most nodes on this page. The list of nodes has all of them.
const SHOWN_NODES: usize = 12;

pub(super) async fn page(ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let v1::ProblemList { problems, cluster, .. } =
        status::fetch_problems(&mut ctx.manager).await?;
    // Without a quorum, the managers still list their problems, but no nodes.
    let has_quorum = problems.iter().all(|problem| problem.exit_code < u32::from(EXIT_UNUSABLE));
    let (hidden, visible): (Vec<_>, Vec<_>) = Incident::all_in(&problems)
        .into_iter()
        .partition(|incident| has_kind(incident.cause, ProblemKind::NotShown));
    let header = if has_quorum {
        summary(&visible, !hidden.is_empty(), cluster.as_ref())
    } else {
        outage(&problems)
    };
    let mut sections = vec![header, incident_list(&visible)];
    if let Some(cluster) = &cluster {
        sections.push(managers(cluster, has_quorum, ctx.now));
    }
    if has_quorum {
        let mut nodes =
            ctx.manager.api.list_nodes(v1::ListNodesRequest::default()).await?.into_inner().nodes;
        nodes.sort_by(|a, b| {
            a.connected.cmp(&b.connected).then_with(|| natural::compare(&a.hostname, &b.hostname))
        });
        let offline = nodes.iter().filter(|node| !node.connected).count();
        sections.push(html! {
            h2 { "Nodes " span.quiet { (nodes.len() - offline) " online, " (offline) " offline" } }
            (node_table(&nodes[..nodes.len().min(SHOWN_NODES)], ctx))
            @if nodes.len() > SHOWN_NODES { p { a href="/nodes" { "All " (nodes.len()) " nodes" } } }
        });
    }
    Ok(Page { title: "Overview".to_owned(), sections })
}

/// Has no count, because an outage makes the list of problems shorter.
fn outage(problems: &[v1::Problem]) -> Html {
    let is_locked = problems.iter().any(|problem| has_kind(problem, ProblemKind::Locked));
    html! {
        div.outage role="alert" {
            h1 { @if is_locked { "This manager is locked" } @else { "The cluster has no quorum" } }
            p { "Nothing can be changed through this manager. Running tasks keep their secrets." }
            p { b { "This page is incomplete:" } " secrets, services and nodes cannot be checked, so their problems are not listed." }
        }
    }
}

fn summary(
    incidents: &[Incident<'_>],
    is_limited: bool,
    cluster: Option<&v1::ClusterInfo>,
) -> Html {
    let mut counts = Vec::new();
    for (severity, noun) in
        [(Severity::Critical, "critical problem"), (Severity::Warning, "warning")]
    {
        let count = incidents.iter().filter(|incident| incident.severity() == severity).count();
        if count > 0 {
            counts.push(pluralize(count, noun));
        }
    }
    html! {
        h1 {
            @if !counts.is_empty() { (counts.join(", ")) }
            @else if is_limited { "Nothing that you can see needs attention" }
            @else { "Nothing needs attention" }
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

fn managers(cluster: &v1::ClusterInfo, has_quorum: bool, now: u64) -> Html {
    let mut managers = Vec::from_iter(&cluster.managers);
    managers.sort_by_key(|manager| manager.reached);
    let rows = managers.into_iter().map(|manager| {
        let status = html! {
            @match (manager.reached, has_quorum) {
                (false, _) => (badge(Tone::Warning, "unreachable")),
                (true, false) => (badge(Tone::Uncertain, "running, no quorum")),
                (true, true) => (badge(Tone::Good, if manager.leader { "leader" } else { "reachable" })),
            }
            (last_seen(manager.away_since, now))
            @if !manager.trouble.is_empty() { div.quiet { (manager.trouble) } }
        };
        [keyed(manager.member, &manager.hostname), status, text(&manager.address), text(&manager.version)]
    });
    html! {
        h2 { "Managers" }
        (table(["Manager", "State", "Address", "Version"], rows, &text("This manager cannot list the managers now.")))
    }
}
