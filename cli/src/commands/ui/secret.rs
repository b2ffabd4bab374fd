//! The page of one secret: how far its version has come, its tasks, its versions, and who can get it.

use keyhole_domain::rollback_command;
use keyhole_proto::v1;
use maud::{Markup, html};

use super::parts::{
    Page, PageRequest, Tone, command, exact, heading, labels, link, links, node_link, state, table,
    text,
};
use super::route::ObjectKind;
use crate::client::manager::object;
use crate::commands::secret::{TaskProgress, advice, canary, readers, status};
use crate::terminal::failure::Failure;
use crate::terminal::render::listing::short;
use crate::terminal::text::{natural, size, time};

/// A part of the bar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BarPart {
    Of(TaskProgress),
    /// It is `current`, but with a pinned version. So it is no evidence for the secret's current one.
    Pinned,
    /// The same, with a version on trial.
    Canary,
}

/// The parts of the bar, each with its word and its tone.
const PARTS: [(BarPart, &str, Tone); 7] = [
    (BarPart::Of(TaskProgress::Read), "read", Tone::Good),
    (BarPart::Of(TaskProgress::Delivered), "delivered", Tone::Plain),
    (BarPart::Pinned, "pinned", Tone::Plain),
    (BarPart::Canary, "canary", Tone::Plain),
    (BarPart::Of(TaskProgress::Waiting), "waiting", Tone::Doubt),
    (BarPart::Of(TaskProgress::Unknown), "unknown", Tone::Doubt),
    (BarPart::Of(TaskProgress::Outdated), "outdated", Tone::Bad),
];
/// Of the nodes that may run a service, only so many are named.
const SHOWN_NODES: usize = 8;

pub(super) async fn page(name: &str, ask: &mut PageRequest<'_>) -> Result<Page, Failure> {
    let secret = ask.manager.api.inspect_secret(object(name)).await?.into_inner();
    let question = v1::AuditQuestion {
        kind: v1::AuditKind::Access.into(),
        secret: secret.name.clone(),
        ..Default::default()
    };
    let access = ask.audit(question).await?;
    let mut status = ask.manager.api.secret_status(object(&secret.id)).await?.into_inner();
    status.tasks = status::one_per_task(&status);
    let order = |task: &v1::TaskDelivery| std::cmp::Reverse(status::progress(task));
    status.tasks.sort_by(|a, b| {
        (order(a), &a.service)
            .cmp(&(order(b), &b.service))
            .then_with(|| natural::compare(&a.hostname, &b.hostname))
    });
    let facts = html! {
        p.quiet { "Version " (status.current) @if !secret.origin.is_empty() { ", from " (secret.origin) } @if secret.is_result { ", made by a template" } }
        p { (labels(&secret.labels)) }
    };
    let sections = vec![
        heading("secret", &secret.name, &secret.name, &facts),
        rotation(&status),
        tasks(&status, ask),
        versions(&secret, ask),
        who_can_get(&secret, access.as_ref()),
    ];
    Ok(Page { title: secret.name, sections })
}

fn part_of(task: &v1::TaskDelivery, status: &v1::SecretDelivery) -> BarPart {
    match status::progress(task) {
        progress if progress > TaskProgress::Delivered || task.entitled == status.current => {
            BarPart::Of(progress)
        }
        _ if status.trial.as_ref().is_some_and(|it| it.version == task.entitled) => BarPart::Canary,
        _ => BarPart::Pinned,
    }
}

fn rotation(status: &v1::SecretDelivery) -> Markup {
    let counts = PARTS.map(|(part, ..)| {
        let hidden =
            if part == BarPart::Of(TaskProgress::Unknown) { status.hidden as usize } else { 0 };
        hidden + status.tasks.iter().filter(|task| part_of(task, status) == part).count()
    });
    let total: usize = counts.iter().sum();
    let summary = readers::summary(status);
    let name = &status.name;
    html! {
        div.card {
            p.summary role="status" { (summary.strip_prefix(&format!("{name}: ")).unwrap_or(&summary)) }
            @if total > 0 {
                svg.bar viewBox={ "0 0 " (total) " 1" } preserveAspectRatio="none" aria-hidden="true" {
                    @for (place, (_, word, _)) in PARTS.iter().enumerate().filter(|(place, _)| counts[*place] > 0) {
                        rect class=(word) x=(counts[..place].iter().sum::<usize>()) width=(counts[place]) height="1" {}
                    }
                }
                ul.legend {
                    @for ((part, word, tone), count) in PARTS.iter().zip(counts) {
                        @if count > 0 || matches!(part, BarPart::Of(_)) {
                            li.none[count == 0] { (state(*tone, &format!("{count} {word}"))) }
                        }
                    }
                }
            }
            @if let Some(trial) = &status.trial {
                @for canary in &trial.canaries {
                    p { "Version " (trial.version) " is on trial in " (canary::place(canary)) @if !canary.is_running { ", which has ended" } "." }
                }
                p { "To end the trial: " (command(&rollback_command(&[(name, status.current)]))) }
            }
            @for text in readers::idle_holders(status) { p { (text) "." } }
            @for line in advice::lines(status) { p.quiet { (line) } }
        }
    }
}

