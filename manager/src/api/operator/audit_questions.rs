//! Answers the questions of `keyhole audit` and of `secret access`.
//!
//! Invariant: a name that neither the state nor the audit knows is an error, and never an empty answer.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId};
use keyhole_evidence::{Effect, Holder, Reason, questions};
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{LookupIntent, ScopedState, names_node};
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
    let unknown = manager.read_scoped(by, |seen| resolve(seen, &mut question));
    // The audit would tell that a name outside the scope exists, and which results are made from it.
    let scope = by.scope();
    let is_outside = (!question.secret.is_empty() && !scope.has_secret_named(&question.secret, None))
        || (!question.service.is_empty() && !scope.has_service_named(&question.service));
    let mut answer = history::of_cluster(manager, by, &question, scope).await?;
    if let Some(unknown) =
        unknown.filter(|_| is_outside || !answer.is_known && answer.rows.is_empty())
    {
        let gap = answer.gaps.first().filter(|_| !is_outside);
        let gap = gap.map(|gap| format!(", which has gaps ({})", gap.why)).unwrap_or_default();
        return Err(Status::not_found(format!(
            "{unknown} not found, neither today nor in the audit of this period{gap}; check the name, or go further \
             back with --since"
        )));
    }
    if question.kind() == AuditKind::Unused {
        return Ok(unused(manager, by, &question, answer).await);
    }
    answer.rows.retain(|row| {
        question.kind() != AuditKind::Exposed || is_wanted(&question.secret, &row.secret)
    });
    Ok(answer)
}

fn is_wanted(filter: &str, name: &str) -> bool {
    filter.is_empty() || filter == name
}

