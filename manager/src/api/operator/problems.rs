//! Collects the facts for the list of problems, whose rules are in `keyhole_state::problems`.

use std::collections::BTreeSet;

use crate::level::poll_raise;
use keyhole_domain::{NodeId, PREVIOUS_LEVEL, SecretId, Timestamp, ValueKey, Version};
use keyhole_evidence::{HolderCheck, revoked_secrets};
use keyhole_proto::v1;
use keyhole_state::problems::{
    ClusterFacts, EXPIRY_WARNING_NANOS, Expiry, ManagerFacts, NodePollResult, OldVersionUse,
    Outage, Problem, ProblemFacts, ProblemKind, RefusedStart, RotatorFacts, SectionFacts,
    TaskWithoutFiles, UnknownVersionUse, problems,
};
use keyhole_state::raise::PendingRaise;
use keyhole_state::{Scope, ScopedState, Secret, State};
use keyhole_wire::quorum::is_writable;
use tonic::Status;

use super::cluster_info;
use super::leaks;
use super::{expiries, rollouts};
use crate::authz::AuthorizedCaller;
use crate::clock;
use crate::codec::problem_out;
use crate::manager::{LIST_PAGE_SIZE, Manager};
use crate::node_poller::NodeAnswers;
use crate::node_reports;
use crate::peer_reports::ClusterSessions;

/// What the reader of a list may see.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProblemViewer<'a> {
    pub(crate) scope: &'a Scope,
    /// Whether the cluster as a whole may be shown.
    pub(crate) sees_cluster: bool,
    pub(crate) skip_unused: bool,
}

/// The list of problems. `is_current` says whether this manager has caught up with the leader.
pub(crate) async fn list(
    manager: &Manager,
    by: &AuthorizedCaller,
    viewer: ProblemViewer<'_>,
    is_current: bool,
) -> Result<v1::ProblemList, Status> {
    let nodes: BTreeSet<NodeId> = manager.view(by, |state| state.nodes().keys().copied().collect());
    let revoked = manager.view(by, revoked_secrets).iter().map(ToString::to_string).collect();
    let request = v1::ReadsQuestion { revoked, ..Default::default() };
    let cluster = async {
        if viewer.sees_cluster {
            cluster_info::describe(manager, by).await.map(Some)
        } else {
            Ok(None)
        }
    };
    let (cluster, raise, sessions, answers) = tokio::join!(
        cluster,
        poll_raise(manager, by),
        ClusterSessions::gather_detailed(manager),
        node_reports::poll_nodes(manager, request, &nodes)
    );
    let cluster = cluster?;

    let mut facts = ProblemFacts {
        now: clock::now(),
        cluster: cluster.as_ref().map(|cluster| cluster_facts(cluster, is_current, raise)),
        nodes: nodes
            .iter()
            .map(|node| (*node, classify_answer(*node, &sessions, &answers)))
            .collect(),
        rotators: sessions
            .rotators()
            .into_iter()
            .map(|(name, report)| (name, rotator_facts(report)))
            .collect(),
        has_unsandboxed_rotator: sessions.has_unsandboxed_rotator(),
        clones: sessions.clones(),
        ..ProblemFacts::default()
    };
    if manager.kubernetes.is_some() {
        let found = sessions.kubernetes_problems().map(|found| {
            Problem::new(ProblemKind::Cluster, &found.name, &found.text, &found.command)
        });
        facts.kubernetes = Some(found.collect());
    }
    // A rotation during this request must not show its old versions without the rollout that explains them.
    manager.view(by, |state| add_answers(state, &answers, &mut facts));
    if is_current {
        rollouts::add_problems(manager, by, viewer.scope, &mut facts).await;
    }
    add_secrets(manager, by, viewer, &mut facts).await;
    let sections = add_sections(&sessions, viewer.scope, &mut facts);

    let problems = manager.view(by, |state| problems(state.scoped_to(viewer.scope), &facts));
    let nodes = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    Ok(v1::ProblemList {
        problems: problems.into_iter().map(problem_out).collect(),
        cluster,
        nodes,
        sections,
    })
}

