//! Shows which version of a secret each task has, and who else may have one.
//!
//! The *carriers* of a secret are the secret itself and the secrets rendered from it by templates.
//!
//! Invariant: each holder that blocks `--wait=read` has an entry among the tasks, or counts as hidden.

mod rows;

use std::collections::BTreeSet;

use keyhole_domain::{NodeId, SecretId, Version};
use keyhole_evidence::{Effect, Holder, HolderCheck, Reason, nodes_to_poll};
use keyhole_proto::v1::{self, idle_holder};
use keyhole_state::{LookupIntent, Rejection, ScopedState, Secret, State, Task};
use tonic::Status;

use super::{audit_scoped_not_found, canaries};
use crate::authz::{Authorized, act};
use crate::codec::revision_out;
use crate::manager::Manager;
use crate::node_poller::NodeAnswers;
use crate::node_reports::HolderReports;
use crate::peer_reports::ClusterSessions;
use crate::status::{invalid, rejected};
use crate::{clock, node_reports};

/// How long nodes remember the exits of programs.
const EXIT_RETENTION_NANOS: u64 = 600 * 1_000_000_000;
/// The limit of one request. A list of the web UI has up to this many rows.
const MAX_SECRETS: usize = 100;

pub(super) async fn secret_status(
    manager: &Manager,
    by: &Authorized<act::SecretStatus>,
    request: v1::ObjectRequest,
) -> Result<v1::SecretDelivery, Status> {
    let id = manager
        .read_scoped(by, |scoped| find_id(scoped, &request.object))
        .map_err(|rejection| rejected(&rejection))?;
    let status = gather(manager, by, &[id]).await.pop();
    status.ok_or_else(|| Status::not_found(format!("secret {} not found", request.object)))
}

pub(super) async fn secret_statuses(
    manager: &Manager,
    by: &Authorized<act::SecretStatus>,
    request: v1::SecretStatusesRequest,
) -> Result<v1::SecretDeliveryList, Status> {
    if request.secrets.len() > MAX_SECRETS {
        return Err(invalid(format!("too many secrets; request at most {MAX_SECRETS} at a time")));
    }
    let mut ids = Vec::new();
    for text in &request.secrets {
        match manager.read_scoped(by, |scoped| find_id(scoped, text)) {
            Ok(id) => ids.push(id),
            Err(rejection) => audit_scoped_not_found(manager, by, &rejected(&rejection)),
        }
    }
    Ok(v1::SecretDeliveryList { deliveries: gather(manager, by, &ids).await })
}

fn find_id(scoped: ScopedState<'_>, text: &str) -> Result<SecretId, Rejection> {
    scoped.find_secret(text, LookupIntent::Show).map(|secret| secret.id)
}

/// Polls the nodes about these secrets. A secret that is removed meanwhile is left out.
async fn gather(
    manager: &Manager,
    by: &Authorized<act::SecretStatus>,
    ids: &[SecretId],
) -> Vec<v1::SecretDelivery> {
    let mut polls = Vec::new();
    let mut is_any_rotated = false;
    for id in ids {
        manager.view(by, |state| {
            polls.push((canaries::reads_request(state, *id), nodes_to_poll(state, *id)));
            is_any_rotated |= state.rotations().contains_key(id);
        });
    }
    let sessions =
        if is_any_rotated { Some(ClusterSessions::gather_detailed(manager).await) } else { None };
    let rotators = sessions.as_ref().map(ClusterSessions::rotators).unwrap_or_default();
    let reports = HolderReports::gather_many(manager, polls).await;

    let mut statuses = Vec::new();
    for (id, holder_reports) in ids.iter().zip(reports) {
        statuses.extend(manager.read_scoped(by, |scoped| {
            let secret = scoped.secret(*id)?;
            let mut status = describe(scoped, secret, &holder_reports);
            if scoped.state.rotations().contains_key(id) {
                status.rotator = rotators.get(&secret.name).copied().cloned();
            }
            Some(status)
        }));
        // Each secret may have thousands of tasks.
        tokio::task::yield_now().await;
    }
    statuses
}

