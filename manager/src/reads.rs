//! Asks nodes what their tasks have read.
//!
//! Nodes keep this to themselves until somebody asks, because tasks may open their secrets thousands of
//! times a second. Invariant: a node can speak only about its own tasks, and a node that does not answer
//! in time is missing in the result.

mod inquiry;
mod records;

use std::collections::BTreeSet;

use keyhole_domain::NodeId;
use keyhole_proto::v1;
use keyhole_state::State;

pub(crate) use inquiry::{Inquiry, gather_each, reported_holders};
pub(crate) use records::process_out;

use crate::manager::Manager;
use crate::other_managers;
use crate::questions::NodeAnswers;

/// The ends that a node reports after the current versions of their secrets.
pub(crate) fn current_ends(
    state: &State,
    node: NodeId,
    answer: &v1::ReadsAnswer,
) -> impl Iterator<Item = v1::ProgramEnd> {
    answer.ends.iter().filter_map(move |end| {
        let secret = state.secrets().get(&end.secret.parse().ok()?)?;
        // The state remembers only a few ended tasks. Their times are better, because they come from the
        // managers' clocks.
        let task = state.tasks().get(&end.task.parse().ok()?).filter(|task| task.node == node);
        let since = secret.current_since();
        let is_recent =
            task.map_or(end.at >= since.0, |it| it.end.as_ref().is_none_or(|end| end.at >= since));
        (end.version == secret.current.get() && is_recent).then(|| v1::ProgramEnd {
            is_in_rollout: state.joins_rollouts(node),
            hostname: state.nodes().get(&node).map(|it| it.hostname.clone()).unwrap_or_default(),
            ran_before: end.ran_before
                && task.map_or(end.started_at, |it| it.claimed_at.0) < since.0,
            ..end.clone()
        })
    })
}

/// Asks these nodes, also those of other managers.
pub(crate) async fn gather(
    manager: &Manager,
    question: v1::ReadsQuestion,
    nodes: &BTreeSet<NodeId>,
) -> NodeAnswers {
    let request = v1::SessionsRequest {
        reads: Some(question.clone()),
        shown_on: nodes.iter().map(ToString::to_string).collect(),
        ..v1::SessionsRequest::default()
    };
    let here = manager.questions.ask(question, nodes);
    let (mut told, there) = tokio::join!(here, other_managers::ask_all(manager, request));
    for node in there.into_iter().flat_map(|(_, reply)| reply.told) {
        let v1::NodeReads {
            node,
            reads,
            complete,
            ends,
            without_files,
            service_reads,
            restarts,
            lost,
            health,
            unknown_services,
        } = node;
        if let Ok(id) = node.parse() {
            let answer = v1::ReadsAnswer {
                question: 0,
                reads,
                complete,
                ends,
                without_files,
                service_reads,
                restarts,
                lost,
                health,
                unknown_services,
            };
            told.0.entry(id).or_insert(answer);
        }
    }
    told
}

/// Answers another manager that asks for what the tasks of this manager's nodes have read.
pub(crate) async fn tell(
    manager: &Manager,
    question: &v1::ReadsQuestion,
    nodes: &[String],
) -> v1::SessionsReply {
    let nodes = nodes.iter().filter_map(|node| node.parse().ok()).collect();
    let told = manager.questions.ask(question.clone(), &nodes).await;
    let told = told.0.into_iter();
    let told = told.map(|(node, answer)| {
        let v1::ReadsAnswer {
            question: _,
            reads,
            complete,
            ends,
            without_files,
            service_reads,
            restarts,
            lost,
            health,
            unknown_services,
        } = answer;
        v1::NodeReads {
            node: node.to_string(),
            reads,
            complete,
            ends,
            without_files,
            service_reads,
            restarts,
            lost,
            health,
            unknown_services,
        }
    });
    v1::SessionsReply { told: told.collect(), ..v1::SessionsReply::default() }
}