/// Replaces the ids of secrets and services by their names. Returns the first name that the state does not know.
fn resolve(seen: ScopedState<'_>, question: &mut v1::AuditQuestion) -> Option<String> {
    let state = seen.state;
    let secret =
        seen.find_secret(&question.secret, LookupIntent::Grant).map(|it| it.name.to_string());
    let service =
        seen.find_service(&question.service, LookupIntent::Grant).map(|it| it.name.to_string());
    let is_node = |text: &str| {
        state.nodes().values().any(|it| names_node(text, it.id.as_str(), &it.hostname))
    };
    let actor = question.actor.as_str();
    let is_service = seen.find_service(actor, LookupIntent::Grant).is_ok();
    let is_uid = actor == "root"
        || actor.trim_start_matches("uid").trim_start_matches([' ', ':']).parse::<u32>().is_ok();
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
    question.secret = secret.unwrap_or_else(|_| std::mem::take(&mut question.secret));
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
    let used: BTreeSet<_> = read.rows.drain(..).map(|row| (row.service, row.secret)).collect();
    let mut unread = BTreeMap::new();
    let mut questions = BTreeMap::<SecretId, BTreeSet<NodeId>>::new();
    manager.read_scoped(by, |seen| {
        let is_asked =
            |name: &str| is_wanted(&question.service, name) && is_wanted(&question.actor, name);
        for service in seen.services().filter(|it| is_asked(it.name.as_str())) {
            let live = seen.state.tasks_of_service(service.id).filter(|task| task.end.is_none());
            let tasks: BTreeSet<_> = live.map(|task| (task.id.to_string(), task.node)).collect();
            for secret in service.live_grants().filter_map(|grant| seen.secret(grant.secret)) {
                let names = (service.name.to_string(), secret.name.to_string());
                let mut ingredients = seen.state.ingredients_of(secret.id);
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
            u64::MAX,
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
    let row = |kind: &str, name: &str, text: String| v1::AuditRow {
        action: kind.to_owned(),
        actor: name.to_owned(),
        text,
        ..Default::default()
    };
    let actor = std::mem::take(&mut question.actor);
    let questions = manager.read_scoped(by, |seen| {
        let secret = seen.find_secret(&question.secret, LookupIntent::Show);
        secret.map(|secret| questions(seen.state, secret.id)).unwrap_or_default()
    });
    let inquiry = Inquiry::make(manager, &v1::ReadsQuestion::default(), questions).await;
    let mut rows = manager.read_scoped(by, |seen| {
        let secret =
            seen.find_secret(&question.secret, LookupIntent::Show).map_err(|it| rejected(&it))?;
        question.secret = secret.name.to_string();
        let is_machine = seen.state.nodes().values().any(|it| it.hostname == actor)
            || seen.state.members().values().any(|it| it.hostname == actor);
        let is_known = is_machine
            || seen.state.operators().values().any(|it| it.name.as_str() == actor)
            || seen.services().any(|it| it.name.as_str() == actor);
        if !actor.is_empty() && !is_known && question.since == 0 {
            return Err(Status::not_found(format!(
                "no service, node or operator has the name {actor}; check it"
            )));
        }
        let access = seen.state.access(secret.id);
        let mut rows = Vec::new();
        for (service, carrier) in
            access.services.iter().filter(|(it, _)| seen.service(it.id).is_some())
        {
            let text = match seen.secret(carrier.id) {
                Some(carrier) if carrier.id == secret.id => "has a grant".to_owned(),
                Some(carrier) => format!("has a grant of {}", carrier.name),
                None => "has a grant of a template's result".to_owned(),
            };
            rows.push(row("service", service.name.as_str(), text));
        }
        let mut nodes = BTreeMap::<_, BTreeSet<&str>>::new();
        for (node, service) in access.nodes.iter().filter(|(_, it)| seen.service(it.id).is_some()) {
            nodes.entry((&node.hostname, node.id)).or_default().insert(service.name.as_str());
        }
        for ((hostname, _), services) in nodes {
            rows.push(row(
                "node",
                hostname,
                format!("may run {}", Vec::from_iter(services).join(", ")),
            ));
        }
        let holders = inquiry.holders(seen.state, secret);
        for (hostname, text) in holders_without_grant(seen, &holders) {
            rows.push(row("node", hostname, text));
        }
        for (operator, way) in access.operators.iter().filter(|_| !by.scope().is_limited()) {
            rows.push(row("operator", operator.name.as_str(), format!("{}: {way}", operator.role)));
        }
        for member in seen.state.members().values().filter(|member| member.voter) {
            rows.push(row(
                "manager",
                &member.hostname,
                "root and the group keyhole are admins".to_owned(),
            ));
        }
        Ok::<_, Status>(rows)
    })?;
    let mut gaps = Vec::new();
    if question.since != 0 {
        question.set_kind(AuditKind::Changes);
        let changes = history::of_cluster(manager, by, &question, by.scope()).await?;
        for change in changes.rows.iter().filter(|it| it.outcome == "done") {
            let dropped = format!("dropped input {}", question.secret);
            if change.text.split([':', ';']).any(|detail| detail.trim() == dropped) {
                let result = change.text.split(' ').next().unwrap_or_default();
                rows.push(row(
                    "template",
                    result,
                    format!("had it as an input, which {} dropped", change.actor),
                ));
            }
            for (end, _) in change.text.match_indices(": revoked ") {
                let service = change.text[..end].rsplit(' ').next().unwrap_or_default();
                if !rows.iter().any(|row| row.action == "service" && row.actor == service) {
                    rows.push(row(
                        "service",
                        service,
                        format!("had a grant, which {} revoked", change.actor),
                    ));
                }
            }
        }
        gaps = changes.gaps;
    }
    if by.scope().is_limited() {
        gaps.push(gap(
            u64::MAX,
            "your scope hides the operators, and perhaps services and their nodes",
        ));
    }
    rows.retain(|row| is_wanted(&actor, &row.actor));
    Ok(v1::AuditAnswer { rows, gaps, ..Default::default() })
}

/// The nodes that may still have a secret for a service that may no longer get it there, each with the reason.
fn holders_without_grant<'a>(seen: ScopedState<'a>, holders: &[Holder]) -> Vec<(&'a str, String)> {
    let mut reasons = BTreeMap::new();
    for holder in holders {
        let Some(node) = holder.node.and_then(|node| seen.state.nodes().get(&node)) else {
            continue;
        };
        let is_entitled = |service| seen.state.is_entitled(node.id, service, holder.carrier);
        if keyhole_evidence::Caller::Access.effect(&holder.reason) == Effect::Ignored
            || holder.service_id.is_some_and(is_entitled)
            || !seen.has_service_named(&holder.service)
        {
            continue;
        }
        let place = (node.hostname.as_str(), node.id, holder.service.as_str());
        if matches!(holder.reason, Reason::Revocation { .. } | Reason::File) {
            reasons.insert(place, "has not confirmed the revocation for");
        } else {
            reasons.entry(place).or_insert("may still have it in a process of");
        }
    }
    let rows = reasons.into_iter();
    rows.map(|((hostname, _, service), why)| (hostname, format!("{why} {service}"))).collect()
}
