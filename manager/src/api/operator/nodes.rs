//! Shows, changes and removes nodes.
//!
//! Invariant: only operators change the labels and the availability of a node.

use std::collections::BTreeSet;
use std::ops::Bound;

use keyhole_domain::NodeId;
use keyhole_proto::v1;
use keyhole_state::plan::doubts::Doubt;
use keyhole_state::plan::labels::edit_labels;
use keyhole_state::{Availability, Command, LookupIntent, Node, NodeChange, State};
use tonic::Status;

use super::{preview, to_status};
use crate::authz::{Authorized, AuthorizedCaller, act};
use crate::clock;
use crate::codec::{WireForm, revision_out};
use crate::labels;
use crate::manager::{LIST_PAGE_SIZE, Manager};
use crate::peer_reports::ClusterSessions;
use crate::status::{invalid, rejected};

type Reply<T> = Result<T, Status>;

const MAX_LISTED_NAMESAKES: usize = 10;

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListNodes>,
    request: v1::ListNodesRequest,
) -> Reply<v1::NodeList> {
    let sessions = ClusterSessions::gather_detailed(manager).await;
    let mut nodes = manager
        .list_paged(by, |scoped, last: Option<NodeId>| {
            let start = last.map_or(Bound::Unbounded, Bound::Excluded);
            let nodes = scoped.state.nodes().range((start, Bound::Unbounded)).take(LIST_PAGE_SIZE);
            nodes.map(|(id, node)| (*id, info(&sessions, scoped.state, node))).collect()
        })
        .await;
    if request.with_expired {
        manager.view(by, |state| {
            let expired = state.expired_nodes().values();
            nodes.extend(expired.map(|record| info(&sessions, state, &record.node)));
        });
    }
    Ok(v1::NodeList { nodes, with_expired: request.with_expired })
}

pub(super) async fn inspect(
    manager: &Manager,
    by: &Authorized<act::InspectNode>,
    request: v1::ObjectRequest,
) -> Reply<v1::NodeInfo> {
    let sessions = ClusterSessions::gather_detailed(manager).await;
    manager.view(by, |state| {
        let node = state.find_member_or_expired_node(&request.object, LookupIntent::Show);
        node.map(|node| info(&sessions, state, node)).map_err(|e| rejected(&e))
    })
}

pub(super) async fn update(
    manager: &Manager,
    by: &Authorized<act::UpdateNode>,
    request: v1::UpdateNodeRequest,
) -> Reply<v1::NodeInfo> {
    let availability = availability(request.availability)?;
    let edits_labels = !request.label_add.is_empty() || !request.label_rm.is_empty();
    let plan = || {
        let (id, change) = manager.view(by, |state| {
            let node =
                state.find_node(&request.node, LookupIntent::Change).map_err(|e| rejected(&e))?;
            let labels = edit_labels(&node.labels, &request.label_rm, &request.label_add)
                .map_err(to_status)?;
            let labels = edits_labels.then_some(labels);
            Reply::Ok((node.id, NodeChange { labels, expected: node.index, availability }))
        })?;
        let command = Command::ChangeNode { id, change };
        let doubt =
            if availability == Some(Availability::Drain) { Doubt::Purpose } else { Doubt::Mistake };
        let loss = preview::file_loss(manager, by, [&command]).map(doubt);
        Reply::Ok(((id, preview::judge(preview::consent(request.consent), &loss)?), command))
    };
    let ((id, warnings), _) = manager.propose_from_state(by, plan).await?;
    let sessions = ClusterSessions::gather_detailed(manager).await;
    manager.view(by, |state| match state.nodes().get(&id) {
        Some(node) => Ok(v1::NodeInfo { warnings, ..info(&sessions, state, node) }),
        None => Err(Status::not_found(format!("node {id} not found"))),
    })
}

