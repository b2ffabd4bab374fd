//! Runs a query on the audit logs of all managers, and merges the results.
//!
//! Every manager logs all changes, but only its own nodes' reads and the requests that it received.
//!
//! Invariant: an answer lists everything that could be missing from it as a *gap*, so an empty
//! answer without gaps means "nobody".

mod local;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use keyhole_audit::{Gap, MAX_CHANGES, TOO_MANY_CHANGES, end_of_day, matches_node, start_of_day};
use keyhole_domain::PREVIOUS_LEVEL;
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{Pattern, Scope, parse_uid};
use tonic::Status;

pub(crate) use local::{access_row, query_local};

use crate::authz::AuthorizedCaller;
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;

const UNREACHABLE: &str = "is unreachable";

pub(crate) async fn query_cluster(
    manager: &Manager,
    by: &AuthorizedCaller,
    query: &v1::AuditQuestion,
    scope: &Scope,
) -> Result<v1::AuditAnswer, Status> {
    let request = v1::ScopedAuditQuestion {
        question: Some(query.clone()),
        secrets: scope.secrets().iter().map(Pattern::to_string).collect(),
        services: scope.services().iter().map(Pattern::to_string).collect(),
    };
    let others = manager.other_managers().into_iter().map(|(member, peer)| {
        let request = request.clone();
        async move {
            let answer = manager.peers().query_audit(member, &peer, request).await;
            (member, answer_or_gap(member, answer))
        }
    });
    let (own, others) = tokio::join!(query_local(manager, by, query, scope), join_all(others));
    let mut merged = v1::AuditAnswer::default();
    let mut gaps_by_manager = Vec::new();
    let mut creations = Vec::new();
    for (member, mut answer) in [(manager.own.member, own?)].into_iter().chain(others) {
        let name = manager.view(by, |state| match state.members().get(&member) {
            Some(member) => format!("{} ({})", member.hostname, member.address),
            None => member.to_string(),
        });
        // Such a request has changed nothing, so the list of changes is still complete.
        if query.kind() == AuditKind::Changes
            && !needs_all_managers(query)
            && answer.gaps.iter().any(|gap| gap.why == UNREACHABLE)
        {
            merged.notes.push(format!(
                "manager {name} is unreachable, so comparisons and refused requests may be missing"
            ));
        }
        for gap in &mut answer.gaps {
            gap.why = format!("manager {name} {}", gap.why);
        }
        creations.extend(answer.operator_created_at);
        merged.is_known |= answer.is_known;
        merged.rows.append(&mut answer.rows);
        if merged.notes.is_empty() {
            merged.notes = answer.notes;
        }
        gaps_by_manager.push(answer.gaps);
    }
    merged.gaps = remaining_gaps(query, gaps_by_manager);
    merged.gaps.extend(removed_manager_gap(manager, by, query, creations.into_iter().min()));
    let is_about_person = query.kind() == AuditKind::Exposed && parse_uid(&query.actor).is_some();
    if is_about_reads(query) || is_about_person {
        merged.gaps.extend(silent_node_gaps(manager, by, query).await);
    }
    match query.kind() {
        AuditKind::Changes => merge_changes(&mut merged),
        kind => merged.rows = merge_rows(kind, merged.rows),
    }
    Ok(merged)
}

pub(crate) fn gap(until: u64, reason: impl Into<String>) -> v1::AuditGap {
    v1::AuditGap { until, why: reason.into(), only_changes: false }
}

fn is_about_reads(query: &v1::AuditQuestion) -> bool {
    matches!(query.kind(), AuditKind::Reads | AuditKind::Unused)
}

/// Whether the answer depends on events that only one manager logs.
fn needs_all_managers(query: &v1::AuditQuestion) -> bool {
    is_about_reads(query) || !query.actor.is_empty()
}

/// Replaces a peer's failed answer with a gap.
fn answer_or_gap(member: u64, answer: Result<v1::AuditAnswer, Status>) -> v1::AuditAnswer {
    answer.unwrap_or_else(|status| {
        tracing::debug!(member, why = status.message(), "cannot query a manager's audit log");
        v1::AuditAnswer { gaps: vec![gap(Gap::ALWAYS, UNREACHABLE)], ..Default::default() }
    })
}