/// Adds the sections of external stores to `facts` and returns their reports, except for sections
/// with neither secrets nor a rotator. Call this after [`add_secrets`].
fn add_sections(
    sessions: &ClusterSessions,
    scope: &Scope,
    facts: &mut ProblemFacts,
) -> Vec<v1::SectionReport> {
    let mut reports = sessions.sections();
    reports.retain(|name, report| {
        scope.has_section(name) && (report.is_followed || facts.sections.contains_key(name))
    });
    facts.sections.retain(|name, _| scope.has_section(name));
    for name in facts.sections.keys() {
        reports.entry(name.clone()).or_insert_with(|| v1::SectionReport {
            section: name.to_string(),
            ..Default::default()
        });
    }
    facts.sections =
        reports.iter().map(|(name, report)| (name.clone(), section_facts(report))).collect();
    reports.into_values().collect()
}

fn section_facts(report: &v1::SectionReport) -> SectionFacts {
    SectionFacts {
        has_rotator: report.is_followed,
        interval: report.every_seconds.saturating_mul(1_000_000_000),
        last_success: Timestamp(report.last_success),
        problem: report.problem.clone(),
        templates: report.templates.iter().filter_map(|id| id.parse().ok()).collect(),
        warnings: report.warnings.clone(),
    }
}

/// The list of a manager that waits for its unlock key.
pub(super) fn locked_list(cluster: v1::ClusterInfo) -> v1::ProblemList {
    let locked = Problem::new(ProblemKind::Locked, "", &cluster.health, "keyhole cluster unlock");
    v1::ProblemList {
        problems: vec![problem_out(locked)],
        cluster: Some(cluster),
        ..Default::default()
    }
}

fn cluster_facts(
    cluster: &v1::ClusterInfo,
    is_current: bool,
    raise: Option<PendingRaise>,
) -> ClusterFacts {
    let health = match cluster.health.as_str() {
        "ok" if !is_current => "no leader has confirmed that this manager has the newest changes",
        health => health,
    };
    ClusterFacts {
        health: health.to_owned(),
        has_quorum: is_current && is_writable(cluster),
        managers: cluster.managers.iter().map(manager_facts).collect(),
        ca_expiry: Timestamp(cluster.ca_expires_at),
        certificate_expiry: Timestamp(cluster.certificate_expires_at),
        raise,
    }
}

fn manager_facts(manager: &v1::ManagerInfo) -> ManagerFacts {
    ManagerFacts {
        member: manager.member,
        // The managers of 0.1 stored no host name.
        hostname: if manager.hostname.is_empty() { &manager.address } else { &manager.hostname }
            .clone(),
        outage: (!manager.reached).then_some(Outage { since: Timestamp(manager.away_since) }),
        store_work: manager.store_work.clone(),
        problems: manager.problems.iter().map(|problem| reported_by(manager, problem)).collect(),
        is_stalled: manager.is_stalled,
        has_unlock_program: manager.has_unlock_program,
    }
}

fn reported_by(manager: &v1::ManagerInfo, problem: &v1::Problem) -> Problem {
    // A newer manager may know more kinds.
    let kind = ProblemKind::parse(&problem.kind).unwrap_or(ProblemKind::Cluster);
    Problem::new(kind, &manager.hostname, &problem.text, &problem.command)
}

fn classify_answer(
    node: NodeId,
    sessions: &ClusterSessions,
    answers: &NodeAnswers,
) -> NodePollResult {
    let session = sessions.view(node);
    match answers.get(node) {
        _ if session.connected && session.peer.level < PREVIOUS_LEVEL => NodePollResult::TooOld,
        Some(answer) if answer.lost.is_some_and(|lost| lost.is_recent) => {
            NodePollResult::LostRecords
        }
        Some(answer) if answer.complete => NodePollResult::Complete,
        Some(_) => NodePollResult::Truncated,
        None if session.connected => NodePollResult::TimedOut,
        None => {
            let since = Timestamp(sessions.offline_duration(node).map_or(0, clock::nanos_ago));
            NodePollResult::Offline(Outage { since })
        }
    }
}

async fn add_secrets(
    manager: &Manager,
    by: &AuthorizedCaller,
    viewer: ProblemViewer<'_>,
    facts: &mut ProblemFacts,
) {
    let mut renewed = Vec::new();
    scan_in_batches(manager, by, viewer.scope, |scoped, after| {
        let mut last = None;
        for secret in scoped.expiring_or_synced_after(after).take(LIST_PAGE_SIZE) {
            add_secret(secret, facts);
            if secret.current > Version::FIRST {
                renewed.push((secret.id, secret.origin.is_some()));
            }
            last = Some(secret.id);
        }
        last
    })
    .await;
    for expiry in &mut facts.expiries {
        expiries::add_details(manager, by, expiry, facts.now);
        tokio::task::yield_now().await;
    }
    for (id, is_synced) in renewed {
        if is_synced {
            facts.synced_leaks.extend(leaks::returned(manager, by, id));
        } else {
            facts.split_pairs.extend(expiries::separate_key(manager, by, id).map(|key| [id, key]));
        }
        tokio::task::consume_budget().await;
    }
    if !viewer.skip_unused {
        facts.unused = unused_secrets(manager, by, viewer.scope).await;
    }
}

