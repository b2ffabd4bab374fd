//! Answers the questions of `keyhole audit` and of `secret access`.
//!
//! Invariant: a name that neither the state nor the audit knows is an error, and never an empty answer.

mod still_in_use;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId};
use keyhole_evidence::audit::{Gap, access_today, names_node, parse_uid};
use keyhole_evidence::questions;
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{LookupIntent, ScopedState};
use tonic::Status;

use crate::authz::{Authorized, act};
use crate::history::{self, gap};
use crate::manager::Manager;
use crate::reads::{self, Inquiry};
use crate::status::{invalid, rejected};

type Caller = Authorized<act::AskAudit>;

/// The longest name in a question, in bytes.
const MAX_NAME: usize = 512;

pub(super) async fn ask(
    manager: &Manager,
    by: &Caller,
    mut question: v1::AuditQuestion,
) -> Result<v1::AuditAnswer, Status> {
    question.secret_id.clear();
    let v1::AuditQuestion { secret, service, node, actor, .. } = &question;
    if [secret, service, node, actor].iter().any(|name| name.len() > MAX_NAME) {
        return Err(invalid(format!("a name has more than {MAX_NAME} bytes")));
    }
    let parties = [service, node, actor].iter().filter(|name| !name.is_empty()).count();
    match question.kind() {
        AuditKind::Tail => return history::of_own_files(manager, by, &question, by.scope()).await,
        AuditKind::Access => return access(manager, by, question).await,
        AuditKind::Exposed if parties != 1 => {
            return Err(invalid("give one of --node, --service and --operator"));
        }
        _ => {}
    }
    let unknown = manager.read_scoped(by, |scoped| resolve(scoped, &mut question));
    let mut answer = history::of_cluster(manager, by, &question, by.scope()).await?;
    // The rows for `unused` are about all secrets.
    let has_rows = !answer.rows.is_empty() && question.kind() != AuditKind::Unused;
    if let Some(unknown) = unknown
        && !answer.is_known
        && !has_rows
    {
        let gap = answer.gaps.first().map(|gap| format!(", which has gaps ({})", gap.why));
        return Err(Status::not_found(format!(
            "{unknown} not found, neither today nor in the audit of this period{}; check the name, or go further \
             back with --since",
            gap.unwrap_or_default()
        )));
    }
    match question.kind() {
        AuditKind::Unused => return Ok(unused(manager, by, &question, answer).await),
        AuditKind::Exposed => {
            // Managers of 0.3 do not filter these rows.
            answer.rows.retain(|row| is_wanted(&question.secret, &row.secret));
            still_in_use::complete(manager, by, &mut answer).await?;
        }
        _ => {}
    }
    Ok(answer)
}

fn is_wanted(filter: &str, name: &str) -> bool {
    filter.is_empty() || filter == name
}

/// Replaces the ids of secrets and services by their names. Returns the first name that the state does not know.
fn resolve(scoped: ScopedState<'_>, question: &mut v1::AuditQuestion) -> Option<String> {
    let state = scoped.state;
    let secret = scoped.find_secret(&question.secret, LookupIntent::Grant);
    let service =
        scoped.find_service(&question.service, LookupIntent::Grant).map(|it| it.name.to_string());
    let is_node = |text: &str| {
        state.nodes().values().any(|it| names_node(text, it.id.as_str(), &it.hostname))
    };
    let actor = question.actor.as_str();
    let is_service = scoped.find_service(actor, LookupIntent::Grant).is_ok();
    let is_uid = parse_uid(actor).is_some();
    let (kind_of_actor, is_actor) = match question.kind() {
        AuditKind::Reads => ("service, node or program", is_service || is_node(actor)),
        AuditKind::Unused => ("service", is_service),
        _ => ("operator", state.find_operator(actor).is_ok() || is_node(actor) || is_uid),
    };
    let unknown = [
        ("secret", question.secret.as_str(), secret.is_ok()),
        ("service", &question.service, service.is_ok()),
        ("node", &question.node, is_node(&question.node)),
        (kind_of_actor, &question.actor, is_actor),
    ];
    let unknown = unknown.into_iter().find(|(_, name, is_known)| !name.is_empty() && !is_known);
    let unknown = unknown.map(|(kind, name, _)| match kind {
        "secret" => format!("secret {}", keyhole_domain::shown_secret_name(name)),
        _ => format!("{kind} {name}"),
    });
    if let Ok(secret) = secret
        && secret.id.as_str() == question.secret
    {
        question.secret_id = std::mem::replace(&mut question.secret, secret.name.to_string());
    }
    question.service = service.unwrap_or_else(|_| std::mem::take(&mut question.service));
    unknown
}