/// The gaps that no other manager's log covers. For changes, the longest complete log is enough.
fn remaining_gaps(
    query: &v1::AuditQuestion,
    gaps_by_manager: Vec<Vec<v1::AuditGap>>,
) -> Vec<v1::AuditGap> {
    let mut gaps = Vec::new();
    if needs_all_managers(query) {
        gaps.extend(gaps_by_manager.iter().flatten().filter(|gap| !gap.only_changes).cloned());
    }
    if !is_about_reads(query) {
        let mut best = gaps_by_manager
            .into_iter()
            .min_by_key(|gaps| gaps.iter().map(|gap| gap.until).max())
            .unwrap_or_default();
        best.retain(|gap| !gaps.contains(gap));
        gaps.append(&mut best);
    }
    gaps
}

fn removed_manager_gap(
    manager: &Manager,
    by: &AuthorizedCaller,
    query: &v1::AuditQuestion,
    operator_created_at: Option<u64>,
) -> Option<v1::AuditGap> {
    let removed_at = manager.view(by, |state| state.cluster()?.removed_at)?.0;
    let (since, until, missing) = if is_about_reads(query) {
        (start_of_day(query.since), end_of_day(removed_at), "the reads that nodes reported to it")
    } else if query.kind() == AuditKind::Exposed {
        // An operator still knows what they have learned before the period.
        (
            operator_created_at.unwrap_or(0),
            removed_at,
            "unchanged values that were sent to it, and backups from it that were not completed",
        )
    } else {
        (query.since, removed_at, "the requests to it that changed nothing")
    };
    if !needs_all_managers(query) || removed_at < since {
        return None;
    }
    Some(gap(until, format!("a manager was removed, and only its own audit log has {missing}")))
}

/// Keeps one row per change, oldest first.
fn merge_changes(answer: &mut v1::AuditAnswer) {
    let rows = &mut answer.rows;
    // Keep the longest row of each change: newer releases log more detail.
    rows.sort_by_key(|row| Reverse((row.index, row.first, row.text.len())));
    rows.dedup_by_key(|row| (row.index, row.first));
    if let Some(first_omitted) = rows.get(MAX_CHANGES) {
        answer.gaps.push(gap(first_omitted.first, format!("the cluster {TOO_MANY_CHANGES}")));
    }
    rows.truncate(MAX_CHANGES);
    rows.reverse();
}

/// Merges the rows that differ only in their times, counts and, unless they are reads, versions.
fn merge_rows(kind: AuditKind, rows: Vec<v1::AuditRow>) -> Vec<v1::AuditRow> {
    let mut merged = BTreeMap::<_, v1::AuditRow>::new();
    for row in rows {
        let version = if kind == AuditKind::Reads { row.versions.first().copied() } else { None };
        let subject = [&row.secret, &row.secret_id, &row.service, &row.node_id].map(String::clone);
        let rest =
            [&row.program, &row.outcome, &row.action, &row.actor, &row.text].map(String::clone);
        let entry = merged.entry((subject, version, rest)).or_insert_with(|| row.clone());
        entry.first = entry.first.min(row.first);
        entry.last = entry.last.max(row.last);
        entry.count = entry.count.max(row.count);
        entry.is_in_use |= row.is_in_use;
        let versions: BTreeSet<u64> = entry.versions.iter().copied().chain(row.versions).collect();
        entry.versions = versions.into_iter().collect();
    }
    let mut rows: Vec<_> = merged.into_values().collect();
    rows.sort_by_key(|row| row.first);
    rows
}

/// Reports the nodes that may have unreported reads, with one gap per reason.
async fn silent_node_gaps(
    manager: &Manager,
    by: &AuthorizedCaller,
    query: &v1::AuditQuestion,
) -> Vec<v1::AuditGap> {
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    let mut silent = BTreeMap::<_, Vec<String>>::new();
    manager.view(by, |state| {
        for node in state.nodes().values().filter(|node| node.shut_down_at.is_none()) {
            if !query.node.is_empty()
                && !matches_node(&query.node, node.id.as_str(), &node.hostname)
            {
                continue;
            }
            let session = sessions.view(node.id);
            let reason = if !session.connected {
                "is offline, and may have unreported reads"
            } else if session.peer.level < PREVIOUS_LEVEL {
                "runs a release that is too old, and may not report all reads"
            } else {
                continue;
            };
            silent.entry(reason).or_default().push(node.hostname.clone());
        }
    });
    let mut gaps = Vec::new();
    for (reason, names) in silent {
        let text = match names.len() - 1 {
            0 => format!("node {} {reason}", names[0]),
            more => format!("node {} (like {more} more) {reason}", names[0]),
        };
        gaps.push(gap(Gap::ALWAYS, text));
    }
    gaps
}