/// The names of the unused secrets, oldest first.
async fn unused_secrets(manager: &Manager, by: &AuthorizedCaller, scope: &Scope) -> Vec<String> {
    let mut unused = Vec::new();
    scan_in_batches(manager, by, scope, |scoped, after| {
        let mut last = None;
        for secret in scoped.secrets_after(after).take(LIST_PAGE_SIZE) {
            if !scoped.is_used(secret.id) {
                unused.push((secret.updated_at, secret.name.to_string()));
            }
            last = Some(secret.id);
        }
        last
    })
    .await;
    unused.sort();
    unused.into_iter().map(|(_, name)| name).collect()
}

/// Scans secrets in short batches, because no command can be applied during one. `scan_batch` gets
/// the last secret of the previous batch, and returns its own last secret, or `None` if it is empty.
async fn scan_in_batches(
    manager: &Manager,
    by: &AuthorizedCaller,
    scope: &Scope,
    mut scan_batch: impl FnMut(ScopedState<'_>, Option<SecretId>) -> Option<SecretId>,
) {
    let mut last = None;
    while let Some(id) = manager.view(by, |state| scan_batch(state.scoped_to(scope), last)) {
        last = Some(id);
        tokio::task::yield_now().await;
    }
}

fn add_secret(secret: &Secret, facts: &mut ProblemFacts) {
    let soon = facts.now.0.saturating_add(EXPIRY_WARNING_NANOS);
    for (version, at) in secret.expiries() {
        if at.0 <= soon {
            let value = ValueKey { secret: secret.id, version };
            facts.expiries.push(Expiry {
                value,
                at,
                warning_nanos: EXPIRY_WARNING_NANOS,
                key: None,
            });
        }
    }
    if let Some(origin) = &secret.origin {
        facts.sections.entry(origin.item.section.clone()).or_default();
        if let Some(synced_version) = origin.taken.filter(|version| *version != secret.current) {
            facts.behind_store.push((secret.name.clone(), synced_version));
        }
    }
}

fn add_answers(state: &State, answers: &NodeAnswers, facts: &mut ProblemFacts) {
    for (node, answer) in answers.iter() {
        facts.without_files.extend(answer.without_files.iter().map(|task| TaskWithoutFiles {
            node,
            service: task.service.clone(),
            refusal: task.refusal.clone(),
        }));
        facts.late_opens.extend(node_reports::late_opens(node, answer));
        let unknown = answer.unknown_services.iter().filter_map(|name| name.parse().ok());
        facts.unknown_services.extend(unknown.map(|service| RefusedStart { node, service }));
        for (secret, holder) in node_reports::reported_holders(state, node, answer) {
            if !HolderCheck::Status.is_blocked_by(&holder.reason) {
                continue;
            }
            let Some(service) = holder.service_id else { continue };
            match holder.version.exact() {
                Some(version) if version == secret.current => {}
                Some(version) => {
                    facts.old_uses.push(OldVersionUse { secret: secret.id, service, node, version })
                }
                // An incomplete answer has a line of its own.
                None if !answer.complete => {}
                None => {
                    facts.unknown_uses.push(UnknownVersionUse { secret: secret.id, service, node })
                }
            }
        }
    }
}

fn rotator_facts(report: &v1::WatchedSecret) -> RotatorFacts {
    RotatorFacts {
        is_paused: report.is_paused,
        interval: Some(report.every_seconds.saturating_mul(1_000_000_000))
            .filter(|every| *every != 0),
        unproven: report.unproven.and_then(|unproven| {
            Some((Version::new(unproven.version)?, Timestamp(unproven.until)))
        }),
        is_partly_proven: report.unproven.is_some_and(|unproven| unproven.is_partial),
        has_old_login: report.unproven.is_some_and(|unproven| unproven.has_old_login),
    }
}
