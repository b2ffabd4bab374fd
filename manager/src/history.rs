//! Answers questions about the past from the audits of all managers.
//!
//! Each manager has all changes, but only the reads of its own nodes. Invariant: an answer names all that could be
//! missing in it, so an empty answer without gaps means "nobody".

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures::future::join_all;
use keyhole_domain::Version;
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{
    ExposedParty, ExposedVersions, Exposure, LookupIntent, Scope, State, names_node,
};
use tonic::Status;

use crate::audit::{AuditQuery, HIDDEN_SERVICES, MAX_CHANGES, OperatorReach, row_key};
use crate::authz::{Action, Authorized};
use crate::manager::Manager;
use crate::other_managers::ClusterSessions;
use crate::status::{internal, invalid};

/// How long the lines of applied changes may take to reach the file.
const LINES_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Asks all managers, and joins their answers.
pub(crate) async fn of_cluster<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    question: &v1::AuditQuestion,
    scope: &Scope,
) -> Result<v1::AuditAnswer, Status> {
    let patterns = |all: &[keyhole_state::Pattern]| all.iter().map(ToString::to_string).collect();
    let request = v1::ScopedAuditQuestion {
        question: Some(question.clone()),
        secrets: patterns(scope.secrets()),
        services: patterns(scope.services()),
    };
    let others = manager.other_managers().into_iter().map(|(member, peer)| {
        let request = request.clone();
        async move { (member, manager.peers().ask_audit(member, &peer, request).await) }
    });
    let (own, others) = tokio::join!(of_own_files(manager, by, question, scope), join_all(others));
    let needs_all = question.kind() != AuditKind::Changes
        && (question.kind() != AuditKind::Exposed || !question.actor.is_empty());
    let mut joined = v1::AuditAnswer::default();
    let mut gaps_of_each = Vec::new();
    for (member, answer) in [(manager.own.member, Ok(own?))].into_iter().chain(others) {
        let mut answer = answer.unwrap_or_else(|status| {
            tracing::debug!(member, why = status.message(), "a manager's audit is not known");
            let why = match status.code() {
                tonic::Code::Unimplemented => "runs a release before 0.3",
                _ => "does not answer",
            };
            v1::AuditAnswer { gaps: vec![gap(u64::MAX, why)], ..Default::default() }
        });
        let name = manager.view(by, |state| {
            state.members().get(&member).map(|it| format!("{} ({})", it.hostname, it.address))
        });
        let name = name.unwrap_or_else(|| member.to_string());
        answer.gaps.iter_mut().for_each(|gap| gap.why = format!("manager {name} {}", gap.why));
        joined.is_known |= answer.is_known;
        joined.rows.append(&mut answer.rows);
        gaps_of_each.push(answer.gaps);
    }
    joined.rows = merge(question.kind(), joined.rows);
    if needs_all {
        joined.gaps = gaps_of_each.concat();
        let removed = manager.view(by, |state| state.cluster().and_then(|it| it.removed_at));
        let removed = removed.filter(|at| at.0 >= question.since);
        joined
            .gaps
            .extend(removed.map(|at| gap(at.0, "a manager was removed, and its audit with it")));
    } else {
        let end = |gaps: &Vec<v1::AuditGap>| gaps.iter().map(|gap| gap.until).max();
        joined.gaps = gaps_of_each.into_iter().min_by_key(end).unwrap_or_default();
    }
    if [AuditKind::Reads, AuditKind::Unused].contains(&question.kind()) {
        joined.gaps.extend(silent_nodes(manager, by, question).await);
    }
    Ok(joined)
}

pub(crate) fn gap(until: u64, why: impl Into<String>) -> v1::AuditGap {
    v1::AuditGap { until, why: why.into() }
}

fn merge(kind: AuditKind, rows: Vec<v1::AuditRow>) -> Vec<v1::AuditRow> {
    if kind == AuditKind::Changes {
        let mut rows = rows;
        // Of two lines for one change, that of the newer release has more to say.
        rows.sort_by_key(|row| {
            (std::cmp::Reverse((row.index, row.first)), usize::MAX - row.text.len())
        });
        rows.dedup_by_key(|row| (row.index, row.first));
        rows.truncate(MAX_CHANGES);
        rows.reverse();
        return rows;
    }
    let mut merged = BTreeMap::<_, v1::AuditRow>::new();
    for row in rows {
        let known = merged.entry(row_key(&row)).or_insert_with(|| row.clone());
        known.first = known.first.min(row.first);
        known.last = known.last.max(row.last);
        known.count = known.count.max(row.count);
        known.is_in_use |= row.is_in_use;
        let versions: BTreeSet<u64> = known.versions.iter().copied().chain(row.versions).collect();
        known.versions = versions.into_iter().collect();
    }
    let mut rows: Vec<_> = merged.into_values().collect();
    rows.sort_by_key(|row| row.first);
    rows
}

