//! Shows the problems of `keyhole status`, and finds the objects that they concern.

use keyhole_proto::v1;
use keyhole_state::problems::{ProblemKind, Severity};
use maud::{Html, html};

use super::components::{Badge, MAX_ROWS, Tone, badge, command, keyed};
use super::route::{ObjectKind, Query};
use crate::status::{Incident, severity};

pub(super) fn has_kind(problem: &v1::Problem, kind: ProblemKind) -> bool {
    problem.kind == kind.as_str()
}

pub(super) fn problem_badge(problem: &v1::Problem) -> Badge {
    badge(if problem.is_progress { Tone::Busy } else { tone(severity(problem)) }, title(problem))
}

fn tone(severity: Severity) -> Tone {
    match severity {
        Severity::Critical => Tone::Critical,
        Severity::Warning => Tone::Warning,
        Severity::Note => Tone::Plain,
    }
}

/// Scripts depend on the labels of `keyhole status`, but the web UI can use clearer ones.
fn title(problem: &v1::Problem) -> String {
    let title = match ProblemKind::parse(&problem.kind) {
        Some(ProblemKind::Locked) => "locked",
        Some(ProblemKind::NoQuorum) => "no quorum",
        Some(ProblemKind::NextStart) => "cannot restart",
        Some(ProblemKind::NoFiles) => "secrets missing",
        Some(ProblemKind::TasksFailing) => "tasks failing",
        Some(ProblemKind::Restart) => "rollout stuck",
        Some(ProblemKind::Mismatch) => "key mismatch",
        Some(ProblemKind::Refused) => "start refused",
        Some(ProblemKind::Rollout) => "rolling out",
        Some(ProblemKind::Expired | ProblemKind::OperatorExpired) => "expired",
        Some(ProblemKind::ManagerUnreachable) => "unreachable",
        Some(ProblemKind::NodeOffline | ProblemKind::NodeLeaving) => "offline",
        Some(ProblemKind::Unknown) => "unknown",
        Some(ProblemKind::Rotation) => "rotation stuck",
        Some(ProblemKind::Canary) => "canary",
        Some(ProblemKind::Store) => "database keys",
        Some(ProblemKind::StillInUse) => "old version in use",
        Some(ProblemKind::RootCa) => "root CA",
        Some(ProblemKind::ExpiresSoon) => "expires soon",
        _ => return problem.heading.to_lowercase(),
    };
    title.to_owned()
}

/// The kind of object that the problem's name refers to. Managers and operators have no page.
fn object_kind(problem: &v1::Problem) -> Option<ObjectKind> {
    use ProblemKind as Kind;
    Some(match (Kind::parse(&problem.kind)?, problem.subject.as_str()) {
        (Kind::StillInUse | Kind::Rotation | Kind::NoLogin | Kind::Canary | Kind::Mismatch, _)
        | (_, "secret") => ObjectKind::Secret,
        (
            Kind::NoFiles
            | Kind::TasksFailing
            | Kind::Fallback
            | Kind::LateOpen
            | Kind::JobFailed
            | Kind::Restart
            | Kind::Rollout
            | Kind::Refused
            | Kind::NoNode,
            _,
        ) => ObjectKind::Service,
        (Kind::Unknown, _) if !problem.hostname.is_empty() => ObjectKind::Service,
        (Kind::NodeOffline | Kind::NodeLeaving | Kind::Unknown, _) | (_, "node")
            if !problem.name.is_empty() =>
        {
            ObjectKind::Node
        }
        _ => return None,
    })
}

/// The objects of one kind that a problem concerns. A problem of a secret also concerns its services,
/// and the other way round.
pub(super) fn affected(problem: &v1::Problem, kind: ObjectKind) -> &[String] {
    match (object_kind(problem), kind) {
        (Some(own), _) if own == kind => std::slice::from_ref(&problem.name),
        (Some(ObjectKind::Secret), ObjectKind::Service)
        | (Some(ObjectKind::Service), ObjectKind::Secret) => &problem.names,
        _ => &[],
    }
}

/// The problems of one object, worst first.
pub(super) fn concerning<'a>(
    problems: &'a [v1::Problem],
    kind: ObjectKind,
    name: &str,
) -> Vec<&'a v1::Problem> {
    problems
        .iter()
        .filter(|problem| affected(problem, kind).iter().any(|object| object == name))
        .collect()
}

/// The incidents for the top of an object's page, whose tables already show old versions and rollouts.
pub(super) fn object_problems(problems: &[v1::Problem], kind: ObjectKind, name: &str) -> Html {
    let is_in_table = |problem| {
        has_kind(problem, ProblemKind::StillInUse) || has_kind(problem, ProblemKind::Rollout)
    };
    let mut incidents = Incident::all_in(problems);
    incidents.retain(|incident| {
        let mut objects = incident.problems().flat_map(|problem| affected(problem, kind));
        objects.any(|object| object == name) && !incident.problems().all(is_in_table)
    });
    incident_list(&incidents)
}

fn object_path(problem: &v1::Problem) -> Option<String> {
    match ProblemKind::parse(&problem.kind)? {
        ProblemKind::Unused => Some("/secrets?unused=true".to_owned()),
        ProblemKind::Sync => {
            Some(Query::default().link("/secrets", "q", problem.name.trim_end_matches('*')))
        }
        ProblemKind::SameName => Some(Query::default().link("/nodes", "q", &problem.name)),
        _ if problem.name.is_empty() => None,
        _ => Some(object_kind(problem)?.path(&problem.name)),
    }
}

pub(super) fn incident_list(incidents: &[Incident<'_>]) -> Html {
    html! {
        @if !incidents.is_empty() {
            ul.problems { @for incident in incidents.iter().take(MAX_ROWS) { (item(incident)) } }
            @if incidents.len() > MAX_ROWS {
                p.quiet { "Showing the worst " (MAX_ROWS) " of " (incidents.len()) "." }
            }
        }
    }
}

fn item(incident: &Incident<'_>) -> Html {
    let v1::Problem { kind, name, hostname, text, .. } = incident.cause;
    let severity = incident.severity();
    let state = if incident.is_progress() {
        badge(Tone::Busy, "in progress")
    } else {
        badge(tone(severity), severity.as_str())
    };
    html! {
        li class=(severity.as_str()) {
            div {
                (keyed(format!("{kind} {name} {hostname}"), state))
                " " span.topic { (title(incident.cause)) }
            }
            div {
                p { (sentence(incident.cause, text)) ":" }
                (command(&incident.cause.command))
                @for (problem, effect) in incident.effects() {
                    p.effect { (sentence(problem, &effect)) }
                }
            }
        }
    }
}

fn sentence(problem: &v1::Problem, text: &str) -> Html {
    let name = &problem.name;
    html! {
        @match object_path(problem) {
            Some(path) if name.is_empty() => a href=(path) { (text) },
            Some(path) => { a href=(path) { (name) } ": " (text) },
            None if name.is_empty() => (text),
            None => { b { (name) } ": " (text) },
        }
    }
}
