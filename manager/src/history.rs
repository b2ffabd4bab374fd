//! Answers questions about the past from the audits of all managers.
//!
//! Each manager has all changes, but only the reads of its own nodes and the requests that it was sent.
//! Invariant: an answer names all that could be missing in it, so an empty answer without gaps means "nobody".

mod own_files;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use keyhole_evidence::audit::{
    Gap, MAX_CHANGES, READS_LEVEL, TOO_MANY_CHANGES, day_start, end_of_day, names_node,
};
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{Pattern, Scope};
use tonic::{Code, Status};

pub(crate) use own_files::{access_row, of_own_files};

use crate::authz::{Action, Authorized};
use crate::manager::Manager;
use crate::other_managers::ClusterSessions;

const OLDER_RELEASE: &str = "runs a release before 0.4, which cannot answer this question";

/// Asks all managers, and joins their answers.
pub(crate) async fn of_cluster<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    question: &v1::AuditQuestion,
    scope: &Scope,
) -> Result<v1::AuditAnswer, Status> {
    let patterns = |all: &[Pattern]| all.iter().map(ToString::to_string).collect();
    let request = v1::ScopedAuditQuestion {
        question: Some(question.clone()),
        secrets: patterns(scope.secrets()),
        services: patterns(scope.services()),
    };
    let others = manager.other_managers().into_iter().map(|(member, peer)| {
        let request = request.clone();
        async move {
            let answer = manager.peers().ask_audit(member, &peer, request).await;
            (member, usable_part(member, answer, question, scope))
        }
    });
    let (own, others) = tokio::join!(of_own_files(manager, by, question, scope), join_all(others));
    let mut joined = v1::AuditAnswer::default();
    let mut gaps_of_each = Vec::new();
    for (member, mut answer) in [(manager.own.member, own?)].into_iter().chain(others) {
        let name = manager.view(by, |state| {
            let known = state.members().get(&member)?;
            Some(format!("{} ({})", known.hostname, known.address))
        });
        let name = name.unwrap_or_else(|| member.to_string());
        answer.gaps.iter_mut().for_each(|gap| gap.why = format!("manager {name} {}", gap.why));
        joined.is_known |= answer.is_known;
        joined.rows.append(&mut answer.rows);
        if joined.notes.is_empty() {
            joined.notes = answer.notes;
        }
        gaps_of_each.push(answer.gaps);
    }
    joined.gaps = remaining_gaps(question, gaps_of_each);
    joined.gaps.extend(removed_manager(manager, by, question));
    if is_about_reads(question) {
        joined.gaps.extend(silent_nodes(manager, by, question).await);
    }
    match question.kind() {
        AuditKind::Changes => merge_changes(&mut joined),
        kind => joined.rows = merge_rows(kind, joined.rows),
    }
    Ok(joined)
}

pub(crate) fn gap(until: u64, why: impl Into<String>) -> v1::AuditGap {
    v1::AuditGap { until, why: why.into(), only_changes: false }
}

fn is_about_reads(question: &v1::AuditQuestion) -> bool {
    [AuditKind::Reads, AuditKind::Unused].contains(&question.kind())
}

/// Whether the answer needs lines that only one manager has.
fn needs_all_managers(question: &v1::AuditQuestion) -> bool {
    is_about_reads(question) || !question.actor.is_empty()
}

/// What another manager's answer is worth.
fn usable_part(
    member: u64,
    answer: Result<v1::AuditAnswer, Status>,
    question: &v1::AuditQuestion,
    scope: &Scope,
) -> v1::AuditAnswer {
    let why = match answer {
        Ok(answer) if answer.is_from_events => return answer,
        // Release 0.3 applied a scope to its sentences, and missed some names.
        Ok(_) if scope.is_limited() => OLDER_RELEASE,
        Ok(mut answer) => {
            // It also missed some ways in which an operator redirects secrets.
            if question.kind() == AuditKind::Exposed && !question.actor.is_empty() {
                answer
                    .gaps
                    .push(v1::AuditGap { only_changes: true, ..gap(Gap::ALWAYS, OLDER_RELEASE) });
            }
            return answer;
        }
        Err(status) => {
            tracing::debug!(member, why = status.message(), "a manager's audit is not known");
            match status.code() {
                Code::Unimplemented => "runs a release before 0.3",
                Code::InvalidArgument => OLDER_RELEASE,
                _ => "does not answer",
            }
        }
    };
    v1::AuditAnswer { gaps: vec![gap(Gap::ALWAYS, why)], ..Default::default() }
}

