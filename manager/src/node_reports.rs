//! Polls nodes across the cluster for what their tasks have read.
//!
//! Nodes report this only on request, because tasks may open their secrets thousands of times a
//! second.
//!
//! Invariant: a node can report only on its own tasks, and a node that does not answer in time is
//! absent from the result.

mod holders;
mod records;

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::NodeId;
use keyhole_proto::v1;
use keyhole_state::State;
use keyhole_state::problems::LateOpens;

pub(crate) use holders::{HolderReports, poll_per_secret, reported_holders};
pub(crate) use records::process_out;

use crate::manager::Manager;
use crate::node_poller::NodeAnswers;
use crate::{clock, peer_reports};

/// The exits in a node's answer that happened since the secret's version became current.
pub(crate) fn exits_on_current_versions(
    state: &State,
    node: NodeId,
    answer: &v1::ReadsAnswer,
) -> impl Iterator<Item = v1::ProgramEnd> {
    answer.ends.iter().filter_map(move |exit| {
        let secret = state.secrets().get(&exit.secret.parse().ok()?)?;
        // The state remembers only a few ended tasks. Their times are better, because they come
        // from the managers' clocks.
        let task =
            state.running_or_ended_task(&exit.task.parse().ok()?).filter(|task| task.node == node);
        let since = secret.current_since();
        let (is_recent, started_at) = match task {
            Some(task) => (task.end.as_ref().is_none_or(|end| end.at >= since), task.claimed_at.0),
            None => (exit.at >= since.0, exit.started_at),
        };
        if exit.version != secret.current.get() || !is_recent {
            return None;
        }
        Some(v1::ProgramEnd {
            is_in_rollout: true,
            hostname: state
                .nodes()
                .get(&node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            ran_before: exit.ran_before && started_at < since.0,
            ..exit.clone()
        })
    })
}

pub(crate) fn late_opens(
    node: NodeId,
    answer: &v1::ReadsAnswer,
) -> impl Iterator<Item = LateOpens> {
    answer.late_opens.iter().filter_map(move |opens| {
        let v1::LateOpens { service, target, count, program, pid, age_seconds } = opens.clone();
        let at = age_seconds.map(|age| clock::now().saturating_sub(Duration::from_secs(age)));
        Some(LateOpens { node, service, target: target.parse().ok()?, count, program, pid, at })
    })
}

/// Polls `nodes`, including those connected to other managers.
pub(crate) async fn poll_nodes(
    manager: &Manager,
    question: v1::ReadsQuestion,
    nodes: &BTreeSet<NodeId>,
) -> NodeAnswers {
    let request = v1::SessionsRequest {
        reads: Some(question.clone()),
        shown_on: nodes.iter().map(ToString::to_string).collect(),
        ..v1::SessionsRequest::default()
    };
    let local = manager.poller.poll(question, nodes);
    let (mut answers, remote) = tokio::join!(local, peer_reports::poll_peers(manager, request));
    for node in remote.into_iter().flat_map(|(_, reply)| reply.told) {
        let v1::NodeReads {
            node,
            reads,
            complete,
            ends,
            without_files,
            service_reads,
            lost,
            health,
            unknown_services,
            late_opens,
        } = node;
        if let Ok(id) = node.parse() {
            let answer = v1::ReadsAnswer {
                question: 0,
                reads,
                complete,
                ends,
                without_files,
                service_reads,
                lost,
                health,
                unknown_services,
                late_opens,
            };
            answers.0.entry(id).or_insert(answer);
        }
    }
    answers
}

/// Polls this manager's nodes on behalf of another manager.
pub(crate) async fn poll_for_peer(
    manager: &Manager,
    question: &v1::ReadsQuestion,
    nodes: &[String],
) -> v1::SessionsReply {
    let nodes = nodes.iter().filter_map(|node| node.parse().ok()).collect();
    let answers = manager.poller.poll(question.clone(), &nodes).await;
    let reports = answers.0.into_iter().map(|(node, answer)| {
        let v1::ReadsAnswer {
            question: _,
            reads,
            complete,
            ends,
            without_files,
            service_reads,
            lost,
            health,
            unknown_services,
            late_opens,
        } = answer;
        v1::NodeReads {
            node: node.to_string(),
            reads,
            complete,
            ends,
            without_files,
            service_reads,
            lost,
            health,
            unknown_services,
            late_opens,
        }
    });
    v1::SessionsReply { told: reports.collect(), ..v1::SessionsReply::default() }
}
