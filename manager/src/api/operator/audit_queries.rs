//! Answers the queries of `keyhole audit` and `secret access`.
//!
//! Invariant: a name that is in neither the state nor the audit log is an error, never an empty answer.

mod still_in_use;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_audit::{Gap, NEW_GRANT, current_access, matches_node};
use keyhole_domain::{NodeId, SecretId, TaskId};
use keyhole_evidence::nodes_to_poll;
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{LookupIntent, ScopedState, parse_uid};
use tonic::Status;

use crate::audit_query::{self, gap};
use crate::authz::{Authorized, act};
use crate::manager::Manager;
use crate::node_reports::{self, HolderReports};
use crate::status::{invalid, rejected};

type By = Authorized<act::AskAudit>;

const MAX_NAME_BYTES: usize = 512;

pub(super) async fn query(
    manager: &Manager,
    by: &By,
    mut query: v1::AuditQuestion,
) -> Result<v1::AuditAnswer, Status> {
    query.secret_id.clear();
    let v1::AuditQuestion { secret, service, node, actor, .. } = &query;
    if [secret, service, node, actor].iter().any(|name| name.len() > MAX_NAME_BYTES) {
        return Err(invalid(format!("a name has more than {MAX_NAME_BYTES} bytes")));
    }
    let parties = [service, node, actor].iter().filter(|name| !name.is_empty()).count();
    match query.kind() {
        AuditKind::Tail => return audit_query::query_local(manager, by, &query, by.scope()).await,
        AuditKind::Access => return access(manager, by, query).await,
        AuditKind::Exposed if parties != 1 => {
            return Err(invalid("specify exactly one of --node, --service and --operator"));
        }
        _ => {}
    }

    let unknown = manager.read_scoped(by, |scoped| resolve_names(scoped, &mut query));
    let mut answer = audit_query::query_cluster(manager, by, &query, by.scope()).await?;
    // The rows for `unused_grants` are about all secrets.
    let has_rows = !answer.rows.is_empty() && query.kind() != AuditKind::Unused;
    if let Some(unknown) = unknown
        && !answer.is_known
        && !has_rows
    {
        let gap = answer.gaps.first().map(|gap| format!(", which has gaps ({})", gap.why));
        let other_names = if query.actor.contains('@') {
            ". The person may have logged in here only with an earlier address, so also try that, or \
             their subject ('sub') at the provider"
        } else if !query.actor.is_empty() && query.kind() != AuditKind::Unused {
            ". For a local user, give the uid, which 'id -u NAME' prints"
        } else {
            ""
        };
        return Err(Status::not_found(format!(
            "{unknown} not found in the cluster or in the audit log for this period{}; check the \
             name, or go further back with --since{other_names}",
            gap.unwrap_or_default()
        )));
    }

    match query.kind() {
        AuditKind::Unused => return Ok(unused_grants(manager, by, &query, answer).await),
        AuditKind::Exposed => still_in_use::complete(manager, by, &mut answer).await?,
        _ => {}
    }
    Ok(answer)
}

fn matches_filter(filter: &str, name: &str) -> bool {
    filter.is_empty() || filter == name
}

/// Replaces the ids of secrets and services with their names. Returns the first unknown name.
fn resolve_names(scoped: ScopedState<'_>, query: &mut v1::AuditQuestion) -> Option<String> {
    let state = scoped.state;
    let secret = scoped.find_secret(&query.secret, LookupIntent::Grant);
    let service = scoped
        .find_service(&query.service, LookupIntent::Grant)
        .map(|service| service.name.to_string());
    let is_node = |text: &str| {
        state.nodes().values().any(|node| matches_node(text, node.id.as_str(), &node.hostname))
    };
    let actor = query.actor.as_str();
    let is_service = scoped.find_service(actor, LookupIntent::Grant).is_ok();
    let is_uid = parse_uid(actor).is_some();
    let (kind_of_actor, is_actor) = match query.kind() {
        AuditKind::Reads => ("service, node or program", is_service || is_node(actor) || is_uid),
        AuditKind::Unused => ("service", is_service),
        _ => ("operator", state.find_operator(actor).is_ok() || is_node(actor) || is_uid),
    };

    let names = [
        ("secret", query.secret.as_str(), secret.is_ok()),
        ("service", &query.service, service.is_ok()),
        ("node", &query.node, is_node(&query.node)),
        (kind_of_actor, &query.actor, is_actor),
    ];
    let unknown = names.into_iter().find(|(_, name, is_known)| !name.is_empty() && !is_known).map(
        |(kind, name, _)| match kind {
            "secret" => format!("secret {}", keyhole_domain::redact_secret_name(name)),
            _ => format!("{kind} {name}"),
        },
    );

    if let Ok(secret) = secret
        && secret.id.as_str() == query.secret
    {
        query.secret_id = std::mem::replace(&mut query.secret, secret.name.to_string());
    }
    if let Ok(name) = service {
        query.service = name;
    }
    unknown
}