/// For the changes, the manager with the longest complete history is enough.
fn remaining_gaps(
    question: &v1::AuditQuestion,
    of_each: Vec<Vec<v1::AuditGap>>,
) -> Vec<v1::AuditGap> {
    let mut gaps = Vec::new();
    if needs_all_managers(question) {
        gaps.extend(of_each.iter().flatten().filter(|gap| !gap.only_changes).cloned());
    }
    if !is_about_reads(question) {
        let end = |gaps: &Vec<v1::AuditGap>| gaps.iter().map(|gap| gap.until).max();
        let mut best = of_each.into_iter().min_by_key(end).unwrap_or_default();
        best.retain(|gap| !gaps.contains(gap));
        gaps.append(&mut best);
    }
    gaps
}

fn removed_manager<A: Action>(
    manager: &Manager,
    by: &Authorized<A>,
    question: &v1::AuditQuestion,
) -> Option<v1::AuditGap> {
    let removed_at = manager.view(by, |state| state.cluster()?.removed_at)?.0;
    let (since, until) = if is_about_reads(question) {
        (day_start(question.since), end_of_day(removed_at))
    } else {
        (question.since, removed_at)
    };
    (needs_all_managers(question) && removed_at >= since)
        .then(|| gap(until, "a manager was removed, and its audit with it"))
}

/// Leaves one row for each change, the oldest first.
fn merge_changes(answer: &mut v1::AuditAnswer) {
    let rows = &mut answer.rows;
    // Of two lines for one change, that of the newer release has more to say.
    rows.sort_by_key(|row| Reverse((row.index, row.first, row.text.len())));
    rows.dedup_by_key(|row| (row.index, row.first));
    if let Some(left_out) = rows.get(MAX_CHANGES) {
        answer.gaps.push(gap(left_out.first, format!("the cluster {TOO_MANY_CHANGES}")));
    }
    rows.truncate(MAX_CHANGES);
    rows.reverse();
}

/// Joins the rows that differ only in their times, counts and, unless they are reads, versions.
fn merge_rows(kind: AuditKind, rows: Vec<v1::AuditRow>) -> Vec<v1::AuditRow> {
    let mut merged = BTreeMap::<_, v1::AuditRow>::new();
    for row in rows {
        let version = if kind == AuditKind::Reads { row.versions.first().copied() } else { None };
        let subject = [&row.secret, &row.secret_id, &row.service, &row.node_id].map(String::clone);
        let rest =
            [&row.program, &row.outcome, &row.action, &row.actor, &row.text].map(String::clone);
        let known = merged.entry((subject, version, rest)).or_insert_with(|| row.clone());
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
            if !question.node.is_empty()
                && !names_node(&question.node, node.id.as_str(), &node.hostname)
            {
                continue;
            }
            let session = sessions.view(node.id);
            // Managers before 0.4 do not tell the level of a session, and cluster level 0 stores none.
            let why = if !session.connected {
                "is not connected, and may have reads to report"
            } else if session.peer.level.max(node.level) < READS_LEVEL {
                "runs a release before 0.3, which reports no reads"
            } else {
                continue;
            };
            silent.entry(why).or_default().push(node.hostname.clone());
        }
    });
    let describe = |(why, names): (&str, Vec<String>)| {
        let more = (names.len() > 1).then(|| format!(", like {} more,", names.len() - 1));
        gap(Gap::ALWAYS, format!("node {}{} {why}", names[0], more.unwrap_or_default()))
    };
    silent.into_iter().map(describe).collect()
}
