//! The page of one secret: its rollout progress, tasks, versions, and who has access.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_client::manager::object_request;
use keyhole_domain::{TaskProgress, rollback_command};
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::{natural, size};
use maud::{Html, html};

use super::components::{
    Badge, Page, Tone, ago, badge, command, expiry, heading, keyed, labels, link, links, node_link,
    table, text,
};
use super::context::PageContext;
use super::problems::object_problems;
use super::rollouts::{Unnotified, rollout_section};
use super::route::ObjectKind;
use super::tasks::{task_name, used_versions};
use crate::secret::{advice, canary, readers, status};

/// A segment of the progress bar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Segment {
    Progress(TaskProgress),
    /// The task is `current` with a pinned version, which says nothing about the current version.
    Pinned,
    /// The task is `current` with a canary version.
    Canary,
    /// The task is `current` with an older version, because the current one has failed in its service.
    FellBack,
}

/// The services that have fallen back from any secret, by name.
pub(super) type FallenBack<'a> = BTreeSet<&'a str>;

const SEGMENTS: [(Segment, &str, Tone); 8] = [
    (Segment::Progress(TaskProgress::Read), "read", Tone::Good),
    (Segment::Progress(TaskProgress::Delivered), "delivered", Tone::Plain),
    (Segment::Pinned, "pinned", Tone::Plain),
    (Segment::Canary, "canary", Tone::Plain),
    (Segment::Progress(TaskProgress::Waiting), "waiting", Tone::Uncertain),
    (Segment::Progress(TaskProgress::Unknown), "unknown", Tone::Uncertain),
    (Segment::Progress(TaskProgress::Outdated), "outdated", Tone::Warning),
    (Segment::FellBack, "fell back", Tone::Warning),
];
/// The access table lists at most this many nodes.
const SHOWN_NODES: usize = 8;

pub(super) async fn page(name: &str, ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let mut secret = ctx.manager.api.inspect_secret(object_request(name)).await?.into_inner();
    let query = v1::AuditQuestion {
        kind: v1::AuditKind::Access.into(),
        secret: secret.name.clone(),
        ..Default::default()
    };
    let access = ctx.audit(query).await?;
    if access.is_none() {
        secret.services = all_users(&secret, ctx).await?;
    }
    let mut status = keyhole_client::secrets::status(&mut ctx.manager, &secret.id).await?;
    status.tasks = status::one_per_task(&status);
    let order = |task: &v1::TaskDelivery| std::cmp::Reverse(status::progress(task));
    status.tasks.sort_by(|a, b| {
        (order(a), &a.service)
            .cmp(&(order(b), &b.service))
            .then_with(|| natural::compare(&a.hostname, &b.hostname))
    });
    let rollouts = ctx.rollouts_of_secret(&secret.id).await?;
    let problems = ctx.problems().await?;
    let fallbacks = rollouts.iter().filter(|rollout| rollout.has_fallen_back);
    let fallen_back: FallenBack = fallbacks.map(|rollout| rollout.service.as_str()).collect();
    let older = older_versions(&status, &fallen_back);
    let facts = html! {
        p.quiet { "Version " (status.current) @if !secret.origin.is_empty() { ", from " (secret.origin) } @if secret.is_result { ", rendered from a template" } }
        p { (labels(ObjectKind::Secret, &secret.labels)) }
        @if let Some(certificate) = &secret.certificate {
            dl.card {
                dt { "Subject" } dd { bdi { (certificate.subject) } }
                dt { "Issuer" } dd { bdi { (certificate.issuer) } }
            }
        }
    };
    let sections = vec![
        heading("secret", &secret.name, &secret.name, &facts),
        object_problems(&problems, ObjectKind::Secret, &secret.name),
        rotation(&status, &rollouts, &fallen_back),
        rollout_section(&rollouts, &unnotified(&status, &rollouts)),
        tasks(&status, &rollouts, &fallen_back, ctx),
        versions(&secret, &older, ctx),
        access_section(&secret, access.as_ref()),
    ];
    Ok(Page { title: secret.name, sections })
}

