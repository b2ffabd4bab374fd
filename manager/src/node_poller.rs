//! Polls the nodes connected to this manager for their reads, and collects the answers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use keyhole_domain::{NodeId, TaskId};
use keyhole_proto::v1;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

/// How long a node may take to answer. Other managers wait for this one a little longer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(800);

type StreamItem = Result<v1::AssignmentPart, Status>;

/// The nodes that can be polled, and the polls in flight.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodePoller(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    nodes: HashMap<NodeId, mpsc::WeakSender<StreamItem>>,
    pending: HashMap<u64, mpsc::UnboundedSender<(NodeId, v1::ReadsAnswer)>>,
    last_number: u64,
}

impl NodePoller {
    /// Registers the assignment stream through which `node` is polled.
    pub(crate) fn register(&self, node: NodeId, stream: &mpsc::Sender<StreamItem>) {
        self.0.lock().nodes.insert(node, stream.downgrade());
    }

    pub(crate) fn handle_answer(&self, node: NodeId, answer: v1::ReadsAnswer) {
        if let Some(pending) = self.0.lock().pending.get(&answer.question) {
            // Nobody waits for a late answer.
            let _late = pending.send((node, answer));
        }
    }

    /// Polls those of `nodes` that are connected to this manager.
    pub(crate) async fn poll(
        &self,
        question: v1::ReadsQuestion,
        nodes: &BTreeSet<NodeId>,
    ) -> NodeAnswers {
        let (sender, mut answers) = mpsc::unbounded_channel();
        let (number, streams) = {
            let mut table = self.0.lock();
            table.nodes.retain(|_, stream| stream.strong_count() > 0);
            table.last_number += 1;
            let number = table.last_number;
            table.pending.insert(number, sender);
            let selected = table.nodes.iter().filter(|(node, _)| nodes.contains(node));
            (number, selected.filter_map(|(_, stream)| stream.upgrade()).collect::<Vec<_>>())
        };
        let question = Some(v1::ReadsQuestion { number, ..question });
        let part = v1::AssignmentPart { question, ..v1::AssignmentPart::default() };
        let mut result = NodeAnswers::default();
        let count = streams.len();
        // A node whose stream is stuck must not hide the answers of the others.
        let send = join_all(streams.iter().map(|stream| stream.send(Ok(part.clone()))));
        let receive = async {
            while result.0.len() < count
                && let Some((node, reads)) = answers.recv().await
            {
                result.0.insert(node, reads);
            }
        };
        let _late = timeout(ANSWER_TIMEOUT, async { tokio::join!(send, receive) }).await;
        self.0.lock().pending.remove(&number);
        result
    }
}

/// The result of a poll. Nodes that did not answer are absent.
#[derive(Debug, Default)]
pub(crate) struct NodeAnswers(pub(crate) BTreeMap<NodeId, v1::ReadsAnswer>);

impl NodeAnswers {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &v1::ReadsAnswer)> {
        self.0.iter().map(|(node, answer)| (*node, answer))
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&v1::ReadsAnswer> {
        self.0.get(&node)
    }

    /// Indexes the reads by node and task. Only for a poll about a single secret.
    pub(crate) fn by_task(&self) -> HashMap<(NodeId, TaskId), &v1::SecretReads> {
        self.iter()
            .flat_map(|(node, answer)| answer.reads.iter().map(move |reads| (node, reads)))
            .filter_map(|(node, reads)| Some(((node, reads.task.parse().ok()?), reads)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_entropy([number; 16])
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_missing_in_the_result() {
        let questions = NodePoller::default();
        let (first, mut parts) = mpsc::channel(2);
        let (second, _stuck) = mpsc::channel(1);
        second.send(Ok(v1::AssignmentPart::default())).await.unwrap();
        questions.register(node(1), &first);
        questions.register(node(2), &second);
        let answers = questions.clone();
        tokio::spawn(async move {
            let question = parts.recv().await.unwrap().unwrap().question.unwrap();
            let reads = vec![v1::SecretReads { version: 7, ..Default::default() }];
            answers.handle_answer(
                node(1),
                v1::ReadsAnswer { question: question.number, reads, ..Default::default() },
            );
        });
        let all = [node(1), node(2), node(3)].into();
        let result = questions.poll(v1::ReadsQuestion::default(), &all).await;
        assert_eq!(result.0[&node(1)].reads[0].version, 7);
        assert_eq!((result.get(node(2)), result.get(node(3))), (None, None));
        // Its stream has ended.
        drop(first);
        assert!(questions.poll(v1::ReadsQuestion::default(), &[node(1)].into()).await.0.is_empty());
    }
}