fn availability(number: i32) -> Reply<Option<Availability>> {
    match v1::Availability::try_from(number) {
        Ok(v1::Availability::Unspecified) => Ok(None),
        Ok(v1::Availability::Active) => Ok(Some(Availability::Active)),
        Ok(v1::Availability::Pause) => Ok(Some(Availability::Pause)),
        Ok(v1::Availability::Drain) => Ok(Some(Availability::Drain)),
        Err(_) => Err(invalid(format!(
            "unknown availability {number}; it must be active, pause or drain"
        ))),
    }
}

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveNode>,
    request: v1::RemoveNodeRequest,
) -> Reply<v1::Removed> {
    let (id, hostname) = find(manager, by, &request.node)?;
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    let is_connected = sessions.view(id).connected;
    if !request.force && is_connected {
        return Err(Status::failed_precondition(format!(
            "node {hostname} is connected; stop it first, or use --force"
        )));
    }
    let successor = request.successor.as_deref().map(str::parse).transpose().map_err(invalid)?;
    let warning = manager.view(by, |state| {
        expired_namesakes(state, &request.node, id)
            .or_else(|| waiting_namesake(state, id, successor))
    });
    let warnings = preview::judge(preview::consent(request.consent), &warning.map(Doubt::Purpose))?;
    // A node reports a task's reads before its exit, so a node with tasks may have unreported reads.
    let has_tasks = manager.view(by, |state| state.tasks_of_node(id).running().next().is_some());
    let is_in_kubernetes = manager
        .view(by, |state| state.nodes().get(&id).is_some_and(|node| !node.machine.is_empty()));
    let command = manager.view(by, |state| state.removal_command(id, request.force, successor));
    manager.propose(by, command).await?;
    if has_tasks && !is_connected {
        manager.audit.record_lost_reads(id);
    }
    Ok(v1::Removed {
        id: id.to_string(),
        name: hostname,
        is_in_kubernetes,
        warnings,
        ..v1::Removed::default()
    })
}

/// Says that a removal does not give the node's name to a machine that waits for it.
fn waiting_namesake(state: &State, id: NodeId, successor: Option<NodeId>) -> Option<String> {
    let removed = state.member_or_expired_node(id).filter(|node| !node.is_name_withheld)?;
    let waiting = state.namesakes(&removed.hostname).find(|node| node.is_name_withheld)?.id;
    state.heir_of(removed, successor).is_none().then(|| {
        format!(
            "node {waiting} has joined under the same name, and does not get it by this \
             removal; if it should, remove it too, and join it again"
        )
    })
}

/// Says which expired nodes an operator may have meant by `text`, besides the node that was `found`.
fn expired_namesakes(state: &State, text: &str, found: NodeId) -> Option<String> {
    let expired = state.expired_nodes().values().map(|record| &record.node);
    let ids: Vec<&str> = expired
        .filter(|node| node.id != found && node.hostname.eq_ignore_ascii_case(text))
        .map(|node| node.id.as_str())
        .collect();
    let listed = match ids.len() {
        0 => return None,
        1..=MAX_LISTED_NAMESAKES => ids.join(" "),
        count => format!(
            "{} ('keyhole node ls -f status=expired' lists all {count})",
            ids[..MAX_LISTED_NAMESAKES].join(" ")
        ),
    };
    Some(format!(
        "the name {text} means the node {found}, but expired nodes have it too, and can still \
         return; to remove those, run: keyhole node rm {listed}"
    ))
}

fn find(manager: &Manager, by: &AuthorizedCaller, text: &str) -> Reply<(NodeId, String)> {
    manager.view(by, |state| {
        let node = state.find_member_or_expired_node(text, LookupIntent::Change);
        node.map(|node| (node.id, node.hostname.clone())).map_err(|e| rejected(&e))
    })
}

pub(super) fn info(sessions: &ClusterSessions, state: &State, node: &Node) -> v1::NodeInfo {
    let session = sessions.view(node.id);
    let tasks = state.tasks_of_node(node.id).running().count();
    let away_since = match (sessions.offline_duration(node.id), node.shut_down_at) {
        (Some(duration), _) => clock::nanos_ago(duration),
        (None, Some(at)) if !session.connected => at.0,
        (None, _) => 0,
    };
    v1::NodeInfo {
        id: node.id.to_string(),
        hostname: node.hostname.clone(),
        labels: labels::to_map(&node.labels),
        availability: node.availability.to_wire(),
        joined_at: node.joined_at.0,
        index: node.index,
        connected: session.connected,
        address: session.peer.address,
        revision: Some(revision_out(session.revision)),
        version: session.peer.version,
        tasks: u32::try_from(tasks).unwrap_or(u32::MAX),
        warnings: Vec::new(),
        away_since,
        away_before: clock::nanos_ago(sessions.shortest_uptime()).max(node.joined_at.0),
        is_restricted: node.is_restricted,
        remove_after_seconds: node.remove_after_seconds,
        is_name_withheld: node.is_name_withheld,
        lapses_at: state.expired_nodes().get(&node.id).map(|record| record.lapses_at.0),
    }
}