/// The grants that are missing among the reads of `read`, and that no process holds.
async fn unused(
    manager: &Manager,
    by: &Caller,
    question: &v1::AuditQuestion,
    mut read: v1::AuditAnswer,
) -> v1::AuditAnswer {
    let used: BTreeSet<_> = read
        .rows
        .drain(..)
        .filter(|row| !row.is_of_earlier_secret)
        .map(|row| (row.service, row.secret))
        .collect();
    let mut unread = BTreeMap::new();
    let mut questions = BTreeMap::<SecretId, BTreeSet<NodeId>>::new();
    manager.read_scoped(by, |scoped| {
        let is_asked =
            |name: &str| is_wanted(&question.service, name) && is_wanted(&question.actor, name);
        for service in scoped.services().filter(|it| is_asked(it.name.as_str())) {
            let live = scoped.state.tasks_of_service(service.id).filter(|task| task.end.is_none());
            let tasks: BTreeSet<_> = live.map(|task| (task.id.to_string(), task.node)).collect();
            for secret in service.live_grants().filter_map(|grant| scoped.secret(grant.secret)) {
                let names = (service.name.to_string(), secret.name.to_string());
                let mut ingredients = scoped
                    .state
                    .ingredients_of(secret.id)
                    .filter_map(|input| scoped.secret(input.id));
                if !used.contains(&names)
                    && ingredients.any(|it| is_wanted(&question.secret, it.name.as_str()))
                {
                    questions
                        .entry(secret.id)
                        .or_default()
                        .extend(tasks.iter().map(|(_, node)| *node));
                    unread.insert(names, (secret.id, tasks.clone()));
                }
            }
        }
    });
    let form = v1::ReadsQuestion { with_readers: true, ..Default::default() };
    let answers = reads::gather_each(manager, &form, questions.into_iter().collect()).await;
    let answers: BTreeMap<_, _> =
        answers.into_iter().map(|(id, _, answers)| (id, answers)).collect();
    let mut unanswered = 0;
    for ((service, secret), (id, tasks)) in unread {
        let may_hold = |(task, node): &(String, NodeId)| {
            let answer = answers.get(&id)?.of_node(*node).filter(|answer| answer.complete)?;
            let mut reads = answer.reads.iter().filter(|reads| reads.task == *task);
            Some(reads.any(|reads| {
                !reads.readers.is_empty() || !reads.holders.is_empty() || !reads.checked
            }))
        };
        match tasks.iter().map(may_hold).collect::<Option<Vec<bool>>>() {
            None => unanswered += 1,
            Some(held) if held.contains(&true) => {}
            Some(_) => read.rows.push(v1::AuditRow {
                service,
                secret,
                count: tasks.len() as u64,
                ..Default::default()
            }),
        }
    }
    if unanswered > 0 {
        read.gaps.push(gap(
            Gap::ALWAYS,
            format!("{unanswered} grant(s) are left out, because their nodes do not answer"),
        ));
    }
    read
}

/// With a beginning of the period, the answer also has the services that have lost the secret since.
async fn access(
    manager: &Manager,
    by: &Caller,
    mut question: v1::AuditQuestion,
) -> Result<v1::AuditAnswer, Status> {
    let actor = std::mem::take(&mut question.actor);
    let questions = manager.read_scoped(by, |scoped| {
        let secret = scoped.find_secret(&question.secret, LookupIntent::Show);
        secret.map(|secret| questions(scoped.state, secret.id)).unwrap_or_default()
    });
    let inquiry = Inquiry::make(manager, &v1::ReadsQuestion::default(), questions).await;
    let mut rows = manager.read_scoped(by, |scoped| {
        let secret =
            scoped.find_secret(&question.secret, LookupIntent::Show).map_err(|it| rejected(&it))?;
        question.secret = secret.name.to_string();
        question.secret_id = secret.id.to_string();
        let is_machine = scoped.state.nodes().values().any(|it| it.hostname == actor)
            || scoped.state.members().values().any(|it| it.hostname == actor);
        let is_known = is_machine
            || scoped.state.operators().values().any(|it| it.name.as_str() == actor)
            || scoped.services().any(|it| it.name.as_str() == actor);
        if !actor.is_empty() && !is_known && question.since == 0 {
            return Err(Status::not_found(format!(
                "no service, node or operator has the name {actor}; check it"
            )));
        }
        let holders = inquiry.holders(scoped.state, secret);
        let rows = access_today(scoped.state, by.scope(), secret.id, &holders);
        Ok::<Vec<_>, Status>(rows.into_iter().map(history::access_row).collect())
    })?;
    let mut gaps = Vec::new();
    if question.since != 0 {
        let lost = history::of_cluster(manager, by, &question, by.scope()).await?;
        let subject = |row: &v1::AuditRow| (row.action.clone(), row.actor.clone());
        let mut listed: BTreeSet<_> = rows.iter().map(subject).collect();
        rows.extend(lost.rows.into_iter().filter(|row| listed.insert(subject(row))));
        gaps = lost.gaps;
    }
    if by.scope().is_limited() {
        gaps.push(gap(
            Gap::ALWAYS,
            "your scope hides the operators, and perhaps services and their nodes",
        ));
    }
    rows.retain(|row| is_wanted(&actor, &row.actor));
    Ok(v1::AuditAnswer { rows, gaps, ..Default::default() })
}
