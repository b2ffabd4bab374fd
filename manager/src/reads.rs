//! Asks nodes what their tasks have read.
//!
//! Nodes keep this to themselves until somebody asks, because tasks may open their secrets thousands of
//! times a second. Invariant: a node can speak only about its own tasks, and a node that does not answer
//! in time is missing in the result.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use keyhole_domain::{NodeId, ReadPattern, TaskId};
use keyhole_proto::v1;
use keyhole_state::State;
use keyhole_wire::records::hold_kind_in;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use crate::manager::Manager;
use crate::other_managers;

/// How long a node may take to answer. Other managers wait for this one a little longer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(800);

type Parts = Result<v1::AssignmentPart, Status>;

/// The nodes of this manager that answer questions, and the questions that wait for answers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Questions(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    nodes: HashMap<NodeId, mpsc::WeakSender<Parts>>,
    asked: HashMap<u64, mpsc::UnboundedSender<(NodeId, v1::ReadsAnswer)>>,
    next: u64,
}

impl Questions {
    /// Sends questions to this node through its stream of assignments.
    pub(crate) fn join(&self, node: NodeId, stream: &mpsc::Sender<Parts>) {
        self.0.lock().nodes.insert(node, stream.downgrade());
    }

    /// Takes a node's answer in.
    pub(crate) fn answered(&self, node: NodeId, answer: v1::ReadsAnswer) {
        if let Some(asked) = self.0.lock().asked.get(&answer.question) {
            // Nobody waits for a late answer.
            let _late = asked.send((node, answer));
        }
    }

    /// Asks those of the nodes that are connected to this manager.
    async fn ask(&self, secret: String, nodes: &BTreeSet<NodeId>) -> Answers {
        let (sender, mut answers) = mpsc::unbounded_channel();
        let (number, streams) = {
            let mut table = self.0.lock();
            table.nodes.retain(|_, stream| stream.strong_count() > 0);
            table.next += 1;
            let number = table.next;
            table.asked.insert(number, sender);
            let asked = table.nodes.iter().filter(|(node, _)| nodes.contains(node));
            (number, asked.filter_map(|(_, stream)| stream.upgrade()).collect::<Vec<_>>())
        };
        let question = Some(v1::ReadsQuestion { secret, number });
        let part = v1::AssignmentPart { question, ..v1::AssignmentPart::default() };
        let (mut told, count) = (Answers::default(), streams.len());
        // A node whose stream is stuck must not hide the answers of the others.
        let asked = join_all(streams.iter().map(|stream| stream.send(Ok(part.clone()))));
        let heard = async {
            while told.0.len() < count
                && let Some((node, reads)) = answers.recv().await
            {
                told.0.insert(node, reads);
            }
        };
        let _late = timeout(ANSWER_TIMEOUT, async { tokio::join!(asked, heard) }).await;
        self.0.lock().asked.remove(&number);
        told
    }
}

/// The answers of the nodes that have answered.
#[derive(Debug, Default)]
pub(crate) struct Answers(BTreeMap<NodeId, v1::ReadsAnswer>);

impl Answers {
    pub(crate) fn all(&self) -> impl Iterator<Item = (NodeId, &v1::ReadsAnswer)> {
        self.0.iter().map(|(node, answer)| (*node, answer))
    }

    pub(crate) fn of_node(&self, node: NodeId) -> Option<&v1::ReadsAnswer> {
        self.0.get(&node)
    }

    /// What each task has read of the one secret of the question, by the task's node and id.
    pub(crate) fn by_task(&self) -> HashMap<(NodeId, TaskId), &v1::SecretReads> {
        let all = self.all().flat_map(|(node, it)| it.reads.iter().map(move |reads| (node, reads)));
        all.filter_map(|(node, reads)| Some(((node, reads.task.parse().ok()?), reads))).collect()
    }
}