/// Unlike `inspect`, a search also lists the services that have a field or a rendered secret.
async fn all_users(
    secret: &v1::SecretInfo,
    ctx: &mut PageContext<'_>,
) -> Result<Vec<String>, Failure> {
    let request = v1::SearchRequest {
        of: v1::search_request::Of::Secrets.into(),
        first: vec![secret.name.clone()],
        ..Default::default()
    };
    let found = ctx.manager.api.search(request).await?.into_inner().secrets;
    Ok(found.iter().find(|hit| hit.id == secret.id).unwrap_or(secret).services.clone())
}

fn task_segment(
    task: &v1::TaskDelivery,
    status: &v1::SecretDelivery,
    fallen_back: &FallenBack,
) -> Segment {
    let progress = status::progress(task);
    if progress > TaskProgress::Delivered || task.entitled == status.current {
        Segment::Progress(progress)
    } else if status.trial.as_ref().is_some_and(|canary| canary.version == task.entitled) {
        Segment::Canary
    } else if has_fallen_back(task, status, fallen_back) {
        Segment::FellBack
    } else {
        Segment::Pinned
    }
}

/// A service that has fallen back from another secret may really pin this one.
fn has_fallen_back(
    task: &v1::TaskDelivery,
    status: &v1::SecretDelivery,
    fallen_back: &FallenBack,
) -> bool {
    let canary = status.trial.as_ref().map_or(0, |canary| canary.version);
    fallen_back.contains(task.service.as_str())
        && ![0, status.current, canary].contains(&task.entitled)
        && !readers::is_pinned(status, &task.service, task.entitled)
}

/// The version of this secret to which each service with a running task has fallen back.
fn older_versions<'a>(
    status: &'a v1::SecretDelivery,
    fallen_back: &FallenBack,
) -> BTreeMap<&'a str, u64> {
    let tasks = status.tasks.iter().filter(|task| has_fallen_back(task, status, fallen_back));
    tasks.map(|task| (task.service.as_str(), task.entitled)).collect()
}

fn headline(status: &v1::SecretDelivery, fallen_back: &FallenBack) -> String {
    let older = older_versions(status, fallen_back);
    let current = status.current;
    match Vec::from_iter(older)[..] {
        [] => {
            let summary = readers::summary(status);
            summary.trim_prefix(&format!("{}: ", status.name)).to_owned()
        }
        [(service, older)] => {
            format!(
                "version {current} failed in {service}, which has fallen back to version {older}"
            )
        }
        ref several => format!(
            "version {current} failed in {} services, which have fallen back",
            several.len()
        ),
    }
}

fn segment_counts(
    status: &v1::SecretDelivery,
    fallen_back: &FallenBack,
) -> [usize; SEGMENTS.len()] {
    SEGMENTS.map(|(segment, ..)| {
        let hidden = if segment == Segment::Progress(TaskProgress::Unknown) {
            status.hidden as usize
        } else {
            0
        };
        hidden
            + status
                .tasks
                .iter()
                .filter(|task| task_segment(task, status, fallen_back) == segment)
                .count()
    })
}

/// The worst segment of a secret's progress bar, for its row in a list.
pub(super) fn delivery_badge(mut status: v1::SecretDelivery, fallen_back: &FallenBack) -> Badge {
    let has_idle_holders = !readers::idle_holders(&status).is_empty();
    status.tasks = status::one_per_task(&status);
    let counts = segment_counts(&status, fallen_back);
    let total: usize = counts.iter().sum();
    match SEGMENTS.into_iter().zip(counts).rfind(|(_, count)| *count > 0) {
        None => badge(Tone::Plain, "no running task"),
        Some(((Segment::Progress(TaskProgress::Read | TaskProgress::Delivered), ..), _)) => {
            let is_proven = counts[0] == total && !has_idle_holders;
            badge(
                if is_proven { Tone::Good } else { Tone::Plain },
                format!("{} of {total} read", counts[0]),
            )
        }
        Some(((_, word, tone), count)) => badge(tone, format!("{count} of {total} {word}")),
    }
}

