//! Collects what operators see about the cluster as a whole, for example with `keyhole cluster
//! status`.

use std::collections::BTreeSet;

use keyhole_domain::PREVIOUS_LEVEL;
use keyhole_proto::v1;
use keyhole_state::problems::ProblemKind;
use keyhole_state::{Cluster, Health, ShredProgress, State};
use keyhole_wire::format;
use tonic::Status;

use super::{audit_heads, managers};
use crate::authz::AuthorizedCaller;
use crate::ca;
use crate::codec::WireForm;
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;
use crate::raft::RaftStatus;

/// A line names this many of those who have yet to renew their certificates.
const MAX_NAMED_RENEWALS: usize = 5;

pub(super) async fn describe(
    manager: &Manager,
    by: &AuthorizedCaller,
) -> Result<v1::ClusterInfo, Status> {
    let applied = manager.digest().index;
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    let managers = managers::describe_all(manager, by, Some(&sessions)).await;
    let connected = sessions.connected_count();
    let raft = manager.replica_status(by);
    let diverged = sessions.diverged(manager, by).await;
    let lagging = sessions.lagging(manager, by, applied).await;
    let health = health(&raft, &managers, &sessions, &diverged, &lagging);
    manager.view_cluster(by, |state, cluster| {
        let connected = u32::try_from(connected).unwrap_or(u32::MAX);
        Ok(v1::ClusterInfo { managers, connected, health, ..info(manager, state, cluster, &raft) })
    })
}

/// A summary of the cluster's problems, or "ok".
fn health(
    raft: &RaftStatus,
    managers: &[v1::ManagerInfo],
    sessions: &ClusterSessions,
    diverged: &[u64],
    lagging: &[u64],
) -> String {
    let voters = managers.iter().filter(|manager| manager.voter).map(|manager| manager.member);
    let reached = managers.iter().filter(|manager| manager.reached).map(|manager| manager.member);
    let votes = Health::from_voters(&voters.collect(), &reached.collect());
    let has_lost_quorum = raft.leader.is_some() && matches!(votes, Health::NoQuorum { .. });
    if !has_lost_quorum && !managers.iter().any(|manager| manager.leader) {
        let no_leader = "no leader: nothing can be changed, but running tasks keep their secrets";
        let mut problems = vec![no_leader.to_owned()];
        problems.extend(old_manager(managers, sessions));
        problems.extend(slow_disks(sessions));
        return problems.join("; ");
    }
    if let [first, ..] = diverged {
        return format!(
            "manager {first} and manager {} have different secrets or settings, which should never \
             happen; see 'Managers differ' in docs/troubleshoot/lost-machines.md",
            raft.member
        );
    }
    let health = match votes {
        Health::Healthy => sessions.audit_write_errors().next().map(|(member, reason)| {
            format!(
                "manager {member} cannot write its audit log: {reason}; new events are buffered in \
                 memory"
            )
        }),
        Health::Degraded { missing, spare } => Some(format!(
            "unreachable voting managers: {missing}; the cluster can lose {spare} more"
        )),
        Health::NoQuorum { have, needed } => Some(format!(
            "no quorum: {have} of the voting managers reachable, {needed} needed; nothing can be \
             changed, but running tasks keep their secrets"
        )),
    };
    let problems: Vec<String> =
        health.into_iter().chain(manager_problems(managers, sessions, lagging)).collect();
    if problems.is_empty() { "ok".to_owned() } else { problems.join("; ") }
}

fn old_manager(managers: &[v1::ManagerInfo], sessions: &ClusterSessions) -> Option<String> {
    let member = managers
        .iter()
        .map(|manager| manager.member)
        .find(|member| sessions.level(*member).is_some_and(|level| level < PREVIOUS_LEVEL))?;
    let reason = format::unsupported_peer(sessions.version(member)?);
    Some(format!("manager {member} is too old: {reason}"))
}

fn slow_disks(sessions: &ClusterSessions) -> impl Iterator<Item = String> {
    sessions
        .slow_disks()
        .map(|(member, slow)| format!("the disk of manager {member} is slow: {slow}"))
}

