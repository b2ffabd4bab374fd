//! Shows the problems of `keyhole status`, and finds the objects that they concern.

use keyhole_proto::v1;
use keyhole_state::problems::{ProblemKind, Severity};
use maud::{Markup, html};

use super::components::{Badge, MAX_ROWS, Tone, badge, command, keyed};
use super::route::{ObjectKind, Query};
use crate::status::severity;

pub(super) fn has_kind(problem: &v1::Problem, kind: ProblemKind) -> bool {
    problem.kind == kind.as_str()
}

pub(super) fn problem_badge(problem: &v1::Problem) -> Badge {
    badge(tone(problem), title(problem))
}

fn tone(problem: &v1::Problem) -> Tone {
    match severity(problem) {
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
        Some(ProblemKind::Expired) => "expired",
        Some(ProblemKind::ManagerUnreachable) => "unreachable",
        Some(ProblemKind::NodeOffline) => "offline",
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
            | Kind::Restart
            | Kind::Rollout
            | Kind::Refused
            | Kind::NoNode,
            _,
        ) => ObjectKind::Service,
        (Kind::Unknown, _) if !problem.hostname.is_empty() => ObjectKind::Service,
        (Kind::NodeOffline | Kind::Unknown, _) | (_, "node") if !problem.name.is_empty() => {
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

/// The problems for the top of an object's page, whose tables already show old versions and rollouts.
pub(super) fn object_problems(problems: &[v1::Problem], kind: ObjectKind, name: &str) -> Markup {
    let mut problems = concerning(problems, kind, name);
    problems.retain(|problem| {
        !has_kind(problem, ProblemKind::StillInUse) && !has_kind(problem, ProblemKind::Rollout)
    });
    problem_list(&problems)
}

fn object_path(problem: &v1::Problem) -> Option<String> {
    match ProblemKind::parse(&problem.kind)? {
        ProblemKind::Unused => Some(ObjectKind::Secret.path(problem.names.first()?)),
        ProblemKind::Sync => {
            Some(Query::default().link("/secrets", "q", problem.name.trim_end_matches('*')))
        }
        _ => Some(object_kind(problem)?.path(&problem.name)),
    }
}

pub(super) fn problem_list(problems: &[&v1::Problem]) -> Markup {
    html! {
        @if !problems.is_empty() {
            ul.problems { @for problem in problems.iter().take(MAX_ROWS) { (item(problem)) } }
            @if problems.len() > MAX_ROWS { p.quiet { "Showing the worst " (MAX_ROWS) " of " (problems.len()) "." } }
        }
    }
}

fn item(problem: &v1::Problem) -> Markup {
    let v1::Problem { kind, name, hostname, text, .. } = problem;
    let severity = severity(problem).as_str();
    html! {
        li class=(severity) {
            div {
                (keyed(format!("{kind} {name} {hostname}"), badge(tone(problem), severity)))
                " " span.topic { (title(problem)) }
            }
            div {
                p {
                    @match object_path(problem) {
                        Some(path) if name.is_empty() => a href=(path) { (text) },
                        Some(path) => { a href=(path) { (name) } ": " (text) },
                        None if name.is_empty() => (text),
                        None => { b { (name) } ": " (text) },
                    }
                    ":"
                }
                (command(&problem.command))
            }
        }
    }
}