fn tasks(status: &v1::SecretDelivery, ask: &PageRequest<'_>) -> Markup {
    let row = |task: &v1::TaskDelivery| {
        let progress = status::progress(task);
        let part = PARTS.iter().find(|(part, ..)| *part == part_of(task, status));
        let program = task
            .reads
            .as_ref()
            .map(|reads| &reads.program)
            .filter(|it| !it.is_empty() && progress != TaskProgress::Outdated);
        [
            html! { @if let Some((_, word, tone)) = part { (state(*tone, word)) } },
            html! { (link(ObjectKind::Service, &task.service)) @if !task.template.is_empty() { span.quiet { " through " (task.template) } } },
            node_link(&task.node, &task.hostname),
            html! { code { @if task.pod.is_empty() { (short(&task.task, false)) } @else { (task.pod) } } @if let Some(name) = readers::workload(task) { " " (name) } },
            html! { @if task.version == 0 { "none" } @else { (task.version) } @if task.version != task.entitled { span.quiet { " → " (task.entitled) } } },
            html! { bdi { (readers::last_read(task, ask.now).replacen(", Less ", ", less ", 1).replacen(", About ", ", about ", 1)) @if let Some(program) = program { ": " (program) } } },
        ]
    };
    html! {
        h2 { "Tasks" }
        (table(["State", "Service", "Node", "Task", "Version", "Last read"], status.tasks.iter().map(row), &text("You see no running task that has it.")))
    }
}

fn versions(secret: &v1::SecretInfo, ask: &PageRequest<'_>) -> Markup {
    let row = |version: &v1::VersionInfo| {
        let marks = html! {
            (version.version) " "
            @if version.current { span.label { "current" } } @else if !version.trial.is_empty() { span.label { (version.trial) } }
            @if version.pinned { " " span.label { "pinned" } }
        };
        let end = html! {
            @match version.expires_at {
                0 => span.quiet { "not known" },
                at => time title=(exact(at)) { (time::expiry(at, ask.now)) },
            }
        };
        [
            marks,
            ask.ago(version.created_at),
            text(&version.author),
            end,
            text(size::human(version.size)),
        ]
    };
    html! { h2 { "Versions" } (table(["Version", "Made", "By", "End", "Size"], secret.versions.iter().rev().map(row), &text(""))) }
}

fn who_can_get(secret: &v1::SecretInfo, access: Option<&v1::AuditAnswer>) -> Markup {
    let Some(access) = access else {
        return html! {
            h2 { "Who can get it" }
            p { "Services in your scope with a grant: " (links(ObjectKind::Service, &secret.services)) }
            p.quiet { "Only an admin or an auditor sees the whole list." }
        };
    };
    let is_node = |row: &&v1::AuditRow| row.action == "node";
    let hidden = access.rows.iter().filter(is_node).count().saturating_sub(SHOWN_NODES);
    let mut nodes = 0;
    let rows = access.rows.iter().filter(|row| {
        nodes += usize::from(is_node(row));
        !is_node(row) || nodes <= SHOWN_NODES
    });
    let row = |row: &v1::AuditRow| {
        let name = match row.action.as_str() {
            "service" => link(ObjectKind::Service, &row.actor),
            _ => text(&row.actor),
        };
        [text(&row.action), name, text(&row.text)]
    };
    html! {
        h2 { "Who can get it" }
        @for gap in &access.gaps { p { (state(Tone::Doubt, "May be incomplete:")) " " (gap.why) } }
        (table(["Kind", "Name", "How"], Vec::from_iter(rows.map(row)).into_iter(), &text("Nobody in your scope.")))
        @if hidden > 0 { p.quiet { (hidden) " more rows about nodes: " (command(&format!("keyhole secret access {}", secret.name))) } }
    }
}