fn manager_problems(
    managers: &[v1::ManagerInfo],
    sessions: &ClusterSessions,
    lagging: &[u64],
) -> Vec<String> {
    let mut problems = Vec::from_iter(old_manager(managers, sessions));
    problems.extend(slow_disks(sessions));
    for member in lagging {
        problems.push(format!(
            "manager {member} is missing the latest changes; it may still be catching up"
        ));
    }
    for (member, reason) in sessions.kubernetes_errors() {
        problems.push(format!(
            "new pods and machines may fail, because manager {member} cannot sync with Kubernetes: \
             {reason}"
        ));
    }
    for (member, reason) in sessions.unlock_errors() {
        problems.push(format!("manager {member} {reason}"));
    }
    // Scripts that restart managers one at a time look only at the health.
    for manager in managers {
        let blocks_start = |problem: &v1::Problem| {
            problem.exit_code > 0 && ProblemKind::parse(&problem.kind) != Some(ProblemKind::Cluster)
        };
        if manager.problems.iter().any(blocks_start) {
            problems.push(format!("manager {} must not be restarted yet", manager.member));
        }
    }
    problems
}

fn info(manager: &Manager, state: &State, cluster: &Cluster, raft: &RaftStatus) -> v1::ClusterInfo {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let identity = manager.tls.identity();
    let awaited = state.awaited_renewals(crate::clock::now());
    v1::ClusterInfo {
        id: cluster.id.to_string(),
        incarnation: cluster.incarnation,
        created_at: cluster.created_at.0,
        term: raft.term,
        last_log: raft.last_log,
        applied: state.index(),
        snapshot: raft.snapshot.unwrap_or(0),
        unconstrained: cluster.unconstrained.to_wire(),
        quota_bytes: cluster.quota_bytes,
        value_bytes: state.value_bytes(),
        certificate_seconds: cluster.certificate_seconds,
        ca_expires_at: ca::expires_at(&cluster.ca_certificate).saturating_mul(1_000_000_000),
        certificate_expires_at: identity
            .map_or(0, |identity| identity.subject().not_after)
            .saturating_mul(1_000_000_000),
        secrets: count(state.secrets().len()),
        services: count(state.services().len()),
        nodes: count(state.nodes().len()),
        connected: 0,
        managers: Vec::new(),
        under_old_keys: state.values_under_old_keys(),
        audits: audit_heads::newest(state),
        health: String::new(),
        locked: false,
        autolock: cluster.store_keys.unlock.is_some(),
        unlock_key_unseen: state.unlock_key_is_unseen(),
        store_number: cluster.store_keys.number,
        shred: shred_info(state),
        epoch: cluster.epoch,
        backup_of_former_ca: cluster.backup_predates_ca(),
        warnings: Vec::new(),
        has_group_tokens: cluster.unexpired_group_tokens(crate::clock::now()).next().is_some(),
        last_backup_at: cluster.last_backup_at.map_or(0, |at| at.0),
        former_cas_until: cluster.former_cas.iter().map(|ca| ca.until.0).max().unwrap_or(0),
        ca_number: cluster.ca_number,
        ca_since: cluster.ca_since.unwrap_or(cluster.created_at).0,
        keys_since: cluster.keys_since.unwrap_or(cluster.created_at).0,
        former_certificates: count(awaited.len()),
        awaited_renewals: awaited.into_iter().take(MAX_NAMED_RENEWALS).collect(),
        ca_certificate: cluster.ca_certificate.clone().into(),
        refused: manager.audit.refusals(),
        level: state.level(),
    }
}

/// The progress of the last shredding, which makes deleted values unreadable. `None` if there was
/// no shredding yet.
fn shred_info(state: &State) -> Option<v1::ShredInfo> {
    let shred = state.cluster()?.store_keys.shred?;
    let (values, members) = match state.shred_progress()? {
        ShredProgress::Values | ShredProgress::Ready => (true, Vec::new()),
        ShredProgress::Stores(members) => (false, members.into_iter().collect()),
        ShredProgress::Done => (false, Vec::new()),
    };
    Some(v1::ShredInfo { at: shred.at.0, done: !values && members.is_empty(), values, members })
}