/// The nodes that may have reads of which no manager knows.
async fn silent_nodes<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    question: &v1::AuditQuestion,
) -> Vec<v1::AuditGap> {
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    let mut silent = BTreeMap::<_, Vec<String>>::new();
    manager.view(by, |state| {
        for node in state.nodes().values() {
            let session = sessions.view(node.id);
            let is_old = ["0.1.", "0.2."].iter().any(|old| session.peer.version.starts_with(old));
            let why = match (session.connected, is_old || session.peer.version.is_empty()) {
                _ if !question.node.is_empty()
                    && !names_node(&question.node, node.id.as_str(), &node.hostname) =>
                {
                    continue;
                }
                (false, _) => "is not connected, and may have reads to report",
                (true, true) => "runs a release before 0.3, which reports no reads",
                (true, false) => continue,
            };
            silent.entry(why).or_default().push(node.hostname.clone());
        }
    });
    let describe = |(why, names): (&str, Vec<String>)| {
        let more = (names.len() > 1).then(|| format!(", like {} more,", names.len() - 1));
        gap(u64::MAX, format!("node {}{} {why}", names[0], more.unwrap_or_default()))
    };
    silent.into_iter().map(describe).collect()
}

/// Answers from the files of this manager.
pub(crate) async fn of_own_files<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    question: &v1::AuditQuestion,
    scope: &Scope,
) -> Result<v1::AuditAnswer, Status> {
    let _turn = manager.audit_scans.acquire().await;
    let mut query = AuditQuery::new(manager.audit.folder().into(), question.clone(), scope.clone());
    let party = match (question.node.as_str(), question.service.as_str()) {
        ("", "") => ExposedParty::Operator,
        ("", service) => ExposedParty::Service(service.to_owned()),
        (node, _) => ExposedParty::Node(node.to_owned()),
    };
    let kind = question.kind();
    let (index, walk) = manager.view(by, |state| {
        let operator = state.find_operator(&question.actor).map(|it| it.id);
        let node = || state.find_node(&question.actor, LookupIntent::Change).map(|it| it.id);
        query.actor_id = operator.or_else(|_| node()).map(|id| id.to_string()).unwrap_or_default();
        (state.index(), (kind == AuditKind::Exposed).then(|| Exposure::new(state, party.clone())))
    });
    let is_written =
        manager.wait_applied(by, index, LINES_TIMEOUT).await && manager.audit.waits().is_none();
    let scanned = tokio::task::spawn_blocking(move || -> io::Result<_> {
        let (rows, found) = match (kind, walk) {
            (_, Some(walk)) => (Vec::new(), Some(query.exposed(walk, &party, index)?)),
            (AuditKind::Changes, _) => (query.changes()?, None),
            (AuditKind::Reads | AuditKind::Unused, _) => (query.reads()?, None),
            (AuditKind::Tail, _) => return Ok((query.tail()?, None)),
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok((query.answer(rows), found))
    });
    let scanned = scanned.await.map_err(|error| internal("cannot read the audit", error))?;
    let (mut answer, found) = scanned.map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => {
            invalid("this manager does not know the question; upgrade it")
        }
        _ => internal("cannot read the audit", error),
    })?;
    if let Some((found, reach)) = found {
        let is_hidden = |it: &keyhole_state::ExposedSecret| {
            scope.has_secret_named(&it.secret, None)
                && !it.service.is_empty()
                && !scope.has_service_named(&it.service)
        };
        answer.gaps.extend(found.keys().any(is_hidden).then(|| gap(u64::MAX, HIDDEN_SERVICES)));
        answer.rows = manager.view(by, |state| exposed_rows(state, scope, found, &reach));
    }
    answer.gaps.extend((!is_written).then(|| gap(u64::MAX, "cannot write its newest lines")));
    Ok(answer)
}

fn exposed_rows(
    state: &State,
    scope: &Scope,
    found: ExposedVersions,
    reach: &OperatorReach,
) -> Vec<v1::AuditRow> {
    let mut rows = Vec::new();
    let mut add = |secret: String, id: String, service: String, why: &str, versions: Vec<u64>| {
        let named = || state.find_secret(&secret, LookupIntent::Grant).ok().map(|it| it.id);
        let known = if id.is_empty() { named() } else { id.parse().ok() };
        let mut numbers = versions.iter().filter_map(|number| Version::new(*number));
        let is_in_use = known.is_some_and(|id| numbers.any(|version| state.is_in_use(id, version)));
        if scope.has_secret_named(&secret, None)
            && (service.is_empty() || scope.has_service_named(&service))
        {
            let secret_id = known.map_or_else(|| "gone".to_owned(), |id| id.to_string());
            let text = why.to_owned();
            rows.push(v1::AuditRow {
                secret,
                secret_id,
                service,
                text,
                versions,
                is_in_use,
                ..Default::default()
            });
        }
    };
    for (exposed, versions) in found {
        add(
            exposed.secret,
            exposed.id,
            exposed.service,
            exposed.why,
            versions.into_iter().collect(),
        );
    }
    for (until, why) in
        [(reach.backup, "made a backup"), (reach.token, "saw the token for managers")]
    {
        let Some(until) = until else { continue };
        for secret in state.secrets().values().filter(|secret| secret.created_at.0 <= until) {
            let older = secret.versions.iter().filter(|(_, kept)| kept.created_at.0 <= until);
            let versions = older.map(|(version, _)| version.get()).collect();
            add(secret.name.to_string(), secret.id.to_string(), String::new(), why, versions);
        }
    }
    rows
}