fn describe(
    scoped: ScopedState<'_>,
    secret: &Secret,
    holder_reports: &HolderReports,
) -> v1::SecretDelivery {
    let reports = holder_reports.reports(scoped.state);
    let holders = keyhole_evidence::holders(scoped.state, &reports, secret);
    let (tasks, hidden) = rows::task_rows(scoped, secret, holder_reports, &reports, &holders);
    let mut status = v1::SecretDelivery {
        id: secret.id.to_string(),
        name: secret.name.to_string(),
        current: secret.current.get(),
        previous: scoped.state.rollback_target(secret.id).map_or(0, Version::get),
        trial: canaries::describe(scoped, secret, &holder_reports.answers),
        revision: Some(revision_out(scoped.state.revision())),
        tasks,
        hidden,
        idle: holders.iter().filter_map(|holder| idle_holder(scoped, secret, holder)).collect(),
        ..Default::default()
    };

    for (carrier, polled_nodes, answers) in &holder_reports.answers {
        let Some(carrier) = scoped.state.secrets().get(carrier) else { continue };
        status.late_opens.extend(describe_late_opens(scoped, carrier.id, answers));
        // A later change of another input is not this secret's fault.
        if scoped.state.cause_of(carrier.id) == secret.id || carrier.id == secret.id {
            add_exits(&mut status, scoped, carrier, polled_nodes, answers);
        }
    }
    // A program with several results of this secret has exited only once.
    let mut exited = BTreeSet::new();
    status.ends.retain(|exit| exited.insert((exit.task.clone(), exit.pid, exit.started_at)));
    status.silent.sort();
    status.silent.dedup();
    status
}

/// Each with its service's name. A reload reads all files, so those of other secrets count too.
fn describe_late_opens(
    scoped: ScopedState<'_>,
    secret: SecretId,
    answers: &NodeAnswers,
) -> impl Iterator<Item = (String, String)> {
    let mut all = Vec::from_iter(
        answers.iter().flat_map(|(node, answer)| node_reports::late_opens(node, answer)),
    );
    all.sort_by_key(|opens| opens.at);
    all.into_iter().filter_map(move |opens| {
        let service = scoped.find_service(&opens.service, LookupIntent::Show).ok()?;
        service.live_grants().find(|grant| grant.secret == secret)?;
        let text =
            format!("{}: {}; see 'keyhole status'", service.name, opens.describe(scoped.state));
        Some((opens.service, text))
    })
}

fn idle_holder(
    scoped: ScopedState<'_>,
    secret: &Secret,
    holder: &Holder,
) -> Option<v1::IdleHolder> {
    if HolderCheck::ReadWait.effect(&holder.reason) != Effect::Mentioned {
        return None;
    }
    // The service's rollout reports that.
    if holder.reason == Reason::Pin && holder.has_fallen_back(scoped.state) {
        return None;
    }
    let reason = match holder.reason {
        Reason::Pin => idle_holder::Reason::Pin,
        Reason::LostReads => idle_holder::Reason::LostReads,
        _ => idle_holder::Reason::Copy,
    };
    let is_current = !holder.version.may_differ_from(secret.current);
    if !scoped.has_service_named(&holder.service) {
        let hidden = v1::IdleHolder { reason: reason.into(), ..Default::default() };
        return (!is_current).then_some(hidden);
    }
    let version = if is_current { Some(secret.current) } else { holder.version.exact() };
    Some(v1::IdleHolder {
        service: holder.service.clone(),
        reason: reason.into(),
        version: version.map_or(0, Version::get),
    })
}

/// Adds the programs that exited after the current version of `carrier` arrived, and the nodes that
/// cannot report such exits.
fn add_exits(
    status: &mut v1::SecretDelivery,
    scoped: ScopedState<'_>,
    carrier: &Secret,
    polled_nodes: &BTreeSet<NodeId>,
    answers: &NodeAnswers,
) {
    let state = scoped.state;
    for exit in answers
        .iter()
        .flat_map(|(node, answer)| node_reports::exits_on_current_versions(state, node, answer))
    {
        if scoped.find_service(&exit.service, LookupIntent::Grant).is_ok() {
            status.ends.push(v1::ProgramEnd {
                secret: status.id.clone(),
                version: status.current,
                ..exit
            });
        } else if exit.ran_before {
            status.hidden += 1;
        }
    }
    for task in recently_ended(state, carrier) {
        let is_silent = task.claimed_at < carrier.current_since()
            && polled_nodes.contains(&task.node)
            && answers.get(task.node).is_none_or(|answer| {
                let ends_lost_at = answer.lost.map_or(0, |lost| lost.ends_at);
                !answer.complete || ends_lost_at > carrier.current_since().0
            });
        if is_silent && let Some(node) = state.nodes().get(&task.node) {
            status.silent.push(node.hostname.clone());
        }
    }
}

/// The tasks with this secret that stopped after its current version arrived, and whose exits the nodes
/// still remember.
fn recently_ended<'a>(
    state: &'a State,
    secret: &Secret,
) -> impl Iterator<Item = &'a Task> + use<'a> {
    let since = secret.current_since().0.max(clock::now().0.saturating_sub(EXIT_RETENTION_NANOS));
    let tasks = state.users_of(secret.id).flat_map(|user| state.ended_tasks(user.id));
    tasks
        .filter(move |task| task.end.as_ref().is_some_and(|end| !end.rejected && end.at.0 >= since))
}
