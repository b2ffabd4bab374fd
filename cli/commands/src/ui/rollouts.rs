//! Shows the health of a service, and the progress of its rollout.

use keyhole_proto::v1::replica_info::State;
use keyhole_proto::v1::{self, rollout_info::Phase};
use keyhole_terminal::render::pluralize;
use keyhole_terminal::text::natural;
use maud::{Html, ToHtml, html};

use super::components::{Badge, MAX_ROWS, Tone, badge, keyed, link, node_link, table, text};
use super::route::ObjectKind;

fn describe(state: State) -> (Tone, &'static str) {
    match state {
        State::Failed => (Tone::Critical, "failed"),
        State::Unhealthy => (Tone::Warning, "unhealthy"),
        State::Outdated => (Tone::Warning, "outdated"),
        State::Unknown => (Tone::Uncertain, "unknown"),
        State::Restarting => (Tone::Busy, "restarting"),
        State::Starting => (Tone::Busy, "starting"),
        State::Monitored => (Tone::Busy, "being monitored"),
        State::Queued => (Tone::Plain, "queued"),
        State::Done => (Tone::Good, "done"),
        State::Healthy => (Tone::Good, "healthy"),
    }
}

fn progress_badge(replica: &v1::ReplicaInfo) -> Badge {
    let (tone, word) = describe(replica.state());
    badge(tone, word)
}

/// Away from its rollout, a replica that is done is just healthy.
pub(super) fn replica_badge(replica: &v1::ReplicaInfo) -> Badge {
    if replica.state() == State::Done {
        badge(Tone::Good, "healthy")
    } else {
        progress_badge(replica)
    }
}

/// A service is healthy only if every node with a task has said so.
pub(super) fn service_health(report: &v1::RolloutInfo) -> Badge {
    let states = report.replicas.iter().map(|replica| describe(replica.state()));
    let worst = states.clone().min();
    if report.unreported_tasks > 0 && worst.is_none_or(|(tone, _)| tone > Tone::Uncertain) {
        return badge(
            Tone::Uncertain,
            format!("{} unknown", pluralize(report.unreported_tasks as usize, "task")),
        );
    }
    match worst {
        None => badge(Tone::Plain, "not running"),
        // Keyhole does not know how many replicas there should be, so it says how many it sees.
        Some((Tone::Good, _)) => badge(Tone::Good, format!("{} healthy", report.replicas.len())),
        Some((tone, word)) => {
            let count = states.filter(|state| *state == (tone, word)).count();
            badge(tone, format!("{count} of {} {word}", report.replicas.len()))
        }
    }
}

/// `None` if nothing restarts, has failed or has been proven healthy.
fn phase_badge(rollout: &v1::RolloutInfo) -> Option<Badge> {
    let health = service_health(rollout);
    Some(match rollout.phase() {
        Phase::Idle => return None,
        Phase::Failed if rollout.has_fallen_back => badge(Tone::Warning, "fell back"),
        Phase::Failed if rollout.is_paused => badge(Tone::Warning, "paused"),
        Phase::Failed => badge(Tone::Critical, "failed"),
        Phase::Unknown if rollout.is_late => badge(Tone::Warning, "late"),
        Phase::Unknown => badge(Tone::Uncertain, "unknown"),
        Phase::Held => badge(Tone::Warning, "held back"),
        Phase::Waiting if health.tone <= Tone::Warning => health,
        Phase::Waiting => badge(Tone::Busy, "in progress"),
        Phase::Healthy if rollout.summary.is_none() => return None,
        Phase::Healthy if health.tone == Tone::Good => badge(Tone::Good, "complete"),
        Phase::Healthy => health,
    })
}

/// Whether a report has nothing to say but that tasks keep running, or are outdated.
pub(super) fn is_uneventful(rollout: &v1::RolloutInfo) -> bool {
    let is_ill =
        |replica: &v1::ReplicaInfo| matches!(replica.state(), State::Failed | State::Unhealthy);
    matches!(rollout.phase(), Phase::Healthy | Phase::Waiting)
        && !rollout.replicas.iter().any(is_ill)
}

/// A service without `--on-rotate` in which tasks have an old version, so that no rollout updates them.
pub(super) struct Unnotified<'a> {
    pub(super) service: &'a str,
    pub(super) outdated: usize,
    pub(super) tasks: usize,
    pub(super) advice: Vec<String>,
}

pub(super) fn rollout_section(rollouts: &[v1::RolloutInfo], unnotified: &[Unnotified<'_>]) -> Html {
    let is_replaced = |rollout: &v1::RolloutInfo| {
        is_uneventful(rollout) && unnotified.iter().any(|entry| entry.service == rollout.service)
    };
    let reported = rollouts.iter().filter(|rollout| !is_replaced(rollout));
    let mut shown: Vec<_> =
        reported.filter_map(|rollout| Some((phase_badge(rollout)?, rollout))).collect();
    shown.sort_by_key(|(phase, rollout)| (phase.tone, &rollout.service));
    html! {
        @if !shown.is_empty() || !unnotified.is_empty() {
            h2 { "Rollout" }
            ul.problems.rollouts {
                @for entry in unnotified.iter().take(MAX_ROWS) { (unnotified_item(entry)) }
                @for (phase, rollout) in &shown { (item(phase, rollout)) }
            }
        }
    }
}

fn unnotified_item(entry: &Unnotified<'_>) -> Html {
    let Unnotified { service, outdated, tasks, advice } = entry;
    html! {
        li {
            div { (keyed(format!("{service} outdated"), badge(Tone::Warning, format!("{outdated} of {tasks} outdated")))) }
            div {
                p { (link(ObjectKind::Service, service)) ": Keyhole does not notify its programs" }
                p.advice { (advice.join("\n")) }
            }
        }
    }
}

fn item(phase: &Badge, rollout: &v1::RolloutInfo) -> Html {
    // The top of the page explains a fallback, unless the service is outside the viewer's scope.
    let is_explained = rollout.has_fallen_back && !rollout.service.is_empty();
    html! {
        li {
            div { (keyed(&rollout.service, phase)) }
            div {
                p {
                    @if rollout.service.is_empty() { "A service outside your scope" } @else { (link(ObjectKind::Service, &rollout.service)) }
                    @if !is_explained { @if let Some(summary) = &rollout.summary { ": " (summary) } }
                }
                @for note in &rollout.notes { p.quiet { (note) } }
                @if phase.tone != Tone::Good && !rollout.replicas.is_empty() { (replica_table(rollout)) }
            }
        }
    }
}

fn replica_table(rollout: &v1::RolloutInfo) -> Html {
    // After a fallback, "done" would read as if the replica had taken the failed version.
    let state_of = if rollout.has_fallen_back { replica_badge } else { progress_badge };
    let mut replicas: Vec<_> =
        rollout.replicas.iter().map(|replica| (state_of(replica), replica)).collect();
    replicas.sort_by(|(a_state, a), (b_state, b)| {
        a_state.tone.cmp(&b_state.tone).then_with(|| natural::compare(&a.name, &b.name))
    });
    let rows = replicas.iter().map(|(state, replica)| {
        [
            keyed(format!("{} {}", replica.node, replica.name), html! { bdi { (replica.name) } }),
            state.to_html(),
            node_link(&replica.node, &replica.hostname),
            html! { @if let Some(detail) = &replica.detail { bdi.quiet { (detail) } } },
        ]
    });
    table(["Task", "Progress", "Node", "Details"], rows, &text(""))
}