/// As much of `status` as the advice for some of its tasks needs.
fn with_tasks<'a>(
    status: &v1::SecretDelivery,
    tasks: impl Iterator<Item = &'a v1::TaskDelivery>,
) -> v1::SecretDelivery {
    let (name, previous) = (status.name.clone(), status.previous);
    v1::SecretDelivery { name, previous, tasks: tasks.cloned().collect(), ..Default::default() }
}

fn unnotified<'a>(
    status: &'a v1::SecretDelivery,
    rollouts: &[v1::RolloutInfo],
) -> Vec<Unnotified<'a>> {
    let mut by_service = BTreeMap::<_, Vec<_>>::new();
    for task in status.tasks.iter().filter(|task| task.on_rotate.is_empty()) {
        by_service.entry(task.service.as_str()).or_default().push(task);
    }
    // A restart would spread a version that has failed.
    let has_failed =
        rollouts.iter().any(|rollout| rollout.phase() == v1::rollout_info::Phase::Failed);
    let mut entries = Vec::new();
    for (service, tasks) in by_service {
        let outdated =
            tasks.iter().filter(|task| status::progress(task) == TaskProgress::Outdated).count();
        if outdated > 0 && !has_failed {
            let advice = advice::lines(&with_tasks(status, tasks.iter().copied()), rollouts);
            entries.push(Unnotified { service, outdated, tasks: tasks.len(), advice });
        }
    }
    entries
}

fn rotation(
    status: &v1::SecretDelivery,
    rollouts: &[v1::RolloutInfo],
    fallen_back: &FallenBack,
) -> Html {
    let counts = segment_counts(status, fallen_back);
    let total: usize = counts.iter().sum();
    let name = &status.name;
    // The command for a failure is already in its incident, at the top of the page.
    let advice =
        match rollouts.iter().find(|rollout| rollout.phase() == v1::rollout_info::Phase::Failed) {
            Some(failed) if failed.has_fallen_back => String::new(),
            Some(failed) => advice::failure_warning(failed),
            None => {
                // The section "Rollout" has the advice for each of the other services.
                let notified = status.tasks.iter().filter(|task| !task.on_rotate.is_empty());
                advice::next_steps(&with_tasks(status, notified), rollouts).join("\n")
            }
        };
    html! {
        div.card {
            p.summary role="status" { (headline(status, fallen_back)) }
            @if total > 0 {
                svg.bar viewBox={ "0 0 " (total) " 1" } preserveAspectRatio="none" aria-hidden="true" {
                    @for (index, (_, word, _)) in SEGMENTS.iter().enumerate().filter(|(index, _)| counts[*index] > 0) {
                        rect class=(word.replace(' ', "-")) x=(counts[..index].iter().sum::<usize>()) width=(counts[index]) height="1" {}
                    }
                }
                ul.legend {
                    @for ((segment, word, tone), count) in SEGMENTS.iter().zip(counts) {
                        @if count > 0 || matches!(segment, Segment::Progress(_)) {
                            li.none[count == 0] { (badge(*tone, format!("{count} {word}"))) }
                        }
                    }
                }
            }
            @if let Some(trial) = &status.trial {
                @for canary in &trial.canaries {
                    p { "Canary version " (trial.version) " is in " (canary::describe_task(canary)) @if !canary.is_running { ", which has exited" } "." }
                }
                p { "To cancel the canary: " (command(&rollback_command(&[(name, status.current)]))) }
            }
            @for text in readers::idle_holders(status) { p { (text) "." } }
            p.advice { (advice) }
        }
    }
}