/// What a task has read, with only those holders that count for programs with this pattern.
pub(crate) fn counted(reads: &v1::SecretReads, pattern: ReadPattern) -> v1::SecretReads {
    let mut counted = reads.clone();
    counted.holders.retain(|holder| pattern.counts(hold_kind_in(holder)));
    counted
}

/// Why processes may have versions that the holders do not name. `None` if they cannot.
pub(crate) fn doubt(reads: &v1::SecretReads) -> Option<String> {
    let Some(holder) = reads.holders.iter().find(|holder| holder.version == 0) else {
        let why = match reads.shown.is_empty() && reads.version != 0 {
            true => "its node is too old to find all processes",
            false => "its node could not look at all processes",
        };
        return (!reads.checked).then(|| why.to_owned());
    };
    let when = match holder.doubt() {
        v1::Doubt::Restored => "has read before the restore",
        _ if holder.open => "has a file open from before its node was stopped",
        v1::Doubt::Unrecorded | v1::Doubt::None => "is older than its node's record of reads",
    };
    Some(format!("{}, pid {}, {when}", holder.program, holder.pid))
}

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
            hostname: state.nodes().get(&node).map(|it| it.hostname.clone()).unwrap_or_default(),
            ran_before: end.ran_before
                && task.map_or(end.started_at, |it| it.claimed_at.0) < since.0,
            ..end.clone()
        })
    })
}

/// Asks these nodes, also those of other managers. `secret` is the secret's id, or empty for all secrets
/// of which somebody has another version than the shown one.
pub(crate) async fn gather(manager: &Manager, secret: String, nodes: &BTreeSet<NodeId>) -> Answers {
    let request = v1::SessionsRequest {
        reads: Some(v1::ReadsQuestion { secret: secret.clone(), number: 0 }),
        shown_on: nodes.iter().map(ToString::to_string).collect(),
        ..v1::SessionsRequest::default()
    };
    let here = manager.questions.ask(secret, nodes);
    let (mut told, there) = tokio::join!(here, other_managers::ask_all(manager, request));
    for node in there.into_iter().flat_map(|(_, reply)| reply.told) {
        let v1::NodeReads { node, reads, complete, ends, without_files, service_reads } = node;
        if let Ok(id) = node.parse() {
            let answer = v1::ReadsAnswer {
                question: 0,
                reads,
                complete,
                ends,
                without_files,
                service_reads,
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
    let told = manager.questions.ask(question.secret.clone(), &nodes).await;
    let told = told.0.into_iter();
    let told = told.map(|(node, answer)| {
        let v1::ReadsAnswer { question: _, reads, complete, ends, without_files, service_reads } =
            answer;
        v1::NodeReads {
            node: node.to_string(),
            reads,
            complete,
            ends,
            without_files,
            service_reads,
        }
    });
    v1::SessionsReply { told: told.collect(), ..v1::SessionsReply::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_entropy([number; 16])
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_missing_in_the_result() {
        let questions = Questions::default();
        let (first, mut parts) = mpsc::channel(2);
        let (second, _stuck) = mpsc::channel(1);
        second.send(Ok(v1::AssignmentPart::default())).await.unwrap();
        questions.join(node(1), &first);
        questions.join(node(2), &second);
        let answers = questions.clone();
        tokio::spawn(async move {
            let question = parts.recv().await.unwrap().unwrap().question.unwrap();
            let reads = vec![v1::SecretReads { version: 7, ..Default::default() }];
            answers.answered(
                node(1),
                v1::ReadsAnswer { question: question.number, reads, ..Default::default() },
            );
        });
        let all = [node(1), node(2), node(3)].into();
        let told = questions.ask("x".to_owned(), &all).await;
        assert_eq!(told.0[&node(1)].reads[0].version, 7);
        assert_eq!((told.of_node(node(2)), told.of_node(node(3))), (None, None));
        // Its stream has ended.
        drop(first);
        assert!(questions.ask("x".to_owned(), &[node(1)].into()).await.0.is_empty());
    }
}