/// Replaces the reads in `answer` with the grants that are as old as the period, were not read in it,
/// and that no process holds.
async fn unused_grants(
    manager: &Manager,
    by: &By,
    query: &v1::AuditQuestion,
    mut answer: v1::AuditAnswer,
) -> v1::AuditAnswer {
    let (mut used, mut young) = (BTreeSet::new(), BTreeSet::new());
    for row in answer.rows.drain(..).filter(|row| !row.is_of_earlier_secret) {
        let grants = if row.outcome == NEW_GRANT { &mut young } else { &mut used };
        grants.insert((row.service, row.secret));
    }
    let mut unread = manager.read_scoped(by, |scoped| unread_grants(scoped, query, &used));
    let skipped = unread.extract_if(.., |names, _| young.contains(names)).count();
    if skipped > 0 {
        answer.notes.push(format!(
            "{skipped} unread grant(s) are younger than the period, and not listed; --since sets a shorter one"
        ));
    }

    let mut polls = BTreeMap::<SecretId, BTreeSet<NodeId>>::new();
    for grant in unread.values() {
        polls.entry(grant.secret).or_default().extend(grant.tasks.iter().map(|(_, node)| *node));
    }
    let request = v1::ReadsQuestion { with_readers: true, ..Default::default() };
    let answers =
        node_reports::poll_per_secret(manager, &request, polls.into_iter().collect()).await;
    let answers: BTreeMap<_, _> =
        answers.into_iter().map(|(id, _, answers)| (id, answers)).collect();

    let mut unanswered = 0;
    for ((service, secret), UnreadGrant { secret: id, tasks }) in unread {
        let held: Option<Vec<bool>> = tasks
            .iter()
            .map(|(task, node)| may_hold(answers.get(&id)?.get(*node)?, *task))
            .collect();
        match held {
            None => unanswered += 1,
            Some(held) if held.contains(&true) => {}
            Some(_) => answer.rows.push(v1::AuditRow {
                service,
                secret,
                count: tasks.len() as u64,
                ..Default::default()
            }),
        }
    }
    if unanswered > 0 {
        answer.gaps.push(gap(
            Gap::ALWAYS,
            format!("{unanswered} grant(s) are omitted because their nodes did not respond"),
        ));
    }
    answer
}

struct UnreadGrant {
    secret: SecretId,
    /// The running tasks of the service.
    tasks: Vec<(TaskId, NodeId)>,
}

/// The grants that match the query and are not in `used`, by the names of service and secret.
fn unread_grants(
    scoped: ScopedState<'_>,
    query: &v1::AuditQuestion,
    used: &BTreeSet<(String, String)>,
) -> BTreeMap<(String, String), UnreadGrant> {
    let mut unread = BTreeMap::new();
    for service in scoped.services() {
        let name = service.name.as_str();
        if !matches_filter(&query.service, name) || !matches_filter(&query.actor, name) {
            continue;
        }
        let live = scoped.state.tasks_of_service(service.id).running();
        let tasks: Vec<_> = live.map(|task| (task.id, task.node)).collect();
        for secret in service.live_grants().filter_map(|grant| scoped.secret(grant.secret)) {
            let names = (service.name.to_string(), secret.name.to_string());
            let mut ingredients = scoped
                .state
                .secret_and_inputs(secret.id)
                .filter_map(|input| scoped.secret(input.id));
            if !used.contains(&names)
                && ingredients.any(|input| matches_filter(&query.secret, input.name.as_str()))
            {
                unread.insert(names, UnreadGrant { secret: secret.id, tasks: tasks.clone() });
            }
        }
    }
    unread
}

/// Whether a process of `task` may hold the secret. `None` if the node's answer is incomplete.
fn may_hold(answer: &v1::ReadsAnswer, task: TaskId) -> Option<bool> {
    if !answer.complete {
        return None;
    }
    let mut reads = answer.reads.iter().filter(|reads| reads.task == task.as_str());
    Some(
        reads.any(|reads| !reads.readers.is_empty() || !reads.holders.is_empty() || !reads.checked),
    )
}

/// Lists who has access to a secret. With `--since`, includes the services that have since lost it.
async fn access(
    manager: &Manager,
    by: &By,
    mut query: v1::AuditQuestion,
) -> Result<v1::AuditAnswer, Status> {
    let actor = std::mem::take(&mut query.actor);
    let poll_targets = manager.read_scoped(by, |scoped| {
        let secret = scoped.find_secret(&query.secret, LookupIntent::Show);
        secret.map(|secret| nodes_to_poll(scoped.state, secret.id)).unwrap_or_default()
    });
    let holder_reports =
        HolderReports::gather(manager, &v1::ReadsQuestion::default(), poll_targets).await;

    let mut rows = manager.read_scoped(by, |scoped| {
        let secret =
            scoped.find_secret(&query.secret, LookupIntent::Show).map_err(|e| rejected(&e))?;
        query.secret = secret.name.to_string();
        query.secret_id = secret.id.to_string();
        if !actor.is_empty() && !is_known_actor(scoped, &actor) && query.since == 0 {
            return Err(Status::not_found(format!(
                "no service, node or operator is named {actor}; check the name"
            )));
        }
        let holders = holder_reports.holders(scoped.state, secret);
        let rows = current_access(scoped.state, by.scope(), secret.id, &holders);
        Ok::<Vec<_>, Status>(rows.into_iter().map(audit_query::access_row).collect())
    })?;

    let mut gaps = Vec::new();
    if query.since != 0 {
        let lost = audit_query::query_cluster(manager, by, &query, by.scope()).await?;
        let subject = |row: &v1::AuditRow| (row.action.clone(), row.actor.clone());
        let mut listed: BTreeSet<_> = rows.iter().map(subject).collect();
        rows.extend(lost.rows.into_iter().filter(|row| listed.insert(subject(row))));
        gaps = lost.gaps;
    }
    if by.scope().is_limited() {
        gaps.push(gap(
            Gap::ALWAYS,
            "your scope hides the operators, and may hide services and their nodes",
        ));
    }
    rows.retain(|row| matches_filter(&actor, &row.actor));
    Ok(v1::AuditAnswer { rows, gaps, ..Default::default() })
}

fn is_known_actor(scoped: ScopedState<'_>, name: &str) -> bool {
    let state = scoped.state;
    state.nodes().values().any(|node| node.hostname == name)
        || state.members().values().any(|member| member.hostname == name)
        || state.operators().values().any(|operator| operator.name.as_str() == name)
        || scoped.services().any(|service| service.name.as_str() == name)
}