fn tasks(
    status: &v1::SecretDelivery,
    rollouts: &[v1::RolloutInfo],
    fallen_back: &FallenBack,
    ctx: &PageContext<'_>,
) -> Html {
    let replicas = rollouts.iter().flat_map(|rollout| &rollout.replicas);
    let rows = status.tasks.iter().map(|task| {
        let progress = status::progress(task);
        let segment = SEGMENTS.iter().find(|(segment, ..)| *segment == task_segment(task, status, fallen_back));
        let program = task
            .reads
            .as_ref()
            .map(|reads| &reads.program)
            .filter(|program| !program.is_empty() && progress != TaskProgress::Outdated);
        let name = if task.pod.is_empty() { readers::workload(task) } else { Some(task.pod.as_str()) };
        let name = name.or_else(|| Some(&replicas.clone().find(|replica| replica.task == task.task)?.name));
        [
            keyed(format!("{} {}", task.node, task.task), task_name(&task.task, name)),
            html! { @if let Some((_, word, tone)) = segment { (badge(*tone, *word)) } },
            html! { (link(ObjectKind::Service, &task.service)) @if !task.template.is_empty() { span.quiet { " through " (task.template) } } },
            node_link(&task.node, &task.hostname),
            used_versions(task),
            html! { bdi { (readers::last_read(task, ctx.now).replacen(", Less ", ", less ", 1).replacen(", About ", ", about ", 1)) @if let Some(program) = program { ": " (program) } } },
        ]
    });
    html! {
        h2 { "Tasks" }
        (table(["Task", "State", "Service", "Node", "Uses", "Last read"], rows, &text("No running task in your scope has this secret.")))
    }
}

fn versions(secret: &v1::SecretInfo, older: &BTreeMap<&str, u64>, ctx: &PageContext<'_>) -> Html {
    let rows = secret.versions.iter().rev().map(|version| {
        let has_failed = version.has_failed_rollout || (version.current && !older.is_empty());
        // The manager also reports such a version as pinned.
        let is_fallback = older.values().any(|older| *older == version.version);
        let marks = html! {
            (version.version) " "
            @if version.current { span.label { "current" } } @else if version.trial == "failed" { span.label { "failed canary" } } @else if !version.trial.is_empty() { span.label { "canary" } }
            @if has_failed { " " (badge(Tone::Warning, "failed")) }
            @if is_fallback { " " span.label { "fallback" } } @else if version.pinned { " " span.label { "pinned" } }
        };
        [
            keyed(version.version, marks),
            ago(version.created_at, ctx.now),
            text(&version.author),
            expiry(version, ctx.now),
            text(size::human(version.size)),
        ]
    });
    html! { h2 { "Versions" } (table(["Version", "Created", "By", "Expires", "Size"], rows, &text(""))) }
}

fn access_section(secret: &v1::SecretInfo, access: Option<&v1::AuditAnswer>) -> Html {
    let Some(access) = access else {
        return html! {
            h2 { "Who has access" }
            p { "Services in your scope: " (links(ObjectKind::Service, &secret.services)) }
            p.quiet { "Only an admin or an auditor sees the whole list." }
        };
    };
    let mut rows = Vec::new();
    let mut nodes: usize = 0;
    for row in &access.rows {
        if row.action == "node" {
            nodes += 1;
            if nodes > SHOWN_NODES {
                continue;
            }
        }
        let name = match row.action.as_str() {
            "service" => link(ObjectKind::Service, &row.actor),
            _ => text(&row.actor),
        };
        rows.push([text(&row.action), keyed(&row.actor, name), text(&row.text)]);
    }
    let hidden = nodes.saturating_sub(SHOWN_NODES);
    html! {
        h2 { "Who has access" }
        @for gap in &access.gaps { p { (badge(Tone::Uncertain, "May be incomplete:")) " " (gap.why) } }
        (table(["Kind", "Name", "How"], rows.into_iter(), &text("Nobody in your scope.")))
        @if hidden > 0 { p.quiet { (hidden) " more rows about nodes: " (command(&format!("keyhole secret access {}", secret.name))) } }
    }
}
